"""What the command line says of a forecast, on the screen, in its files and in its report; and `--loss`."""

import json
import re

import numpy as np
import pytest

pytestmark = pytest.mark.thorough

TINY = "--data waves.npz --target h,u --lead 1 --rollout 2 --channels 2 --steps 3 --eval-every 1 --global-batch 4"


def write(folder, space, unit=1.0):
    h = np.sin(0.3 * np.indices((40, *space)).sum(axis=0)).astype(np.float32)
    h[(slice(None), *(slice(1),) * len(space))] = np.nan
    np.savez(folder / "waves.npz", h=h * np.float32(unit), u=np.roll(h, 3, axis=0))


def summary_of(run):
    return json.loads((run / "summary.json").read_text())


def test_the_best_weights_do_not_depend_on_units(here, tmp_path):
    for name, unit in (("metres", 1.0), ("millimetres", 1024.0)):
        write(tmp_path, (6, 7), unit)
        code, out, _ = here(*TINY.split(), "--folder", name)
        assert code == 0 and re.search(r"RMSE at each lead time\nvariable +1 step +2 steps\nh .*\n  persistence", out)
    metres, millimetres = summary_of(tmp_path / "metres"), summary_of(tmp_path / "millimetres")
    assert metres["best"] == pytest.approx(millimetres["best"]) and metres["best"]["metric"] == "normalised_rmse"
    assert millimetres["test_rmse"] > 500 * metres["test_rmse"]
    (h, u), (larger, same) = (one["details"]["forecast"]["variables"] for one in (metres, millimetres))
    assert larger["rmse"] == pytest.approx([1024 * one for one in h["rmse"]]) and same["rmse"] == pytest.approx(
        u["rmse"]
    )


@pytest.mark.parametrize(
    ("space", "pictured", "note"),
    [((1100,), None, "Of each 3 points"), ((5, 100), (5, 50), "Of each 1 x 2 points"), ((5, 3, 4), (3, 4), "slice 2")],
)
def test_the_report_shows_a_field(here, tmp_path, space, pictured, note):
    write(tmp_path, space)
    assert here(*TINY.split(), "--folder", "run")[0] == here("report", "run")[0] == 0
    page = (tmp_path / "report.html").read_text()
    figures = json.loads(re.search(r"const data = (.*);\n", page)[1]).values()
    assert "h at the lead time 2 steps" in page and note in page
    if pictured is None:
        lines = {line["name"]: line["points"] for kind, one in figures if kind == "chart" for line in one["series"]}
        truth, predicted, error = (np.array(lines[name], float)[:, 1] for name in ("truth", "prediction", "error"))
    else:
        truth, predicted, error = (np.array(one["values"], float) for kind, one in figures if kind == "field")
    assert truth.shape == (pictured or (367,)) and np.nanmax(abs(truth)) == pytest.approx(1, abs=0.5)
    np.testing.assert_allclose(error, predicted - truth)


@pytest.mark.parametrize(
    "damage", [{"variables": []}, {"lead_times": [1, 2, 3]}, {"field": {"truth": 1}}, {"field": 1}]
)
def test_a_damaged_forecast_is_not_shown(here, tmp_path, damage):
    write(tmp_path, (4, 4))
    here(*TINY.split(), "--folder", "run")
    summary = summary_of(tmp_path / "run")
    summary["details"]["forecast"] |= damage
    (tmp_path / "run/summary.json").write_text(json.dumps(summary))
    assert here("report", "run")[0] == 0 and "summary.json: damaged" in (tmp_path / "report.html").read_text()


def test_a_run_keeps_its_loss(here, tmp_path):
    write(tmp_path, (4, 4))
    losses = {}
    for loss in ("squared", "absolute", "huber", None):
        assert here(*TINY.split(), "--folder", str(loss), *(("--loss", loss) if loss else ()))[0] == 0
        losses[loss] = summary_of(tmp_path / str(loss))["test_loss"]
    assert len(set(losses.values())) == 3 and losses["huber"] == losses[None]
    assert (
        here("--resume", "squared", "--steps", 4)[0]
        == here(*TINY.split(), "--folder", "None", "--loss", "huber")[0]
        == 0
    )
    resumed = summary_of(tmp_path / "squared")
    assert resumed["test_loss"] == pytest.approx(2 * resumed["test_normalised_rmse"] ** 2)  # a sum over h and u
    assert f"loss {resumed['test_loss']:.4f}," in here("eval", "squared")[1]
    code, _, err = here("--resume", "squared", "--loss", "huber")
    assert code == 2 and "--loss cannot change when a run is resumed" in err

"""The numbers and the figure of a comparison, from runs whose metrics are made up."""

import csv
from xml.etree import ElementTree

import numpy as np
import pytest

from mpitrain.tools.pages.comparison import comparison_page, is_comparison
from mpitrain.tools.pages.run_data import RunData
from mpitrain.tools.sweeps.comparison import Comparison
from mpitrain.tools.sweeps.figure import figure_of, write_figure


def run(scores, own=None, seconds=1.0, nbytes=1024, key="accuracy", **options):
    """Return a run that has evaluated after each step. With `own` scores, its ranks have models of their own."""
    steps = [{"kind": "step", "step": at + 1, key: 0, "lr": 1, "seconds": seconds} for at in range(len(scores))]
    lines = [
        {"kind": "evaluation", "step": at, f"test_{key}": score, "seconds": at * seconds, "sent_bytes": at * nbytes}
        | ({"own_score": own[at - 1], "worst_own_score": 0.0, "apart": 0.1} if own else {})
        for at, score in enumerate(scores, 1)
    ]
    summary = lines[-1] | {
        "score": key, "shown_score": f"{scores[-1]:.2%}" if key == "accuracy" else f"{scores[-1]:.4f}", "test_loss": 1,
        "judged_by": {"key": key, "higher_is_better": key == "accuracy"}, "steps": len(scores), "epochs": 1, "ranks": 4,
        "global_batch": 8, "network": "flat", "bytes_a_step": nbytes, "communication_share": 0.5,
    }  # fmt: skip
    options = {"model": "mlp", "strategy": "sync", "seed": 0} | options
    return RunData("run", "finished", options, steps, summary=summary, lines=lines)


def test_the_target_is_the_best_that_the_own_models_of_every_run_have_reached():
    found = Comparison(
        {
            "sync": [run([0.5, 0.7, 0.9], seconds=10), run([0.65, 0.7, 0.8], seconds=10)],
            "gossip": [run([0.9] * 3, own=[0.3, 0.6, 0.5]), run([0.9] * 3, own=[0.3, 0.4, 0.7])],
        }
    )
    target, times = found.times_to_target()
    assert target == 0.6 and {name: own.tolist() for name, own in times.items()} == {"sync": [20, 10], "gossip": [2, 3]}
    assert found.expenses()["sync"]["own models'\ntime to\n60.00%"] == "15.0 ± 7.1 s"
    assert found.results()["gossip"]["own\nmodels"] == "60.00% ± 14.14"


def test_an_error_is_reached_from_above():
    found = Comparison({"a": [run([3, 1, 2], key="rmse")], "b": [run([4, 3, 2], key="rmse")]})
    target, times = found.times_to_target()
    assert (target, times["a"].tolist(), times["b"].tolist()) == (2, [2], [3])


def test_a_mean_of_only_some_seeds_says_so():
    lost = RunData("run", "diverged")
    found = Comparison({"a": [lost, lost], "b": [lost, run([0.5])], "c": [run([0.2, 0.4, 0.6]), run([0.4, 0.6])]})
    scores = {name: cells["accuracy"] for name, cells in found.results().items()}
    assert scores == {"a": "diverged", "b (1 of 2 seeds; others diverged)": "50.00%", "c": "60.00% ± 0"}
    assert found.curves["c"]["step"].tolist() == [[1, 2], [1, 2]]


def test_the_title_and_the_table_say_what_faults_have_done():
    one = run([0.5], own=[0.4])
    counts = {"arrived_messages": 80, "lost_messages": 20, "silenced_messages": 7}
    one.summary["faults"] = {"crashed_ranks": [2], "returned_ranks": [0], "drift": 0.015, **counts}
    found = Comparison({"gossip": [one]})
    assert found.title.endswith("global batch 8; 20 % of the messages lost, 2 ranks crashed")
    assert found.results()["gossip"].items() >= {"drift": "1.5%", "crashed\nranks": "0, 2"}.items()


@pytest.mark.thorough
def test_the_legend_names_the_strategies_that_have_no_curve():
    pytest.importorskip("matplotlib")
    runs = {"ring": [RunData("run", "stopped")], "gossip": [run([0.5])], "d2": [RunData("run", "diverged")]}
    (legend,) = figure_of(Comparison(runs)).legends
    assert [text.get_text() for text in legend.texts] == ["gossip", "ring: stopped", "d2: diverged"]


def test_the_report_takes_the_mean_only_of_runs_that_differ_in_nothing_but_the_seed():
    runs = [run([0.2], algorithm="ring"), run([0.4], algorithm="ring", seed=1)]
    runs += [
        run([0.5], strategy="/home/ada/<b>.py", compress="topk", lr=lr, seed=seed) for seed, lr in enumerate((1, 2))
    ]
    page = comparison_page(runs).replace(' class="number"', "")
    assert is_comparison(runs) and "<td>ring<td>30.00% ± 14.14<" in page
    assert all(f"<td>&lt;b&gt;.py+topk lr={lr} (1 of 2 seeds)<td>50.00%<" in page for lr in (1, 2))
    assert not is_comparison(runs[1:3]) and not is_comparison([*runs, run([0.5], model="cnn")])


@pytest.mark.thorough
def test_the_figure_shows_own_models_first_and_needs_no_colour():
    pytest.importorskip("matplotlib")
    runs = {str(at): [run([0.8, 0.9], own=[one, 0.5], nbytes=1024 * 4**at) for one in (0.1, 0.3)] for at in range(10)}
    steps, time, nbytes, of_mean, *_ = figure_of(Comparison(runs)).axes
    np.testing.assert_allclose(nbytes.lines[9].get_xydata(), [[256, 20], [512, 50]])
    assert nbytes.get_xscale() == "log" and time.get_xscale() == "linear"
    assert of_mean.lines[0].get_ydata().tolist() == [80, 90]
    assert steps.collections[0].get_paths()[0].vertices[:, 1].min() == pytest.approx(20 - 10 * 2**0.5)
    assert len({(line.get_marker(), str(line._unscaled_dash_pattern)) for line in steps.lines}) == 10


@pytest.mark.thorough
@pytest.mark.parametrize(("ending", "begin"), [("svg", b"<?xml"), ("pdf", b"%PDF"), ("png", b"\x89PNG")])
def test_names_stay_text_and_the_same_numbers_give_the_same_file(tmp_path, ending, begin):
    pytest.importorskip("matplotlib")
    name, path = r"=$\nothing$<b>.py", tmp_path / f"figure.{ending}"
    found = Comparison({name: [run([0.5, 0.6])], "_alone.py": [run([0.4], nbytes=0)]})
    write_figure(path, found)
    first = path.read_bytes()
    write_figure(path, found)
    assert first == path.read_bytes() and first.startswith(begin) and b"/Type3" not in first
    assert next(csv.DictReader((tmp_path / "figure.csv").read_text().splitlines()))["strategy"] == f"'{name}"
    if ending == "svg":
        assert {name, "_alone.py"} <= set(ElementTree.parse(path).getroot().itertext())

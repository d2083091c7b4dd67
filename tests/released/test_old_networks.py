"""Up to format 7, a run of `fit` knows its network by a checksum of all attributes. Layers may gain some since."""

import json
import shutil
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest
from network_checksums import built
from stored_runs import files_in, final_metrics

from mpitrain import nn, virtual
from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants
from mpitrain.training.upgrade.run_texts import is_network_of

HERE = Path(__file__).parent
CHECKSUMS = json.loads((HERE / "a2523c3/networks.json").read_text())


def grown(model):
    """Give the layers attributes as a later version might: one from their common base, and others to some classes."""
    for _, layer in descendants(model):
        layer.verbose = False
        if isinstance(layer, nn.Linear):
            layer.bits, layer.tile = 32, (8, 8)
        if isinstance(layer, nn.Container):
            layer.title = None
    return model


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """Continues a copy of a stored run with grown layers, on virtual ranks; gives its stored numbers.

    The program is the one that has made the run, with the text `old` replaced by `new`.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["program", "run"])
    shutil.copytree(HERE / "inputs", "inputs")

    def run(stored, old="", new=""):
        release, name = stored.split("/")
        shutil.copytree(HERE / release / "runs" / name, "run")
        entry = json.loads((HERE / release / "runs.json").read_text())[name]
        source = Path(entry["made_by"]).read_text()
        for one, other in {"mpitrain.init()": "ranks", "(world, model,": "(world, grown(model),", old: new}.items():
            assert one in source
            source = source.replace(one, other)
        names = {"__name__": "program", "grown": grown}
        virtual.run(lambda world: exec(source, names | {"ranks": nullcontext(world)}), entry["ranks"])
        return entry

    return run


@pytest.mark.thorough
@pytest.mark.parametrize(
    "stored",
    [
        "dc2c79a/fit",
        "a2523c3/fit_own_layers",
        "a2523c3/fit_own_container",
        "format8/fit_own_layers",
        *(
            pytest.param(stored, marks=pytest.mark.thorough)
            for stored in ("a2523c3/fit_transformer", "a2523c3/fit_chats", "format7/fit_experts")
        ),
    ],
)
def test_a_run_resumes_to_the_same_end_after_its_layers_have_gained_attributes(resume, capsys, tmp_path, stored):
    expected = resume(stored)
    out, err = capsys.readouterr()
    assert out.startswith(f"run continues at step {expected['killed_after']} of ") and "changed" not in err
    final = final_metrics(tmp_path / "run")
    for key in ("step", "train_loss", "test_loss"):
        assert final[key] == pytest.approx(expected["final"][key], abs=1e-4)


NETWORK = r"a network of \d+ parameters \(\w{8}\)"


@pytest.mark.thorough(except_for=["dc2c79a", "container", "transformer"])
@pytest.mark.parametrize(
    ("stored", "old", "new", "was", "now"),
    [
        ("dc2c79a/fit", "ReLU()", "mpitrain.nn.Tanh()", NETWORK, NETWORK),
        ("dc2c79a/fit", "relu=", "rectifier=", NETWORK, NETWORK),
        ("dc2c79a/fit", "16", "17", NETWORK, NETWORK),
        ("dc2c79a/fit", "Linear(2, 16)", "Linear(2, 16, activation='relu')", NETWORK, NETWORK),
        ("a2523c3/fit_own_layers", "Fading(0.98", "Fading(0.9", NETWORK, NETWORK),
        ("a2523c3/fit_own_layers", '"rare"', '"odd"', NETWORK, NETWORK),
        ("a2523c3/fit_own_container", "0.25", "0.75", NETWORK, NETWORK),
        ("a2523c3/fit_transformer", "dropout=0.1", "dropout=0.2", NETWORK, NETWORK),
        ("a2523c3/fit_own_layers", "decay=0.05", "decay=0.1", "weight_decay=0.05", "weight_decay=0.1"),
        ("dc2c79a/fit", "epochs=4", "epochs=4, seed=1", "seed 0", "seed 1"),
    ],
)
def test_another_run_is_still_refused_and_stays(resume, tmp_path, stored, old, new, was, now):
    with pytest.raises(UsageError, match=f"^run holds another run: it was saved with {was}, found {now}; undo"):
        resume(stored, old, new)
    kept = files_in(HERE / stored.replace("/", "/runs/") / "checkpoints")
    assert sorted(files_in(tmp_path / "run/checkpoints").values()) == sorted(kept.values())


def test_an_old_run_continues_with_int16(resume):
    resume("dc2c79a/fit", "epochs=4", "epochs=4, precision='int16'")
    assert json.loads(Path("run/summary.json").read_text())["epochs"] == 4


def test_another_clip_is_taken_with_a_warning(resume, capsys):
    resume("dc2c79a/fit", "epochs=4", "epochs=4, clip=2")
    assert "no clip has changed to clip 2; the run continues with that" in capsys.readouterr().err


def text_with(checksum):
    return f"a network of 1 parameters ({checksum})"


@pytest.mark.thorough(except_for=["nn."])
@pytest.mark.parametrize("source", CHECKSUMS)
def test_each_layer_of_a2523c3_is_known_by_its_checksum_and_by_no_other(source):
    for model in (built(source), grown(built(source))):
        assert [other for other, checksum in CHECKSUMS.items() if is_network_of(text_with(checksum), model)] == [source]


class Titled(nn.Sequential):
    """Its own text holds that of our layers."""

    def __repr__(self):
        return f"<{super().__repr__()}>"


def test_a_layer_that_describes_itself_by_ours_is_known_after_these_have_grown():
    text = text_with("d797da8b")  # as 0.3.0 has computed it
    assert is_network_of(text, grown(Titled(nn.Linear(2, 4), nn.Dropout(0.5))))
    assert not is_network_of(text, grown(Titled(nn.Linear(2, 4), nn.Dropout(0.25))))


def test_an_attribute_that_a_program_has_set_on_one_of_our_layers_counts():
    model, text = nn.Sequential(nn.Linear(2, 4), nn.ReLU()), text_with("a106335f")  # as 0.3.0 has computed it
    assert not is_network_of(text, model)
    model.name = "mine"
    assert is_network_of(text, grown(model))

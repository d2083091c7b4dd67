"""Recurrent layers that 0.5.0 and 0.6.0 have trained on padded sequences predict what they did there."""

import json
import runpy
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file
from stored_runs import final_metrics

import mpitrain
from mpitrain import Learner, StepTrainer, callbacks, nn, optim, virtual

HERE = Path(__file__).parent
GAPS = SimpleNamespace(**runpy.run_path(HERE / "inputs/gaps.py"))

pytestmark = pytest.mark.filterwarnings("ignore:.*mask=")  # the program leaves its masks to the layers


@pytest.fixture(params=["b27cdc7-gaps", "ba89107"])
def release(request, tmp_path, monkeypatch):
    """The folder of a release's files. A copy of its run is in the folder `run`."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(HERE / request.param / "runs/fit_gaps", "run")
    return HERE / request.param


def outputs(model):
    return model.predict(GAPS.X[64:], mask=GAPS.MASK[64:])


def assert_as_released(found, release, weights="last"):
    np.testing.assert_allclose(found, load_file(release / "gaps.safetensors")[weights], atol=1e-5)


def is_mark(name):
    return name.endswith((".reads_padding", ".unreversed_mask"))


def with_weights(weights):
    nn.load_weights(model := GAPS.network(), weights)
    return model


def test_the_same_weights_without_their_marks_give_other_numbers(release, here):
    here("checkpoint", "export", "run", "--layout", "mpitrain", "-o", "exported")
    numbers = {name: array for name, array in load_file("exported").items() if not is_mark(name)}
    assert abs(outputs(with_weights(numbers)) - load_file(release / "gaps.safetensors")["last"]).max() > 1e-3


@pytest.mark.parametrize("weights", ["last", "best"])
def test_a_loaded_or_exported_model_predicts_as_it_did(release, weights, here):
    assert_as_released(outputs(mpitrain.load("run", GAPS.network(), best=weights == "best")), release, weights)
    words = "checkpoint", "export", "run", "--layout", "mpitrain", "-o", "exported", *["--best"] * (weights == "best")
    assert here(*words)[0] == 0
    assert_as_released(outputs(with_weights(load_file("exported"))), release, weights)


def test_a_pipeline_predicts_as_the_release_did(release):
    def program(world):
        return outputs(mpitrain.load("run", GAPS.network(), world=world, mesh="pipeline=2"))

    assert_as_released(virtual.run(program, 2).results[0], release)


@pytest.mark.parametrize(("initial", "weights"), [("run", "last"), ("run/best.safetensors", "best"), (None, "last")])
def test_a_training_from_its_weights_keeps_the_rule(release, initial, weights):
    model = GAPS.network() if initial else mpitrain.load("run", GAPS.network())
    with GAPS.trainer_of(mpitrain.init("solo"), model, initial=initial) as trainer:
        assert_as_released(outputs(trainer), release, weights)
        assert_as_released(outputs(with_weights(dict(trainer.weights()))), release, weights)
        assert all(abs(array).max() == 0 for name, array in trainer.weights() if is_mark(name))


def test_an_export_without_marks_computes_as_in_0_6_0_and_warns(release, here):
    here("checkpoint", "export", "run", "--layout", "mpitrain", "-o", "today")
    numbers = {name: array for name, array in load_file("today").items() if not is_mark(name)}
    with safe_open("today", "np") as file:
        save_file(numbers, "old", {key: text for key, text in file.metadata().items() if key != "run_format"})
    with GAPS.trainer_of(mpitrain.init("solo"), GAPS.network(), initial="today") as trainer:
        assert_as_released(outputs(trainer), release)
    with (
        pytest.warns(UserWarning, match="mask=|export them again") as warned,
        GAPS.trainer_of(mpitrain.init("solo"), GAPS.network(), initial="old") as trainer,
    ):
        found, weights = outputs(trainer), dict(trainer.weights())
    assert any("export them again" in str(one.message) for one in warned)
    np.testing.assert_array_equal(outputs(with_weights(weights)), found)
    if release.name == "ba89107":
        assert_as_released(found, release)


def test_a_learner_that_follows_takes_the_rule(release):
    student, teacher = Learner(GAPS.network(), None, initial="run"), Learner(GAPS.network(), None)
    learners = {"student": student, "teacher": teacher, "other": Learner(nn.Linear(1, 1), optim.SGD, lr=0.1)}
    step = lambda batch: teacher.follow(student, 0)  # noqa: E731
    with StepTrainer(mpitrain.init("solo"), learners, step, GAPS.Gaps(), global_batch=64) as trainer:
        mpitrain.fit(trainer, "own", progress="none")
    assert_as_released(outputs(mpitrain.load("own", GAPS.network(), name="teacher")), release)


def test_a_learner_from_its_weights_stores_the_rule(release):
    learners = {"old": Learner(GAPS.network(), optim.SGD, lr=0.1, initial="run"), "new": Learner(nn.GRU(3, 3), None)}
    with StepTrainer(mpitrain.init("solo"), learners, lambda batch: None, GAPS.Gaps(), global_batch=64) as trainer:
        mpitrain.fit(trainer, "own", progress="none")
        assert not [name for name, _ in trainer.weights() if name.startswith("new") and is_mark(name)]
    assert_as_released(outputs(mpitrain.load("own", GAPS.network(), name="old")), release)


@pytest.mark.thorough(except_for=["pipeline"])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [(3, {}), (2, {"mesh": "pipeline=2"}), (2, {"shard": "parameters", "recompute": True})],
    ids=["replicas", "pipeline", "shards"],
)
def test_a_resumed_run_ends_as_it_did_and_its_files_keep_the_rule(release, ranks, options):
    def program(world):
        trainer = GAPS.trainer_of(world, GAPS.network(), **options)
        mpitrain.fit(trainer, "run", callbacks=[callbacks.KeepBest()], progress="none")
        return outputs(trainer)

    trained = virtual.run(program, ranks).results[0]
    expected = json.loads((release / "runs.json").read_text())["fit_gaps"]["final"]
    assert final_metrics(Path("run")) == pytest.approx(expected, abs=1e-5)
    files = (load_file(f"run/{name}.safetensors") for name in ("weights", "best"))
    for model in (mpitrain.load("run", GAPS.network()), *map(with_weights, files)):
        np.testing.assert_allclose(outputs(model), trained, atol=1e-5)


def test_weights_that_are_drawn_anew_follow_todays_rule(release):
    nn.init_weights(fresh := GAPS.network())
    nn.init_weights(loaded := mpitrain.load("run", GAPS.network()))
    np.testing.assert_array_equal(outputs(loaded), outputs(fresh))
    with GAPS.trainer_of(mpitrain.init("solo"), GAPS.network(), initial="run", reinitialise="last") as trainer:
        marked = {name.rpartition(".")[0] for name, _ in trainer.weights() if is_mark(name)}
    assert marked == {"both.back", "first", "second"}

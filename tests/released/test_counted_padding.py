"""Layers that 0.7.0 has trained on padded sequences, and that took in the padding, predict what they did there."""

import json
import runpy
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file
from stored_runs import final_metrics

import mpitrain
from mpitrain import callbacks, nn, virtual

HERE = Path(__file__).parent
RELEASE = HERE / "acee443-padding"
PROGRAM = SimpleNamespace(**runpy.run_path(HERE / "inputs/strides.py"))


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(RELEASE / "runs/fit_strides", "run")


def outputs(model):
    return model.predict(PROGRAM.X[64:], mask=PROGRAM.MASK[64:])


def assert_as_released(model, weights="last"):
    np.testing.assert_allclose(outputs(model), load_file(RELEASE / "strides.safetensors")[weights], atol=1e-5)


def with_weights(weights):
    nn.load_weights(model := PROGRAM.network(), weights)
    return model


@pytest.mark.thorough(except_for=["last"])
@pytest.mark.parametrize("weights", ["last", "best"])
def test_a_loaded_or_exported_model_predicts_as_it_did(weights, here):
    assert_as_released(mpitrain.load("run", PROGRAM.network(), best=weights == "best"), weights)
    words = "checkpoint", "export", "run", "--layout", "mpitrain", "-o", "exported", *["--best"] * (weights == "best")
    assert here(*words)[0] == 0
    assert_as_released(with_weights(load_file("exported")), weights)


def test_the_arrays_of_an_old_export_need_one_mark():
    assert_as_released(with_weights(load_file(RELEASE / "exported.safetensors") | {"all_count_padding": np.zeros(1)}))


@pytest.mark.thorough(except_for=["export"])
@pytest.mark.parametrize(
    ("initial", "weights"),
    [("run", "last"), ("run/best.safetensors", "best"), (RELEASE / "exported.safetensors", "last"), (None, "last")],
    ids=["run", "best", "export", "loaded"],
)
def test_a_training_from_its_weights_keeps_the_rules(initial, weights):
    model = PROGRAM.network() if initial else mpitrain.load("run", PROGRAM.network())
    with PROGRAM.trainer_of(mpitrain.init("solo"), model, initial=initial) as trainer:
        assert_as_released(trainer, weights)
        assert_as_released(with_weights(dict(trainer.weights())), weights)


@pytest.mark.thorough(except_for=["pipeline"])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (3, {}),
        (3, {"mesh": "pipeline=3"}),
        (2, {"shard": "parameters", "recompute": True}),
    ],
    ids=["replicas", "pipeline", "shards"],
)
def test_a_resumed_run_ends_as_it_did_and_its_files_keep_the_rules(ranks, options):
    def program(world):
        trainer = PROGRAM.trainer_of(world, PROGRAM.network(), **options)
        mpitrain.fit(trainer, "run", callbacks=[callbacks.KeepBest()], progress="none")
        return outputs(trainer)

    trained = virtual.run(program, ranks).results[0]
    expected = json.loads((RELEASE / "runs.json").read_text())["fit_strides"]["final"]
    assert final_metrics(Path("run")) == pytest.approx(expected, abs=1e-4)
    for model in (mpitrain.load("run", PROGRAM.network()), with_weights(load_file("run/weights.safetensors"))):
        np.testing.assert_allclose(outputs(model), trained, atol=1e-5)

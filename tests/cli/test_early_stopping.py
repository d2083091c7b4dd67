"""--patience, --eval-every, --freeze and --best, and the runs of the command line from Python."""

import json

import numpy as np
import pytest
from safetensors.numpy import load_file

import mpitrain

OPTIONS = ["--hidden", "8", "--global-batch", "500", "--progress", "plain", "--folder", "run"]


def evaluations(tmp_path):
    lines = map(json.loads, (tmp_path / "run/metrics.jsonl").read_text().splitlines())
    return {line["step"]: (line["test_accuracy"], -line["test_loss"]) for line in lines if "test_accuracy" in line}


@pytest.mark.thorough
def test_a_run_stops_early_keeps_its_best_and_goes_on_with_more_patience(here, tmp_path):
    code, out, err = here(*OPTIONS, "--epochs", 50, "--eval-every", 3, "--patience", 2)
    assert (code, err) == (0, "") and "accuracy has not improved in 2 evaluations" in out
    found = evaluations(tmp_path)
    best, last = max(found, key=found.get), max(found)
    assert list(found) == list(range(3, last + 1, 3)) and last == best + 6
    assert f"accuracy {found[best][0]:.2%}  (step {best})\n" in here("eval", "run", "--best")[1]
    assert f"accuracy {found[last][0]:.2%}  (step {last})\n" in here("eval", "run")[1]
    assert here("checkpoint", "export", "run", "--best", "--layout", "mpitrain", "-o", "out")[0] == 0
    np.testing.assert_equal(load_file(tmp_path / "out"), load_file(tmp_path / "run/best.safetensors"))
    assert "finished early" in here("runs", ".")[1]
    assert f"run was stopped at step {last}" in here("--resume", "run")[1] and evaluations(tmp_path) == found
    assert here("--resume", "run", "--patience", 3)[0] == 0 and max(evaluations(tmp_path)) > last


@pytest.mark.thorough
def test_frozen_layers_keep_the_weights_that_they_were_given(here, tmp_path):
    assert here(*OPTIONS[:-1], "first", "--steps", 2)[0] == 0
    assert "(6,280 frozen)" in here(*OPTIONS, "--steps", 2, "--init-weights", "first", "--freeze", "fc1")[1]
    assert here("--resume", "run", "--steps", 4)[0] == 0
    before, after = (load_file(tmp_path / run / "weights.safetensors") for run in ("first", "run"))
    assert {name for name in before if np.array_equal(before[name], after[name])} == {"fc1.weight", "fc1.bias"}
    line = "mpitrain: freeze fc9: matches no parameter, expected a name or a pattern; did you mean fc2?\n"
    assert here("--freeze", "fc9") == (2, "", line)


@pytest.mark.thorough
def test_a_new_last_layer_for_other_classes(here, tmp_path):
    for classes in (2, 3):
        np.savez(tmp_path / f"{classes}.npz", features=np.eye(60, 4), labels=np.arange(60) % classes)
    assert here("--data", "2.npz", "--folder", "first", "--steps", 1)[0] == 0
    options = ["--data", "3.npz", "--init-weights", "first/best.safetensors", "--folder", "run", "--freeze", "fc1"]
    assert here(*options, "--reinitialise", "fc2", "--steps", 1)[0] == here("--resume", "run", "--steps", 2)[0] == 0
    before, after = (load_file(tmp_path / run / "weights.safetensors") for run in ("first", "run"))
    assert np.array_equal(before["fc1.weight"], after["fc1.weight"]) and after["fc2.bias"].shape == (3,)


@pytest.mark.thorough
def test_load_predicts_what_the_command_does(here, tmp_path):
    inputs = np.random.default_rng(0).normal(50, 9, (99, 3))
    np.savez(tmp_path / "a.npz", features=inputs, labels=1000 + 30 * inputs[:, 0])
    np.save(tmp_path / "new.npy", inputs[:5])
    assert here("--data", "a.npz", "--numbers", "labels", "--folder", "run", "--progress", "none")[0] == 0
    assert here("predict", "run", "new.npy", "--best", "-o", "out.npy")[0] == 0
    outputs = mpitrain.load(tmp_path / "run", best=True).predict(inputs[:5])
    np.testing.assert_allclose(outputs, np.load(tmp_path / "out.npy"), rtol=1e-6)
    np.testing.assert_allclose(outputs[:, 0], 1000 + 30 * inputs[:5, 0], rtol=0.05)

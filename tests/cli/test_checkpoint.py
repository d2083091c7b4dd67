"""What a run has learnt, used again: looked at, exported, evaluated, asked, and trained on."""

import re
import shutil

import numpy as np
import pytest
from safetensors.numpy import load_file

from mpitrain.cli import main
from mpitrain.data import load


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    with pytest.raises(SystemExit) as ending:
        main(
            ["--hidden", "16", "--epochs", "2", "--global-batch", "100", "--progress", "none", "--run-dir", str(folder)]
        )
    assert ending.value.code == 0
    return folder


@pytest.fixture
def run(folder, tmp_path):
    """A copy of a finished run of 100 steps."""
    return shutil.copytree(next(folder.iterdir()), tmp_path / "run")


@pytest.fixture
def told(capfd):
    def told(*arguments, code=0):
        capfd.readouterr()
        with pytest.raises(SystemExit) as ending:
            main([*map(str, arguments)])
        out, err = capfd.readouterr()
        assert ending.value.code == code, err
        return out if code == 0 else out + err

    return told


@pytest.mark.thorough
def test_verify(run, told):
    assert (
        told("checkpoint", "verify", run) == "step 100: whole, 104 KiB in 1 file\nstep 50: whole, 104 KiB in 1 file\n"
    )
    (data,) = run.glob("checkpoints/100/*.safetensors")
    data.write_bytes(data.read_bytes()[:-1] + b"\1")
    first, second = told("checkpoint", "verify", run, code=1).splitlines()
    assert f"{data}: damaged: its checksum is " in first and second.startswith("step 50: whole")
    told("checkpoint", "export", run, "-o", run / "w")  # of the one before
    assert (run / "w").exists()


@pytest.mark.thorough
def test_the_weights_come_out_and_go_in_again(run, told, tmp_path):
    file = tmp_path / "ours.safetensors"
    told("checkpoint", "export", run, "--layout", "mpitrain", "--output", file)
    weights, theirs = load_file(run / "weights.safetensors"), load_file(file)
    assert weights.keys() == theirs.keys() and all(np.array_equal(weights[name], theirs[name]) for name in weights)
    for source in (file, run):
        again = ("--hidden", 16, "--global-batch", 100, "--steps", 1, "--lr", 1e-9, "--progress", "none")
        told(*again, "--init-weights", source, "--run-dir", tmp_path / "more")
        started = load_file(next((tmp_path / "more").iterdir()) / "weights.safetensors")
        np.testing.assert_allclose(started["fc1.weight"], weights["fc1.weight"], atol=1e-6)
        shutil.rmtree(tmp_path / "more")
    wrong = told("--hidden", 17, "--init-weights", file, "--run-dir", tmp_path / "more", code=2)
    assert f"{file}: found (16, 10) for fc2.weight, expected shape (17, 10): the weights of this model" in wrong
    assert wrong.endswith(
        "(`mpitrain checkpoint export --layout mpitrain`); to draw a layer anew, such as a head, name it in "
        "reinitialise\n"
    )


@pytest.mark.thorough
def test_eval_and_predict_say_what_the_run_said(run, told, tmp_path):
    samples = load("fashion")
    accuracy = re.search(r"accuracy (\d+\.\d+)%  \(step 100\)", told("eval", run))[1]
    np.save(tmp_path / "inputs.npy", samples.test_inputs)
    found = [int(line) for line in told("predict", run, tmp_path / "inputs.npy").splitlines()]
    assert f"{100 * np.mean(found == samples.test_targets):.2f}" == accuracy
    told("predict", run, tmp_path / "inputs.npy", "-o", tmp_path / "outputs.npy")
    assert np.load(tmp_path / "outputs.npy").argmax(axis=1).tolist() == found
    np.save(tmp_path / "inputs.npy", samples.test_inputs[..., 0])  # without the axis of its one colour
    assert [int(line) for line in told("predict", run, tmp_path / "inputs.npy").splitlines()] == found
    np.save(tmp_path / "inputs.npy", samples.test_inputs[:, 1:])
    assert told("predict", run, tmp_path / "inputs.npy", code=2) == (
        f"mpitrain: {tmp_path}/inputs.npy: inputs of shape (1000, 27, 28, 1), expected (n, 28, 28, 1) like those that "
        f"the model was trained on\n"
    )


@pytest.mark.thorough
def test_other_data_are_normalised_like_those_of_the_training(run, told, tmp_path):
    """Twice as bright, and twice the deviation: to a network that knows its own data they are not the same."""
    samples = load("fashion")
    inputs = samples.test_inputs.astype(np.float32)
    for factor in (1, 2):
        arrays = {"images": inputs * factor, "labels": samples.test_targets}
        np.savez(tmp_path / "data.npz", **arrays, **{f"test_{name}": array for name, array in arrays.items()})
        found = told("eval", run, "--data", "arrays", "--data-dir", tmp_path / "data.npz")
        assert (found.partition("loss")[2].split()[0] == told("eval", run).partition("loss")[2].split()[0]) == (
            factor == 1
        )


@pytest.mark.thorough
def test_a_finished_run_grows_by_more_epochs(run, told):
    assert "there is nothing left to do" in told("--resume", run)
    out = told("--resume", run, "--epochs", 3, "--progress", "plain")
    assert out.startswith(f"{run} continues at step 100 of 150\nepoch 3/3")


@pytest.mark.thorough
def test_a_run_goes_on_with_another_strategy(run, told, capfd):
    out = told("--resume", run, "--epochs", 3, "--strategy", "diloco", "--progress", "plain")
    assert out.startswith(f"{run} continues at step 100 of 150\n")
    with pytest.raises(SystemExit, match="0"):
        main(["--resume", str(run), "--epochs", "4", "--strategy", "sync", "--progress", "plain"])
    assert capfd.readouterr().err == (
        f"{run}/checkpoints/150: not carried over, since this strategy has none that fits: "
        "earlier_write, largest_write, message, peak_lr, sent, start, velocity\n"
    )

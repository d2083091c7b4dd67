"""What became of the runs in a folder."""

import os
import re
import shutil

import pytest

from mpitrain.training.store.run_folder import RunFolder


def test_each_run_in_a_line(tmp_path, here):
    here("--steps", 2, "--save-every", 1, "--progress", "none", "--run-dir", tmp_path)
    finished = next(tmp_path.iterdir())
    stopped, running, lost, damaged = (tmp_path / f"{finished.name}-{number}" for number in range(2, 6))
    for path in (stopped, running, lost, damaged):
        shutil.copytree(finished, path)
        (path / "summary.json").unlink()
    with (stopped / "metrics.jsonl").open("a") as metrics:
        metrics.write('{"kind": "step", "step": 3, "lo')  # which was cut short
    shutil.rmtree(lost / "checkpoints")
    (damaged / "config.toml").write_text("model = ")
    for hours, path in enumerate((finished, stopped, running, lost, damaged)):  # worked on in this order
        for file in path.iterdir():
            os.utime(file, (3600 * hours, 3600 * hours))
    held = RunFolder.at(running)
    code, out, err = here("runs", tmp_path)
    held.close()
    assert (code, err) == (0, "")
    head, *lines = out.splitlines()
    assert head.split() == ["run", "model", "steps", "result", "seconds", "state", "differs"]
    assert lines[1].endswith(f"losses as {finished.name}'s")
    lines = [line[: head.index("differs")] for line in lines]
    assert [line.split()[0] for line in lines] == [str(path) for path in (finished, stopped, running, lost, damaged)]
    assert [line.split()[1:3] for line in lines[:4]] == [["mlp", "2"]] * 4
    assert lines[0].rstrip().endswith("stopped, saved at step 2") and "%" in lines[0]
    assert lines[1].rstrip().endswith("stopped, saved at step 2") and "loss" in lines[1]
    assert lines[2].rstrip().endswith("running")
    assert lines[3].rstrip().endswith("stopped before it was saved")
    assert "damaged: " in lines[4]


def test_one_damaged_summary_leaves_the_other_runs(tmp_path, here):
    here("--steps", 1, "--progress", "none", "--run-dir", tmp_path)
    whole = next(tmp_path.iterdir())
    for number, (key, value) in enumerate({"steps": '"abc"', "total_seconds": "9" * 400, "epochs": "[" * 9999}.items()):
        shutil.copytree(whole, path := tmp_path / f"{whole.name}-{number}")
        text = (path / "summary.json").read_text()
        (path / "summary.json").write_text(re.sub(rf'"{key}": [^,]+', f'"{key}": {value}', text))
    _, out, _ = here("runs", tmp_path)
    assert out.count("stopped, saved at step 1") == 1 and out.count("damaged: ") == 3


@pytest.mark.thorough
def test_a_run_that_was_cut_by_steps_and_resumed(tmp_path, here):
    def state():  # after the result and the seconds, which a resumed run does not have
        return here("runs", tmp_path)[1].splitlines()[1].split(maxsplit=4)[4]

    here("--steps", 1, "--epochs", 1, "--global-batch", 2500, "--hidden", 4, "--run-dir", tmp_path)
    (run,) = tmp_path.iterdir()
    assert state().endswith(" stopped, saved at step 1")
    assert "\nsummary (times since step 1) " in here("--resume", run, "--preflight")[1]
    assert state() == "finished"


def test_a_folder_without_runs(tmp_path, here):
    assert here("runs", tmp_path) == (
        2, "", f"mpitrain: {tmp_path}: no runs there: expected the --run-dir of a training\n"
    )  # fmt: skip

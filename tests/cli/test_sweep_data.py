"""All trials of a sweep, and of `compare`, read the same data."""

import os
import shutil
from pathlib import Path

import pytest

from mpitrain.tools.sweeps import trials

OPTIONS = ["--data", "table.csv", "--target", "y", "--epochs", 1, "--hidden", 4, "--progress", "none"]
SWEEP = ["sweep", *OPTIONS, "--vary", "lr=0.009..0.011", "--folder", "s", "--trials"]


def write(last=0.5, slope=2):
    rows = "".join(f"{x / 600},{slope * x / 600}\n" for x in range(599))
    Path("table.csv").write_text(f"x,y\n{rows}1,{last}\n")


def finished(folder="s"):
    return len(list(Path(folder).glob("*/summary.json")))


def test_a_sweep_continues_only_on_the_same_content(here):
    write()
    assert here(*SWEEP, 1)[0] == 0
    write(last=0.6)
    code, _, error = here(*SWEEP, 2)
    assert (code, finished()) == (2, 1) and "table.csv has changed since its trials began" in error
    assert here(*SWEEP, 1)[0] == 0  # nothing is left to train
    write()
    os.utime("table.csv", (1, 1))
    assert (here(*SWEEP, 2)[0], finished()) == (0, 2)


@pytest.mark.thorough
@pytest.mark.parametrize("data", ["table.csv", "."])
def test_a_sweep_continues_after_its_project_has_moved(here, monkeypatch, tmp_path, data):
    options = [word if word != "table.csv" else data for word in SWEEP]
    os.mkdir("first")
    monkeypatch.chdir("first")
    write()
    assert here(*options, 1)[0] == 0
    monkeypatch.chdir(shutil.move(tmp_path / "first", tmp_path / "second"))
    code, _, error = here(*options, 2)
    assert (code, finished()) == (0, 2), error


@pytest.mark.thorough
def test_a_sweep_without_checksums_compares_the_samples(here):
    write()
    assert here(*SWEEP, 1)[0] == 0
    os.remove("s/sources.json")
    write(slope=3)
    assert (here(*SWEEP, 2)[0], finished()) == (2, 1)
    write()
    assert (here(*SWEEP, 2, "--virtual", 3)[0], finished()) == (0, 2)


@pytest.mark.thorough
def test_results_in_the_folder_of_the_data_are_no_change(here):
    write()
    options = [word if word != "table.csv" else "." for word in SWEEP]
    assert here(*options, 2)[0] == 0
    Path(".hidden").touch()
    assert (here(*options, 3)[0], finished()) == (0, 3)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("command", "folder"),
    [
        ([*SWEEP, 3, "--virtual", 2, "--ranks-per-trial", 2], "s"),
        (["compare", *OPTIONS, "--virtual", 3, "--strategies", "sync,local", "--run-dir", "runs"], "runs"),
    ],
)
def test_no_trial_starts_after_a_change(here, monkeypatch, command, folder):
    def train_and_change(*arguments, train=trials.run_training):
        summary = train(*arguments)
        write(last=0.6)
        return summary

    write()
    monkeypatch.setattr(trials, "run_training", train_and_change)
    code, _, error = here(*command)
    assert (code, finished(folder)) == (2, 1) and "table.csv has changed since the first trial began" in error

"""Ranks that die: the others go on without them, from memory."""

import json
import os
import re
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from watching import wait_until

from mpitrain.engines.watch.autopsy import read
from mpitrain.errors import UsageError
from mpitrain.launch.launcher import plan, survey

pytestmark = pytest.mark.jobs

OPTIONS = ("--hidden", "32", "--global-batch", "50", "--epochs", "4", "--progress", "plain", "--save-every", "1h")


def surviving(ranks, *program):
    """How to start it; skips the test where that cannot be."""
    try:
        return plan(os.environ, survey(os.environ), ranks, program, survive=True)
    except UsageError as error:
        pytest.skip(str(error))


@pytest.fixture
def start(launch, tmp_path):
    """`mpitrain run --survive` with this program; gives its process."""

    def start(ranks, *program):
        surviving(ranks, *program)
        return launch(0, "-m", "mpitrain", "run", "--survive", "-n", str(ranks), *program)

    return start


def ranks_of(folder):
    """Its processes, by rank."""
    try:
        return {rank: flight.pid for calls in folder.glob("runs/*/calls") for rank, flight in read(calls).items()}
    except (UsageError, FileNotFoundError):  # the ranks are about to create the file
        return {}


def steps(folder):
    return sum(path.read_text().count('"kind": "step"') for path in folder.glob("runs/*/metrics.jsonl"))


@pytest.mark.parametrize("victims", [[2], [1, 0]], ids=str)
def test_the_others_go_on_within_seconds(start, tmp_path, victims):
    """Also without rank 0, which speaks and writes."""
    size = 3 + len(victims)
    process = start(size, *OPTIONS)
    for number, victim in enumerate(victims):
        left = size - number
        assert wait_until(lambda left=left: len(ranks_of(tmp_path)) == left and steps(tmp_path) > 10, 60)
        before = steps(tmp_path)
        os.kill(ranks_of(tmp_path)[min(victim, left - 1)], signal.SIGKILL)
        assert wait_until(lambda before=before: steps(tmp_path) > before + 1, 20)
    out, err = process.communicate(timeout=120)
    assert process.returncode == 0, out + err
    assert out.count("a rank has died: the other ") == len(victims)
    (run,) = tmp_path.glob("runs/*")
    summary = json.loads((run / "summary.json").read_text())
    records = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    recorded = [record["step"] for record in records if record["kind"] == "step"]
    missing = {*range(1, 401)} - {*recorded}  # who went on may have been a step ahead of rank 0
    assert len(recorded) + len(missing) == 400 and len(missing) <= len(victims)
    assert (summary["steps"], summary["ranks"], summary["replicas_alike"]) == (400, 3, True)
    assert summary["test_accuracy"] > 0.75


FAILS = """
import os
from mpitrain.cli import main
from mpitrain.training.trainer import Trainer

step = Trainer.step
def failing(self, *asked):
    if self.done == 20 and os.environ["OMPI_COMM_WORLD_RANK"] == "1":
        raise ValueError("no such batch")
    return step(self, *asked)
Trainer.step = failing
main([*{options}])
"""


def test_a_rank_that_raises_dies_and_says_why(tmp_path):
    (tmp_path / "fails.py").write_text(FAILS.format(options=OPTIONS))
    found = surviving(3, sys.executable, "fails.py")
    process = subprocess.run(
        found.command, env=os.environ | dict(found.environment), cwd=tmp_path, capture_output=True, text=True,
        timeout=120,
    )  # fmt: skip
    assert process.returncode == 0, process.stderr
    assert "mpitrain: rank 1 of 3 failed:\n" in process.stderr and "ValueError: no such batch" in process.stderr
    assert "a rank has died: the other 2 continue from step 20\n" in process.stdout


def test_a_signal_saves_the_run_all_the_same(start, tmp_path):
    process = start(3, *OPTIONS)
    assert wait_until(lambda: steps(tmp_path) > 10, 60)
    process.send_signal(signal.SIGUSR1)
    out, err = process.communicate(timeout=60)
    assert re.search(r"mpitrain: saved at step \d+; continue with --resume", out + err), out + err
    assert process.returncode == 75


def test_what_cannot_survive_is_said(start):
    process = start(2, *OPTIONS, "--shard", "optimiser")
    out, err = process.communicate(timeout=60)
    assert "mpitrain: --survive: expected ranks that each have the whole network: no --mesh, --shard," in out + err
    assert process.returncode == 2


def test_a_job_of_which_no_rank_is_left_has_failed(launch, tmp_path):
    surviving(2)
    (tmp_path / "sitecustomize.py").write_text(
        "import os, signal, sys\n"
        "if 'OMPI_COMM_WORLD_RANK' in os.environ and '--steps' in sys.orig_argv:\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    path = f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}"
    process = launch(0, "-m", "mpitrain", "run", "--survive", "-n", "2", "--steps", "9", PYTHONPATH=path)
    out, err = process.communicate(timeout=60)
    assert process.returncode == 1 and "mpitrain: no rank has come to its end" in err, out + err


def test_frozen_weights_outlive_the_rank_that_made_their_memory(tmp_path):
    """The result is that of a run in which nobody dies."""
    inputs = Path(__file__).parent / "released/inputs"
    options = ("--model", str(inputs / "tiny-llama"), "--data", str(inputs / "chats.jsonl"), "--lora", "2")
    options += ("--global-batch", "6", "--steps", "6", "--progress", "plain")
    fails = FAILS.replace("done == 20", "done == 3").replace('== "1"', '== "0"')
    (tmp_path / "fails.py").write_text(fails.format(options=(*options, "--folder", "died")))
    found = surviving(3, sys.executable, "fails.py")
    run = partial(subprocess.run, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    process = run(found.command, env=os.environ | dict(found.environment))
    assert "the other 2 continue from step 3\n" in process.stdout, process.stdout + process.stderr
    run([sys.executable, "-m", "mpitrain", *options, "--folder", "whole"], check=True)
    died, whole = (json.loads((tmp_path / name / "summary.json").read_text()) for name in ("died", "whole"))
    assert died["test_loss"] == pytest.approx(whole["test_loss"], rel=1e-5)
    assert len(list((tmp_path / "died/frozen").iterdir())) == 1

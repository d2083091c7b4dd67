"""A job ends when it is told, its exit code is 0 only for finished work, and its program gets what was typed."""

import json
import os
import signal
from pathlib import Path

import pytest
from deadlines import LIMIT, wait_until

from mpitrain.launch.arguments import as_typed, hidden_from_launcher
from mpitrain.launch.launcher import survey

RUN = "-m", "mpitrain", "run", "-n", "2"

WORKS = """
import os, signal, sys, time
from mpi4py import MPI

asked = []
handler = signal.SIG_IGN if sys.argv[2] == "ignores" else lambda *_: asked.append(1)
if sys.argv[2] != "catches":
    signal.signal(signal.Signals[sys.argv[1]], handler)
try:
    open(f"{os.getpid()}.rank", "w").close()
    while not asked and not os.path.exists("done"):
        time.sleep(0.02)
except KeyboardInterrupt:
    pass
"""


def ranks_in(folder, count=2):
    assert wait_until(lambda: len([*folder.glob("*.rank")]) == count)
    return [int(path.stem) for path in folder.glob("*.rank")]


@pytest.mark.jobs
@pytest.mark.any_library
@pytest.mark.parametrize(
    ("sent", "own", "how", "code"),
    [
        ("SIGUSR1", "SIGTERM", "handles", 143),
        ("SIGUSR1", "SIGUSR1", "handles", 143),
        ("SIGUSR1", "SIGINT", "catches", 143),
        ("SIGTERM", "SIGTERM", "handles", 143),
        ("SIGINT", "SIGINT", "catches", 130),
        ("SIGUSR2", "SIGUSR2", "handles", 0),
        ("SIGUSR1", "SIGUSR1", "ignores", 0),
    ],
)
def test_work_that_a_signal_has_cut_short_is_no_success(launch, tmp_path, sent, own, how, code):
    if sent == "SIGUSR2" and survey(os.environ).launcher.family != "openmpi":
        pytest.skip("SIGUSR2 kills MPICH's launcher")
    (tmp_path / "works.py").write_text(WORKS)
    process = launch(0, *RUN, "works.py", own, how)
    ranks_in(tmp_path)
    process.send_signal(signal.Signals[sent])
    if code == 0:
        (tmp_path / "done").touch()
    _, err = process.communicate(timeout=LIMIT)
    assert (process.returncode, "exit code 0 does not say" in err) == (code, code != 0), err


@pytest.mark.jobs
def test_that_holds_for_a_signal_that_only_the_ranks_get(launch, tmp_path):
    """SLURM sends it so at a preemption."""
    (tmp_path / "works.py").write_text(WORKS)
    process = launch(0, *RUN, "works.py", "SIGTERM", "handles")
    for rank in ranks_in(tmp_path):
        os.kill(rank, signal.SIGTERM)
    process.communicate(timeout=LIMIT)
    assert process.returncode == 143


TRAINS = """
import ctypes, os, sys, time
import numpy as np
import mpitrain
from mpitrain.callbacks import Callback
from mpitrain.data import Features
from mpitrain.models import CLASSES


def stuck():
    library, mutex = ctypes.PyDLL(None), ctypes.create_string_buffer(64)
    library.pthread_mutex_lock(mutex)
    library.pthread_mutex_lock(mutex)


class Late(Callback):
    def after_step(self, run, results):
        if run.step == 2:
            open(f"{os.getpid()}.rank", "w").close()
        if sys.argv[1] == "slow":
            time.sleep(5)
        elif run.step == 2 and run.world.rank == run.world.size - 1:
            stuck() if sys.argv[1] == "stuck" else time.sleep(3600)


x, y = np.ones((999, 2), np.float32), np.arange(999) % 2
world = mpitrain.init()
samples = Features("x", 2, x, y, x, y)
trainer = mpitrain.Trainer(world, mpitrain.nn.Linear(2, 2), CLASSES, samples, lr=0.1, global_batch=2)
mpitrain.fit(trainer, "run", callbacks=[Late()], progress="none")
"""


def is_alive(process):
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


@pytest.mark.jobs
@pytest.mark.any_library
@pytest.mark.parametrize(
    ("command", "how", "sent"),
    [
        (RUN, "stuck", signal.SIGTERM),
        (RUN, "asleep", signal.SIGINT),
        ((*RUN, "--survive"), "stuck", signal.SIGHUP),
        ((), "asleep", signal.SIGTERM),
    ],
)
def test_one_signal_ends_a_job_with_a_stuck_rank(launch, tmp_path, command, how, sent):
    (tmp_path / "trains.py").write_text(TRAINS)
    process = launch(0, *command, "trains.py", how, MPITRAIN_KILL_AFTER="1")
    ranks = ranks_in(tmp_path, 2 if command else 1)
    process.send_signal(sent)
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 128 + sent and "MPITRAIN_KILL_AFTER sets another time" in err, err
    assert wait_until(lambda: not any(map(is_alive, ranks)))


@pytest.mark.jobs
@pytest.mark.parametrize("command", [RUN, ()], ids=["run", "alone"])
def test_a_training_whose_steps_outlast_the_usual_deadline_is_saved(launch, tmp_path, command):
    (tmp_path / "trains.py").write_text(TRAINS)
    process = launch(0, *command, "trains.py", "slow", MPITRAIN_TIME_SCALE="0.2")
    ranks_in(tmp_path, 2 if command else 1)
    process.terminate()
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 143 and "saved at step" in err, err


WORDS = [":", "\\:", "\\\\:", "", "a b", "'", "~", "--mca", "-mca", "--prtemca", "--map-by", "--rank-by", "--bind-to"]
WORDS += ["--bind-to", "--runtime-options", "-x", "--help", "--", "-n", "\\n", ":"]


def test_each_word_comes_back_as_it_was_typed():
    hidden = [*map(hidden_from_launcher, WORDS)]
    assert [*map(as_typed, hidden)] == WORDS and ":" not in hidden


@pytest.mark.jobs
@pytest.mark.any_library
def test_a_program_gets_its_arguments_as_they_were_typed(mpitrain, tmp_path):
    (tmp_path / "show.py").write_text("import json, sys\nsys.stdout.write(json.dumps(sys.argv[1:]) + '\\n')")
    code, out, err = mpitrain(*RUN[2:], "show.py", *WORDS)
    assert code == 0 and [*map(json.loads, out.splitlines())] == [WORDS, WORDS], err

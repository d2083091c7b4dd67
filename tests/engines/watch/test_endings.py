"""How jobs end before their time, watched from outside: by a rank's fault or its end, by Ctrl-C, SIGTERM or SIGKILL."""

import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from deadlines import LIMIT, wait_until
from safetensors.numpy import load_file
from watching import alive, shared_files

from mpitrain.launch.launcher import survey

pytestmark = pytest.mark.jobs

QUICK = ("--epochs", "1", "--batch", "100", "--hidden", "8", "--progress", "plain")

FAILS_IN_THE_MIDDLE = """
import os, sys
from mpitrain.training.trainer import Trainer

step = Trainer.step
def failing(self, asked):
    if self.world.rank == 1 and self.done == 5:
        print("pids", *self.world.pids, file=sys.stderr, flush=True)
        raise RuntimeError("out of paper")
    return step(self, asked)
Trainer.step = failing

from mpitrain.engines.mpi.world import MPIWorld
made = MPIWorld.__init__
def with_pids(self, *arguments):
    made(self, *arguments)
    self.pids = self._comm.allgather(os.getpid())
MPIWorld.__init__ = with_pids

from mpitrain.cli import main
main(sys.argv[1:])
"""


@pytest.mark.any_library
@pytest.mark.gate
def test_a_rank_that_raises_ends_the_whole_job(launch, tmp_path):
    (tmp_path / "fails.py").write_text(FAILS_IN_THE_MIDDLE)
    process = launch(3, "fails.py", *QUICK)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode not in (0, None)
    told = out + err
    assert told.count("mpitrain: rank 1 of 3 failed:") == 1
    assert told.count("RuntimeError: out of paper") == 1
    pids = next(line for line in told.splitlines() if line.startswith("pids")).split()[1:]
    assert len(pids) == 3
    assert wait_until(lambda: not any(map(alive, pids)))


ON_A_COMMUNICATOR = """
import mpitrain, numpy as np
from mpi4py import MPI
comm = mpitrain.Communicator(MPI.COMM_WORLD)
if comm.rank == 1:
    raise RuntimeError("out of paper")
comm.Allreduce(MPI.IN_PLACE, np.ones(1000))
"""


def test_a_rank_that_raises_ends_a_job_on_our_communicator(launch, tmp_path):
    (tmp_path / "fails.py").write_text(ON_A_COMMUNICATOR)
    process = launch(2, "fails.py")
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode not in (0, None)
    assert (out + err).count("mpitrain: rank 1 of 2 failed:") == 1


ALL_FAIL = """
from mpitrain.cli import main
from mpitrain.errors import UsageError
from mpitrain.training.trainer import Trainer

def failing(self, asked):
    raise UsageError("no more paper")
Trainer.step = failing
main(["--progress", "plain"])
"""


def test_what_all_ranks_raise_is_told_by_the_first(launch, tmp_path):
    """The launcher's SIGTERM reaches the others while they let it speak."""
    (tmp_path / "fails.py").write_text(ALL_FAIL)
    process = launch(3, "fails.py")
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 2
    assert (out + err).count("mpitrain: rank 0 of 3: no more paper\n") == (out + err).count("no more paper") == 1
    assert "Traceback" not in out + err


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("ranks", [0, 2])
def test_a_signal_leaves_whole_files_with_the_metrics_so_far(launch, tmp_path, ranks, ending):
    process = launch(ranks, "-m", "mpitrain", "--epochs", "1000", "--progress", "plain", "--hidden", "8")

    def steps():
        return [line for path in tmp_path.glob("runs/*/metrics.jsonl") for line in path.read_text().splitlines()]

    assert wait_until(lambda: any(tmp_path.glob("runs/*/checkpoints/*/manifest.json")))
    process.send_signal(ending)
    process.communicate(timeout=LIMIT)
    assert process.returncode not in (0, None)
    records = [json.loads(line) for line in steps()]
    numbers = [record["step"] for record in records if record["kind"] == "step"]
    assert numbers == list(range(1, len(numbers) + 1))
    checkpoint, *_ = tmp_path.glob("runs/*/checkpoints/*/*.safetensors")
    assert load_file(checkpoint)
    assert not list(tmp_path.glob("runs/*/summary.json"))


class Job(NamedTuple):
    """A user's own script on some ranks: its launcher, the ranks' processes, and their files in /dev/shm."""

    launcher: subprocess.Popen
    pids: list[int]
    files: set[str]

    def leaves_nothing(self):
        gone = wait_until(lambda: not any(map(alive, self.pids)))
        return gone and wait_until(lambda: not any(Path(file).exists() for file in self.files))


SCRIPT = """
import ctypes, os, signal, sys, threading, time
from pathlib import Path
import numpy as np
import mpitrain

world = mpitrain.init()
numbers = np.ones(1000)
world.allreduce(numbers, "max")
Path(f"{world.rank}.unfinished").write_text(str(os.getpid()))
Path(f"{world.rank}.unfinished").rename(f"{world.rank}.pid")
"""


@pytest.fixture
def job(launch, tmp_path):
    """Starts `python *words` SCRIPT with some more lines on 3 ranks; gives the Job when all ranks are under way."""

    def start(lines, *words):
        (tmp_path / "script.py").write_text(SCRIPT + lines)
        process = launch(3, *words, "script.py")
        notes = [tmp_path / f"{rank}.pid" for rank in range(3)]
        assert wait_until(lambda: all(note.exists() for note in notes))
        pids = [int(note.read_text()) for note in notes]
        return Job(process, pids, set().union(*map(shared_files, pids)))

    return start


LOOPING = "while True: world.allreduce(numbers, 'max')"
DEADLOCKED = "world.recv(numbers, (world.rank + 1) % 3)"


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize(
    "lines", [LOOPING, pytest.param(DEADLOCKED, marks=pytest.mark.any_library)], ids=["looping", "deadlocked"]
)
def test_a_signal_to_the_launcher_leaves_nothing_of_a_users_script(job, lines, ending):
    running = job(lines)
    assert running.files
    time.sleep(0.3)  # into the loop
    running.launcher.send_signal(ending)
    running.launcher.communicate(timeout=LIMIT)
    assert running.launcher.returncode not in (0, None)
    assert running.leaves_nothing()


@pytest.mark.any_library
@pytest.mark.gate
def test_a_rank_that_is_killed_leaves_nothing(job):
    running = job(LOOPING)
    os.kill(running.pids[1], signal.SIGKILL)
    running.launcher.communicate(timeout=LIMIT)
    assert running.launcher.returncode not in (0, None)
    assert running.leaves_nothing()


AS_A_CHILD = ("-c", "import os, sys; os.spawnv(os.P_WAIT, sys.executable, [sys.executable, *sys.argv[1:]])")


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        pytest.param("ctypes.CDLL(None).sleep(3600)", (), marks=pytest.mark.any_library),
        ("while True: pass", ()),
        (DEADLOCKED, AS_A_CHILD),
    ],
    ids=["in C", "in Python", "a child of what was launched"],
)
def test_a_launcher_that_is_killed_leaves_nothing(job, lines, words):
    running = job(lines, *words)
    running.launcher.kill()
    assert running.leaves_nothing()


def test_a_process_without_peers_leaves_nothing(launch, tmp_path):
    lines = """
import re
import mpitrain
mpitrain.init("mpi").close()
print(*re.findall(r"/dev/shm/\\S+", open("/proc/self/maps").read()))
"""
    (tmp_path / "script.py").write_text(lines)
    out, err = launch(0, "script.py").communicate(timeout=LIMIT)
    assert err == ""
    assert not any(Path(file).exists() for file in out.split())


@pytest.mark.parametrize(
    "waiting", [LOOPING, pytest.param(DEADLOCKED, marks=pytest.mark.any_library)], ids=["looping", "deadlocked"]
)
def test_an_exception_in_a_thread_ends_the_job_and_names_the_rank(launch, tmp_path, waiting):
    raising = """
def reads():
    raise OSError("no such disk")
if world.rank == 1:
    threading.Timer(0.3, reads).start()
"""
    (tmp_path / "script.py").write_text(SCRIPT + raising + waiting)
    process = launch(3, "script.py")
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode not in (0, None)
    told = out + err
    assert told.count("mpitrain: rank 1 of 3, thread Thread-") == 1
    assert told.count("OSError: no such disk") == 1


def test_a_thread_that_ends_itself_ends_nothing(launch, tmp_path):
    ending = "threading.Thread(target=lambda: (_ for _ in ()).throw(SystemExit)).start()\nworld.close()\n"
    (tmp_path / "script.py").write_text(SCRIPT + ending)
    process = launch(3, "script.py")
    assert process.communicate(timeout=LIMIT) == ("", "")
    assert process.returncode == 0


def test_a_programs_own_handler_of_ctrl_c_stays(launch, tmp_path):
    own = """
signal.raise_signal(signal.SIGINT)
Path(f"{world.rank}.heard").write_text(str(heard))
world.close()
"""
    before = "import signal\nheard = []\nsignal.signal(signal.SIGINT, lambda *_: heard.append(1))\n"
    (tmp_path / "script.py").write_text(before + SCRIPT + own)
    process = launch(3, "script.py")
    assert process.communicate(timeout=LIMIT) == ("", "")
    assert process.returncode == 0
    assert [(tmp_path / f"{rank}.heard").read_text() for rank in range(3)] == ["[1]"] * 3


NO_STALLS = {"MPITRAIN_STALL_WARN": "3600"}
"""A wait for a rank that has ended is found by itself, and not only when it has become a stall."""

OPENMPI = survey(os.environ).launcher is None or survey(os.environ).launcher.family == "openmpi"


@pytest.mark.parametrize(
    ("ends", "waits", "call", "code", "check"),
    [
        pytest.param("sys.exit(3)", "barrier()", "barrier, collective 2", 3, "0", marks=pytest.mark.any_library),
        (
            "pass",
            "allreduce(numbers, algorithm='ring')",
            "allreduce of 8,000 bytes (algorithm ring, engine shared), collective 2",
            1,
            "1",
        ),
        ("sys.exit(3)", "recv(numbers, 1)", "recv of 8,000 bytes from rank 1, tag 0, after 1 collective", 3, "0"),
        ("sys.exit(3)", "recv(numbers, 1)", "recv of 8,000 bytes from rank 1, tag 0, after 1 collective", 3, "1"),
    ],
)
def test_to_wait_for_a_rank_that_has_ended_ends_the_job(launch, tmp_path, ends, waits, call, code, check):
    (tmp_path / "script.py").write_text(f"{SCRIPT}if world.rank == 1:\n    {ends}\nelse:\n    world.{waits}\n")
    process = launch(3, "script.py", MPITRAIN_CHECK=check, **NO_STALLS)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == (code if OPENMPI else 1)
    assert (
        "mpitrain: the job ends: rank 1 of 3 has ended, and ranks 0, 2 wait for it\n"
        f"  ranks 0, 2: waiting in {call}, called at script.py:15\n"
        "  rank 1: ended after 1 collective\n"
    ) in out + err


def test_the_exit_code_is_1_if_mpi4py_came_first(launch, tmp_path):
    """MPI_Finalize, which it calls then, would wait for the others."""
    lines = "world.rank == 1 and sys.exit(3)\nworld.barrier()\n"
    (tmp_path / "script.py").write_text(f"from mpi4py import MPI\n{SCRIPT}{lines}")
    process = launch(3, "script.py", MPITRAIN_CHECK="0", **NO_STALLS)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 1
    assert "rank 1 of 3 has ended, and ranks 0, 2 wait for it\n" in out + err


LEAVES = """
while world.rank == 1:
    if Path("leave").exists():
        os._exit(0)
    time.sleep(0.05)
world.barrier()
"""


def test_a_rank_that_leaves_without_a_word_ends_the_job(job, tmp_path):
    running = job(LEAVES)
    (tmp_path / "leave").touch()
    running.launcher.communicate(timeout=LIMIT)
    assert running.launcher.returncode == 1 or not OPENMPI
    assert running.leaves_nothing()


AT_WORK = """
part = world.split(world.rank > 0)
if world.rank > 0:
    part.barrier()
{ends}
if world.rank > 0:
    for _ in range(15):
        part.allreduce(numbers)
        time.sleep(0.1)
{goes_on}
"""


def test_a_rank_may_end_while_others_work_without_it(launch, tmp_path):
    """Rank 2 also waits long for rank 1 in a call of all three, in which rank 0 has taken part."""
    ends = "if world.rank == 0:\n    world.reduce(numbers, root=2, algorithm='linear')\n    sys.exit()"
    goes_on = "time.sleep(1.5 * (world.rank == 1))\nworld.reduce(numbers, root=2, algorithm='linear')"
    (tmp_path / "script.py").write_text(SCRIPT + AT_WORK.format(ends=ends, goes_on=goes_on))
    process = launch(3, "script.py", MPITRAIN_CHECK="0")
    assert process.communicate(timeout=LIMIT) == ("", "")
    assert process.returncode == 0


ONE_THREAD = """
import os, sys, mpi4py
if os.environ.get("OMPI_COMM_WORLD_RANK", os.environ.get("PMI_RANK")) in sys.argv[1]:
    mpi4py.rc.thread_level = "funneled"
from mpi4py import MPI
import mpitrain, numpy as np
one, other = mpitrain.init(), mpitrain.init()
for call in (other.barrier, lambda: other.allreduce(np.ones(3))):
    for early in range(2):  # the rank that starts before it calls
        work = one.start_allreduce(np.ones(50_000)) if one.rank == early else None
        call()
        assert ((work or one.start_allreduce(np.ones(50_000))).wait() == one.size).all()
        if one.rank == early:
            one.start_allreduce(np.ones(9)).wait()
            call()
        else:
            work = one.start_allreduce(np.ones(9))
            call()
            work.wait()
"""


@pytest.mark.parametrize("ranks", ["0,1", pytest.param("1", marks=pytest.mark.any_library)])
def test_worlds_go_on_beside_each_other_where_mpi_allows_one_thread(launch, tmp_path, ranks):
    """If the ranks' thread levels differ, MPICH 5 aborts in its own broadcast through shared memory: that is off."""
    (tmp_path / "script.py").write_text(ONE_THREAD)
    process = launch(2, "script.py", ranks, MPIR_CVAR_BCAST_POSIX_INTRA_ALGORITHM="mpir")
    assert process.communicate(timeout=LIMIT) == ("", "")
    assert process.returncode == 0


def test_virtual_ranks_wait_for_no_real_one(launch, tmp_path):
    """Even if the real world has made fewer calls than theirs."""
    own = """
from mpitrain import virtual
world.close()
if world.rank == 0:
    def main(ranks):
        for _ in range(4_000):
            ranks.barrier()
    virtual.run(main, 2)
    print("ready")
"""
    (tmp_path / "script.py").write_text(SCRIPT + own)
    process = launch(2, "script.py")
    assert process.communicate(timeout=LIMIT) == ("ready\n", "")
    assert process.returncode == 0


def test_a_rank_that_has_ended_ends_the_job_once_others_wait_for_it(launch, tmp_path):
    program = AT_WORK.format(ends="world.rank == 0 and sys.exit(3)", goes_on="print('worked')\nworld.barrier()")
    (tmp_path / "script.py").write_text(SCRIPT + program)
    process = launch(3, "script.py", MPITRAIN_CHECK="0", **NO_STALLS)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == (3 if OPENMPI else 1)
    assert out.count("worked") == 2
    assert "rank 0 of 3 has ended, and ranks 1, 2 wait for it\n" in out + err


def test_a_traceback_is_shown_whatever_stands_for_stderr(launch, tmp_path):
    """PyTorch's excepthook keeps what the one before it writes, and means to show it later."""
    torch = """
import io
hook = sys.excepthook
def holding_back(*error):
    sys.stderr = io.StringIO()
    hook(*error)
sys.excepthook = holding_back
if world.rank == 1:
    raise RuntimeError("out of paper")
world.barrier()
"""
    (tmp_path / "script.py").write_text(SCRIPT + torch)
    process = launch(3, "script.py")
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 1
    assert (out + err).count("RuntimeError: out of paper") == 1


def test_in_checked_mode_one_rank_tells_who_calls_something_else(launch, tmp_path):
    """Rank 0 leaves a loop too early, and closes its world."""
    program = """
import numpy as np
import mpitrain

with mpitrain.init() as world:
    for step in range(3 - (world.rank == 0)):
        world.allreduce(np.ones(10), algorithm="ring")
"""
    (tmp_path / "program.py").write_text(program)
    process = launch(3, "program.py")
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode not in (0, None)
    text = (
        "mpitrain: rank 0 of 3 makes another call than the others; expected the same calls in the same order on every "
        "rank\n"
        "  rank 0: close() at program.py:5\n"
        "  ranks 1, 2: allreduce(count=10, dtype=float64, op=sum, algorithm=ring, engine=shared) at program.py:7\n"
    )
    assert (out + err).count(text) == (out + err).count("mpitrain: ") == 1, out + err


def test_a_world_that_nobody_closed_is_no_fault(launch, tmp_path):
    (tmp_path / "program.py").write_text("import mpitrain\nmpitrain.init().barrier()\n")
    process = launch(3, "program.py")
    assert process.communicate(timeout=LIMIT) == ("", "")
    assert process.returncode == 0


# A program may end while works are under way: the thread that moves them must not be inside MPI when that ends.

WITH_WORKS = """
import sys
import numpy as np
import mpitrain

world = mpitrain.init("mpi")
data = [np.ones(200_000) for _ in range(20)]
works = [world.start_allreduce(array, algorithm="ring") for array in data]
if "wait" in sys.argv:
    works[-1].wait()
print("done", flush=True)
"""


ENDS_EARLY = """
import sys
import numpy as np
import mpitrain

world = mpitrain.init()
work = world.start_allreduce(np.ones(200_000), algorithm="ring")
if world.rank:
    assert (work.wait() == world.size).all()
print("done", flush=True)
"""


def test_what_a_rank_has_started_comes_to_its_end_without_its_program(launch, tmp_path):
    (tmp_path / "program.py").write_text(ENDS_EARLY)
    out, err = (process := launch(3, "program.py", MPITRAIN_CHECK="0")).communicate(timeout=LIMIT)
    assert (process.returncode, out.count("done"), err) == (0, 3, "")


@pytest.mark.parametrize("waits", ["wait", "leave"])
def test_a_program_ends_in_peace_with_works_under_way(launch, tmp_path, waits):
    (tmp_path / "program.py").write_text(WITH_WORKS)
    process = launch(3, "program.py", waits, MPITRAIN_PROGRESS="thread")
    out, err = process.communicate(timeout=LIMIT)
    assert (process.returncode, out.count("done")) == (0, 3), err


def test_calls_are_counted_alike_however_a_program_is_started(launch, tmp_path):
    (tmp_path / "script.py").write_text(f"{SCRIPT}world.barrier()\nworld.rank == 1 and sys.exit(3)\nworld.barrier()\n")
    told = []
    for command in (("script.py",), ("-m", "mpitrain", "exec", "script.py")):
        out, err = launch(2, *command, MPITRAIN_CHECK="0").communicate(timeout=LIMIT)
        told.append(re.findall(r"collective \d+|after \d+ collective", out + err))
    assert told[0] == told[1] != []


@pytest.mark.parametrize("how", [(2,), (0, "-m", "mpitrain", "exec", "--virtual", "2")])
def test_an_error_that_nobody_has_waited_for_ends_a_job_whose_world_stays_open(launch, tmp_path, how):
    own = "work = world.split(0).background(lambda: 1 / 0)\nwhile not work.test(): pass"
    (tmp_path / "script.py").write_text(SCRIPT + own)
    process = launch(*how, "script.py")
    assert "ZeroDivisionError" in process.communicate(timeout=LIMIT)[1]
    assert process.returncode != 0


LAST_CALL = """
import sys
import numpy as np
import mpitrain
from mpi4py import MPI

world = mpitrain.init()
for root in range(world.size):
    world.bcast(np.ones(3), root)
if sys.argv[1] == "objects":
    MPI.COMM_WORLD.allreduce(3, MPI.MAX if world.rank else MPI.SUM)
world.bcast(np.ones(3), world.rank if sys.argv[1] == "roots" else 0)
"""


@pytest.mark.parametrize(("how", "difference"), [("alike", None), ("roots", "root"), ("objects", "op")])
def test_a_difference_in_the_last_call_between_nodes_fails_the_job(launch, tmp_path, how, difference):
    """Two roots hear of nobody, and the world is never closed."""
    (tmp_path / "script.py").write_text(LAST_CALL)
    process = launch(2, "-m", "mpitrain", "exec", "script.py", how, MPITRAIN_RANKS_PER_NODE="1", MPITRAIN_CHECK="0")
    errors = process.communicate(timeout=LIMIT)[1]
    assert re.findall(r"the 2 ranks differ in (\w+)", errors)[:1] == [difference] * bool(difference)
    assert (process.returncode != 0) == bool(difference)

"""The stall report in whole jobs: who has not arrived, where the others wait, and how the job ends then."""

import time

import pytest
from deadlines import LIMIT, read_until

pytestmark = pytest.mark.jobs

HEAD = """\
import ctypes, os, signal, sys, time
import numpy as np
import mpitrain
"""
LIMITS = dict(MPITRAIN_STALL_WARN="1", MPITRAIN_STALL_ABORT="4", MPITRAIN_CHECK="0")
NO_STALLS = dict(MPITRAIN_STALL_WARN="3600", MPITRAIN_CHECK="0")
RING = "allreduce of 80 bytes (algorithm ring, engine shared)"

SCENARIOS = {
    "a rank asleep in the program": (
        """
def read_a_batch():
    time.sleep(3600)

world = mpitrain.init()
for step in range(3):
    if world.rank == 1 and step == 2:
        read_a_batch()
    world.allreduce(np.ones(10), algorithm="ring")
""",
        f"in {RING}; rank 1 has not arrived\n"
        f"  ranks 0, 2: waiting in {RING}, collective 3, called at program.py:12\n"
        f"  rank 1: now at program.py:6 in read_a_batch, after 2 collectives\n",
    ),
    "a rank that is stopped": (
        """
world = mpitrain.init("mpi")
plan = world.plan("allreduce", np.ones(10), algorithm="ring")
if world.rank == 1:
    os.kill(os.getpid(), signal.SIGSTOP)
plan.run()
""",
        "in allreduce of 80 bytes (algorithm ring, engine mpi, plan 1); rank 1 has not arrived\n"
        "  ranks 0, 2: waiting in allreduce of 80 bytes (algorithm ring, engine mpi, plan 1), collective 2, called at "
        "program.py:9\n"
        "  rank 1: no answer: ended, stopped, or holding Python's lock\n",
    ),
    "messages in a circle": (
        """
world = mpitrain.init()
world.recv(np.ones(10), (world.rank + 1) % 3, tag=7)
""",
        "in recv of 80 bytes from rank 1, tag 7\n"
        "  rank 0: waiting in recv of 80 bytes from rank 1, tag 7, after 0 collectives, called at program.py:6\n"
        "  rank 1: waiting in recv of 80 bytes from rank 2, tag 7, after 0 collectives, called at program.py:6\n"
        "  rank 2: waiting in recv of 80 bytes from rank 0, tag 7, after 0 collectives, called at program.py:6\n",
    ),
    "a work that its rank does not move": (
        """
world = mpitrain.init("shared")
world.allreduce(np.ones(10), algorithm="ring")
while world.rank and not os.path.exists("started"): time.sleep(0.01)  # so rank 0 does not get far when it starts
work = world.start_allreduce(np.ones(10), algorithm="ring")
if world.rank == 0:
    os.mkdir("started") or time.sleep(3600)
work.wait()
""",
        f"in start_{RING}; what rank 0 started makes progress only in calls of mpitrain\n"
        f"  rank 0: now at program.py:10 in <module>, after 2 collectives, 1 of them not finished\n"
        f"  ranks 1, 2: waiting in start_{RING}, collective 2, called at program.py:11\n",
    ),
}


RING_CALLED = "allreduce(count=10, dtype=float64, op=sum, algorithm=ring, engine=shared)"

DIFFER = {
    "plans that are alike": (
        "world = mpitrain.init()\n[world.plan('allreduce', np.ones(200_000)) for _ in 'ab'][world.rank == 1].run()",
        "rank 1 of 3 differs from the others in plan",
    ),
    "different calls": (
        """
world = mpitrain.init()
if world.rank:
    world.barrier()
else:
    world.allreduce(np.ones(10), algorithm="ring")
""",
        f"mpitrain: rank 0 of 3 makes another call than the others; expected the same calls in the same order on every "
        f"rank\n"
        f"  rank 0: {RING_CALLED} at program.py:9\n"
        f"  ranks 1, 2: barrier(algorithm=direct, engine=shared) at program.py:7\n",
    ),
    "one only starts": (
        """
world = mpitrain.init()
if world.rank == 1:
    world.start_allreduce(np.ones(10), algorithm="ring").wait()
else:
    world.allreduce(np.ones(10), algorithm="ring")
""",
        f"mpitrain: rank 1 of 3 makes another call than the others; expected the same calls in the same order on every "
        f"rank\n"
        f"  ranks 0, 2: {RING_CALLED} at program.py:9\n"
        f"  rank 1: start_{RING_CALLED} at program.py:7\n",
    ),
    "one closes its world": (
        """
world = mpitrain.init("mpi")
if world.rank == 0:
    world.close()
world.barrier()
""",
        "mpitrain: rank 0 of 3 makes another call than the others; expected the same calls in the same order on every "
        "rank\n"
        "  rank 0: close() at program.py:7\n"
        "  ranks 1, 2: barrier(algorithm=dissemination, engine=mpi) at program.py:8\n",
    ),
}


@pytest.mark.parametrize("scenario", DIFFER)
@pytest.mark.gate
def test_ranks_that_call_different_things_are_named_and_the_job_ends(launch, tmp_path, scenario):
    """Without waiting for the report of a stall."""
    program, text = DIFFER[scenario]
    (tmp_path / "program.py").write_text(HEAD + program)
    process = launch(3, "program.py", **NO_STALLS)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 1
    assert (out + err).count(text) == (out + err).count("mpitrain: ") == 1, out + err


@pytest.mark.any_library
@pytest.mark.parametrize("start", ["", "start_"])
def test_ranks_whose_messages_differ_all_raise_and_can_go_on(launch, tmp_path, start):
    (tmp_path / "program.py").write_text(
        f"""{HEAD}
world = mpitrain.init("mpi")
try:
    work = world.{start}allreduce(np.ones(10 + (world.rank == 2)), algorithm="ring")
    work.wait()
except mpitrain.CollectiveMismatch as error:
    total = world.allreduce(np.ones(3), algorithm="ring")
    open(f"rank{{world.rank}}", "w").write(f"{{str(error).partition(';')[0]}} {{error.first}} {{total}}")
"""
    )
    process = launch(3, "program.py", **NO_STALLS)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 0, out + err
    line = "rank 2 of 3 differs from the others in count"
    told = sorted(path.read_text() for path in tmp_path.glob("rank*"))
    assert told == [f"{line} {first} [3. 3. 3.]" for first in ("False", "False", "True")]


def speaker(text):
    return next(int(rank) for rank in "012" if f"rank {rank}: waiting" in text or f"ranks {rank}, " in text)


@pytest.mark.parametrize(
    "scenario", [pytest.param(name, marks=[pytest.mark.any_library] if "a work" in name else []) for name in SCENARIOS]
)
def test_the_report_and_the_end_of_the_job(launch, tmp_path, scenario):
    program, text = SCENARIOS[scenario]
    (tmp_path / "program.py").write_text(HEAD + program)
    process = launch(3, "program.py", **LIMITS)
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode not in (0, None)
    begin = f"mpitrain: rank {speaker(text)} of 3 has waited for more than "
    told = out + err
    assert told.count(f"{begin}1 s {text}") == 1, told
    assert told.count(f"{begin}4 s {text}mpitrain: the job ends because stall-abort is 4 s\n") == 1, told
    assert told.count("mpitrain: ") == 3, told


def test_a_stall_that_ends_is_told_once_and_the_next_one_again(launch, tmp_path):
    """Rank 0 comes late to the first barrier, and then waits long itself: that is the same stall."""
    program = """
world = mpitrain.init()
while world.rank != 2 and not os.access(f"go{world.rank}", os.F_OK): time.sleep(0.05)
world.barrier()
world.barrier()
while world.rank == 2 and not os.access("go2", os.F_OK): time.sleep(0.05)
world.barrier()
time.sleep(2.5)
world.close()
time.sleep(2.5 * (world.rank == 0))
"""
    (tmp_path / "program.py").write_text(HEAD + program)
    process = launch(3, "program.py", MPITRAIN_STALL_WARN="1", MPITRAIN_CHECK="0")
    told = read_until(process.stderr, "collective 1,")
    (tmp_path / "go0").touch()
    time.sleep(2.5)
    (tmp_path / "go1").touch()
    told += read_until(process.stderr, "collective 3,")
    (tmp_path / "go2").touch()
    told += "".join(process.communicate(timeout=LIMIT))
    assert process.returncode == 0
    assert told == (
        "mpitrain: rank 2 of 3 has waited for more than 1 s in barrier; ranks 0, 1 have not arrived\n"
        "  ranks 0, 1: now at program.py:6 in <module>, after 0 collectives\n"
        "  rank 2: waiting in barrier, collective 1, called at program.py:7\n"
        "mpitrain: rank 0 of 3 has waited for more than 1 s in barrier; rank 2 has not arrived\n"
        "  ranks 0, 1: waiting in barrier, collective 3, called at program.py:10\n"
        "  rank 2: now at program.py:9 in <module>, after 2 collectives\n"
    )


def test_in_checked_mode_ranks_wait_in_the_check(launch, tmp_path):
    program = """
world = mpitrain.init(stall_warn=1, stall_abort=2)
if world.rank == 1:
    time.sleep(3600)
world.barrier()
"""
    (tmp_path / "program.py").write_text(HEAD + program)
    out, err = launch(3, "program.py").communicate(timeout=LIMIT)
    assert (
        "mpitrain: rank 0 of 3 has waited for more than 1 s in barrier; "
        "rank 1 has not arrived\n"
        "  ranks 0, 2: waiting in barrier, collective 1, called at program.py:8\n"
        "  rank 1: now at program.py:7 in <module>, after 0 collectives\n"
    ) in out + err


def test_the_options_of_a_run(launch, tmp_path):
    program = """
from mpitrain.cli import main
from mpitrain.engines.mpi.watchdog import QUIET
from mpitrain.training.trainer import Trainer

QUIET.acquire()  # on a busy machine, ranks wait long for each other before the first steps
step = Trainer.step
def slow(self, asked):
    if self.done == 5:
        QUIET.release()
    if self.world.rank == 1 and self.done == 5:
        time.sleep(3600)
    return step(self, asked)
Trainer.step = slow
main(["--hidden", "8", "--progress", "plain", "--stall-warn", "1", "--stall-abort", "2.5"])
"""
    (tmp_path / "program.py").write_text(HEAD + program)
    process = launch(3, "program.py", MPITRAIN_CHECK="0")
    out, err = process.communicate(timeout=LIMIT)
    told = out + err
    assert process.returncode not in (0, None)
    assert "mpitrain: rank 0 of 3 has waited for more than 1 s in allreduce of " in told
    assert told.count("; rank 1 has not arrived\n") == 2
    assert "  rank 1: now at program.py:15 in slow, after " in told
    assert told.count("mpitrain: the job ends because stall-abort is 2.5 s\n") == 1


NEVER = """
import os, time
from mpitrain.launch.environment import environment_rank
if environment_rank(os.environ).rank == 2:
    time.sleep(3600)
import mpitrain
mpitrain.init()
"""


@pytest.mark.any_library
def test_a_rank_that_never_starts(launch, tmp_path):
    """The others wait inside MPI_Init."""
    (tmp_path / "program.py").write_text(NEVER)
    process = launch(3, "program.py", MPITRAIN_STALL_WARN="1", MPITRAIN_STALL_ABORT="2")
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode != 0
    late = "mpitrain: rank 0 of 3 has waited for more than 11 s for all ranks to start: is one of them stopped, or "
    assert late in out + err and "mpitrain: the job ends because stall-abort is 2 s\n" in out + err

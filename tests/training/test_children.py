"""Pools, programs and threads behave as in plain Python wherever a user's code runs, and change no training."""

import os
import threading
from pathlib import Path

import forking
import pytest
from deadlines import LIMIT

from mpitrain.base.process.global_generators import BORROWED, global_states
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.forks import copied_at_fork

PROGRAM = str(Path(forking.__file__).with_name("forking_fit.py"))
PLACES = (
    "before fit", "after a window", "on_start", "after_step", "after_evaluation", "on_end", "forward", "loss",
    "read ahead", "held out", "stream", "loop", "custom step", "shared weights",
)  # fmt: skip

pytestmark = pytest.mark.filterwarnings("ignore:.*fork")


def output_of(process):
    out, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 0 and "Traceback" not in err, err
    return out


@pytest.mark.jobs
@pytest.mark.parametrize(("ranks", "command"), [(0, ()), (3, ()), (2, ("-m", "mpitrain", "exec"))])
def test_children_in_each_place_leave_the_training_as_it_is(launch, tmp_path, ranks, command):
    plain = output_of(launch(ranks, *command, PROGRAM, "plain"))
    assert output_of(launch(ranks, *command, PROGRAM, "children")) == plain
    passed = {path.name for path in tmp_path.glob("visited/*") if path.read_text() == "passed"}
    assert passed == {f"{place} {rank}" for place in PLACES for rank in range(ranks or 1)}
    for path in tmp_path.glob("runs/plain-*/metrics.jsonl"):
        other = Path(str(path).replace("runs/plain-", "runs/children-"))
        assert other.read_text().count("\n") == path.read_text().count("\n")


VIRTUAL = """
import forking
from mpi4py import MPI

forking.a_program_is_plain()
forking.a_pool_ends("fork")
MPI.COMM_WORLD.Barrier()
"""


@pytest.mark.jobs
def test_children_of_virtual_ranks_have_no_blocked_signal(launch, tmp_path):
    (tmp_path / "program.py").write_text(VIRTUAL)
    path = os.pathsep.join([str(Path(PROGRAM).parent), *filter(None, [os.environ.get("PYTHONPATH")])])
    output_of(launch(0, "-m", "mpitrain", "exec", "--virtual", "2", "program.py", PYTHONPATH=path))


UNGUARDED = """
import multiprocessing, mpitrain

{}
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        pool.apply(abs, [1])
"""


@pytest.mark.jobs
@pytest.mark.parametrize("line", ["mpitrain.init().barrier()", "mpitrain.init(), mpitrain.Communicator"])
def test_a_spawned_child_that_needs_mpi_in_its_import_ends_the_job(launch, tmp_path, line):
    (tmp_path / "program.py").write_text(UNGUARDED.format(line))
    process = launch(2, "program.py")
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 2 and 'under `if __name__ == "__main__":`' in err, err


def test_each_child_has_shared_memory_as_it_was_at_its_fork():
    array = copied_at_fork(arena.empty(300_001, "float32"))[3:]
    for value in 1, 2:
        array[...] = 1
        array[-1] = value
        forking.a_child_has_its_copy([array], lambda: forking.a_child_has_its_copy([array], lambda: None))


def test_a_fork_does_not_touch_what_nobody_has_written():
    array = copied_at_fork(arena.empty(1 << 30))
    array[1 << 29] = 3
    file = arena.place_of(array) >> arena.OFFSET
    blocks = os.fstat(file).st_blocks
    forking.a_child_has_its_copy([array[1 << 29 :][:1]], lambda: None)
    assert os.fstat(file).st_blocks == blocks


def test_a_child_gets_a_lock_that_another_thread_held():
    held, ended = threading.Event(), threading.Event()

    def hold():
        with BORROWED:
            held.set()
            ended.wait()

    threading.Thread(target=hold).start()
    held.wait()
    (child := forking.FORK.Process(target=global_states, daemon=True)).start()
    ended.set()
    child.join(LIMIT)
    assert child.exitcode == 0

"""Where the MPI library would fail or differ from NumPy: counts beyond an int, and sums of small integers."""

import any_size
import numpy as np
import pytest
from mpi4py import MPI

from mpitrain.engines.mpi import messages
from mpitrain.engines.shared import arena
from mpitrain.errors import ScheduleError

pytestmark = pytest.mark.mpi


@pytest.fixture
def count(monkeypatch):
    """More bytes than MPI is taken to count. test_environments.py has the real limit."""
    monkeypatch.setattr(messages, "MOST_BYTES", 100)
    return 1003


@pytest.mark.thorough(except_for=["mpi-library-False"])
@pytest.mark.parametrize("started", [False, True])
@pytest.mark.parametrize("algorithm", ["auto", "library"])
def test_collectives_take_any_size(one_engine, count, algorithm, started):
    any_size.check_collectives(one_engine, count, algorithm, started)


def test_messages_and_windows_take_any_size(world, count):
    any_size.check_messages(world, count)
    any_size.check_window(world, count)


@pytest.mark.skipif(MPI.Get_version() >= (4, 0), reason="MPI 4 counts further")
def test_what_the_library_cannot_count_is_refused(world, count):
    with pytest.raises(ScheduleError, match="cannot count the 1,003 elements of this reduce_scatter: choose auto"):
        world.reduce_scatter(np.zeros(count, np.uint8), algorithm="library")


def numbers(dtype, count, size):
    """Each rank's, over the whole range of the type, and NumPy's sum."""
    every = np.random.default_rng(count).integers(np.iinfo(dtype).min, np.iinfo(dtype).max, (size, count), dtype)
    return every, every.sum(axis=0, dtype=dtype)


@pytest.mark.thorough(except_for=["shared-1-int16"])
@pytest.mark.gate
@pytest.mark.parametrize("dtype", ["int8", "uint8", "int16", "uint16"])
@pytest.mark.parametrize("count", [1, 307, 70_001])
def test_sums_of_small_integers_wrap_as_in_numpy(one_engine, dtype, count):
    world = one_engine
    every, total = numbers(dtype, count, world.size)
    own = every[world.rank].copy
    for _ in range(2):  # the second call is remembered
        assert (world.allreduce(own()) == total).all()
        assert (world.start_allreduce(own()).wait() == total).all()
    assert (world.scan(own()) == every[: world.rank + 1].sum(axis=0, dtype=dtype)).all()
    found = world.reduce(own())
    assert world.rank or (found == total).all()
    plan = world.plan("allreduce", own())
    assert (plan.run() == total).all()
    plan.free()
    window = world.window(count, dtype)
    window.accumulate(every[world.rank], 0)
    window.flush()
    world.barrier()
    assert world.rank or (window.local == total).all()
    window.free()


@pytest.mark.parametrize("dtype", ["int8", "uint16"])
def test_a_communicator_sums_small_integers_as_numpy_does(comm, dtype):
    every, total = numbers(dtype, 512, comm.size)
    for call in (comm.Allreduce, lambda *given: comm.Iallreduce(*given).Wait()):
        call(MPI.IN_PLACE, np.zeros(total.nbytes // 4, np.float32))  # of the same size, and the library's
        call(every[comm.rank], found := np.empty_like(total))
        assert (found == total).all()


@pytest.mark.parametrize("change", [{"token": bytes(16)}, {"position": 0}, {"position": 999 << arena.OFFSET}])
def test_memory_without_the_token_is_not_mapped(change):
    """Descriptor 0 is no file, and 999 is not open."""
    arena.Arena([arena.this_process()])
    with pytest.raises(OSError, match=r"is not the rank that has this number|No such file"):
        arena.Arena([arena.this_process()._replace(**change)])


def test_arrays_that_are_only_read_may_be_read_only(one_engine):
    world, frozen = one_engine, np.frombuffer(bytes(range(one_engine.size)), np.uint8)
    sending = world.start_send(frozen, (world.rank + 1) % world.size)
    assert world.recv(np.empty_like(frozen)).tolist() == frozen.tolist()
    sending.wait()
    for algorithm in ("auto", "linear", "library"):
        for _ in range(3):
            assert world.alltoall(frozen, algorithm=algorithm).tolist() == [world.rank] * world.size

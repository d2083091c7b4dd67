"""Works under way in several worlds of real ranks, on each engine, with calls compared or not."""

import gc
import signal
import weakref
from dataclasses import dataclass

import numpy as np
import pytest
from mpi4py import MPI
from suite_works import *  # noqa: F403

from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.wire.engine import DEPTH

pytestmark = [pytest.mark.mpi, pytest.mark.gate]


@pytest.fixture(params=["auto", "mpi", "shared"])
def engine(request):
    return request.param


@pytest.fixture(params=["0", "1"], ids=["unchecked", "checked"])
def world(engine, request, monkeypatch):
    monkeypatch.setenv("MPITRAIN_CHECK", request.param)
    world = MPIWorld(MPI.COMM_WORLD, engine=engine)
    yield world
    world.close()


@pytest.mark.thorough
def test_more_calls_may_be_under_way_than_a_rank_remembers():
    world = MPIWorld(MPI.COMM_WORLD, engine="mpi")
    arrays = [np.full(3, float(number)) for number in range(DEPTH + 44)]
    for work in [world.start_allreduce(array, algorithm="ring") for array in arrays]:
        work.wait()
    world.close()
    np.testing.assert_array_equal(arrays, [[number * world.size] * 3 for number in range(DEPTH + 44)])


@pytest.mark.thorough
def test_what_is_done_keeps_no_array(world):
    array = np.ones(100_000)
    plan = world.plan("allreduce", array, algorithm="ring")
    plan.run()
    plan.free()
    world.start_allreduce(array, algorithm="ring").wait()
    gone = weakref.ref(array)
    del array
    gc.collect()
    assert gone() is None


@pytest.mark.usefixtures("untraced")
def test_a_time_limit_leaves_what_is_under_way(world, plain):
    """The handler of a signal raises in the midst of a wait. That is no fault of any work: all can be waited for."""
    if world.size == 1:
        pytest.skip("nobody to wait for")

    def over(*_):
        raise TimeoutError

    with world.split(0) as other:
        if world.rank == 1:
            plain.recv(source=0)
        works = [each.start_allreduce(np.ones(9), algorithm="ring") for each in (world, other, other)]
        if world.rank == 0:
            before = signal.signal(signal.SIGALRM, over)
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            with pytest.raises(TimeoutError):
                works[0].wait()
            signal.signal(signal.SIGALRM, before)
            plain.send(None, 1)
        assert all((work.wait() == world.size).all() for work in works)


@dataclass
class Limited:
    """An operation without a hash."""

    most: float

    def __call__(self, left, right):
        return np.minimum(left + right, self.most)


def test_any_function_is_an_operation(world):
    for call in (world.allreduce, lambda *arguments: world.start_allreduce(*arguments).wait()):
        assert (call(np.ones(3), Limited(1.5)) == min(world.size, 1.5)).all()


def test_large_calls_of_the_library_keep_their_order(monkeypatch):
    """One is compared before it begins; the other, a plan that fell back on the library, could begin at once. Rank 2
    is late, and then moves its works in between."""
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    world, count = MPIWorld(MPI.COMM_WORLD), 200_000
    plan = world.plan("allreduce", planned := np.empty(count))
    for _ in range(5):
        started, planned[:] = np.full(count, 1.0), 1000.0
        pause(world, 0.02 * (world.rank == 2))  # noqa: F405
        first = world.start_allreduce(started, algorithm="library")
        if world.rank == 2:
            pause(world, 0.02)  # noqa: F405
            world.move_on()
            world.move_on()
        second = plan.start()
        assert (first.wait() == world.size).all()
        assert (second.wait() == 1000 * world.size).all()
    world.close()


@pytest.mark.thorough(except_for=["unchecked-auto-library-100000"])
@pytest.mark.parametrize("count", [100, 100_000])
@pytest.mark.parametrize("algorithm", ["ring", "library"])
def test_a_plan_under_way_is_protected(world, algorithm, count):
    if ("mpi" not in world.engines and algorithm == "library") or (world.check and world.check.every):
        return  # in checked mode all ranks hear of the error, and it need not be under way on all
    plan = world.plan("allreduce", np.ones(count), algorithm=algorithm)
    first = plan.start()
    if not first.done:
        for use in (plan.free, plan.start, plan.run):
            with pytest.raises(ValueError, match="this plan of allreduce is still running: wait for it before it "):
                use()
    assert (first.wait() == world.size).all()
    plan.free()


@pytest.mark.thorough
def test_no_world_keeps_the_buffers_of_calls_that_are_over(world):
    for make in (lambda: np.ones(1000), lambda: np.ones(200_000), lambda: world.empty(200_000)):
        for _ in range(2):
            buffer = make()
            buffer[:] = 1  # what was in memory may be no number, or too large for a sum
            gone = weakref.ref(buffer)
            world.allreduce(buffer)
            del buffer
            assert gone() is None

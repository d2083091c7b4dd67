"""Calls by messages that are made again: bound once, for all arrays of a kind, and right all the same."""

import signal
import weakref
from contextlib import suppress

import numpy as np
import pytest
from mpi4py import MPI

from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.errors import CollectiveFailed

pytestmark = [pytest.mark.mpi, pytest.mark.gate]


@pytest.fixture(scope="module")
def world():
    """By messages alone, and not in checked mode, which binds every call anew."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MPITRAIN_CHECK", "0")
        with MPIWorld(MPI.COMM_WORLD, engine="mpi") as world:
            yield world


@pytest.mark.parametrize("count", [1, 4, 1003])
@pytest.mark.parametrize("algorithm", ["ring", "recursive_doubling", "direct"])
def test_each_call_takes_what_is_there_now(world, algorithm, count):
    """Rank 0 forgets the call each time, so that it binds anew what others have bound before."""
    for turn in range(4):
        if world.rank == 0:
            world.cache.clear()
        array = np.arange(count) * float(world.rank + turn)
        assert world.allreduce(array, algorithm=algorithm) is array
        assert len(world.cache.entries) > 0
        ranks = sum(rank + turn for rank in range(world.size))
        np.testing.assert_allclose(array, np.arange(count) * ranks)


def test_what_a_rank_gets_is_a_part_of_its_array(world):
    array = np.empty((world.size, 3))
    for turn in range(3):
        array[:] = turn
        block = world.reduce_scatter(array, algorithm="ring")
        assert np.shares_memory(block, array[world.rank])
        assert (block == turn * world.size).all() and block.size == 3
        found = world.reduce(array, root=world.size - 1, algorithm="binomial_tree")
        assert (found is array) == (world.rank == world.size - 1)


def test_what_arrives_in_new_memory_does_so_again(world):
    sent = np.arange(float(world.size)) + 10 * world.rank
    for _ in range(3):
        assert world.alltoall(sent).tolist() == [10 * rank + world.rank for rank in range(world.size)]


def test_type_and_size_count(world):
    """Another one in the same place is another call."""
    memory = np.zeros(1000)
    for count, kind in ((1000, "f8"), (10, "f8"), (1000, "f4"), (1000, "f8")):
        for turn in range(3):
            part = memory.view(kind)[:count]
            part[:] = world.rank + turn
            assert world.allreduce(part, algorithm="ring") is part
            assert (part == sum(rank + turn for rank in range(world.size))).all()


def test_objects_are_no_numbers(world):
    """Their pointers would mean nothing elsewhere."""
    with pytest.raises(TypeError, match=r"^bcast: an array of Python objects: expected numbers$"):
        world.bcast(np.array([[], {}], object), algorithm="linear")


def late(number, frame):
    raise TimeoutError


@pytest.mark.parametrize("count", [8, 300_000])
@pytest.mark.usefixtures("untraced")
def test_a_call_that_was_given_up_writes_to_no_other_memory(count):
    """A timeout comes in the midst of a receive. What arrives later may not end in what now lies in its place."""
    if MPI.COMM_WORLD.size == 1:
        pytest.skip("takes a message")
    world, others = MPIWorld(MPI.COMM_WORLD, engine="mpi"), []
    world.bcast(np.zeros(count), root=1, algorithm="linear")  # in the first one, the root would wait for rank 0
    if world.rank == 0:
        before = signal.signal(signal.SIGALRM, late)
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        with pytest.raises(TimeoutError):
            world.bcast(np.zeros(count), root=1, algorithm="linear")
        signal.signal(signal.SIGALRM, before)
        others = [np.zeros(count) for _ in range(4)]
    MPI.COMM_WORLD.Barrier()
    if world.rank > 0:
        with suppress(CollectiveFailed):  # those that need rank 0 hear that it has given up
            world.bcast(np.full(count, 7.0), root=1, algorithm="linear")
    MPI.COMM_WORLD.Barrier()
    assert not any(other.any() for other in others)


def test_an_observer_may_make_the_same_call(world):
    inside = []

    def observer(event):
        if not inside:
            inside.append(event)
            world.allreduce(np.full(5, 100.0), algorithm="ring")
            inside.clear()

    end = world.observe(observer)
    for _ in range(4):
        assert world.allreduce(np.ones(5), algorithm="ring").tolist() == [world.size] * 5
    end()


def test_a_closed_world_says_so():
    closed, array = MPIWorld(MPI.COMM_WORLD, engine="mpi"), np.ones(8)
    closed.allreduce(array, algorithm="ring")
    closed.close()
    with pytest.raises(ValueError, match="this world is closed"):
        closed.allreduce(array, algorithm="ring")


def test_no_array_is_kept_alive(world):
    array = np.ones(1003)
    for _ in range(3):
        world.allreduce(array, "max", algorithm="ring")
    seen = weakref.ref(array)
    del array
    assert seen() is None

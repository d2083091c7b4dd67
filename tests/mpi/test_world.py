"""A world of real ranks beyond collectives; and beside the caller's own communicator, and of processes."""

import os
import weakref

import numpy as np
import pytest
from mpi4py import MPI
from suite_world import *  # noqa: F403

from mpitrain.base.process.resource_limits import cores
from mpitrain.engines.cores import cores_of_rank
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.errors import UsageError

pytestmark = [pytest.mark.mpi, pytest.mark.gate]


def test_rank_and_size_are_those_of_mpi(world):
    assert (world.rank, world.size) == (MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size)
    assert (world.node, world.node_rank, world.node_size) == (0, world.rank, world.size)


def test_pretended_nodes(world, monkeypatch):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", "2")
    pretended = MPIWorld(MPI.COMM_WORLD)
    assert (pretended.node, pretended.node_rank) == divmod(world.rank, 2)
    assert pretended.node_size == min(2, world.size - 2 * pretended.node)
    pretended.close()


def test_a_world_leaves_the_callers_communicator_alone(world):
    """The same tags on the caller's own communicator get the caller's messages, not ours."""
    comm = MPI.COMM_WORLD
    right, left = (world.rank + 1) % world.size, (world.rank - 1) % world.size
    request = comm.Isend(np.array([7.0 + world.rank]), right, 0)
    assert world.allreduce(np.ones(1))[0] == world.size
    got = np.empty(1)
    comm.Recv(got, left, 0)
    request.Wait()
    assert got[0] == 7.0 + left


def test_an_observer_hears_of_every_collective_as_it_ends():
    world, heard = MPIWorld(MPI.COMM_WORLD), []
    world.observe(heard.append)
    world.allreduce(np.ones(3), algorithm="ring")
    world.bcast(np.ones(4, np.float32), algorithm="library")
    world.start_exscan(np.ones(5), algorithm="recursive_doubling").wait()
    plan = world.plan("allreduce", np.ones(6), algorithm="direct")
    plan.run()
    plan.run()
    assert [(e.operation.collective, e.operation.algorithm, e.operation.nbytes) for e in heard] == [
        ("allreduce", "ring", 24), ("bcast", "library", 16), ("exscan", "recursive_doubling", 40),
        ("allreduce", "direct", 48), ("allreduce", "direct", 48),
    ]  # fmt: skip
    times = [time for event in heard for time in (event.begun, event.ended)]
    assert times == sorted(times)
    world.close()
    world.close()  # does nothing


def test_an_observer_that_comes_during_a_call_hears_no_wrong_times(world):
    heard, ends = [], []

    def add(left, right):
        if not ends:
            ends.append(world.observe(heard.append))
        return left + right

    for _ in range(2):
        world.allreduce(np.ones(50_000), add, algorithm="recursive_doubling")
    for end in ends:
        end()
    assert len(heard) >= len(ends) and all(event.ended - event.begun < 100 for event in heard)


def test_memory_of_a_message_that_nobody_waits_for(world):
    """As after an error between start and wait: MPI writes to the buffer all the same."""
    left, right = (world.rank - 1) % world.size, (world.rank + 1) % world.size
    buffer = np.zeros(1000)
    held = weakref.ref(buffer)
    world.start_recv(buffer, left, tag=7)
    del buffer
    world.barrier()
    assert held() is not None
    world.send(np.ones(1000), right, tag=7)
    for _ in range(100):  # it arrives, and is forgotten
        work = world.start_send(np.ones(1), right, tag=8)
        world.recv(np.ones(1), left, tag=8)
        work.wait()
    assert held() is None


def test_numpy_integers_are_ranks(world):
    """Such as a permutation's, even if only some ranks have them."""
    root = world.size - 1 if world.rank else np.int64(world.size - 1)
    for algorithm in ("auto", "binomial_tree"):
        for _ in range(2):
            assert world.bcast(np.full(2, world.rank), root, algorithm=algorithm).tolist() == [world.size - 1] * 2
    following, before = (np.int64((world.rank + by) % world.size) for by in (1, -1))
    work = world.start_recv(np.empty(1, np.int64), before, np.int64(3))
    world.send(np.array([world.rank]), following, np.int64(3))
    assert work.wait() == before


def test_no_message_comes_from_a_closed_world():
    world = MPIWorld(MPI.COMM_WORLD)
    world.close()
    with pytest.raises(ValueError, match=r"^this world is closed"):
        world.probe()


@pytest.mark.skipif(MPI.COMM_WORLD.Get_size() == 1, reason="Open MPI does not look at what a rank sends to itself")
def test_a_message_that_is_too_long_is_named(world):
    before = (world.rank - 1) % world.size
    work = world.start_recv(np.empty(1), before)
    world.send(np.ones(2), (world.rank + 1) % world.size)
    with pytest.raises(MPI.Exception) as caught:
        work.wait()
    assert caught.value.__notes__ == [f"recv of 8 bytes from rank {before}, tag 0"]


def test_an_observer_may_end_itself(world):
    heard = []
    ends = [world.observe(lambda event: ends[0]()), world.observe(heard.append)]
    world.allreduce(np.ones(4))
    ends[1]()
    assert len(heard) == 1


def test_limits_of_waiting_are_seconds():
    from mpitrain.engines.watch.starting import limits_of

    with pytest.raises(UsageError, match=r"^MPITRAIN_STALL_WARN=soon: expected seconds, more than 0$"):
        limits_of({"MPITRAIN_STALL_WARN": "soon"}, 30, None)


def test_cores_are_divided_among_ranks(world):
    assert cores_of_rank(world) >= 1
    if len(os.sched_getaffinity(0)) == os.cpu_count():
        assert cores_of_rank(world) == max(1, cores() // world.size)


def test_accumulate_takes_what_mpi_knows(world):
    window = world.window(1, "float64")
    with pytest.raises(TypeError, match="window: accumulate by '<lambda>' of float64: expected sum, prod, min, max"):
        window.accumulate(np.ones(1), 0, 0, lambda left, right: left)
    window.free()

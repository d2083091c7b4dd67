"""`mpitrain.init(comm)` on real ranks. tests/engines/test_guest.py has virtual ones, and the state of the process."""

import array
import tracemalloc

import numpy as np
import pytest
from mpi4py import MPI

import mpitrain
import mpitrain.ops.emulated as xp
from mpitrain.collectives import ring
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.mpi.tree import CLOCK
from mpitrain.errors import ScheduleError, UsageError

pytestmark = pytest.mark.mpi


@pytest.mark.gate
@pytest.mark.parametrize("engine", ["auto", "mpi", "plain"])
def test_two_guests_work_side_by_side(plain, engine):
    half = plain.Split(plain.rank % 2, -plain.rank)
    with mpitrain.init(plain, engine) as whole, mpitrain.init(comm=half, engine=engine) as part:
        assert (part.rank, part.size) == (half.rank, half.size)
        half.Free()
        work = whole.start_allreduce(np.ones(50_000), algorithm="ring")
        (total,) = part.allreduce([np.array([plain.rank])], algorithm="tree")
        assert total == sum(range(plain.rank % 2, plain.size, 2)) and (work.wait() == plain.size).all()
        with part.split(0) as child:
            assert child.is_guest


def test_a_guest_takes_no_message_and_copies_no_attribute_of_the_program(plain):
    comm, copies = plain.Dup(), []
    key = MPI.Comm.Create_keyval(copy_fn=lambda *given: copies.append(given))
    comm.Set_attr(key, 1)
    sending = comm.isend("mine", (comm.rank + 1) % comm.size, CLOCK)
    mpitrain.init(comm).close()
    assert comm.recv() == "mine" and not copies
    sending.wait()
    comm.Free()
    MPI.Comm.Free_keyval(key)


def test_any_intracommunicator_will_do(plain):
    ours, grid = mpitrain.Communicator(plain.Split(0), "ring"), plain.Create_cart([plain.size])
    for comm in (ours, grid, MPI.COMM_SELF):
        with mpitrain.init(comm) as world:
            assert world.allreduce(np.ones(1)) == comm.size
        comm.free()


def test_an_intercommunicator_is_refused_and_its_merger_is_not(plain):
    if plain.size == 1:
        pytest.skip("two groups need two ranks")
    half = plain.Split(plain.rank % 2)
    between = half.Create_intercomm(0, plain, 1 - plain.rank % 2)
    with pytest.raises(UsageError, match=r"^init\(comm\): found an intercommunicator: expected .* comm.Merge\(\)$"):
        mpitrain.init(between)
    with mpitrain.init(merged := between.Merge()) as world:
        assert world.allreduce(np.ones(1)) == plain.size
    for comm in (merged, between, half):
        comm.Free()


def test_large_arrays_are_not_copied(world):
    arrays = {name: np.ones(1 << 19) for name in "abc"}
    for container in (arrays, list(arrays.values())):
        world.allreduce(container, "mean", algorithm="ring")  # the engine takes its own memory
        tracemalloc.start()
        world.allreduce(container, "mean", algorithm="ring")
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < arrays["a"].nbytes / 8


def test_a_container_takes_whatever_shares_its_memory(world):
    masked = np.ma.array([1.0, 1.0], mask=[True, False]) if world.rank else np.ones(2)
    items = world.allreduce([masked, array.array("d", [1, 1]), np.ones(2)])
    assert [np.asarray(item).tolist() for item in items] == [[world.size] * 2] * 3


def test_a_mean_that_refuses_integers_changes_nothing(plain):
    with mpitrain.init(plain) as world:
        arrays = [np.full(count, world.rank, dtype) for dtype in ("f8", "i8") for count in (3, 10_000)]
        with pytest.raises((TypeError, ValueError), match="mean"):
            world.allreduce(arrays, "mean")
        assert all((one == world.rank).all() for one in arrays)


@pytest.mark.parametrize("transport", [None, "staged", "nccl"])
def test_a_container_may_hold_arrays_of_a_device(plain, transport):
    """Without a transport they go through the host."""
    host = mpitrain.init(plain)
    world = host if transport is None else reach_devices(host, find("emulated"), transport)
    given = [np.arange(count, dtype="f4").reshape(2, -1) for count in (6, 0, 4, 20_000, 20_000, 8)]
    arrays = [xp.asarray(one * (plain.rank + 1)) for one in given[:-1]] + [given[-1] * (plain.rank + 1)]
    world.allreduce([arrays[0].T, *arrays[1:4], arrays[3], arrays[4].T, arrays[5]], algorithm="ring")
    for result, one in zip(arrays, given, strict=True):
        assert np.array_equal(xp.asnumpy(result), one * sum(range(plain.size + 1)))
    assert world.is_guest
    world.close()
    host.close()


@pytest.mark.parametrize("asked", ["gossip", "one_peer_exponential", ring.gossip, {"gossip": "ring"}], ids=str)
def test_a_communicator_names_the_way_to_gossip(plain, asked):
    with pytest.raises(ScheduleError, match=r"use world = mpitrain.init\(comm\), and then world.gossip\(weights, step"):
        mpitrain.Communicator(plain, algorithm=asked)

"""Between nodes every call is compared, without checked mode: ranks that differ get an error, and no result."""

import time
from functools import partial

import numpy as np
import pytest
from deadlines import LIMIT
from mpi4py import MPI

import mpitrain
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.wire import inquiry
from mpitrain.errors import CollectiveFailed, CollectiveMismatch

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.gate,
    pytest.mark.skipif(MPI.COMM_WORLD.size == 1, reason="one rank agrees with itself"),
]

SIZE = MPI.COMM_WORLD.size
PER_NODE = min(2, SIZE - 1)
ODD = MPI.COMM_WORLD.rank == SIZE - 1


@pytest.fixture(autouse=True, params=sorted({1, PER_NODE}), ids="{} a node".format)
def nodes(request, monkeypatch):
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", str(request.param))
    monkeypatch.setattr(inquiry, "SUSPICION", 0.01)
    monkeypatch.setattr(inquiry, "PATIENCE", LIMIT)


@pytest.fixture
def world():
    world = MPIWorld(MPI.COMM_WORLD)
    yield world
    world.close()


def guarded(count, dtype=np.float32):
    """Return ones with more of them behind, which no message may reach."""
    return np.ones(count + 100_000, dtype)[:count]


def refused(call, difference):
    """Return the lines of the error that every rank must get."""
    with pytest.raises(CollectiveMismatch) as mismatch:
        call()
    headline, *calls = str(mismatch.value).splitlines()
    assert difference in headline
    assert len(calls) == 2 and calls[1].startswith(f"  rank {SIZE - 1}: ") and __file__.rpartition("/")[2] in calls[1]
    return calls


@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", ["auto", "ring", "library"])
@pytest.mark.parametrize(("usual", "odd"), [(0, 1), (16, 15), (3, 15_000), (70_001, 70_002), (7, 300_007)])
def test_counts_that_differ(world, algorithm, usual, odd):
    """Both calls are known to the cache. With `auto`, the last two pairs take other algorithms."""
    for count in (usual, odd):
        world.allreduce(np.ones(count, np.float32), algorithm=algorithm)
    data = guarded(odd if ODD else usual)
    calls = refused(lambda: world.allreduce(data, algorithm=algorithm), "in count")
    assert f"count={usual}," in calls[0] and f"count={odd}," in calls[1]
    assert (data.base[data.size :] == 1).all()
    for count in (usual, odd):
        assert (world.allreduce(np.ones(count, np.float32), algorithm=algorithm) == SIZE).all()


DIFFERENCES = {
    "in dtype": lambda world: world.allreduce(np.ones(16, np.int32 if ODD else np.float32)),
    "in op": lambda world: world.allreduce(np.ones(16), "max" if ODD else "sum"),
    "in root": lambda world: world.bcast(np.ones(16), SIZE - 1 if ODD else 0),
    "in count": lambda world: world.start_reduce(np.ones(16 + ODD)).wait(),
    "call": lambda world: world.barrier() if ODD else world.allgather(np.ones(SIZE)),
}


@pytest.mark.thorough(except_for=[f"{PER_NODE} a node-in count"])
@pytest.mark.parametrize("difference", DIFFERENCES)
def test_other_differences(world, difference):
    refused(lambda: DIFFERENCES[difference](world), difference)
    assert (world.allreduce(np.ones(3)) == SIZE).all()


@pytest.mark.thorough
@pytest.mark.parametrize("started", [False, True])
def test_a_rooted_call_that_was_refused_can_be_corrected(world, started):
    """Each of its two forms is known to some ranks only."""
    for root in (0, SIZE - 1):
        bcast = (lambda *given: world.start_bcast(*given).wait()) if started else world.bcast
        refused(partial(bcast, np.ones(3 + ODD), root), "in count")
        for count in (3, 4, 3):
            assert bcast(np.full(count, world.rank), root).tolist() == [root] * count


def test_messages_of_a_refused_call_reach_no_later_world():
    """MPICH gives the next communicator the number of one that was freed, and with it the messages that are left."""
    for _ in range(3):
        world = MPIWorld(MPI.COMM_WORLD)
        assert (world.allreduce(np.ones(9), algorithm="ring") == SIZE).all()
        refused(partial(world.allreduce, np.full(9, 5.0), algorithm="linear" if ODD else "ring"), "in algorithm")
        world.close()


def test_a_world_that_has_raised_in_close_closes_at_the_next_try(world):
    for op in ("sum", "max"):
        world.reduce(np.ones(3), op, SIZE - 1, algorithm="linear")

    def program():
        world.reduce(np.ones(3), "max" if ODD else "sum", SIZE - 1, algorithm="linear")
        world.close()

    refused(program, "in op")
    world.close()
    assert world.closed


def test_a_function_without_a_name_is_the_same_on_all_ranks(world):
    assert (world.allreduce(np.ones(3), partial(lambda left, right: left + right)) == SIZE).all()


def test_a_rank_that_comes_late_is_named(world):
    time.sleep(0.1 * ODD)
    refused(lambda: world.allreduce(np.ones(3 + ODD)), "in count")


def test_calls_in_another_order(world):
    works = [world.start_allreduce(np.ones(count)) for count in ((5, 3, 4, 6) if ODD else (5, 4, 3, 6))]
    for work in works[1:3]:
        refused(work.wait, "in count")
    assert (works[0].wait() == SIZE).all() and (works[3].wait() == SIZE).all()


def test_roots_that_hear_of_nobody_get_the_error_in_a_later_call(world):
    for root in (0, SIZE - 1):
        world.bcast(np.ones(3), root, algorithm="linear")

    def program():
        world.bcast(np.ones(3), SIZE - 1 if ODD else 0, algorithm="linear")
        world.allreduce(np.ones(3))

    calls = refused(program, "in root")
    assert "root=0" in calls[0] and f"root={SIZE - 1}" in calls[1]


def test_ranks_that_an_error_has_left_in_different_calls_make_no_more(world):
    for count in (3, 4):
        world.bcast(np.ones(count), algorithm="linear")

    def program():
        world.bcast(np.ones(3 + ODD), algorithm="linear")  # the root leaves this call, and the last rank does not
        world.allreduce(np.ones(3))

    refused(program, "in count")
    with pytest.raises(CollectiveFailed, match="an earlier error has left its ranks in different calls"):
        world.allreduce(np.ones(3))


@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", ["linear", "library"])
@pytest.mark.parametrize("count", [0, 3])
def test_counts_of_an_alltoall_that_do_not_fit(world, algorithm, count):
    given, wanted = [2] * SIZE, [count if ODD else 2] + [2] * (SIZE - 1)
    with pytest.raises(CollectiveMismatch, match=f"received_counts={count} from rank 0, which gives 2"):
        world.alltoall(np.ones(sum(given)), None, given, wanted, algorithm=algorithm)


@pytest.mark.thorough
@pytest.mark.parametrize(("gives", "wants"), [(400, 1), (1, 400), (400, 50_000), (50_000, 400), (400, None)])
def test_a_block_in_a_greeting_reaches_no_rank_that_wants_another(world, gives, wants):
    """Long blocks travel behind the greeting. With None, the odd rank makes a call whose greetings are empty."""
    wanted = [wants or 0 if ODD else gives] + [gives] * (SIZE - 1)
    data, received = np.full(gives * SIZE, 2, np.float32), guarded(sum(wanted))
    with pytest.raises(CollectiveMismatch):
        if ODD and wants is None:
            world.allreduce(received, algorithm="library")
        world.alltoall(data, received, [gives] * SIZE, wanted)
    assert (received.base[received.size :] == 1).all() and not (ODD and (received[: wanted[0]] == 2).any())
    assert (world.alltoall(data, None, [gives] * SIZE, [gives] * SIZE) == 2).all()


@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", ["linear", "library"])
@pytest.mark.parametrize("giver", range(SIZE - 1))
def test_every_rank_hears_of_two_whose_counts_do_not_fit(world, algorithm, giver):
    """The giver gets what it wants from all ranks. So do the others, which hear of one rank only by its partners."""
    wanted = [3 if ODD and rank == giver else 2 for rank in range(SIZE)]
    with pytest.raises(CollectiveMismatch, match=f"received_counts=3 from rank {giver}, which gives 2"):
        world.alltoall(np.ones(2 * SIZE), None, [2] * SIZE, wanted, algorithm=algorithm)


def test_plans_of_the_library_in_another_order(world):
    plans = [world.plan("allreduce", np.ones(3), algorithm="library") for _ in range(2)]
    refused(plans[ODD].run, "call")


@pytest.mark.thorough(except_for=[f"{PER_NODE} a node-True-library"])
@pytest.mark.parametrize("algorithm", ["auto", "library"])
@pytest.mark.parametrize("started", [False, True])
def test_a_communicators_calls(algorithm, started):
    comm, odd = mpitrain.Communicator(MPI.COMM_WORLD, algorithm), np.ones(4, np.int32 if ODD else np.float32)

    def call(name, *arguments):
        return getattr(comm, f"I{name.lower()}")(*arguments).Wait() if started else getattr(comm, name)(*arguments)

    refused(lambda: call("Allreduce", MPI.IN_PLACE, odd), "in dtype")
    refused(lambda: call("Bcast", odd), "in dtype")
    with pytest.raises(CollectiveMismatch):
        call("Gatherv", np.ones(2 + ODD), [np.empty(2 * SIZE), [2] * SIZE])
    call("Allreduce", np.ones(3), sums := np.empty(3))
    assert (sums == SIZE).all()
    comm.free()


def test_operations_of_the_user_and_derived_types():
    def add(left, right, datatype):
        np.frombuffer(right)[:] += np.frombuffer(left)

    def multiply(left, right, datatype):
        np.frombuffer(right)[:] *= np.frombuffer(left)

    comm, op = mpitrain.Communicator(MPI.COMM_WORLD), MPI.Op.Create(multiply if ODD else add, commute=True)
    calls = refused(lambda: comm.Allreduce(MPI.IN_PLACE, np.ones(4), op), "in op")
    assert "op=user add" in calls[0] and "op=user multiply" in calls[1]
    pair = (MPI.INT64_T if ODD else MPI.DOUBLE).Create_contiguous(2)
    pairs = pair.Create_vector(2, 1, 2).Commit()
    refused(lambda: comm.Bcast([np.ones(6), 1, pairs]), "in dtype")
    for each in (pairs, pair, op, comm):
        each.free()


def test_checked_mode_compares_started_calls_of_the_library_without_a_thread(monkeypatch):
    monkeypatch.setenv("MPITRAIN_CHECK", "1")
    monkeypatch.setenv("MPITRAIN_PROGRESS", "none")
    comm = mpitrain.Communicator(MPI.COMM_WORLD)
    refused(lambda: comm.Iallreduce(MPI.IN_PLACE, np.ones(4, np.int32 if ODD else np.float32)).Wait(), "in dtype")
    comm.free()

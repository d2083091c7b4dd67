"""Calls on one node that are made again: from Python to the executor in one step, right, and always compared."""

import array
import contextlib
import inspect
import re
import signal
import sys
import time

import ml_dtypes
import numpy as np
import pytest
from cases import assert_same, case, check_calls, contributions
from mpi4py import MPI

import mpitrain
from mpitrain import CollectiveMismatch
from mpitrain.base import native
from mpitrain.engines.executor.rows import SEND, SEND_FRAME
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.shared import arena, engine
from mpitrain.engines.watch.autopsy import Flight
from mpitrain.engines.watch.recorder import RECORDER
from mpitrain.errors import CollectiveFailed

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
LAST, ODD = SIZE - 1, RANK == SIZE - 1

pytestmark = [pytest.mark.mpi, pytest.mark.gate, pytest.mark.skipif(SIZE == 1, reason="takes more than one rank")]

COLLECTIVES = ("allreduce", "reduce_scatter", "allgather", "bcast", "reduce", "gather", "scatter", "alltoall", "scan")


@pytest.fixture(params=["compiled", "interpreted", "mixed"])
def executor(request, monkeypatch):
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    if request.param == "interpreted" or (request.param == "mixed" and RANK % 2):
        monkeypatch.setattr(native, "kernel_path", lambda: native.KernelPath("numpy", None))


@pytest.fixture
def world(executor):
    with MPIWorld(MPI.COMM_WORLD) as made:
        yield made


@pytest.fixture
def comm(executor):
    made = mpitrain.Communicator(MPI.COMM_WORLD)
    yield made
    made.free()


compiled = pytest.mark.parametrize("executor", ["compiled"], indirect=True)


@pytest.mark.thorough
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_other_arrays_of_the_same_kind(world, collective):
    for count in (0, 1, 1003, 100_003):
        for seed in range(4):
            given, room, named, wanted = case(collective, contributions(SIZE, count, seed % 2), RANK, LAST)
            if room is not None and (seed < 2 or collective == "scatter"):
                named["received"] = np.full(room, -7.0)
            got = getattr(world, collective)(None if given is None else given.copy(), **named)
            assert got is None if wanted is None else np.array_equal(got, wanted)


def python_calls(call):
    """The functions in Python that a call runs. It is tried until no rank was late, which Python would wait for."""
    fewest = None
    for _ in range(40):
        seen = []
        sys.setprofile(lambda frame, event, _, seen=seen: event == "call" and seen.append(frame.f_code.co_name))
        call()
        sys.setprofile(None)
        fewest = seen if fewest is None or len(seen) < len(fewest) else fewest
    return fewest


@pytest.mark.thorough
@compiled
@pytest.mark.parametrize("count", [2, 20_000])
def test_a_repeated_call_runs_no_python_or_only_to_wait(world, comm, count):
    data, other = np.zeros(count * SIZE), np.zeros(count * SIZE)
    plan, texts = world.plan("allreduce", data), iter(["MAX".lower() for _ in range(40)])
    for call in (
        lambda: world.allreduce(data),
        lambda: world.allreduce(data, next(texts)),
        lambda: world.bcast(data, root=LAST),
        lambda: world.alltoall(data, other),
        lambda: world.barrier(),
        lambda: plan.run(),
        lambda: comm.Allreduce([data, MPI.DOUBLE], other, op=MPI.MAX),
    ):
        assert python_calls(call)[1:2] in ([], ["resume"], ["_resume"])


@pytest.mark.thorough
def test_texts_that_are_built_for_each_call_keep_their_meaning(world):
    for name, wanted in [("MAX", LAST), ("MIN", 0), ("SUM", SIZE * LAST / 2), ("MEAN", LAST / 2)] * 4:
        assert world.allreduce(np.full(3, float(RANK)), name.lower()).tolist() == [wanted] * 3
    for wrong in ("max\0", "\ud800", "x" * 9000):
        with pytest.raises(ValueError, match="expected"):
            world.allreduce(np.ones(3), wrong)


@compiled
def test_methods_keep_their_documentation(world):
    assert world.allreduce.__doc__ == mpitrain.World.allreduce.__doc__
    assert list(inspect.signature(world.allreduce).parameters) == ["buffer", "op", "algorithm"]
    with pytest.raises(TypeError, match="unexpected keyword argument 'opp'"):
        world.allreduce(np.ones(1), opp="sum")


@pytest.mark.thorough(except_for=["mixed"])
def test_every_call_is_recorded_with_its_line(world):
    RECORDER.of(RANK, SIZE)
    data, line = np.zeros(7, np.int32), inspect.currentframe().f_lineno
    for _ in range(3):
        world.allreduce(data, "max")
        world.allreduce(data, "max")
    records = Flight.of(RECORDER.content()).records[-6:]
    assert [record.called.site.rpartition("test_fast_calls.py:")[2] for record in records] == [
        str(line + 2),
        str(line + 3),
    ] * 3
    assert [record.number for record in records] == [*range(1, 7)]
    assert all(record.called.arguments["op"] == "max" and record.ended >= record.begun for record in records)


@pytest.mark.thorough(except_for=["compiled"])
def test_arguments_that_only_look_the_same(world):
    """Each call follows two that the cache must not take it for."""

    def after_others(call):
        for _ in range(2):
            world.allreduce(np.ones(8))
        return call()

    for dtype in (np.int64, ">f8", np.complex64):
        assert (after_others(lambda dtype=dtype: world.allreduce(np.ones(8, dtype))) == SIZE).all()
    for dtype in (np.float16, ml_dtypes.bfloat16):
        assert (after_others(lambda dtype=dtype: world.allreduce(np.ones(32, dtype))) == SIZE).all()
    assert after_others(lambda: world.allreduce(np.ones((2, 4)))).shape == (2, 4)
    frozen = np.ones(8)
    frozen.flags.writeable = False
    unaligned = np.zeros(65, np.uint8)[1:].view(float)
    for wrong, fault in (
        (frozen, "read-only"),
        (np.ones(16)[::2], "gaps"),
        (np.ones((2, 4)).T, "columns"),
        (unaligned, "aligned"),
    ):
        with pytest.raises(ValueError, match=fault):
            after_others(lambda wrong=wrong: world.allreduce(wrong))
    for _ in range(3):
        world.alltoall(np.ones(SIZE), np.ones(SIZE))
    with pytest.raises(ValueError, match="the same buffer to send and to receive"):
        world.alltoall((both := np.ones(SIZE + 1))[:-1], both[1:])


@pytest.mark.thorough(except_for=["mixed-array"])
@pytest.mark.parametrize("kind", [list, np.array, lambda counts: array.array("q", counts)])
def test_counts_that_change_in_place(world, comm, kind):
    counts = kind([0] * SIZE)
    for turn in range(2 * SIZE + 2):
        owner = turn // 2 % SIZE
        for rank in range(SIZE):
            counts[rank] = 3 * (rank == owner)
        assert world.allgather(np.full(3, float(RANK)), counts).tolist() == [owner] * 3
        comm.Allgatherv(MPI.IN_PLACE, [data := np.full(3, float(RANK)), counts, MPI.DOUBLE])
        assert data.tolist() == [owner] * 3


@pytest.mark.thorough
def test_roots_and_buffers_that_are_numbers_of_numpy(comm):
    for turn in range(3 * SIZE):
        comm.Bcast(data := np.full(2, RANK), root=np.array(turn % SIZE))
        comm.Allreduce(np.int64(turn), total := np.zeros(1, np.int64))
        assert (data[0], total[0]) == (turn % SIZE, turn * SIZE)


@pytest.mark.thorough
def test_calls_that_are_only_spelled_differently(world, comm):
    counts = [2] * SIZE if RANK else list(np.full(SIZE, 2))
    assert world.allgather(np.full(2 * SIZE, RANK), counts)[-1] == LAST
    whole = np.zeros(LAST, np.int32)
    comm.Gatherv(np.array([]) if ODD else np.array([7], np.int32), [whole, [1] * LAST + [0]])
    assert RANK or (whole == 7).all()


def test_elements_that_are_larger_than_the_staging_buffer(world):
    data = np.zeros(1, [("weights", "f4", (512, 512))])
    data["weights"] = RANK + 1
    assert (world.bcast(data)["weights"] == 1).all()


@compiled
def test_an_alltoall_in_place_in_memory_that_all_ranks_reach(executor, monkeypatch):
    monkeypatch.setattr(arena, "may_transfer", lambda process: False)
    comm = mpitrain.Communicator(MPI.COMM_WORLD)
    data = comm.empty(SIZE * 40_000, "float64")
    for _ in range(3):
        data[:] = np.repeat(10 * RANK + np.arange(SIZE), 40_000)
        comm.Alltoall(MPI.IN_PLACE, data)
        assert_same(data, np.repeat(10.0 * np.arange(SIZE) + RANK, 40_000))
    comm.free()


def test_other_buffers_take_the_same_path(world):
    for _ in range(3):
        assert world.allreduce(data := array.array("d", [1.0, 2.0])).tolist() == data.tolist() == [SIZE, 2 * SIZE]
    assert len(world.cache.entries) == 1


@compiled
def test_staging_memory_does_not_grow_with_the_call(world):
    before = arena.figures().used
    assert (world.allreduce(np.ones(1 << 21), algorithm="recursive_doubling") == SIZE).all()
    assert (world.reduce_scatter(np.ones(1 << 21)) == SIZE).all()
    assert arena.figures().used <= before


@compiled
def test_large_moves_where_the_system_does_not_copy_between_processes(monkeypatch, executor):
    monkeypatch.setattr(arena, "may_transfer", lambda process: RANK > 0)
    with MPIWorld(MPI.COMM_WORLD) as world:
        assert not world.shared.limits.transfer
        given, _, named, wanted = case("alltoall", contributions(SIZE, 300_000), RANK, 0)
        assert_same(world.alltoall(given.copy(), **named), wanted)


# Ranks that disagree. Each has made its call before, together with all others.


def calls_of_world(world):
    return {
        "count": lambda odd, n: world.allreduce(np.ones(n + odd)),
        "dtype": lambda odd, n: world.bcast(np.ones(n, "i8" if odd else "f8")),
        "byte order": lambda odd, n: world.allreduce(np.ones(n, ">f8" if odd else "<f8")),
        "fields": lambda odd, n: world.allgather(np.zeros(n, "f4,i4" if odd else "i4,f4")),
        "op": lambda odd, n: world.reduce(np.ones(n), "max" if odd else "sum"),
        "root": lambda odd, n: world.bcast(np.ones(n), LAST * odd),
        "order": lambda odd, n: world.barrier() if odd else world.allgather(np.ones(n)),
        "library": lambda odd, n: world.allreduce(np.ones(n + odd), algorithm="library"),
        "started": lambda odd, n: world.start_allreduce(np.ones(n + odd)).wait(),
        "way to wait": lambda odd, n: world.start_scan(np.ones(n)).wait() if odd else world.scan(np.ones(n)),
    }


def calls_of_comm(comm):
    return {
        "count": lambda odd, n: comm.Allreduce(np.ones(n + odd), np.ones(n + odd)),
        "dtype": lambda odd, n: comm.Bcast(np.ones(n, "i8" if odd else "f8")),
        "op": lambda odd, n: comm.Allreduce(MPI.IN_PLACE, np.ones(n, "i4"), MPI.BXOR if odd else MPI.BOR),
        "root": lambda odd, n: comm.Reduce(np.ones(n), np.ones(n), root=LAST * odd),
        "order": lambda odd, n: comm.Barrier() if odd else comm.Scan(np.ones(n), np.ones(n)),
    }


NAMED = {"order": "another call|different calls", "library": "in count", "started": "in count"}
NAMED |= {"way to wait": NAMED["order"], "byte order": "in dtype", "fields": "in dtype"}


def check_disagreement(call, count, name, barrier):
    """Every rank raises one error: in the call or, if it only sends there, in the next."""
    for odd in (False, False, True, True):
        call(odd, count)
    errors = []
    for step in (lambda: call(ODD, count), barrier):
        try:
            step()
        except CollectiveMismatch as error:
            errors.append(str(error))
    (text,) = errors
    assert re.search(NAMED.get(name, f"in {name}"), text) and text.count("test_fast_calls.py:") == 2, text


@pytest.mark.thorough
@pytest.mark.parametrize("count", [1, 70_001])
@pytest.mark.parametrize("name", calls_of_world(None))
def test_ranks_of_a_world_that_disagree(world, name, count):
    check_disagreement(calls_of_world(world)[name], count, name, world.barrier)
    assert (world.allreduce(np.ones(3)) == SIZE).all()


@pytest.mark.thorough
@pytest.mark.parametrize("count", [1, 70_001])
@pytest.mark.parametrize("name", calls_of_comm(None))
def test_ranks_of_a_communicator_that_disagree(comm, name, count):
    check_disagreement(calls_of_comm(comm)[name], count, name, comm.Barrier)
    comm.Allreduce(MPI.IN_PLACE, data := np.ones(3))
    assert (data == SIZE).all()


@compiled
def test_nonblocking_calls_of_the_library_that_disagree_never_meet(executor):
    """Rank 0 has started its call before the others come. The library's own communicator is of no use afterwards."""
    comm = mpitrain.Communicator(MPI.COMM_WORLD.Dup())
    data = np.ones(4 + (RANK == 0))
    with pytest.raises(CollectiveMismatch, match="in nbytes"):
        if RANK == 0:
            request = comm.Ibcast(data, root=1)
        MPI.COMM_WORLD.Barrier()
        (request if RANK == 0 else comm.Ibcast(data, root=1)).Wait()
    comm.Iallreduce(MPI.IN_PLACE, later := np.ones(5)).Wait()
    assert (data == 1).all() and (later == SIZE).all()
    comm.calls.close()


@compiled
@pytest.mark.skipif("Open MPI v5" not in MPI.Get_library_version(), reason="takes ULFM")
def test_a_revoked_communicator_refuses_calls_and_can_be_freed(executor):
    comm = mpitrain.Communicator(MPI.COMM_WORLD.Dup())
    for _ in range(3):
        comm.Barrier()
    if ODD:
        comm.Revoke()
    for _ in range(2 * ODD):  # without --with-ft the library tells no other rank
        with pytest.raises(MPI.Exception) as error:
            comm.Barrier()
        assert error.value.Get_error_class() == MPI.ERR_REVOKED
    comm.Free()


def test_counts_of_a_gatherv_that_do_not_fit(comm):
    with pytest.raises(CollectiveMismatch, match=f"received_counts=16 from rank {LAST}, which gives 8"):
        comm.Gatherv(np.ones(2 - ODD), [np.ones(2 * SIZE), [2] * SIZE])


@pytest.mark.thorough
def test_nonblocking_calls_wait_for_no_rank_however_many_they_are(comm):
    arrays = [np.full(2, float(number)) for number in range(3 * engine.DEPTH)]
    if RANK:
        MPI.COMM_WORLD.recv(source=0)
    requests = [comm.Iallreduce(MPI.IN_PLACE, each) for each in arrays]
    for peer in range(1, SIZE * (RANK == 0)):
        MPI.COMM_WORLD.send(None, peer)
    MPI.Request.Waitall(requests)
    comm.Barrier()
    assert [each[0] for each in arrays] == [number * SIZE for number in range(len(arrays))]


def test_a_root_goes_on_before_the_others_come(comm):
    for _ in range(2):
        comm.Bcast(np.zeros(1))
    if RANK:
        MPI.COMM_WORLD.recv(source=0)
    for number in range(5):
        comm.Bcast(data := np.array([number + 100.0 * RANK]))
        assert data == number
    for peer in range(1, SIZE * (RANK == 0)):
        MPI.COMM_WORLD.send(None, peer)


@pytest.mark.thorough(except_for=["compiled-one"])
@pytest.mark.parametrize("packed", ["all", "one"])
def test_derived_types_on_all_ranks_or_on_one(comm, packed):
    spaced = MPI.DOUBLE.Create_vector(3, 1, 2).Commit()
    for root in (0, LAST):
        data = np.full(6, float(RANK))
        if packed == "all" or ODD:
            comm.Bcast([data, 1, spaced], root)
            assert data.tolist() == [root, RANK] * 3
        else:
            comm.Bcast(data[:3], root)
            assert data.tolist() == [root] * 3 + [RANK] * 3
    spaced.Free()


@pytest.mark.thorough(except_for=["compiled-3"])
@pytest.mark.parametrize("count", [3, 40_000])
def test_every_layout_of_a_communicator_again_and_again(comm, count):
    """The caller's arrays are read and written where they are, also parts of them."""
    root = RANK == LAST

    def calls(on, seed):
        whole, block = contributions(SIZE, SIZE * count, seed)[RANK], contributions(SIZE, count, seed)[RANK]
        got = [whole.copy() for _ in range(8)] + [block.copy() for _ in range(3)]
        on.Allgather(block, got[0])
        on.Alltoall(MPI.IN_PLACE, got[1])
        on.Alltoall(whole, got[2])
        on.Gather(MPI.IN_PLACE if root else block, got[3], LAST)
        on.Reduce(whole, got[4], MPI.MIN, LAST)
        on.Allreduce([whole, (count, 1), "d"], [got[5], (count, 2), "d"])
        on.Bcast(whole if root else got[6], LAST)
        on.Reduce_scatter_block(MPI.IN_PLACE, got[7])
        on.Reduce_scatter(whole, got[8], [count] * SIZE)
        on.Scatter(whole, MPI.IN_PLACE if root else got[9], LAST)
        on.Exscan(block, got[10])
        return *got[:7], got[7][:count], *got[8:10], got[10] * (RANK > 0)

    for seed in range(3):
        for ours, theirs in zip(calls(comm, seed), calls(MPI.COMM_WORLD, seed), strict=True):
            assert_same(ours, theirs)


@compiled
@pytest.mark.usefixtures("untraced")
def test_other_threads_and_signals_have_their_turn_during_a_wait(world):
    def late(*_):
        raise TimeoutError

    for _ in range(3):
        world.allreduce(np.ones(3))
    if RANK == 0:
        before, ticks = signal.signal(signal.SIGALRM, late), []
        work = world.background(lambda: (time.sleep(0.02), ticks.append(1), signal.setitimer(signal.ITIMER_REAL, 0.3)))
        with pytest.raises(TimeoutError):
            world.allreduce(np.ones(3))
        signal.signal(signal.SIGALRM, before)
        assert ticks and work.wait()
    MPI.COMM_WORLD.Barrier()
    if RANK:
        with contextlib.suppress(CollectiveFailed):  # unless rank 0 had given all that the others need
            assert (world.allreduce(np.ones(3)) == SIZE).all()
    assert (world.allreduce(np.ones(3)) == SIZE).all()


@pytest.mark.thorough(except_for=["mixed-allgather", "compiled-allreduce"])
@pytest.mark.skipif(SIZE < 3, reason="takes two nodes, one with several ranks")
@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "allgather"])
def test_hierarchical_algorithms_send_no_message_within_a_node(executor, monkeypatch, collective):
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", "2")
    with MPIWorld(MPI.COMM_WORLD) as world:
        tables, table_of = [], world.wire.table_of
        monkeypatch.setattr(world.wire, "table_of", lambda *call: (tables.append(table_of(*call)), tables[-1])[1])
        for count in (0, 1, 1003, 200_003):
            check_calls(world, collective, "hierarchical", count)
        works = [world.start_allreduce(np.full(999, n + 0.0), "mean", algorithm="hierarchical") for n in range(9)]
        assert [work.wait()[0] for work in works[:: 1 if RANK % 2 else -1]] == [*range(9)][:: 1 if RANK % 2 else -1]
    peers = {row.peer for table, _ in tables for row in table.rows[table.body :] if row.does in (SEND, SEND_FRAME)}
    assert peers and all(peer // 2 != RANK // 2 for peer in peers)

"""Calls without a plan on arrays of `world.empty`: the executor finds all ranks' arrays anew in every call."""

import signal
import time
from collections import Counter
from functools import partial

import ml_dtypes
import numpy as np
import pytest
from cases import CALLED, assert_same, case, contributions
from mpi4py import MPI

import mpitrain
from mpitrain import CollectiveMismatch
from mpitrain.base import native
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.shared import arena, engine
from mpitrain.errors import CollectiveFailed

RANK, SIZE = MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
LAST = SIZE - 1
COUNT = 1003 * SIZE

pytestmark = pytest.mark.mpi

COLLECTIVES = sorted({collective for collective, _ in CALLED})

several = pytest.mark.skipif(SIZE == 1, reason="takes more than one rank")
compiled = pytest.mark.parametrize("executor", ["compiled"], indirect=True)


@pytest.fixture(params=["compiled", "mixed"])
def executor(request, monkeypatch):
    """Where they are mixed, the even ranks run the interpreter."""
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    monkeypatch.setattr(engine, "IN_PLACE_FROM", 64)
    if request.param == "mixed" and RANK % 2 == 0:
        monkeypatch.setattr(native, "kernel_path", lambda: native.KernelPath("numpy", None))


@pytest.fixture
def world(executor):
    with MPIWorld(MPI.COMM_WORLD) as made:
        yield made


@pytest.fixture
def counted(monkeypatch):
    """How often Python has bound a call to the ranks' arrays, and has made a table in place."""
    counts = Counter()

    def counting(name, function):
        return lambda *given: (counts.update([name]), function(*given))[1]

    monkeypatch.setattr(engine.SharedCollective, "bind", counting("bound", engine.SharedCollective.bind))
    monkeypatch.setattr(engine, "in_place_table", counting("lowered", engine.in_place_table))
    return counts


def shared(world, array, skipped=0):
    """Return a copy in a view of `world.empty`."""
    copy = world.empty(skipped + array.size, array.dtype)[skipped:]
    copy[:] = array
    return copy


def call(world, collective, data, place, started=False, **named):
    """Return the result of a call on arrays that `place` makes, and what NumPy says."""
    given, room, arguments, wanted = case(collective, data, RANK, LAST, equal_blocks=True)
    if room is not None:
        arguments["received"] = place(np.full(room, -7.0))
    buffer = None if given is None else place(given)
    got = getattr(world, f"start_{collective}" if started else collective)(buffer, **arguments, **named)
    return got.wait() if started else got, wanted


def check(*given, **named):
    got, wanted = call(*given, **named)
    if wanted is not None:
        assert_same(got, wanted)


@pytest.mark.thorough(except_for=["mixed-gather"])
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_arrays_that_change_from_call_to_call(world, collective):
    """Each is freed after its call, so later ones lie in its memory, at another offset on every rank."""
    chance = np.random.default_rng(1)
    for seed in range(12):
        ordinary, skipped = chance.random(SIZE) < chance.choice([0, 0, 0.5]), chance.integers(0, 99, SIZE)
        place = np.copy if ordinary[RANK] else partial(shared, world, skipped=skipped[RANK])
        check(world, collective, contributions(SIZE, COUNT, seed), place, started=seed % 3 == 2)


@pytest.mark.thorough
@several
@compiled
@pytest.mark.parametrize("started", [False, True])
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_python_binds_only_the_first_call_in_place(world, counted, collective, started):
    """Also if a rank is late, and if calls on ordinary arrays come first and in between."""
    data = contributions(SIZE, COUNT)
    for place in (np.copy, partial(shared, world) if RANK else np.copy):
        check(world, collective, data, place, started)
    assert not counted
    for turn in range(8):
        time.sleep(0.002 * (turn == RANK + 1))
        check(world, collective, data, np.copy if turn == 4 else partial(shared, world, skipped=turn * RANK), started)
    assert counted == {"bound": 1, "lowered": 1}


@pytest.mark.gate
@several
@compiled
def test_no_call_stages_its_data(world):
    data = shared(world, np.ones(COUNT))
    channel = world.shared.channel
    buffers = channel.regions[RANK][channel.layout.buffers :]
    buffers[:] = 0
    for power in (1, 2, 3):
        assert (world.allreduce(data, algorithm="direct") == SIZE**power).all()
    assert not buffers.any()


@several
@compiled
def test_a_segment_is_mapped_when_an_array_first_lies_in_it(world, counted):
    data = contributions(SIZE, COUNT)
    old = shared(world, data[RANK])
    world.allreduce(old)
    for grower in (LAST, 0):
        new = old
        if grower == RANK:  # larger than every segment, and never touched but for its end
            new = world.empty(max(length for _, length, _ in arena.RANGES) // 8, float)[-COUNT:]
        for array in (new, old, new):
            array[:] = data[RANK]
            assert_same(world.allreduce(array), data.sum(0))
    assert counted == {"bound": 3, "lowered": 1}


@pytest.mark.thorough
@compiled
@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "reduce", "scan"])
def test_sums_have_the_bits_of_those_of_ordinary_arrays(world, collective):
    data = np.random.default_rng(2).normal(size=(SIZE, COUNT)).astype(np.float32)
    for algorithm in CATALOGUE[collective]:
        results = [
            call(world, collective, data, place, op="mean", algorithm=algorithm)
            for place in (np.copy, partial(shared, world), partial(shared, world))
        ]
        assert len({got.tobytes() for got, wanted in results if wanted is not None}) <= 1


@pytest.mark.parametrize(("dtype", "op"), [(ml_dtypes.bfloat16, "sum"), (np.longdouble, "sum"), (np.complex64, "prod")])
def test_types_and_operations_that_python_may_have_to_compute(world, dtype, op):
    for skipped in range(3):
        data = shared(world, np.full(COUNT, 2, dtype), skipped * RANK)
        assert (world.allreduce(data, op) == (2 * SIZE if op == "sum" else 2**SIZE)).all()


def test_many_started_calls_of_one_kind(world):
    arrays = [np.full(COUNT, float(number)) for number in range(engine.DEPTH + 9)]
    arrays = [each if number % 7 == RANK else shared(world, each) for number, each in enumerate(arrays)]
    works = [world.start_allreduce(each) for each in arrays]
    for work in works[:: 1 if RANK % 2 else -1]:
        work.wait()
    assert all((each == number * SIZE).all() for number, each in enumerate(arrays))


def test_an_alltoall_in_which_only_the_counts_of_other_ranks_change(world):
    for own in (5, 700, 5, 700):
        counts = [own if RANK == peer == 0 else 300 for peer in range(SIZE)]
        given = shared(world, np.repeat(100.0 * RANK + np.arange(SIZE), counts))
        got = world.alltoall(given, world.empty(given.size, float), counts=counts, received_counts=counts)
        assert_same(got, np.repeat(100.0 * np.arange(SIZE) + RANK, counts))


@several
def test_ranks_that_disagree_touch_no_array(world):
    data = shared(world, np.ones(COUNT + 1))
    for array in (data, data, data[1:], data[1:]):
        world.allreduce(array, "max")
    data[:] = RANK
    with pytest.raises(CollectiveMismatch, match="in count"):
        world.allreduce(data[RANK == LAST :], "max")
    assert (world.allreduce(np.ones(3)) == SIZE).all()
    assert (data == RANK).all()
    assert (world.allreduce(data, "max") == LAST).all()


@several
@pytest.mark.usefixtures("untraced")
def test_ranks_that_come_after_one_has_given_up_touch_no_array(world):
    def late(*_):
        raise TimeoutError

    data = shared(world, np.ones(COUNT))
    for _ in range(2):
        world.allreduce(data, "max")
    data[:] = RANK
    if RANK == 0:
        before, left = signal.signal(signal.SIGALRM, late), signal.alarm(0)
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        with pytest.raises(TimeoutError):
            world.allreduce(data, "max")
        signal.signal(signal.SIGALRM, before)
        signal.alarm(left)
    MPI.COMM_WORLD.Barrier()
    if RANK:
        with pytest.raises(CollectiveFailed, match="an error on rank"):
            world.allreduce(data, "max")
    assert (world.allreduce(np.ones(COUNT), "max") == 1).all()
    assert (data == RANK).all()
    assert (world.allreduce(data, "max") == LAST).all()


@pytest.mark.thorough
def test_every_layout_of_a_communicator(executor):
    comm, root, count = mpitrain.Communicator(MPI.COMM_WORLD), RANK == LAST, 1003

    def calls(on, seed):
        whole, block = (shared(comm, contributions(SIZE, each, seed)[RANK], seed) for each in (SIZE * count, count))
        got = [shared(comm, each, seed * RANK) for each in [whole] * 12 + [block] * 2]
        on.Allreduce(MPI.IN_PLACE, got[0])
        on.Allreduce(whole, got[1])
        on.Allreduce(MPI.IN_PLACE, [got[2], (count, 2 * (RANK == 1)), "d"])
        on.Allgather(block, got[3])
        on.Allgather(MPI.IN_PLACE, got[4])
        on.Alltoall(MPI.IN_PLACE, got[5])
        on.Alltoall(whole, got[6])
        on.Gather(MPI.IN_PLACE if RANK == 0 else block, got[7], 0)
        on.Gather(block, got[8], LAST)
        on.Reduce(MPI.IN_PLACE if root else whole, got[9] if root else None, MPI.MIN, LAST)
        on.Bcast(got[10], LAST)
        on.Igatherv(block, [got[11], [count] * SIZE] if root else None, LAST).Wait()
        on.Scatter(whole, MPI.IN_PLACE if RANK == 0 else got[12], 0)
        on.Scatter(whole, got[13], LAST)
        return whole, block, *got

    for seed in range(3):
        for ours, theirs in zip(calls(comm, seed), calls(MPI.COMM_WORLD, seed), strict=True):
            assert_same(ours, theirs)
    comm.free()

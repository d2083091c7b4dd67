"""Calls of sizes that were never seen: made by formulas, with the bits, checks and records of any other call."""

import gc
import os
import pickle
import re
import sys
import time
import tracemalloc
import weakref

import numpy as np
import pytest
from mpi4py import MPI

import mpitrain
from mpitrain import CollectiveMismatch
from mpitrain.base import native
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.shared import arena
from mpitrain.engines.watch.autopsy import Flight
from mpitrain.engines.watch.recorder import RECORDER
from mpitrain.engines.watch.stacks import outwards
from mpitrain.engines.watch.whereabouts import waiting_at
from mpitrain.errors import CollectiveFailed

PLAIN = MPI.COMM_WORLD
RANK, SIZE = PLAIN.rank, PLAIN.size
LAST, ODD = SIZE - 1, RANK == SIZE - 1

pytestmark = pytest.mark.mpi
several = pytest.mark.skipif(SIZE == 1, reason="takes more than one rank")
compiled = pytest.mark.skipif(native.kernel_path().kernels is None, reason="only compiled code solves formulas")
one_node = pytest.mark.parametrize("engine", ["auto"], indirect=True)


@pytest.fixture(params=["auto", "mpi", "nodes", "auto mixed", "nodes mixed"])
def engine(request, monkeypatch):
    """Where ranks are mixed, the odd ones have no formulas, and build every table anew."""
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    if "nodes" in request.param:
        monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", str(min(2, max(LAST, 1))))
    if "mixed" in request.param and RANK % 2:
        monkeypatch.setattr(native, "kernel_path", lambda: native.KernelPath("numpy", None))
    return "mpi" if request.param == "mpi" else "auto"


@pytest.fixture
def world(engine):
    with MPIWorld(PLAIN, engine=engine) as made:
        yield made


@pytest.fixture
def comm(engine):
    made = mpitrain.Communicator(PLAIN, engine=engine)
    yield made
    made.free()


def changing_counts(seed, calls=8):
    """Yield the counts that each rank gives to each: some of several magnitudes, and among them zeros."""
    random = np.random.default_rng(seed)
    for most in (4, 150, 2500, 50_000):
        for call in range(calls):
            counts = random.integers(3 * most // 4, most + 1, (SIZE, SIZE))
            yield counts * (random.random(counts.shape) < 0.7) if call % 4 == 3 else counts


def numbers(count, rank=RANK):
    """Return floats whose sum depends on its order."""
    return np.sin(np.arange(count) * 1.7 + rank) * 10.0 ** (rank % 3)


def calls_of_world(world, pairs, spelled, verb=""):
    """Yield the results of all collectives. `spelled` makes the counts, as a list or otherwise."""
    counts, n = pairs[0], int(pairs[0, 0])
    own, total = int(counts[RANK]), int(counts.sum())
    for name, arguments in (
        ("allreduce", (numbers(total), "mean")),
        ("reduce", (numbers(n), "sum", LAST)),
        ("bcast", (numbers(n), LAST)),
        ("scan", (numbers(n),)),
        ("reduce_scatter", (numbers(total),)),
        ("reduce_scatter", (numbers(total), "max", spelled(counts))),
        ("allgather", (numbers(total),)),
        ("allgather", (numbers(total), spelled(counts))),
        ("gather", (numbers(n),)),
        ("gather", (numbers(own), numbers(total), LAST, spelled(counts))),
        ("scatter", (numbers(total) if ODD else None, numbers(own), LAST, spelled(counts))),
        ("alltoall", (numbers(n * SIZE),)),
        ("alltoall", (numbers(pairs[RANK].sum()), None, spelled(pairs[RANK]), spelled(pairs[:, RANK]))),
        ("gossip", (numbers(n), 0)),
    ):
        result = getattr(world, verb + name)(*arguments)
        yield result.wait() if verb else result


@pytest.mark.thorough
@pytest.mark.parametrize(("spelled", "verb"), [(np.ndarray.tolist, ""), (np.array, ""), (list, "start_")])
def test_a_world_gives_the_bits_of_one_that_builds_every_table_anew(world, engine, spelled, verb):
    with MPIWorld(PLAIN, engine=engine) as fresh:
        for pairs in changing_counts(1):
            fresh.cache.clear()
            wanted = [*calls_of_world(fresh, pairs, np.ndarray.tolist)]
            for got, expected in zip(calls_of_world(world, pairs, spelled, verb), wanted, strict=True):
                assert got is expected is None or got.tobytes() == expected.tobytes()
            np.testing.assert_allclose(
                wanted[0], sum(numbers(pairs[0].sum(), r) for r in range(SIZE)) / SIZE, atol=1e-9
            )
            assert np.array_equal(wanted[-2], np.concatenate(PLAIN.alltoall(blocks_of(pairs[RANK]))))


def blocks_of(counts):
    return np.split(numbers(counts.sum()), np.cumsum(counts)[:-1])


def calls_of_comm(comm, pairs, started=False):
    """Yield what all collectives leave in their receive buffers, which are longer than the data where MPI allows it."""
    counts, n = pairs[0], int(pairs[0, 0])
    own, total, starts = int(counts[RANK]), int(counts.sum()), np.cumsum(counts) - counts
    given, wanted = pairs[RANK], pairs[:, RANK].astype(np.int32)

    def data(count):
        return np.arange(count) * (RANK + 1.0)

    for name, *arguments in (
        ("Allreduce", data(n), data(n)),
        ("Allreduce", MPI.IN_PLACE, [data(n + 5), (n, own % 5), MPI.DOUBLE]),
        ("Reduce", data(n), data(n), MPI.MAX, LAST),
        ("Scan", data(n), data(n)),
        ("Reduce_scatter", data(total), data(own), counts),
        ("Reduce_scatter_block", data(n * SIZE), data(n)),
        ("Allgather", data(n), data(n * SIZE)),
        ("Allgatherv", data(own), [data(total + 3), counts.tolist()]),
        ("Allgatherv", [data(own + 2), own], [data(total + 3), counts, starts + n % 3, MPI.DOUBLE]),
        ("Allgatherv", data(own), [data(total + SIZE), (counts, starts + np.arange(SIZE) * (n % 2))]),
        ("Gather", data(n), data(n * SIZE), LAST),
        ("Gatherv", data(own), [data(total), list(counts)] if ODD else None, LAST),
        ("Scatter", data(n * SIZE), data(n)),
        ("Scatterv", [data(total), counts], data(own)),
        ("Alltoall", data(n * SIZE), data(n * SIZE)),
        ("Alltoall", MPI.IN_PLACE, data(n * SIZE)),
        ("Alltoallv", [data(given.sum()), given], [data(wanted.sum()), wanted]),
        ("Bcast", data(n)),
    ):
        if started:
            getattr(comm, f"I{name.lower()}")(*arguments).Wait()
        else:
            getattr(comm, name)(*arguments)
        received = arguments[min(1, len(arguments) - 1)]
        yield name, received[0] if isinstance(received, list) else received


@pytest.mark.thorough
@pytest.mark.parametrize("started", [False, True])
def test_a_communicator_gives_what_the_library_gives(comm, started):
    for pairs in changing_counts(2):
        wanted = [*calls_of_comm(PLAIN, pairs)]
        for (name, got), (_, expected) in zip(calls_of_comm(comm, pairs, started), wanted, strict=True):
            assert np.array_equal(got, expected), (name, pairs)


@compiled
@several
@pytest.mark.thorough(except_for=["auto"])
@pytest.mark.parametrize("engine", ["auto", "nodes"], indirect=True)
def test_few_of_many_sizes_need_a_table_from_python(world, comm, monkeypatch):
    built = []
    for cache in (world.cache, comm.calls.cache):
        monkeypatch.setattr(cache, "remember", lambda *entry, keep=cache.remember: (built.append(1), keep(*entry)))
    random = np.random.default_rng(3)
    for call in range(24):
        del built[: len(built) * (call == 8)]
        pairs = random.integers(1100, 1150, (SIZE, SIZE))
        made = [*calls_of_world(world, pairs, np.array), *calls_of_comm(comm, pairs)]
    assert len(built) <= len(made)  # of 16 times as many calls


@compiled
@several
@pytest.mark.thorough
@pytest.mark.parametrize("engine", ["nodes"], indirect=True)
def test_started_calls_of_the_library_have_formulas_and_wait_for_no_late_rank(comm, monkeypatch):
    built, cache, tally = [], comm.calls.cache, comm.calls.world.progress.tally
    monkeypatch.setattr(cache, "remember", lambda *entry, keep=cache.remember: (built.append(1), keep(*entry)))
    before = tally.collectives
    for n in range(100, 120):
        whole, late = np.empty(n * SIZE), n % (SIZE + 1)
        if late == RANK:  # it starts only once all others have
            for _ in range(LAST):
                PLAIN.recv()
        request = comm.Igatherv(numbers(n), [whole, [n] * SIZE], root=LAST)
        if RANK != late < SIZE:
            PLAIN.send(None, late)
        request.Wait()
        PLAIN.Barrier()
        assert not ODD or np.array_equal(whole, np.concatenate([numbers(n, rank) for rank in range(SIZE)]))
    assert len(built) <= 3 and tally.collectives == before + 20


@pytest.mark.thorough
@pytest.mark.parametrize("hindrance", ["a late rank", "a work under way", "arrays of the world", "an op of NumPy"])
def test_python_takes_over_a_call_of_a_new_size(world, hindrance):
    events, memory = [], (world.empty if hindrance == "arrays of the world" else np.empty)(300_000, np.float64)
    dtype = ">f8" if hindrance == "an op of NumPy" else "f8"
    if hindrance == "a work under way":
        world.observe(events.append)
        work = world.start_recv(np.empty(1), (RANK - 1) % SIZE)
    counts = [first + more for first in (10, 200_000) for more in range(8)]
    for count in counts:
        time.sleep(0.003 * (hindrance == "a late rank" and count % SIZE == RANK))
        data = memory[:count].view(dtype)
        data[:] = np.arange(count) + RANK
        assert np.array_equal(world.allreduce(data), np.arange(count) * SIZE + sum(range(SIZE)))
    if hindrance == "a work under way":
        assert [event.operation.count for event in events] == counts
        world.send(np.ones(1), (RANK + 1) % SIZE)
        work.wait()


def test_the_flight_record_and_the_event_have_each_size(world):
    RECORDER.of(RANK, SIZE)
    for count in range(3, 9):
        world.allreduce(np.ones(count))
        work = world.start_allreduce(np.ones(count))
        work.wait()
        assert (work.event.operation.count, work.event.operation.nbytes) == (count, 8 * count)
    records = Flight.of(RECORDER.content()).records[-12::2]
    assert [record.called.arguments["count"] for record in records] == [*map(str, range(3, 9))]


def error_of(call, barrier):
    """Return the message of a mismatch, without its lines. A rank that only sends may raise it in its next call."""
    errors = []
    for step in (call, barrier):
        try:
            step()
        except (CollectiveMismatch, CollectiveFailed) as error:
            errors.append(error)
    assert type(errors[0]) is CollectiveMismatch
    return re.sub(r" at \S+", "", str(errors[0]))


DISAGREEMENTS = {
    "allreduce": lambda world, comm, n, odd: world.allreduce(np.ones(n + odd)),
    "bcast": lambda world, comm, n, odd: world.bcast(np.ones(n + odd)),
    "counts": lambda world, comm, n, odd: world.allgather(np.ones(n * SIZE), [n - odd, *[n] * (SIZE - 2), n + odd]),
    "alltoall": lambda world, comm, n, odd: world.alltoall(np.ones(n * SIZE), None, [n] * SIZE, [n + odd] + [n] * LAST),
    "Allgather": lambda world, comm, n, odd: comm.Allgather(np.ones(n + odd), np.ones((n + odd) * SIZE)),
    "Gatherv": lambda world, comm, n, odd: comm.Gatherv(np.ones(n + odd), [np.ones(n * SIZE), [n] * SIZE]),
    "Iscatterv": lambda world, comm, n, odd: comm.Iscatterv([np.ones(n * SIZE), [n] * SIZE], np.ones(n + odd)).Wait(),
}


@several
@pytest.mark.thorough
@pytest.mark.parametrize("engine", ["auto", "nodes"], indirect=True)
@pytest.mark.parametrize("name", DISAGREEMENTS)
def test_ranks_that_disagree_get_the_message_of_a_first_call(engine, name):
    if name == "Iscatterv" and "MPITRAIN_RANKS_PER_NODE" not in os.environ:
        pytest.skip("on one node the library starts the call before the ranks have compared it")
    messages = []
    for earlier in (0, 6):
        world, comm = MPIWorld(PLAIN), mpitrain.Communicator(PLAIN)
        for count in range(1100, 1100 + earlier):
            DISAGREEMENTS[name](world, comm, count, 0)
        barrier = comm.Barrier if name[0].isupper() else world.barrier
        messages.append(error_of(lambda: DISAGREEMENTS[name](world, comm, 1111, int(ODD)), barrier))  # noqa: B023
        world.close()
        comm.free()
    assert messages[0] == messages[1] and re.search("1111|8888|" + str(1111 * SIZE), messages[0])


@one_node
def test_wrong_arguments_are_refused_although_a_formula_serves_right_ones(world, comm):
    for n in range(20, 26):
        world.allgather(np.ones(n * SIZE), [n] * SIZE)
        world.alltoall(np.ones(n * SIZE), np.ones(n * SIZE))
        comm.Allreduce([np.ones(n), n], [np.ones(n), n])
    for call, words in (
        (lambda: world.allgather(np.ones(26 * SIZE + 1), [26] * SIZE), "with the sum"),
        (lambda: world.alltoall(np.ones(26 * SIZE), np.ones(27 * SIZE)), "receives"),
        (lambda: world.alltoall((both := np.ones(40 * SIZE))[: 26 * SIZE], both[14 * SIZE :]), "the same buffer"),
        (lambda: comm.Allreduce([np.ones(26), 27], [np.ones(27), 27]), "expected at least 216"),
        (lambda: comm.Allreduce([np.ones(26), -1], [np.ones(26), -1]), "negative count"),
        (lambda: comm.Allreduce([np.ones(26), 26 + 2**61], [np.ones(26), 26 + 2**61]), "expected at least"),
    ):
        with pytest.raises(ValueError, match=words):
            call()


@compiled
@pytest.mark.thorough
@pytest.mark.parametrize("engine", ["auto", "mpi"], indirect=True)
def test_memory_does_not_grow_with_the_sizes(world, comm):
    def used_after(counts):
        for n in counts:
            world.allreduce(np.ones(n))
            world.alltoall(np.ones(n * SIZE), None, [n] * SIZE, [n] * SIZE)
            comm.Allgatherv(np.ones(n), [np.ones(n * SIZE), [n] * SIZE])
        gc.collect()
        return tracemalloc.get_traced_memory()[0] + arena.figures().used

    tracemalloc.start()
    try:
        before = used_after(range(1000, 3000, 10))
        assert used_after(range(1000, 2990)) - before < 100_000  # a table takes 1,000
    finally:
        tracemalloc.stop()


@pytest.mark.thorough(except_for=["auto"])
def test_a_dropped_plan_frees_its_memory_without_the_garbage_collector(world):
    gc.disable()
    try:
        for number in range(12):
            data = np.ones(50_000 + number)
            plan, array = world.plan("allreduce", data), weakref.ref(data)
            plan.start().wait()
            run = plan.run
            del plan, data
            assert run()[0] == SIZE * SIZE
            del run
            assert array() is None
    finally:
        gc.enable()
    assert len(world.executor.channels) <= 4  # the world's, and those that some rank has yet to leave


@several
@compiled
@one_node
def test_the_watch_may_look_while_a_formula_is_made_or_solved(world):
    seen, passed = set(), set()

    def look(frame, event, _):
        if event == "return":
            passed.add(frame.f_code.co_name)
            seen.add(pickle.dumps(waiting_at(list(outwards(frame)))))

    sys.setprofile(look)
    try:
        for count in (100, 101, 102):
            world.start_allreduce(np.ones(count)).wait()
    finally:
        sys.setprofile(None)
    assert "missed" in passed and not any(b"Symbol" in state for state in seen)

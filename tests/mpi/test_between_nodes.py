"""Tables of messages and shared memory, on make-believe nodes: their results, their bits, and what they cost."""

import ctypes
import itertools
import sys
import time
from types import SimpleNamespace

import numpy as np
import pytest
from cases import CALLED, check_calls
from mpi4py import MPI

import mpitrain
from mpitrain import virtual
from mpitrain.base import native
from mpitrain.engines.executor.rows import POST, SEND, SEND_FRAME
from mpitrain.engines.mpi import link, transport
from mpitrain.engines.mpi.start import MANY_THREADS
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.wire import tables
from mpitrain.errors import CollectiveFailed, UsageError

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.gate,
    pytest.mark.skipif(MPI.COMM_WORLD.size == 1, reason="one rank is one node"),
]

compiled = pytest.mark.skipif(native.kernel_path().kernels is None, reason="needs the compiled executor")


@pytest.fixture
def world_of(monkeypatch):
    """Return what makes a world of nodes of so many ranks. Only rank 0's environment has the length of segments."""
    made = []

    def world_of(width, segment=None):
        monkeypatch.setenv("MPITRAIN_CHECK", "0")
        monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", str(min(width, MPI.COMM_WORLD.size - 1)))
        monkeypatch.delenv("MPITRAIN_SEGMENT_BYTES", raising=False)
        if segment is not None:
            monkeypatch.setenv("MPITRAIN_SEGMENT_BYTES", str(segment if MPI.COMM_WORLD.rank == 0 else 0))
        made.append(MPIWorld(MPI.COMM_WORLD))
        return made[-1]

    yield world_of
    for world in made:
        world.close()


def applies(name, size):
    return name != "neighbour_exchange" or size % 2 == 0


@pytest.mark.thorough
@pytest.mark.parametrize(("width", "segment"), [(1, 240), (2, 240), (3, None)])
def test_every_algorithm_gives_numpys_result(world_of, width, segment):
    world = world_of(width, segment)
    for collective, name in CALLED:
        for count in (0, world.size + 1, 1003) if applies(name, world.size) else ():
            check_calls(world, collective, name, count)


@pytest.mark.thorough
@pytest.mark.parametrize(("width", "segment"), [(2, 240), (3, None)])
def test_rows_by_ranges_give_numpys_result(world_of, monkeypatch, width, segment):
    """As on thousands of ranks. Frames of 240 bytes cut the messages."""
    monkeypatch.setattr(tables, "MANY_CHUNKS", 0)
    world = world_of(width, segment)
    for collective, name in CALLED:
        if applies(name, world.size):
            check_calls(world, collective, name, 29 * world.size - 1)


def test_python_serves_on_a_rank_that_cannot_have_the_librarys_functions(world_of, monkeypatch):
    if MPI.COMM_WORLD.rank % 2 == 0:
        monkeypatch.setattr(transport, "function_addresses", lambda: None)
    world = world_of(2, 1000)
    for collective, name in CALLED:
        if name in ("hierarchical", "circulant", "linear"):
            check_calls(world, collective, name, 1003)


def noise(rank, count=5003):
    return np.random.default_rng(rank).standard_normal(count).astype(np.float32)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["ring", "halving_doubling", "circulant", "hierarchical(ranks_per_node=2)", "auto"])
def test_segments_change_no_bit(world_of, name):
    """Virtual ranks send whole messages, step by step in Python."""
    worlds = [world_of(2, segment) for segment in (64, 1000, 0, None)]
    found = [world.allreduce(noise(world.rank), "mean", algorithm=name).tobytes() for world in worlds]
    if name != "auto":
        ranks = virtual.run(lambda each: each.allreduce(noise(each.rank), "mean", algorithm=name), worlds[0].size)
        found.append(ranks.results[worlds[0].rank].tobytes())
    assert len(set(found)) == 1


def test_the_rate_that_rank_0_measures_chooses_the_segments_of_all_ranks_and_no_bit(world_of, monkeypatch):
    sums = set()
    for rate, expected in ((1e9 / 8, 63 << 10), (1e10 / 8, 1 << 20)):
        seconds = link.PROBES * link.EAGER / rate if MPI.COMM_WORLD.rank == 0 else 1e9
        clock = SimpleNamespace(perf_counter=itertools.count(0, seconds).__next__, sleep=time.sleep)
        monkeypatch.setattr(link, "time", clock)
        monkeypatch.setattr(link, "_known", [])
        world = world_of(1)
        assert world.wire.geometry.link.segment == expected
        sums.add(world.allreduce(noise(world.rank, 300_007)).tobytes())
    assert len(sums) == 1


def test_segments_keep_rank_order(world_of):
    world = world_of(2, 240)
    last = world.allreduce(noise(world.rank), lambda left, right: right, algorithm="direct")
    np.testing.assert_array_equal(last, noise(world.size - 1))


@pytest.mark.skipif(MPI.COMM_WORLD.size < 4, reason="needs two nodes of two ranks")
def test_a_hierarchical_algorithm_sends_no_message_within_a_node(world_of):
    world = world_of(2)
    rows = world.plan("allreduce", np.ones(100_000), algorithm="hierarchical").routine.table.rows
    peers = {row.peer for row in rows if row.does in (SEND, SEND_FRAME)}
    assert peers and all(peer // 2 != world.node for peer in peers)
    assert any(row.does == POST for row in rows) == (world.node_size > 1)


@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", ["linear", "pairwise"])
@pytest.mark.parametrize("segment", [240, None])
def test_a_short_block_of_an_alltoall_with_counts_travels_in_the_greeting(world_of, algorithm, segment):
    world, random = world_of(1, segment), np.random.default_rng(0)
    limit = min(world.wire.geometry.link.frame, tables.GREETING_BYTES // world.size, segment or 1 << 30)
    for _ in range(30):
        pairs = random.choice([0, 1, 192, 193, limit, limit + 1, limit + 16, 3 * limit], (world.size, world.size))
        given, wanted = pairs[world.rank].tolist(), pairs[:, world.rank].tolist()
        data = np.random.default_rng(world.rank).integers(0, 256, sum(given), np.uint8)
        expected = np.concatenate(MPI.COMM_WORLD.alltoall(np.split(data, np.cumsum(given)[:-1])))
        assert np.array_equal(world.alltoall(data, None, given, wanted, algorithm=algorithm), expected)
    counts = [3] * world.size
    plan = world.plan("alltoall", np.ones(3 * world.size), counts=counts, received_counts=counts, algorithm=algorithm)
    assert not any(row.does == SEND and row.value for row in plan.routine.table.rows)


def python_calls(call):
    """Return the fewest Python functions that one of some calls runs. A rank that waits for long runs more."""
    counts = []
    for _ in range(10):
        events = []
        MPI.COMM_WORLD.Barrier()
        sys.setprofile(lambda frame, event, _, events=events: events.append(event))
        call()
        sys.setprofile(None)
        counts.append(events.count("call") - 1)  # the function itself
    return min(counts)


@pytest.mark.thorough
@compiled
@pytest.mark.parametrize("count", [1, 100_003])
def test_a_repeated_call_runs_no_python(world_of, count):
    world, data, sums = world_of(2), np.zeros(count), np.zeros(count)
    plan, comm = world.plan("allreduce", data), mpitrain.Communicator(MPI.COMM_WORLD)
    calls = (
        lambda: world.allreduce(data),
        lambda: world.bcast(data),
        lambda: plan.run(),
        lambda: comm.Allreduce(data, sums),
    )
    assert [python_calls(call) for call in calls] == [0, 0, 0, 0]
    comm.free()


@compiled
@pytest.mark.skipif(not MANY_THREADS, reason="MPI allows one thread only")
def test_started_calls_move_on_while_python_holds_the_gil(world_of):
    world, arrays = world_of(2), [np.ones(count) for count in (3, 300_000, 7)]
    if world.rank:
        time.sleep(0.05)
    works = [world.start_allreduce(array, algorithm="ring") for array in arrays]
    if world.rank == 0:
        before = sys.getswitchinterval()
        sys.setswitchinterval(100)
        for _ in range(2000):
            if arrays[-1][0] != world.size:
                ctypes.PyDLL(None).usleep(10_000)  # which keeps the GIL
        sys.setswitchinterval(before)
        assert arrays[-1][0] == world.size
    assert all((work.wait() == world.size).all() for work in works)


def resident_bytes():
    with open("/proc/self/statm") as numbers:
        return int(numbers.read().split()[1]) * 4096


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("collective", "name"), [("allreduce", "linear"), ("reduce_scatter", "ring"), ("scan", "auto")]
)
def test_scratch_memory_does_not_grow_with_the_array(world_of, collective, name):
    world, data = world_of(2, 0), np.ones(5 << 20)
    world_of(2, 0).plan(collective, data, algorithm=name).run()  # Intel MPI touches 12 MiB of its own buffers once
    before = resident_bytes()
    plan = world.plan(collective, data, algorithm=name)
    plan.run()
    assert resident_bytes() - before < 16 << 20


def test_an_operation_that_fails_on_one_rank_ends_the_call_on_all(world_of):
    world = world_of(2, 240)

    def add(left, right):
        if world.rank == 0:
            raise ArithmeticError("here")
        return left + right

    with pytest.raises(CollectiveFailed if world.rank else ArithmeticError, match=r"^here$|^an error on rank 0 ended"):
        world.allreduce(np.ones(1003), add, algorithm="direct")
    assert (world.allreduce(np.ones(1003), algorithm="ring") == world.size).all()


def test_segments_are_bytes(monkeypatch):
    monkeypatch.setenv("MPITRAIN_SEGMENT_BYTES", "64K")
    with pytest.raises(UsageError) as refusal:
        MPIWorld(MPI.COMM_WORLD)
    assert str(refusal.value) == "MPITRAIN_SEGMENT_BYTES=64K: expected bytes, or 0 for the longest"

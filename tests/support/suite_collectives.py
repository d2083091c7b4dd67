"""Every algorithm on many ranks against NumPy, for counts around the number of ranks, in all ways to call it."""

import time
from functools import partial
from hashlib import blake2b
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from cases import CALLED, THE_LIBRARY, algorithms, assert_same, check_calls, check_counts

from mpitrain.collectives import ring
from mpitrain.collectives.algorithm import KINDS, collective, per_rank, whole
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, find
from mpitrain.collectives.mixing import push
from mpitrain.collectives.steps import Reduce, Send, Step
from mpitrain.errors import ScheduleError

COLLECTIVES = [c for c in KINDS if c not in ("barrier", "gossip")]
COMPARED = [
    *CALLED,
    *((collective, "auto") for collective in COLLECTIVES),
    *(pytest.param(collective, *THE_LIBRARY.values, marks=THE_LIBRARY.marks) for collective in COLLECTIVES),
]


def counts(size):
    return (0, 1, size - 1, size + 1, 4 * size, 1003)


@pytest.mark.parametrize(("collective", "algorithm"), COMPARED)
def test_against_numpy(world, collective, algorithm):
    for count in counts(world.size):
        check_calls(world, collective, algorithm, count)


@pytest.mark.parametrize("collective", ["gather", "scatter"])
def test_the_root_s_own_block_may_stand_in_its_place(world, collective):
    root = world.size - 1
    for algorithm in algorithms(world, collective):
        everything = np.repeat(np.arange(world.size) * 1.0, 2)
        own = everything[2 * world.rank : 2 * world.rank + 2]
        if collective == "gather":
            room = np.where(np.arange(2 * world.size) // 2 == world.rank, everything, -1.0)
            sent = room[2 * world.rank : 2 * world.rank + 2] if world.rank == root else own
            got = world.gather(sent, room if world.rank == root else None, root=root, algorithm=algorithm)
            assert_same(got, everything if world.rank == root else None)
        else:
            received = own if world.rank == root else np.zeros(2)
            world.scatter(everything if world.rank == root else None, received, root=root, algorithm=algorithm)
            assert_same(received, np.full(2, world.rank))


@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", [*CATALOGUE.get("barrier", {}), THE_LIBRARY, "auto"])
def test_nobody_leaves_a_barrier_before_all_have_come(world, algorithm):
    """Each rank in turn comes late. All read one clock."""
    plan = world.plan("barrier", None, algorithm=algorithm)
    for late in range(world.size):
        for barrier in (
            lambda: world.barrier(algorithm=algorithm),
            lambda: world.start_barrier(algorithm=algorithm).wait(),
            plan.run,
        ):
            if world.rank == late:
                world.compute(0.002)
                time.sleep(0.0 if world.engine == "virtual" else 0.002)
            came = world.now()
            barrier()
            left = world.now()
            last_came, first_left = np.array([came]), np.array([-left])
            world.allreduce(last_came, "max", algorithm="direct")
            world.allreduce(first_left, "max", algorithm="direct")
            assert -first_left[0] >= last_came[0]
    plan.free()


@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", CATALOGUE["allreduce"])
def test_long_messages_cannot_deadlock(world, algorithm):
    """Beyond every eager limit a send returns only when its receive is there."""
    data = np.full(1 << (12 if world.engine == "virtual" else 19), world.rank + 1.0)
    total = world.size * (world.size + 1) / 2
    assert (world.allreduce(data, algorithm=algorithm) == total).all()


def test_given_counts(world):
    for algorithm in dict.fromkeys((*algorithms(world, "allgather"), *algorithms(world, "reduce_scatter"))):
        check_counts(world, algorithm)


@pytest.mark.parametrize("algorithm", [*CATALOGUE["alltoall"], THE_LIBRARY, "auto"])
def test_alltoall_of_blocks_that_all_differ(world, algorithm):
    size, rank = world.size, world.rank
    lengths = [[(3 * source + 5 * target) % 4 for target in range(size)] for source in range(size)]
    sent = np.concatenate([np.full(lengths[rank][target], 100 * rank + target) for target in range(size)])
    wanted = np.concatenate([np.full(lengths[source][rank], 100 * source + rank) for source in range(size)])
    arguments = {"counts": lengths[rank], "received_counts": [lengths[source][rank] for source in range(size)]}
    if algorithm in CATALOGUE["alltoall"] and CATALOGUE["alltoall"][algorithm].equal_blocks:
        with pytest.raises(ScheduleError, match="moves equal blocks only: expected no counts"):
            world.alltoall(sent, algorithm=algorithm, **arguments)
        return
    assert_same(world.alltoall(sent, algorithm=algorithm, **arguments), wanted)
    into = np.zeros_like(wanted)
    assert world.start_alltoall(sent, into, algorithm=algorithm, **arguments).wait() is into
    assert_same(into, wanted)


def test_where_a_result_arrives(world):
    """In what the caller brings, or in new memory; at the root only where there is one."""
    sent, into = np.arange(world.size) + 10.0 * world.rank, np.zeros(world.size)
    assert world.alltoall(sent, into) is into
    assert_same(world.alltoall(sent), into)
    gathered = world.gather(sent[:1], root=0)
    assert gathered is None if world.rank else gathered.tolist() == [10.0 * r for r in range(world.size)]
    assert world.scatter(sent if world.rank == 0 else None, into[:1]).tolist() == [world.rank]


def test_shapes_are_kept(world):
    assert world.allreduce(np.ones((3, 4))).shape == (3, 4)
    assert world.allreduce(memoryview(bytearray(5))).shape == (5,)


def test_works_may_be_awaited_in_any_order(world):
    """Rank r waits for work r first: nobody gets on unless waiting for one moves the others too."""
    works = [world.start_allreduce(np.full(1 << 15, 10.0**i), algorithm="ring") for i in range(4)]
    plans = [world.plan("allreduce", np.full(1003, 10.0**i), algorithm="direct") for i in range(4)]
    works += [plan.start() for plan in plans]
    for i in range(8):
        turn = (i + world.rank) % 8
        assert (works[turn].wait() == world.size * 10.0 ** (turn % 4)).all()
    for plan in plans:
        plan.free()


def test_an_operation_that_does_not_commute_keeps_rank_order(world):
    def last(left, right):
        return right

    for called, family in (("allreduce", CATALOGUE["allreduce"]), ("reduce", CATALOGUE["reduce"])):
        for name, algorithm in family.items():
            buffer = np.full(13, float(world.rank))
            if not algorithm.ordered:
                with pytest.raises(ScheduleError, match="does not keep rank order, which op 'last' needs"):
                    getattr(world, called)(buffer, last, algorithm=name)
                continue
            got = getattr(world, called)(buffer, last, algorithm=name)
            assert got is None or (got == world.size - 1).all()
    got = world.exscan(np.full(13, float(world.rank)), last)
    assert world.rank == 0 or (got == world.rank - 1).all()


@pytest.mark.thorough
@pytest.mark.parametrize("op", ["sum", "prod", "min", "max", "mean"])
def test_operations(world, op):
    data = np.random.default_rng(1).integers(1, 4, (world.size, 5)).astype(np.float64)
    wanted = getattr(np, op)(data, axis=0)
    for algorithm in algorithms(world, "allreduce"):
        np.testing.assert_allclose(
            world.allreduce(data[world.rank].copy(), op, algorithm=algorithm), wanted, rtol=1e-15
        )


NUMBERS = [f"{kind}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64)]
NUMBERS += ["float16", "bfloat16", "float32", "float64", "complex64", "complex128"]


@pytest.mark.thorough
@pytest.mark.parametrize("dtype", NUMBERS)
def test_number_types(world, dtype):
    kind = ml_dtypes.bfloat16 if dtype == "bfloat16" else dtype
    for algorithm in CATALOGUE["allreduce"]:
        got = world.allreduce(np.arange(9).astype(kind), algorithm=algorithm)
        assert got.dtype == np.dtype(kind)
        assert_same(got.astype(complex), np.arange(9) * world.size)


@pytest.mark.mpi
def test_the_library_refuses_what_it_cannot_do(world):
    with pytest.raises(ScheduleError, match="the MPI library cannot reduce float16: choose one of our algorithms"):
        world.allreduce(np.ones(3, np.float16), algorithm=LIBRARY)
    with pytest.raises(ScheduleError, match="does not know your own operation 'hypot': expected one of sum, prod"):
        world.allreduce(np.ones(3), np.hypot, algorithm=LIBRARY)


def test_an_operation_is_what_it_does_and_not_its_name(world):
    def sum(left, right):
        return np.maximum(left, right)

    if LIBRARY in algorithms(world, "allreduce"):
        with pytest.raises(ScheduleError, match="the MPI library does not know your own operation 'sum'"):
            world.allreduce(np.ones(3), sum, algorithm=LIBRARY)
    assert (world.allreduce(np.full(3, float(world.rank)), sum, algorithm="direct") == world.size - 1).all()


def test_gossip_keeps_the_mean(world):
    data = np.array([float(world.rank), 1.0], np.float32)
    got = world.plan("gossip", data, algorithm="one_peer_exponential").run()
    total = world.allreduce(got.copy())
    np.testing.assert_allclose(total, [sum(range(world.size)), world.size], rtol=1e-6)
    if world.size & (world.size - 1) == 0:
        np.testing.assert_allclose(got, [(world.size - 1) / 2, 1.0])
    if world.size > 1:
        with pytest.raises(TypeError, match="a program with weights needs floats: found int64"):
            world.plan("gossip", np.ones(3, int), algorithm="one_peer_exponential")


@pytest.mark.parametrize("algorithm", CATALOGUE["gossip"])
def test_rounds_of_a_gossip_one_by_one_are_all_of_it(world, algorithm):
    data = np.array([world.rank**2, 1.0, -world.rank])
    at_once, in_rounds = world.gossip(data.copy(), algorithm=algorithm), data.copy()
    for number in range(len(CATALOGUE["gossip"][algorithm].schedule(world.size).program(0))):
        world.gossip(in_rounds, number, algorithm=algorithm)
    np.testing.assert_allclose(at_once, in_rounds, atol=1e-12)
    np.testing.assert_allclose(world.allreduce(at_once, "mean"), world.allreduce(data, "mean"), atol=1e-12)


@pytest.mark.parametrize("dtype", [np.float64, np.float32, np.float16])
def test_a_gossip_of_equal_numbers_changes_no_bit(world, dtype):
    """A third is no binary fraction: rounded, the weights of a ring do not add up to 1."""
    numbers = np.random.default_rng(0).normal(size=1003).astype(dtype)
    numbers[[5, 1002]] = -np.inf, np.inf
    assert world.gossip(numbers.copy(), algorithm="ring").tobytes() == numbers.tobytes()


def test_a_gossip_by_push_sum_keeps_the_sum(world):
    """Rank 0 is heard by all, and hears its left neighbour alone; what became of 1 is the weight."""

    @collective("gossip", chunks=whole)
    def star(rank, size):
        to = {(rank + 1) % size, *(range(1, size) if rank == 0 else ())} - {rank}
        yield push(to, {(rank - 1) % size, 0} - {rank} if rank else {size - 1} - {0})

    data = np.array([world.rank**2, 1.0])
    for _ in range(100):
        world.gossip(data, algorithm=star)
    mean = np.mean([rank**2 for rank in range(world.size)])
    np.testing.assert_allclose(data[0] / data[1], mean, rtol=1e-6)
    assert world.size < 3 or world.allreduce(np.abs(data[1:] - 1), "max")[0] > 0.1


@pytest.mark.parametrize("make", ["call", "plan", "start"])
def test_a_wrong_algorithm_is_refused_before_any_message_and_alike_on_all_ranks(world, make):
    """A ring that sums one chunk too few would give ranks that agree on a wrong result."""

    @collective("allreduce", chunks=per_rank)
    def short_ring(rank, size):
        left, right = (rank - 1) % size, (rank + 1) % size
        for k in range(1, size - 1):
            yield Step([Send(right, (rank - k) % size)], [Reduce(left, (rank - k - 1) % size)])
        yield from ring.allgather(rank, size)

    data = np.ones(8)
    if world.size == 1:
        assert_same(world.allreduce(data, algorithm=short_ring), np.ones(8))
        return
    call = {"call": world.allreduce, "plan": partial(world.plan, "allreduce"), "start": world.start_allreduce}[make]
    with pytest.raises(ScheduleError) as error:
        call(data, algorithm=short_ring)
    text = str(error.value)
    assert f", {world.size} ranks, " in text
    assert_same(data, np.ones(8))
    own = np.frombuffer(blake2b(text.encode(), digest_size=4).digest(), np.int32)
    assert world.allreduce(own.copy(), "min") == world.allreduce(own.copy(), "max")


def test_an_own_algorithm_that_is_right_runs(world):
    there_and_back = find("allreduce", str(Path(__file__).parents[2] / "examples" / "own_algorithm.py"))
    for _ in range(2):
        assert_same(world.allreduce(np.ones(5), algorithm=there_and_back), np.full(5, float(world.size)))

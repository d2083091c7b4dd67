"""One call of any collective on ranks, real or virtual: what this rank passes, and what NumPy says must come of it."""

from functools import cache
from typing import NamedTuple

import numpy as np
import pytest

from mpitrain.base.array import to_host
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY
from mpitrain.engines.chunks import even_cuts

EVERY = [(c, name) for c, family in CATALOGUE.items() if c != "barrier" for name in family]
"""All that has a result to compare: (collective, algorithm)."""

CALLED = [(c, name) for c, name in EVERY if c != "gossip"]
"""Those that a world has methods for; a gossip is for plans."""


OURS = {
    "allreduce": "recursive_doubling", "reduce_scatter": "direct", "allgather": "ring", "bcast": "binomial_tree",
    "reduce": "linear", "gather": "linear", "scatter": "linear", "alltoall": "pairwise", "scan": "recursive_doubling",
    "exscan": "recursive_doubling", "barrier": "dissemination",
}  # fmt: skip
"""For a `Communicator`: algorithms that keep rank order and take blocks that differ."""

THE_LIBRARY = pytest.param(LIBRARY, marks=pytest.mark.mpi)
"""Its own algorithm, as a parameter of a test: for real ranks only, since no library stands behind virtual ones."""


def algorithms(world, collective):
    """All that this world can run: the MPI library's own where there is one."""
    return (*CATALOGUE.get(collective, {}), *(() if world.engine == "virtual" else (LIBRARY,)))


class Case(NamedTuple):
    """`given` is this rank's buffer, `room` how long another one must be for the result, None where it needs none.

    `wanted` is the result, None where nothing is promised.
    """

    given: np.ndarray | None
    room: int | None
    arguments: dict
    wanted: np.ndarray | None


@cache
def contributions(size, count, seed=0, dtype=np.float64):
    """Every rank's data, to read only: whole numbers, whose sums are exact in any order."""
    data = np.random.default_rng([seed, count]).integers(-50, 50, (size, count)).astype(dtype)
    data.flags.writeable = False
    return data


def assert_same(found, wanted):
    """NumPy's own comparison costs fifty times as much where nothing differs; so it only tells what does."""
    if not np.array_equal(found, wanted):
        np.testing.assert_array_equal(found, wanted, strict=True)


TOTAL = {"sum": np.add, "max": np.maximum, "min": np.minimum}


def case(collective, data, rank, root, equal_blocks=False, op="sum"):
    """`data[r]` is what rank r has of the whole."""
    size, count = data.shape
    cuts = even_cuts(count // size * size if equal_blocks else count, size)
    lengths = np.diff(cuts).tolist()
    mine, own, combined = slice(*cuts[rank : rank + 2]), data[rank], TOTAL[op].reduce
    total = combined(data)
    if collective == "allgather":
        given = np.full(count, -99.0)
        given[mine] = data[0, mine]
        return Case(given, None, {}, data[0])
    if collective == "gather":
        wanted = data[0, : cuts[-1]] if rank == root else None
        return Case(data[0, mine], cuts[-1] if rank == root else None, {"root": root, "counts": lengths}, wanted)
    if collective == "scatter":
        given = data[root, : cuts[-1]] if rank == root else None
        return Case(given, lengths[rank], {"root": root, "counts": lengths}, data[root, mine])
    if collective == "alltoall":
        counts = {} if equal_blocks else {"counts": lengths, "received_counts": [lengths[rank]] * size}
        wanted = np.concatenate([data[source, mine] for source in range(size)])
        return Case(own[: cuts[-1]], lengths[rank] * size, counts, wanted)
    return {
        "allreduce": lambda: Case(own, None, {}, total),
        "reduce": lambda: Case(own, None, {"root": root}, total if rank == root else None),
        "bcast": lambda: Case(own if rank == root else np.full(count, -99.0), None, {"root": root}, data[root]),
        "reduce_scatter": lambda: Case(own, None, {}, total[mine]),
        "scan": lambda: Case(own, None, {}, combined(data[: rank + 1])),
        "gossip": lambda: Case(own, None, {}, data.mean(0) if size & (size - 1) == 0 else None),
        "exscan": lambda: Case(own, None, {}, combined(data[:rank]) if rank else None),
    }[collective]()


def with_numpy_integers(arguments, seed):
    """Return the root and the counts as Python's integers, as NumPy's or in an array: the seed decides."""
    way = seed % 4
    kind = (int, np.int64, np.uint64, np.int32)[way]
    several = (lambda counts: [*map(kind, counts)]) if way < 3 else (lambda counts: np.array(counts, kind))
    return {name: several(value) if isinstance(value, list) else kind(value) for name, value in arguments.items()}


def check_calls(world, collective, algorithm, count, place=np.copy):
    """Against NumPy, by a call, a started call, and a plan that runs twice. `place` copies arrays to where they lie."""
    root = world.size - 1
    equal_blocks = algorithm in CATALOGUE.get(collective, {}) and CATALOGUE[collective][algorithm].equal_blocks
    given, room, arguments, wanted = case(collective, contributions(world.size, count), world.rank, root, equal_blocks)
    arguments = with_numpy_integers(arguments, count + world.rank)
    sent = None if given is None else place(given)
    buffer = None if given is None else place(given)
    arguments |= {"algorithm": algorithm} | ({} if room is None else {"received": place(np.full(room, -7.0))})
    plan = world.plan(collective, buffer, **arguments)
    for run in (
        lambda: getattr(world, collective)(buffer, **arguments),
        lambda: getattr(world, f"start_{collective}")(buffer, **arguments).wait(),
        plan.run,
        lambda: plan.start().wait(),
    ):
        if sent is not None:
            buffer[:] = sent
        if room is not None:
            arguments["received"][:] = -7
        got = run()
        if wanted is not None:
            assert_same(to_host(got), wanted)
        elif collective in ("reduce", "gather"):
            assert got is None
            assert_same(to_host(buffer), given)
    plan.free()


def check_counts(world, algorithm, place=np.asarray):
    """An allgather and a reduce_scatter of blocks whose lengths all ranks give."""
    blocks = [(3 * rank) % 4 for rank in range(world.size)]
    starts = np.cumsum([0, *blocks])
    mine = slice(starts[world.rank], starts[world.rank + 1])
    counts = with_numpy_integers({"counts": blocks}, world.rank + 3)["counts"]
    buffer = np.full(sum(blocks), -1.0)
    buffer[mine] = world.rank
    if algorithm == "auto" or algorithm == LIBRARY or algorithm in CATALOGUE["allgather"]:
        got = world.allgather(place(buffer), counts, algorithm=algorithm)
        assert_same(to_host(got), np.repeat(np.arange(world.size), blocks))
    if algorithm == "auto" or algorithm == LIBRARY or algorithm in CATALOGUE["reduce_scatter"]:
        buffer = np.arange(sum(blocks)) + 100.0 * world.rank
        got = world.reduce_scatter(place(buffer), counts=counts, algorithm=algorithm)
        total = np.arange(sum(blocks)) * world.size + 100.0 * sum(range(world.size))
        assert_same(to_host(got), total[mine])

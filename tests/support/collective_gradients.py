"""Each collective that has a gradient, beside the same function for one rank that has the arrays of all ranks."""

from collections.abc import Callable
from fractions import Fraction
from functools import cache, partial
from typing import NamedTuple

import numpy as np

import mpitrain
from mpitrain import parallel
from mpitrain.base.array import to_host
from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.mixing import mean_of, push
from mpitrain.collectives.steps import Reduce, Send, Step

LENGTHS = (2, 0, 3, 1, 5, 0, 1, 2)


class Case(NamedTuple):
    """`shared(world, x)` on each rank equals `alone(xs)`, which returns a list. `shape(rank, size)` is that of x."""

    shared: Callable
    alone: Callable
    shape: Callable = lambda rank, size: (3, 2)

    def using(self, algorithm):
        return self._replace(shared=partial(self.shared, algorithm=algorithm))


def parts(x, counts, axis=0):
    return np.split(x, np.cumsum(counts)[:-1], axis)


def even(length, size):
    return np.diff(np.arange(size + 1) * length // size)


def on_last(y, size):
    return [0 * y] * (size - 1) + [y]


def routes(rank, size):
    return [(rank + 2 * other) % 3 for other in range(size)]


def exchanged(xs, counts, split, concat):
    blocks = [parts(x, counts(rank, len(xs)), split) for rank, x in enumerate(xs)]
    return [np.concatenate(column, concat) for column in zip(*blocks, strict=True)]


def shifting(distance, periodic, shape=lambda rank, size: (LENGTHS[rank], 2)):
    def alone(xs):
        sources = [rank - distance for rank in range(len(xs))]
        return [xs[s % len(xs)] if periodic or 0 <= s < len(xs) else 0 * x for s, x in zip(sources, xs, strict=True)]

    return Case(partial(parallel.shift, distance=distance, periodic=periodic), alone, shape)


def halved(xs, distances):
    for distance in distances:
        xs = [(x + xs[(rank - distance) % len(xs)]) / 2 for rank, x in enumerate(xs)]
    return xs


def doublings(size):
    return [2**k for k in range((size - 1).bit_length())]


@collective("gossip", chunks=whole)
def star(rank, size):
    """Push-sum, whose rows do not sum to 1: rank 0 divides its value between all. Then a round along the ring."""
    yield push(range(1, size), []) if rank == 0 else push([], [0])
    yield mean_of([(rank + 1) % size], [(rank - 1) % size]) if size > 1 else Step()


def starred(xs):
    return halved([xs[0] / len(xs) + (x if rank else 0) for rank, x in enumerate(xs)], [1])


@collective("gossip", chunks=lambda size: 2)
def two_ways(rank, size):
    """The first half of the data goes to the right, the second to the left, with other weights."""
    right, left = (rank + 1) % size, (rank - 1) % size
    if size > 1:
        heard = [Reduce(left, 0, weight=Fraction(1, 4)), Reduce(right, 1, weight=Fraction(1, 2))]
        yield Step(send=[Send(right, 0), Send(left, 1)], recv=heard)


def both_ways(xs):
    first = [0.75 * x[:2] + 0.25 * xs[rank - 1][:2] for rank, x in enumerate(xs)]
    return list(map(np.concatenate, zip(first, halved([x[2:] for x in xs], [-1]), strict=True)))


CASES = {
    "allreduce": Case(parallel.allreduce, lambda xs: [sum(xs)] * len(xs)),
    "allreduce mean": Case(
        partial(parallel.allreduce, op="mean"), lambda xs: [sum(xs) / len(xs)] * len(xs), lambda rank, size: ()
    ),
    "allreduce max": Case(partial(parallel.allreduce, op="max"), lambda xs: [np.stack(xs).max(axis=0)] * len(xs)),
    "allreduce min": Case(partial(parallel.allreduce, op="min"), lambda xs: [np.stack(xs).min(axis=0)] * len(xs)),
    "reduce": Case(
        lambda world, x, **named: parallel.reduce(world, x, "mean", world.size - 1, **named),
        lambda xs: on_last(sum(xs) / len(xs), len(xs)),
    ),
    "bcast": Case(
        lambda world, x, **named: parallel.bcast(world, x, world.size // 2, **named),
        lambda xs: [xs[len(xs) // 2]] * len(xs),
    ),
    "allgather": Case(parallel.allgather, lambda xs: [np.concatenate(xs)] * len(xs), lambda r, size: (LENGTHS[r], 3)),
    "allgather columns": Case(
        partial(parallel.allgather, axis=-2),
        lambda xs: [np.concatenate(xs, 1)] * len(xs),
        lambda rank, size: (2, LENGTHS[rank], 3),
    ),
    "allgather nothing": Case(parallel.allgather, lambda xs: [np.concatenate(xs)] * len(xs), lambda r, size: (r, 0)),
    "reduce_scatter": Case(parallel.reduce_scatter, lambda xs: parts(sum(xs), even(3, len(xs)))),
    "reduce_scatter counts": Case(
        lambda world, x: parallel.reduce_scatter(world, x, "mean", 1, LENGTHS[: world.size]),
        lambda xs: parts(sum(xs) / len(xs), LENGTHS[: len(xs)], 1),
        lambda rank, size: (2, sum(LENGTHS[:size])),
    ),
    "alltoall": Case(
        parallel.alltoall, lambda xs: exchanged(xs, lambda r, size: [2] * size, 0, 0), lambda r, size: (2 * size, 3)
    ),
    "alltoall counts": Case(
        lambda world, x, **named: parallel.alltoall(world, x, counts=routes(world.rank, world.size), **named),
        lambda xs: exchanged(xs, routes, 0, 0),
        lambda rank, size: (sum(routes(rank, size)), 2),
    ),
    "alltoall transpose": Case(
        partial(parallel.alltoall, split_axis=2, concat_axis=0),
        lambda xs: exchanged(xs, lambda rank, size: even(7, size), 2, 0),
        lambda rank, size: (LENGTHS[rank], 2, 7),
    ),
    "shift": shifting(1, True),
    "shift far": shifting(-11, True, lambda rank, size: ()),
    "shift open": shifting(-2, False),
    "gossip": Case(parallel.gossip, lambda xs: halved(xs, doublings(len(xs)))),
    "gossip round": Case(partial(parallel.gossip, round=7), lambda xs: halved(xs, (8 * doublings(len(xs)))[7:8])),
    "gossip push": Case(partial(parallel.gossip, algorithm=star), starred),
    "gossip halves": Case(partial(parallel.gossip, algorithm=two_ways), both_ways, lambda rank, size: (4,)),
}


def drawn(shape, seed, dtype):
    """Return numbers that every type holds exactly."""
    real, imaginary = np.random.default_rng(seed).integers(-64, 64, (2, *shape)) / 64
    return np.asarray(real + 1j * imaginary if np.dtype(dtype).kind == "c" else real, dtype)


def loss(y, rank, xp=np):
    """Return a number that is not linear in y, and differs between the ranks."""
    return (xp.asarray(drawn(y.shape, 100 + rank, y.dtype)) * np.sin(y)).real.sum()


def derivatives(total, steepness, x):
    """Return the gradient of `total`, and that of the `steepness` of its gradient."""
    return mpitrain.grad(total)(x), mpitrain.grad(lambda x: steepness(mpitrain.grad(total)(x)))(x)


@cache
def on_one_rank(alone, shape, size, dtype):
    """Return for each rank its result, and the first and second gradient of the sum of all ranks' losses."""
    xs = [drawn(shape(rank, size), rank, dtype) for rank in range(size)]

    def summed(ys):
        return sum(loss(y, rank) for rank, y in enumerate(ys))

    return list(zip(alone(xs), *derivatives(lambda xs: summed(alone(xs)), summed, xs), strict=True))


def check(world, case, dtype=np.float64, xp=np, tolerance=1e-12):
    """Assert that this rank's result and gradients are those of one rank. Collective."""
    given = drawn(case.shape(world.rank, world.size), world.rank, dtype)
    x, own = xp.asarray(given.copy()), partial(loss, rank=world.rank, xp=xp)
    found = case.shared(world, x), *derivatives(lambda x: own(case.shared(world, x)), own, x)
    exact = np.complex128 if given.dtype.kind == "c" else np.float64
    for array, expected in zip(found, on_one_rank(case.alone, case.shape, world.size, exact)[world.rank], strict=True):
        assert (type(array), array.dtype, array.shape) == (type(x), x.dtype, np.shape(expected))
        largest = np.abs(expected).max(initial=1)
        np.testing.assert_allclose(to_host(array).astype(exact), expected, rtol=0, atol=tolerance * largest)
    found[0][...] = 9
    np.testing.assert_array_equal(to_host(x), given)

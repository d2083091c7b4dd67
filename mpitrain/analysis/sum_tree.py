"""The tree in which a schedule adds the ranks' contributions. It decides the bits of a floating-point sum.

    recursive_doubling on 5 ranks     (((0, 1), 2), (3, 4))

a + b and b + a round alike, so the branch with the lower rank stands first.
"""

from fractions import Fraction
from functools import lru_cache
from typing import Any, NamedTuple

from mpitrain.analysis.replay import replay
from mpitrain.analysis.values import PROMISES, Contribution, Memory
from mpitrain.collectives import bine_tree
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import catalogued
from mpitrain.collectives.folding import core_size
from mpitrain.collectives.steps import Side
from mpitrain.errors import ScheduleError

Tree = Any
"""A rank, or a pair of trees."""

WALKED = 32
"""Up to so many ranks every tree is found by a walk through the programs."""


class Branch(NamedTuple):
    """A partial sum: its lowest rank, the longest chain of additions in it, and its tree."""

    lowest: int
    depth: int
    tree: Tree


class Trees:
    """The domain of sums whose chains of additions are at most `depth` long."""

    def __init__(self, depth: int):
        self._depth = depth
        self._pairs: dict[tuple[int, int], Tree] = {}  # equal trees are one object, and so are compared at once

    def leaf(self, contribution: Contribution) -> Branch:
        return Branch(contribution.rank, 0, contribution.rank)

    def scale(self, value: Branch, weight: Fraction) -> Branch:
        raise ScheduleError("with a weight")

    def combine(self, own: Branch, incoming: Branch, side: Side, weight: Fraction | None) -> Branch:
        left, right = (own, incoming) if own.lowest < incoming.lowest else (incoming, own)
        if (depth := 1 + max(left.depth, right.depth)) > self._depth:
            raise ScheduleError("in too long a chain")
        key = tuple(id(tree) if isinstance(tree, tuple) else ~tree for tree in (left.tree, right.tree))
        return Branch(left.lowest, depth, self._pairs.setdefault((key[0], key[1]), (left.tree, right.tree)))


@lru_cache(maxsize=256)
def sum_tree(algorithm: Algorithm, size: int) -> Tree | None:
    """Return the one tree in which an allreduce or a reduce-scatter sums every element, for every rank.

    Return None if the trees differ, as in a ring, if the tree is deeper than log2(size) rounded up, or if the algorithm
    does not run on so many ranks.
    """
    if size > WALKED and catalogued(algorithm) and not algorithm.parameters:
        return _known_tree(str(algorithm), size)
    try:
        schedule = algorithm.schedule(size)
        memory = Memory[Branch](schedule, Trees((size - 1).bit_length()))
        replay(schedule, memory)
    except ScheduleError:
        return None
    after = PROMISES[algorithm.collective].after
    places = ((rank, chunk) for rank in range(size) for chunk in range(schedule.chunks) if after(schedule, rank, chunk))
    first, *others = (memory.result(rank, chunk) for rank, chunk in places)
    return first.tree if first is not None and all(other == first for other in others) else None


def _known_tree(name: str, size: int) -> Tree | None:
    """Return the tree of an algorithm of the catalogue by its formula. A walk costs up to the square of the ranks."""
    guests = size - core_size(size)
    folded: list[Tree] = [*((2 * host, 2 * host + 1) for host in range(guests)), *range(2 * guests, size)]
    if name in ("recursive_doubling.allreduce", "halving_doubling.allreduce"):
        return _near_first(folded)
    if name == "binomial_tree.allreduce":
        return _near_first([*range(size)])
    if name == "bine_tree.allreduce":
        return _bine_sum(0, size)[1]
    if name == "recursive_halving.reduce_scatter" or (name.startswith("circulant.") and not guests):
        while len(folded) > 1:
            folded = [*zip(folded[: len(folded) // 2], folded[len(folded) // 2 :], strict=True)]
        return folded[0]
    return None


def _near_first(trees: list[Tree]) -> Tree:
    """Join neighbours in pairs until one tree is left."""
    while len(trees) > 1:
        trees = [*zip(trees[::2], trees[1::2], strict=False), *trees[len(trees) // 2 * 2 :]]
    return trees[0]


def _bine_sum(rank: int, size: int) -> tuple[int, Tree]:
    """Return the lowest rank and the tree of the sum that a rank of a Bine tree hands to its parent."""
    own: tuple[int, Tree] = rank, rank
    for child, _ in reversed(bine_tree.family(rank, size, 0)[1]):
        left, right = sorted((own, _bine_sum(child, size)))
        own = left[0], (left[1], right[1])
    return own

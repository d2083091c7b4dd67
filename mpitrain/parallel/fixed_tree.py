"""One order for the sum over the parts of a batch, whatever the number of ranks: the arithmetic of --reproducible.

The gradients of the parts are added in a fixed binary tree. The collective's own tree over the ranks is laid over the
top of it, so each rank brings the sum of one subtree, its home. Where homes differ in size, a rank with little work
computes subtrees for another one first, and sends them there:

    fixed tree     (((0 1) (2 3)) ((4 5) (6 7)))
    3 ranks        ((rank 0   rank 1)   rank 2)        recursive doubling
    homes            0 1      2 3     4 5 6 7          rank 0 computes part 7 for rank 2, so none has more than 3

A strategy that keeps only shards of the gradients exchanges them after each microbatch. There the ranks' tree is laid
over the bottom instead: each exchange sums one subtree, with at most one part on a rank. Each rank then adds the
results for its shard. In both cases a rank that has nothing to bring gives -0, which changes no sum.

A subtree is the `range` of its parts.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from mpitrain.collectives.folding import core_size
from mpitrain.ops.cast import add

if TYPE_CHECKING:
    from mpitrain.analysis.sum_tree import Tree


def halves(tree: range) -> tuple[range, range]:
    """Return the two subtrees of a tree. It is complete: the first leaves may be one level deeper than the others."""
    core = core_size(len(tree))
    middle = min(core, len(tree) - core // 2)
    return tree[:middle], tree[middle:]


def subtrees(tree: range, whole: Callable[[range], object]) -> Iterator[range]:
    """Yield the largest subtrees for which `whole` is true, from left to right."""
    if whole(tree):
        yield tree
    elif len(tree) > 1:
        for half in halves(tree):
            yield from subtrees(half, whole)


def homes_of(ranks: "Tree", tree: range) -> dict[int, range]:
    """Return the subtree of each rank, so that the tree of the `ranks` adds them as `tree` does. Some may be empty."""
    if isinstance(ranks, int):
        return {ranks: tree}
    more, fewer = sorted(ranks, key=_count, reverse=True)
    larger, smaller = halves(tree) if len(tree) > 1 else (tree, range(0))
    return homes_of(more, larger) | homes_of(fewer, smaller)


def nested(outer: "Tree", inner: "Tree") -> "Tree":
    """Return the tree of all ranks if groups of neighbours sum by the tree `inner`, and then the groups by `outer`."""

    def replaced(tree: "Tree", leaf: Callable[[int], "Tree"]) -> "Tree":
        return leaf(tree) if isinstance(tree, int) else tuple(replaced(half, leaf) for half in tree)

    size = _count(inner)
    return replaced(outer, lambda group: replaced(inner, lambda rank: group * size + rank))


def _count(ranks: "Tree") -> int:
    return 1 if isinstance(ranks, int) else sum(map(_count, ranks))


def one_each(ranks: "Tree", tree: range) -> bool:
    """Return whether the tree of the `ranks` can add a subtree with at most one of its parts on each rank."""
    return all(len(home) <= 1 for home in homes_of(ranks, tree).values())


class Loan(NamedTuple):
    """A subtree that the `helper` computes for the rank whose `home` it is in."""

    tree: range
    helper: int
    home: int


def loans(homes: Mapping[int, range], parts: int) -> list[Loan]:
    """Return the subtrees that are computed away from home, so that no rank has more parts than it must."""
    most = -(-parts // len(homes))
    free = [rank for rank, home in sorted(homes.items()) for _ in range(most - len(home))]
    found = []
    for rank, home in sorted(homes.items()):
        helpers = {part: free.pop(0) for part in home[most:]}

        def of_one(tree: range, helpers: Mapping[int, int] = helpers) -> bool:
            return tree.start in helpers and helpers[tree.start] == helpers[tree[-1]]

        found += [Loan(tree, helpers[tree.start], rank) for tree in subtrees(home, of_one)]
    return found


NEW = -1
"""In a `Fold`, the vector in which the newest summand has arrived. The numbers of the buffers are from 0."""


class Fold(NamedTuple):
    """What follows a summand: additions (a, b, result) of vectors, and the vector that has the last result."""

    additions: tuple[tuple[int, int, int], ...]
    result: int


class TreeSum:
    """Adds summands as they come, in the order of the fixed tree, range by range. `empty()` makes a buffer."""

    def __init__(self, empty: Callable[[], np.ndarray]):
        self._empty = empty
        self._free: list[int] = []
        self.buffers: list[np.ndarray] = []
        self.folds: list[Fold] = []

    def buffer(self, new: bool = False) -> int:
        """Return the number of a buffer that is not in use; if `new`, of one that no earlier fold uses either."""
        if new or not self._free:
            self.buffers.append(self._empty())
            return len(self.buffers) - 1
        return self._free.pop()

    def plan(self, tree: range, coming: Collection[range], given: Mapping[range, int], last: bool) -> None:
        """Add a fold for each of the subtrees that are `coming`, which sum up to `tree` with those `given` in buffers.

        The given ones are to the right of the others. If it is the `last` tree, its sum ends where its summands came.
        """
        rows: list[list[tuple[int, int, int]]] = []
        results: list[int] = []
        left = count(len(coming) - 1, -1)
        in_place = False

        def summed(tree: range) -> int:
            nonlocal in_place
            if tree in given:
                return given[tree]
            if tree in coming:
                in_place = next(left) == 0 and last
                rows.append([])
                results.append(NEW)
                return NEW
            first, second = halves(tree)
            a = summed(first)
            if a == NEW and not in_place:  # the next summand will overwrite it
                a = results[-1] = self.buffer()
            b = summed(second)
            results[-1] = NEW if in_place and NEW in (a, b) else a
            rows[-1].append((a, b, results[-1]))
            self._free += [one for one in (a, b) if one not in (NEW, results[-1], *given.values())]
            return results[-1]

        if summed(tree) == NEW and not last:
            results[-1] = self.buffer()
        self.folds += map(Fold, map(tuple, rows), results)

    def fold(self, number: int, new: np.ndarray, span: slice) -> None:
        """Take the range `span` of the summand with this `number`, which is in `new`."""
        additions, result = self.folds[number]

        def vector(number: int) -> np.ndarray:
            return new if number == NEW else self.buffers[number][span]

        for numbers in additions:
            add(*map(vector, numbers))
        if not additions and result != NEW:
            vector(result)[...] = new


class Turns(NamedTuple):
    """A rank's microbatches: of all `parts` of a batch, the one in each. None for one without samples."""

    parts: int
    own: Sequence[int | None]

"""The weights of one round of a gossip, from the edges of a graph or from a matrix.

    undirected edges    Metropolis: 1 / (1 + the larger degree of the two ends). Symmetric, so ranks take means
    directed edges      push-sum: a rank divides its value evenly between itself and those that hear it
    a matrix W          x = W x. Its columns must add up to 1; if its rows do so too, ranks take means

Weights are fractions with exact sums, so that a gossip can be proved. Those of a matrix move by its rounding errors.

    Xiao, Boyd and Lall, A scheme for robust distributed sensor fusion based on average consensus, IPSN 2005
    Kempe, Dobra and Gehrke, Gossip-based computation of aggregate information, FOCS 2003
    Sinkhorn and Knopp, Concerning nonnegative matrices and doubly stochastic matrices, Pacific J. Math. 21(2), 1967
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import Any

from mpitrain.collectives.mixing import mean_of, push
from mpitrain.collectives.steps import Step
from mpitrain.errors import ScheduleError

Edge = tuple[int, int]
"""A rank, and one that hears it."""

GRID = math.lcm(*range(1, 21)) * 10_000
"""Floats become multiples of 1 / GRID, which include thirds, sevenths and decimal fractions."""

SINKHORN_STEPS = 200
MOST_RANKS = 1 << 22

ROUNDING = 1e-6
"""A rank that keeps less of its value keeps nothing."""

SAY_EDGES = "begin a file of edges that has further columns with the line `# source target`"


@dataclass(frozen=True)
class Round:
    """Who hears whom in one round.

    Attributes:
        weights: The weight of each edge. What a rank does not give away stays at home.
        size: The number of ranks.
        is_sized: False for a list of edges, which does not show ranks that have none.
        is_weighted: The weights are the user's, and no others will do.
        emptied: The ranks to which the user's matrix gives no weight of their own, but for rounding.
    """

    weights: Mapping[Edge, Fraction]
    size: int
    is_sized: bool = True
    is_weighted: bool = False
    emptied: frozenset[int] = frozenset()

    @cached_property
    def _by_rank(self) -> tuple[dict[int, dict[int, Fraction]], ...]:
        to, heard = defaultdict[int, dict[int, Fraction]](dict), defaultdict[int, dict[int, Fraction]](dict)
        # By their distance, so that the ranks do not all send to the same one first.
        for source, target in sorted(self.weights, key=lambda edge: (edge[1] - edge[0]) % self.size):
            to[source][target] = heard[target][source] = self.weights[source, target]
        return to, heard

    @cached_property
    def digest(self) -> str:
        """A hash of the size and the weights."""
        return blake2b(repr((self.size, self.is_sized, sorted(self.weights.items()))).encode()).hexdigest()

    @cached_property
    def takes_means(self) -> bool:
        """Whether each rank hears as much as it gives away, so that the matrix is doubly stochastic."""
        to, heard = self._by_rank
        return all(sum(to[rank].values()) == sum(heard[rank].values()) for rank in {*to, *heard})

    def step(self, rank: int) -> Step:
        """Return what one rank does."""
        to, heard = self._by_rank
        return (mean_of if self.takes_means else push)(to[rank], heard[rank])

    @cached_property
    def with_means(self) -> "Round":
        """The round with weights by which ranks take means, if it has no given ones and such weights exist."""
        if self.takes_means or self.is_weighted:
            return self
        every = dict.fromkeys([*self.weights, *((rank, rank) for rank in range(self.size))], 1.0)
        return replace(self, weights=_doubly_stochastic(every) or self.weights)


def of_edges(edges: Iterable[Edge], is_directed: bool, size: int | None = None) -> Round:
    """Return the round of a graph. Loops and repeated edges count for nothing."""
    edges = list(edges)
    distinct = {(a, b) for a, b in edges if a != b}
    if not is_directed:
        distinct |= {(b, a) for a, b in distinct}
    degree = Counter(source for source, _ in distinct)
    weights = {(a, b): Fraction(1, 1 + max(degree[a], 0 if is_directed else degree[b])) for a, b in distinct}
    return Round(weights, 1 + max(map(max, edges), default=0) if size is None else size, size is not None)


def sorted_nodes(nodes: Collection[Any]) -> list[Any]:
    """Return nodes in the order of their ranks: sorted, if they have an order. The text "2" comes before "10"."""
    are_numerals = all(isinstance(node, str) and node.isdecimal() for node in nodes)
    with suppress(TypeError):
        return sorted(nodes, key=int if are_numerals else None)
    return list(nodes)


@lru_cache(maxsize=64)
def of_nodes(nodes: tuple[Any, ...], edges: tuple[tuple[Any, Any], ...], is_directed: bool) -> Round:
    """Return the round of a graph whose nodes are any names or numbers."""
    ranks = {node: rank for rank, node in enumerate(sorted_nodes(nodes))}
    return of_edges(((ranks[a], ranks[b]) for a, b in edges), is_directed, len(nodes))


def without_gaps(found: Round) -> Round:
    """Return a round of edges with its nodes as ranks from 0, in their order. They may count from 1."""
    ranks = {node: rank for rank, node in enumerate(sorted({node for edge in found.weights for node in edge}))}
    if found.is_sized or not ranks:
        return found
    weights = {(ranks[a], ranks[b]): weight for (a, b), weight in found.weights.items()}
    return replace(found, weights=weights, size=len(ranks))


def of_matrix(rows: Sequence[Sequence[float]], source: str) -> Round:
    """Return the round of a mixing matrix, or of an adjacency matrix, which has only 0 and 1.

    Raises:
        ScheduleError: It is not stochastic up to rounding. The text begins with `source`.
    """
    size = len(rows)
    entries = {(peer, rank): value for rank, row in enumerate(rows) for peer, value in enumerate(row) if value}
    if set(entries.values()) <= {1}:  # as in networkx, a row lists the edges that leave a node
        return of_edges([(a, b) for b, a in entries], any((b, a) not in entries for a, b in entries), size)
    for (peer, rank), value in entries.items():
        if not -1e-9 < value < 1.01:
            fault = f"row {rank}, column {peer} is {value}: expected a weight from 0 to 1"
            if size > 2 and value >= 2:
                fault += f"; as many rows as columns are read as a matrix, so {SAY_EDGES}"
            raise ScheduleError(f"{source}: {fault}")
    entries = {edge: value for edge, value in entries.items() if value * GRID >= 1}
    digits = next((at for at in range(3, 6) if all(round(value, at) == value for value in entries.values())), 6)
    columns, sums = _sums(entries, 0), _sums(entries, 1)
    counts = Counter(peer for peer, _ in entries)
    slack = min(0.01, max(counts.values(), default=0) * 10**-digits / 2 + 1e-6)
    has_means = all(abs(sums[rank] - 1) <= slack for rank in range(size))
    for rank in (rank for rank in range(size) if abs(columns[rank] - 1) > slack):
        remedy = "its rows do: transpose it for push-sum, or " if has_means else ""
        raise ScheduleError(
            f"{source}: column {rank} adds up to {columns[rank]:.6g}, so the gossip loses the mean: expected 1 in each "
            f"column; {remedy}give only 0 and 1, for weights that keep the mean"
        )
    scaled = {edge: value / columns[edge[0]] for edge, value in entries.items()}
    if all(abs(value - entries.get((b, a), -1)) <= 1e-6 for (a, b), value in entries.items()):
        weights = _fractions({(a, b): round((value + scaled[b, a]) / 2 * GRID) for (a, b), value in scaled.items()})
    elif not (has_means and (weights := _doubly_stochastic(scaled) or {})):
        weights = _fractions({edge: round(value * GRID) for edge, value in scaled.items()})
    emptied = frozenset(rank for rank in range(size) if entries.get((rank, rank), 0) < ROUNDING)
    return Round(weights, size, is_weighted=True, emptied=emptied)


def _sums(values: Mapping[Edge, Any], end: int) -> dict[int, Any]:
    """Return the sum over the edges that leave each rank (`end` 0), or that reach it (1)."""
    sums = defaultdict[int, Any](int)
    for edge, value in values.items():
        sums[edge[end]] += value
    return sums


def _fractions(counts: Mapping[Edge, int]) -> dict[Edge, Fraction]:
    """Return multiples of 1 / GRID as fractions, without loops. All shrink if a rank would give more than it has."""
    counts = {(a, b): count for (a, b), count in counts.items() if a != b and count}
    whole = max([GRID, *_sums(counts, 0).values()])
    return {edge: Fraction(count, whole) for edge, count in counts.items()}


def _doubly_stochastic(values: Mapping[Edge, float]) -> dict[Edge, Fraction] | None:
    """Return weights near `values` by which each rank hears as much as it gives. None if an edge is on no cycle.

    Rows and columns are scaled in turn. What a rank then has too much or too little is sent by way of one root.
    """
    entries = [(a, b, value) for (a, b), value in values.items()]
    columns = [1.0] * (1 + max(map(max, values)))  # what each is divided by
    for _ in range(SINKHORN_STEPS):
        rows, before, columns = [0.0] * len(columns), columns, [0.0] * len(columns)
        for a, b, value in entries:
            rows[b] += value / before[a]
        for a, b, value in entries:
            columns[a] += value / rows[b]
        if all(abs(new / old - 1) < 1e-13 for new, old in zip(columns, before, strict=True)):
            break
    counts = {(a, b): max(1, round(value / columns[a] / rows[b] * GRID)) for a, b, value in entries}
    given, heard = _sums(counts, 0), _sums(counts, 1)
    sides, left = both_ways(counts), set(given)
    while left:
        root = min(left)
        outward, inward = (tree_from(root, side) for side in sides)
        if outward.keys() != inward.keys():
            return None
        for tree, sign in ((outward, 1), (inward, -1)):
            lacking = {rank: max(0, sign * (given[rank] - heard[rank])) for rank in tree}
            for rank, parent in reversed([*tree.items()][1:]):
                counts[(parent, rank) if tree is outward else (rank, parent)] += lacking[rank]
                lacking[parent] += lacking[rank]
        left -= outward.keys()
    return _fractions(counts)


def both_ways(edges: Iterable[Edge]) -> tuple[dict[int, list[int]], dict[int, list[int]]]:
    """Return the ranks that hear each rank, and those that each rank hears."""
    to, heard = defaultdict[int, list[int]](list), defaultdict[int, list[int]](list)
    for source, target in sorted(edges):
        to[source].append(target)
        heard[target].append(source)
    return to, heard


def tree_from(root: int, neighbours: Mapping[int, Collection[int]]) -> dict[int, int]:
    """Return each rank that a `root` reaches with its parent, breadth first. The root is its own parent."""
    parents, order = {root: root}, [root]
    for rank in order:
        for peer in neighbours[rank]:
            if peer not in parents:
                parents[peer] = rank
                order.append(peer)
    return parents

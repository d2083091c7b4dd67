"""Hierarchical: one algorithm inside the nodes, another one between them, and all ranks at work in both.

A node sums among its own ranks until each holds a slice; then every rank drives its slice between the nodes, in a lane
with the ranks of the same number; then a node's ranks hand each other their slices. Between nodes no more travels than
if a node were one rank, and as many ports share it as a node has ranks.

An all-to-all sums nothing, so its bytes between nodes are fixed. It saves messages there: one goes from each node to
each other node, instead of one from each rank to each rank.

    Traeff and Hunold, Decomposing MPI collectives for exploiting multi-lane communication, CLUSTER 2020
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from fractions import Fraction
from functools import lru_cache
from itertools import accumulate, pairwise, starmap
from math import isqrt, lcm
from operator import attrgetter
from typing import Any

from mpitrain.collectives.algorithm import Algorithm, collective, in_family
from mpitrain.collectives.embedding import Consecutive, InnerChunks, cut, embed, part, ranges_of
from mpitrain.collectives.node_pairs import exchange, shifts_by_turn
from mpitrain.collectives.steps import Step
from mpitrain.errors import ScheduleError

# Which ranks share a node, and the lanes between nodes.
#
# Ranks that follow each other share a node, so that a node is a range of ranks. Each rank of a node drives a *lane* of
# its own: lane l joins the ranks with number l in their nodes. Where a node has fewer ranks than the largest, its
# ranks take turns: rank l modulo their number.
#
#     ranks_per_node=3+2    lane 0: ranks 0, 3    lane 1: ranks 1, 4    lane 2: ranks 2, 3


@lru_cache(maxsize=64)
def nodes_of(size: int, ranks_per_node: int | tuple[int, ...]) -> tuple[range, ...]:
    """The nodes of a world; a number of ranks leaves the last node what remains, no numbers make them almost square.

    `ScheduleError` if there are no such nodes.
    """
    widths = ranks_per_node or square(size)
    if isinstance(widths, int):
        widths = tuple(min(widths, size - first) for first in range(0, size, widths)) if widths > 0 else ()
    if min(widths, default=0) < 1 or sum(widths) != size:
        asked = ranks_per_node if isinstance(ranks_per_node, int) else "+".join(map(str, ranks_per_node))
        raise ScheduleError(f"ranks_per_node={asked} at size {size}: expected numbers of 1 or more with the sum {size}")
    return tuple(starmap(range, pairwise((0, *accumulate(widths)))))


def square(size: int) -> int:
    """The largest divisor of `size` that is not above its square root."""
    return next(divisor for divisor in range(isqrt(size), 0, -1) if size % divisor == 0)


def node_of(rank: int, nodes: Sequence[range]) -> range:
    """Return the node of a rank."""
    return nodes[bisect_right(nodes, rank, key=attrgetter("start")) - 1]


def lane_count(nodes: Sequence[range]) -> int:
    """Return the number of lanes: that of the ranks of the largest node."""
    return max(map(len, nodes))


def lane_of(nodes: Sequence[range], lane: int) -> Sequence[int]:
    """Return the ranks of a lane, one of every node."""
    if (width := lane_count(nodes)) * len(nodes) == nodes[-1].stop:
        return range(lane, nodes[-1].stop, width)
    return [node[lane % len(node)] for node in nodes]


def lanes_of(nodes: Sequence[range]) -> list[list[int]]:
    """Return the ranks of each lane."""
    return [[node[lane % len(node)] for node in nodes] for lane in range(lane_count(nodes))]


def turns(lanes: list[list[int]]) -> int:
    """How many lanes follow each other, if one waits for those before it that share a rank with it."""
    turn_of: dict[int, int] = {}
    for lane in lanes:
        turn = 1 + max(turn_of.get(rank, 0) for rank in lane)
        turn_of.update(dict.fromkeys(lane, turn))
    return max(turn_of.values())


NodeSizes = int | tuple[int, ...]

NAMED_OTHERWISE = {"halving_doubling": ("recursive_halving", "recursive_doubling")}
"""The halves of an allreduce that are called otherwise than it is."""


def halves(inner: str) -> tuple[Algorithm, Algorithm]:
    """What a node does before and after the lanes: a reduce-scatter and an allgather, those of `inner` if it has them.

    An allreduce is a reduce-scatter too, though it does more; what gathers no slices leaves that to direct.
    """
    before, after = NAMED_OTHERWISE.get(inner, (inner, inner))
    return (
        in_family(before, "reduce_scatter") or part("allreduce", inner),
        in_family(after, "allgather") or part("allgather", "direct"),
    )


def parts(collective: str, inner: str, outer: str) -> tuple[tuple[Algorithm, ...], Algorithm]:
    """What runs inside a node, and what runs between nodes."""
    return halves(inner) if collective == "allreduce" else (part(collective, inner),), part(collective, outer)


def terms(collective: str, size: int, ranks_per_node: NodeSizes, **names: str) -> Mapping[str, object]:
    """What the cards' formulas are made of, besides what all cards know."""
    nodes = nodes_of(size, ranks_per_node)
    by_width = dict(zip(map(len, nodes), nodes, strict=True))  # nodes of one width cost the same
    lanes, widths = lanes_of([*by_width.values()]), [*by_width]
    if collective == "alltoall":
        forwarded = max(widths) * max((width - 1) * -(-(len(nodes) - 1) // width) for width in widths)
        return {"q": max(widths), "m": len(nodes), "turns": len(shifts_by_turn(nodes)), "forwarded": forwarded}
    inside, between = parts(collective, **names)
    driven = Fraction(len(nodes), size)  # at most so much of the data by a lane
    return {
        "inside": inside, "between": between, "q": widths, "m": len(nodes), "turns": turns(lanes),
        "share": driven * -(-len(lanes) // min(widths)),
        "padding": driven * max(-(-len(lanes) // width) * width for width in widths),
    }  # fmt: skip


def in_rank_order(algorithm: Algorithm) -> bool:
    """Whether all its parts keep it; ranks of a node, and nodes, follow each other."""
    parameters = dict(algorithm.parameters)
    inside, between = parts(algorithm.collective, str(parameters["inner"]), str(parameters["outer"]))
    return between.ordered and all(algorithm.ordered for algorithm in inside)


def per_rank_of_nodes(size: int, ranks_per_node: NodeSizes, **names: str) -> int:
    """One chunk per rank, if there are such nodes."""
    return nodes_of(size, ranks_per_node)[-1].stop


def sliced(size: int, ranks_per_node: NodeSizes, inner: str, outer: str) -> int:
    """A slice for each lane, cut as the outer algorithm wants it; the whole as an inner allreduce does."""
    nodes, (before, _), between = nodes_of(size, ranks_per_node), halves(inner), part("allreduce", outer)
    whole = {before.schedule(q).chunks for q in {*map(len, nodes)}} if before.collective == "allreduce" else ()
    return lcm(lane_count(nodes) * between.schedule(len(nodes)).chunks, *whole)


@collective("allreduce", chunks=sliced, ordered=in_rank_order, ranks_per_node=(), inner="direct", outer="ring")
def allreduce(
    rank: int, size: int, ranks_per_node: NodeSizes = (), inner: str = "direct", outer: str = "ring"
) -> Iterator[Step]:
    """Reduce-scatter in the node, allreduce of a part with the same ranks of other nodes, allgather in the node.

    steps      at most steps(inside, q) + turns * steps(between, m)
    bytes      at most n * (padding * bytes(inside, q) + share * bytes(between, m))
    roundings  at most roundings(inside, q) + roundings(between, m)
    where      inside a node of q ranks, between m nodes; if all nodes have q: share = 1 / q, turns = padding = 1
    paper      Traeff and Hunold, CLUSTER 2020
    """
    total = sliced(size, ranks_per_node, inner, outer)
    nodes, (before, after), between = nodes_of(size, ranks_per_node), halves(inner), part("allreduce", outer)
    shares = between.schedule(len(nodes)).chunks
    lanes = [cut(range(*ends), shares) for ends in pairwise(cut(range(total), lane_count(nodes)).cuts)]
    if before.collective == "allreduce":
        node = node_of(rank, nodes)
        yield from embed(before, rank, node, cut(range(total), before.schedule(len(node)).chunks), total)
    else:
        yield from in_node(before, rank, nodes, lanes, total)
    yield from in_lanes(between, rank, nodes, lanes, total)
    yield from in_node(after, rank, nodes, lanes, total)


@collective(
    "reduce_scatter", chunks=per_rank_of_nodes, ordered=in_rank_order, ranks_per_node=(), inner="direct", outer="ring"
)
def reduce_scatter(
    rank: int, size: int, ranks_per_node: NodeSizes = (), inner: str = "direct", outer: str = "ring"
) -> Iterator[Step]:
    """Reduce-scatter within each node, then between the nodes.

    In the node every rank sums what is for the ranks of its lane; in the lane it comes to them.

    steps      at most steps(inside, q) + turns * steps(between, m)
    bytes      at most n * (padding * bytes(inside, q) + share * bytes(between, m))
    roundings  at most roundings(inside, q) + roundings(between, m)
    where      inside a node of q ranks, between m nodes; if all nodes have q: share = 1 / q, turns = padding = 1
    paper      Traeff and Hunold, CLUSTER 2020
    """
    nodes, ((inside,), between) = nodes_of(size, ranks_per_node), parts("reduce_scatter", inner, outer)
    lanes = blocks(nodes)
    yield from in_node(inside, rank, nodes, lanes, size)
    yield from in_lanes(between, rank, nodes, lanes, size)


@collective("allgather", chunks=per_rank_of_nodes, ordered=True, ranks_per_node=(), inner="direct", outer="ring")
def allgather(
    rank: int, size: int, ranks_per_node: NodeSizes = (), inner: str = "direct", outer: str = "ring"
) -> Iterator[Step]:
    """Allgather between the nodes, then within each node.

    In the lane every rank gathers what its ranks have; in the node they hand it to each other.

    steps      at most steps(inside, q) + turns * steps(between, m)
    bytes      at most n * (padding * bytes(inside, q) + share * bytes(between, m))
    roundings  0
    where      inside a node of q ranks, between m nodes; if all nodes have q: share = 1 / q, turns = padding = 1
    paper      Traeff and Hunold, CLUSTER 2020
    """
    nodes, ((inside,), between) = nodes_of(size, ranks_per_node), parts("allgather", inner, outer)
    lanes = blocks(nodes)
    yield from in_lanes(between, rank, nodes, lanes, size)
    yield from in_node(inside, rank, nodes, lanes, size)


@collective("alltoall", chunks=per_rank_of_nodes, ordered=True, equal_blocks=True, ranks_per_node=())
def alltoall(rank: int, size: int, ranks_per_node: NodeSizes = ()) -> Iterator[Step]:
    """Gather a node's blocks for another node at one rank, send them in one message, and hand them out there.

    steps      at most turns * (3 if q > 1 and m > 1 else 1) if p > 1 else 0
    bytes      at most n / p * (p - 1 + 2 * forwarded)
    roundings  0
    where      m nodes of up to q ranks; turns = ceil((m - 1) / q); if all have q: forwarded = turns * q * (q - 1)
    paper      none: the ranks of a node share the work, as in Traeff and Hunold, CLUSTER 2020
    """
    yield from exchange(rank, nodes_of(size, ranks_per_node))


def outline(collective: str, rank: int, size: int, ranks_per_node: NodeSizes, **names: str) -> Iterator[Step]:
    """Yield steps with the same messages as the algorithm's, but with few ranges: enough to predict a time."""
    nodes = nodes_of(size, ranks_per_node)
    if collective == "allreduce":
        yield from allreduce(rank, size, ranks_per_node=ranks_per_node, **names)
    elif collective == "alltoall":
        yield from exchange(rank, nodes, outlined=True)
    else:
        ((inside,), between), lanes = parts(collective, **names), blocks_side_by_side(nodes)
        phases = [in_node(inside, rank, nodes, lanes, size), in_lanes(between, rank, nodes, lanes, size)]
        for phase in reversed(phases) if collective == "allgather" else phases:
            yield from phase


def rotates_in(node: Sequence[int], algorithm: Algorithm, size: int) -> bool:
    """Return True if all ranks of `node` send each other alike in `algorithm`, each counted from the sender on.

    That means: in the same steps, in the same order, with as many ranges of the same numbers of chunks.
    """
    parameters: dict[str, Any] = dict(algorithm.parameters)
    if (
        algorithm.steps not in (allreduce.steps, reduce_scatter.steps, allgather.steps)
        or parameters["inner"] != "direct"
    ):
        return False
    nodes = nodes_of(size, parameters["ranks_per_node"])
    full = [*node] == [*node_of(node[0], nodes)] and len(node) == lane_count(nodes)
    return full and (algorithm.collective == "allreduce" or len(node) * len(nodes) == size)


def blocks(nodes: Sequence[range]) -> list[InnerChunks]:
    """For each lane, each node's chunk: that of its rank with this number, none if it has fewer."""
    return [[(node[lane : lane + 1],) for node in nodes] for lane in range(lane_count(nodes))]


def blocks_side_by_side(nodes: Sequence[range]) -> list[InnerChunks]:
    """Return what `blocks` would if the blocks of each lane followed each other."""
    lanes: list[InnerChunks] = []
    first = 0
    for lane in range(lane_count(nodes)):
        lanes.append(Consecutive(cuts := [*accumulate(map(lane.__lt__, map(len, nodes)), initial=first)]))
        first = cuts[-1]
    return lanes


def in_node(
    algorithm: Algorithm, rank: int, nodes: Sequence[range], lanes: Sequence[InnerChunks], total: int
) -> Iterator[Step]:
    """The algorithm on the ranks of a node: chunk c of it is all that its rank c drives."""
    node = node_of(rank, nodes)
    driven = [
        [piece for lane in lanes[number :: len(node)] for piece in ranges_of(lane, 0, len(lane))]
        for number in range(len(node))
    ]
    return embed(algorithm, rank, node, driven, total)


def in_lanes(
    algorithm: Algorithm, rank: int, nodes: Sequence[range], lanes: Sequence[InnerChunks], total: int
) -> Iterator[Step]:
    """The algorithm in each of the rank's lanes."""
    node = node_of(rank, nodes)
    for lane in range(node.index(rank), len(lanes), len(node)):
        yield from embed(algorithm, rank, lane_of(nodes, lane), lanes[lane], total)

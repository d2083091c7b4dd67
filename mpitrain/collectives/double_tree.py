"""Double tree: two binary trees at once, each with half of the segments; who is inside one is a leaf of the other.

In a pipelined binary tree the leaves, half of the ranks, send nothing, and all others send everything twice. With a
second tree that exchanges the roles, each rank sends and receives everything about once: the bandwidth of a chain in
2 log2(p) steps and less besides one for each segment, instead of p.

Counted from the root, ranks 1 ... p - 1 are numbered in order: all in a left subtree are below its parent, all in a
right one above. The second tree is the first one, moved on by one rank, so that even ranks are inside the first and odd
ones inside the second. Both keep rank order; for that the second is one rank deeper than the paper's if p is 2^k.

    p = 8    first: 4 (2 (1, 3), 6 (5, 7))    second: 7 (3 (1 (-, 2), 5 (4, 6)), -)

Every edge is busy in even or in odd steps, its colour. A rank's two parents have different colours, and so have its two
children, so that it sends one message and receives one message a step.

    Sanders, Speck and Traeff, Two-tree algorithms for full bandwidth broadcast, reduction and scan,
    Parallel Computing 35(12), 2009
"""

from collections.abc import Iterator
from functools import lru_cache
from itertools import groupby, permutations
from operator import itemgetter
from typing import NamedTuple

from mpitrain.collectives.algorithm import collective, per_segment
from mpitrain.collectives.steps import LEFT, RIGHT, Chunks, Copy, Reduce, Send, Step, backwards


@collective("bcast", chunks=per_segment, ordered=True, segments=4)
def bcast(rank: int, size: int, segments: int, root: int = 0) -> Iterator[Step]:
    """The root gives even segments to the first tree, odd ones to the second, one a step. Ranks count from the root.

    steps      last_step(p, segments, 'down')
    where      last_step, when the last message arrives, is at most segments + 2 * log2(p)
    bytes      n * 2 * ((segments + 1) // 2) / segments if p > 3 else n * (p > 1)
    roundings  0
    paper      Sanders, Speck and Traeff, Parallel Computing 35(12), 2009
    """
    me, trees = (rank - root) % size, two_trees(size)
    receives: dict[int, Copy] = {}
    sends: dict[int, Send] = {}
    for segment in range(segments):
        tree, turn = trees[segment % 2], 2 * (segment // 2)
        if me != 0:
            receives[tree.starts[me] + turn] = Copy((tree.parents[me] + root) % size, segment)
        for child in tree.children[me]:
            sends[tree.starts[child] + turn] = Send((child + root) % size, segment)
    for at in sorted(receives.keys() | sends.keys()):
        yield Step([sends[at]] if at in sends else (), [receives[at]] if at in receives else ())


@collective("reduce", chunks=per_segment, segments=4)
def reduce(rank: int, size: int, segments: int, root: int = 0) -> Iterator[Step]:
    """Reduce towards the root of two binary trees, each with half of the segments: the broadcast backwards.

    Contributions stand in the order of the ranks counted from the root.

    steps      last_step(p, segments, 'up')
    where      last_step, when the last message arrives, is at most segments + 2 * log2(p)
    bytes      n if p > 1 else 0
    roundings  longest_sum(p, segments)
    paper      Sanders, Speck and Traeff, Parallel Computing 35(12), 2009
    """
    me = (rank - root) % size

    def receive(peer: int, chunks: list[Chunks]) -> Reduce:
        return Reduce(peer, chunks, LEFT if (peer - root) % size < me else RIGHT)

    yield from backwards(bcast(rank, size, segments=segments, root=root), receive)


@collective("allreduce", chunks=per_segment, ordered=True, segments=4)
def allreduce(rank: int, size: int, segments: int) -> Iterator[Step]:
    """Reduce to rank 0 up two binary trees, each with half of the data, then broadcast down them.

    steps      last_step(p, segments, 'up', 'down')
    where      last_step, when the last message arrives, is at most 2 * (segments + 2 * log2(p))
    bytes      n * (p > 1) + n * ((p > 2) + (p > 3)) * ((segments + 1) // 2) / segments
    roundings  longest_sum(p, segments)
    paper      Sanders, Speck and Traeff, Parallel Computing 35(12), 2009
    """
    yield from reduce(rank, size, segments=segments)
    yield from bcast(rank, size, segments=segments)


class Tree(NamedTuple):
    """By rank, counted from the root: its parent, its children, and the step in which its first segment comes."""

    parents: list[int]
    children: list[list[int]]
    starts: list[int]


@lru_cache(maxsize=64)
def two_trees(size: int) -> tuple[Tree, Tree]:
    """Both trees of a world of this size."""
    parents = [[0, *(parent(rank, shift, size) for rank in range(1, size))] for shift in (0, 1)]
    children: list[list[list[int]]] = [[[] for _ in range(size)] for _ in parents]
    for tree in (0, 1):
        for rank in range(1, size):
            children[tree][parents[tree][rank]].append(rank)
    colours = two_colours(size, children)
    first, second = (Tree(parents[t], children[t], starts(children[t], colours[t])) for t in (0, 1))
    return first, second


def parent(rank: int, shift: int, size: int) -> int:
    """In the tree that is moved on by `shift`. A number's lowest bit that is set says how high it stands."""
    place, last = rank + shift, size - 1 + shift
    height = place & -place
    while height <= last:
        place, height = place - height | 2 * height, 2 * height
        if place <= last:
            return place - shift
    return 0


def two_colours(size: int, children: list[list[list[int]]]) -> list[list[int]]:
    """The colour of the edge to each rank's parent, in both trees: 0 for even steps, 1 for odd ones.

    What must differ are the edges to a rank's two parents, and those to its children (of whom the root has one in each
    tree). Each edge has at most one such neighbour of either kind: they form rows and even circles.
    """
    siblings = {(tree, a): (tree, b) for tree in (0, 1) for two in children[tree] for a, b in permutations(two, 2)}
    siblings |= permutations([(tree, child) for tree in (0, 1) for child in children[tree][0]], 2)
    colours = [[-1] * size for _ in children]
    for first in [*children[0][0], *range(1, size)]:
        for edge, colour in ((0, first), 0), (siblings.get((0, first)), 1):  # along the row, both ways
            while edge is not None and colours[edge[0]][edge[1]] < 0:
                tree, rank = edge
                colours[tree][rank], colours[1 - tree][rank] = colour, 1 - colour
                edge = siblings.get((1 - tree, rank))
    return colours


def starts(children: list[list[int]], colours: list[int]) -> list[int]:
    """When a rank's first segment comes: in the first step of the right colour after its parent's."""
    found, reached = [-1] * len(children), [0]
    for rank in reached:
        for child in children[rank]:
            earliest = found[rank] + 1
            found[child] = earliest + (earliest + colours[child]) % 2
        reached += children[rank]
    return found


def last_step(size: int, segments: int, *ways: str) -> int:
    """When the last message arrives, if all segments go up the trees, or down, or one after the other.

    Both ways take equally long. From two segments on, every two more take two more steps.
    """
    few = min(segments, 2 + segments % 2)
    return len(ways) * (last_step_down(size, few) + segments - few) if size > 1 else 0


@lru_cache(maxsize=64)
def last_step_down(size: int, segments: int) -> int:
    """Follow a broadcast. Every message takes one step, and leaves once both ends have done with those before."""
    ended = [0] * size
    for messages in in_turn(size, segments, "down"):
        before = ended.copy()
        for _, sender, _ in messages:
            ended[sender] += 1
        for _, sender, receiver in messages:
            ended[receiver] = max(before[sender], before[receiver]) + 1
    return max(ended)


def longest_sum(size: int, segments: int) -> int:
    """The most additions that follow each other on the way up."""
    additions: dict[tuple[int, int], int] = {}
    for messages in in_turn(size, segments, "up"):
        for segment, sender, receiver in messages:
            both = (additions.get((segment, rank), 0) for rank in (sender, receiver))
            additions[segment, receiver] = max(both) + 1
    return max(additions.values(), default=0)


def in_turn(size: int, segments: int, way: str) -> Iterator[list[tuple[int, int, int]]]:
    """The messages of all ranks that travel at one time: (segment, sender, receiver)."""
    edges = [
        (tree.starts[rank] + 2 * (segment // 2), segment, tree.parents[rank], rank)
        for segment in range(segments)
        for tree in two_trees(size)[segment % 2 : segment % 2 + 1]
        for rank in range(1, size)
    ]
    for _, together in groupby(sorted(edges, reverse=way == "up"), itemgetter(0)):
        yield [(segment, *((child, above) if way == "up" else (above, child))) for _, segment, above, child in together]

"""Which rank sits on which node."""

from collections import Counter
from itertools import islice, repeat
from typing import NamedTuple


class Placement(NamedTuple):
    """This rank's `node`, numbered from 0, its number there, and how many ranks are there.

    `node_sizes`: how many ranks each node has, from rank 0 up; None if the ranks of a node do not follow each other.
    `nodes`: every rank's node.
    """

    node: int
    node_rank: int
    node_size: int
    node_sizes: tuple[int, ...] | None
    nodes: tuple[int, ...]

    def members(self) -> list[tuple[int, ...]]:
        """Return the ranks of each node."""
        by_node = iter(sorted(range(len(self.nodes)), key=self.nodes.__getitem__))
        return list(map(tuple, map(islice, repeat(by_node), Counter(self.nodes).values())))


def placement(first: list[int], rank: int) -> Placement:
    """From what is alike on all ranks of a node, and on no others: the node's lowest rank, say."""
    sizes, mine = Counter(first), first[rank]
    numbers = dict(zip(sizes, range(len(sizes)), strict=True))
    nodes = list(map(numbers.__getitem__, first))
    node_sizes = tuple(sizes.values()) if sorted(nodes) == nodes else None
    return Placement(numbers[mine], first[:rank].count(mine), sizes[mine], node_sizes, tuple(nodes))

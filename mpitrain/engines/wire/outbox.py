"""Where the ranks of a node find what they hand each other: in which shared cells, behind which flag.

The receiver works that out from the sender's program. Where all ranks of the node send alike, its own program tells.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.hierarchical import rotates_in
from mpitrain.collectives.steps import Send
from mpitrain.engines.binding import program_of, schedule_of

MOST_RANGES = 40_000
"""The most ranges of chunks that a rank reads in the programs of its node: about a tenth of a second's work."""


class Outbox(NamedTuple):
    """What a rank hands to its node, in so many shared `cells`.

    `copies` are the entries of each step that fill cells, with their first cell. `handed` has, for each receiver and in
    order, the flag and the first cell of each entry.
    """

    cells: int
    copies: dict[int, list[tuple[Send, int]]]
    handed: dict[int, list[tuple[int, int]]]


@lru_cache(maxsize=1024)
def outbox_of(algorithm: Algorithm, size: int, root: int, rank: int, node: tuple[int, ...]) -> Outbox:
    """Return what a rank hands to the ranks of its `node`. A value that a step sends to several is copied once."""
    cells, neighbours = 0, set(node)
    copies, handed = defaultdict(list), defaultdict(list)
    for flag, step in enumerate(program_of(algorithm, rank, size, root), 1):
        firsts: dict[object, int] = {}
        for send in (send for send in step.send if send.peer in neighbours):
            first = firsts.setdefault((send.chunks, send.weight), cells)
            if first == cells:
                copies[flag].append((send, cells))
                cells += send.chunks.stop - send.chunks.start
            handed[send.peer].append((flag, first))
    return Outbox(cells, dict(copies), dict(handed))


def inbox_of(
    algorithm: Algorithm, size: int, root: int, rank: int, node: tuple[int, ...]
) -> dict[int, Iterator[tuple[int, int]]]:
    """Return, for each rank of the node that sends to this one, the flag and the first cell of each entry."""
    senders = {receive.peer for step in program_of(algorithm, rank, size, root) for receive in step.recv}
    senders.intersection_update(node)
    if senders and rotates_in(node, algorithm, size):  # each sends here what this rank sends equally far on
        handed = outbox_of(algorithm, size, root, rank, node).handed
        return {sender: iter(handed[node[(2 * rank - sender - node[0]) % len(node)]]) for sender in senders}
    return {sender: iter(outbox_of(algorithm, size, root, sender, node).handed[rank]) for sender in senders}


@lru_cache(maxsize=256)
def shared_cells(algorithm: Algorithm, size: int, root: int, rank: int, node: tuple[int, ...]) -> int:
    """Return the most shared cells that any rank of this rank's node needs."""
    ranks = (rank,) if node and rotates_in(node, algorithm, size) else node
    return max((outbox_of(algorithm, size, root, each, node).cells for each in ranks), default=0)


@lru_cache(maxsize=256)
def is_quickly_shared(algorithm: Algorithm, size: int, root: int, node: tuple[int, ...]) -> bool:
    """Return True if the ranks of a node can find each other's cells without reading long programs."""
    if rotates_in(node, algorithm, size):
        return True
    steps = algorithm(node[0], size, **schedule_of(algorithm, size, root).parameters)
    return all(len(node) * ranges <= MOST_RANGES for ranges in accumulate(sum(map(len, step)) for step in steps))

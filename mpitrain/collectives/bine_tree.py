"""Bine trees (binomial negabinary trees): binomial trees whose messages go a third less far.

Counted in ranks, a binomial tree's messages go 1, 2, 4, 8, 16, ... places, those of a Bine tree 1, 1, 3, 5, 11, ... So
fewer of them leave a node, or pass the links above a switch.

A row of ranks is cut in halves. The rank that has the data sends them to one in the other half, then both go on in
their own halves. In a binomial tree each is the first of its half. Here both stand near the cut, and the next cut is on
their other side:

    6 7 0 1 | 2 3 4 5               0 -> 3
    6 7 | 0 1      2 3 | 4 5        0 -> 7, 3 -> 4
    6 | 7   0 | 1   2 | 3   4 | 5   7 -> 6, 0 -> 1, 3 -> 2, 4 -> 5

The authors find partners by the digits of negabinary numbers (to the base -2), at powers of two. Cuts give the same
trees, or their mirror images, and work for any number of ranks. The authors' allreduce for large data is `swing`.

    De Sensi, Pasqualoni, Piarulli, Bonato, Ba, Turisini, Domke and Hoefler, Bine trees: enhancing collective operations
    by optimizing communication locality, SC 2025
    HLC-Lab, bine-trees, src/*.c, and pico, libbine/*.c: the authors' code
"""

from collections.abc import Iterator
from typing import NamedTuple

from mpitrain.collectives import swing
from mpitrain.collectives.algorithm import collective, per_rank, whole
from mpitrain.collectives.folding import core_rank, core_size, reversed_bits, role
from mpitrain.collectives.steps import (
    INPUT,
    LEFT,
    OUTPUT,
    RIGHT,
    SCRATCH,
    Chunks,
    Copy,
    Move,
    Reduce,
    Send,
    Step,
    backwards,
)


@collective("bcast", chunks=whole, ordered=True)
def bcast(rank: int, size: int, root: int = 0) -> Iterator[Step]:
    """Send the data down a Bine tree, whose messages go less far than a binomial tree's.

    From the root down, the largest subtree first.

    steps      ceil_log2(p)
    bytes      n * ceil_log2(p)
    roundings  0
    paper      De Sensi et al., SC 2025
    """
    above, below = family(rank, size, root)
    if above:
        yield Step(recv=[Copy(above.peer, 0)])
    for child, _ in below:
        yield Step(send=[Send(child, 0)])


@collective("reduce", chunks=whole)
def reduce(rank: int, size: int, root: int = 0) -> Iterator[Step]:
    """Reduce towards the root of a Bine tree, whose messages go less far than a binomial tree's.

    From the leaves up, the smallest subtree first.

    steps      ceil_log2(p)
    bytes      n if p > 1 else 0
    roundings  ceil_log2(p)
    paper      De Sensi et al., SC 2025
    """
    above, below = family(rank, size, root)
    for child, _ in reversed(below):
        yield Step(recv=[Reduce(child, 0, side=LEFT if child < rank else RIGHT)])
    if above:
        yield Step(send=[Send(above.peer, 0)])


@collective("allreduce", chunks=whole)
def allreduce(rank: int, size: int) -> Iterator[Step]:
    """Reduce to rank 0 up a Bine tree, whose messages go less far, then broadcast down it.

    The authors' allreduce for small data takes half the steps, but its ranks add in different orders: from 8 ranks on
    their results would differ in their last bits.

    steps      2 * ceil_log2(p)
    bytes      n * ceil_log2(p)
    roundings  ceil_log2(p)
    paper      De Sensi et al., SC 2025 (the trees)
    """
    yield from reduce(rank, size)
    yield from bcast(rank, size)


@collective("gather", chunks=per_rank, ordered=True)
def gather(rank: int, size: int, root: int = 0) -> Iterator[Step]:
    """Gather the blocks up a Bine tree, whose messages go less far than a binomial tree's.

    From the leaves up, the smallest subtree first. On the way, blocks gather in scratch.

    steps      ceil_log2(p)
    bytes      n / p * (p // 2)
    roundings  0
    paper      De Sensi et al., SC 2025
    """
    above, below = family(rank, size, root)
    room = (SCRATCH if below else INPUT) if above else OUTPUT
    if room is not INPUT:
        yield Step(local=[Move(INPUT[rank], room[rank])])
    for child, ranks in reversed(below):
        yield Step(recv=[Copy(child, room[row.start : row.stop]) for row in ranks])
    if above:
        yield Step(send=[Send(above.peer, room[row.start : row.stop]) for row in above.ranks])


@collective("scatter", chunks=per_rank, ordered=True)
def scatter(rank: int, size: int, root: int = 0) -> Iterator[Step]:
    """Scatter the blocks down a Bine tree, whose messages go less far than a binomial tree's.

    From the root down, the largest subtree first. On the way, blocks stay in scratch.

    steps      ceil_log2(p)
    bytes      n * (p - 1) / p
    roundings  0
    paper      De Sensi et al., SC 2025
    """
    above, below = family(rank, size, root)
    room = (SCRATCH if below else OUTPUT) if above else INPUT
    if above:
        yield Step(recv=[Copy(above.peer, room[row.start : row.stop]) for row in above.ranks])
    for child, ranks in below:
        yield Step(send=[Send(child, room[row.start : row.stop]) for row in ranks])
    if room is not OUTPUT:
        yield Step(local=[Move(room[rank], OUTPUT[rank])])


class Edge(NamedTuple):
    """To a parent or a child: who that is, and the ranks below the edge, in two rows if they go on from p - 1 to 0."""

    peer: int
    ranks: list[range]


def family(rank: int, size: int, root: int) -> tuple[Edge | None, list[Edge]]:
    """The edges to the parent (None for the root) and to the children, largest subtree first.

    Follows the rank from cut to cut. Its row of `count` ranks begins at `near`, where it was cut last, and goes on to
    the right (side = 1) or to the left (-1); `holder` has the data.
    """
    near, side, count, holder = root - place(size), 1, size, root
    at = (rank - near) % size
    above, below = None, list[Edge]()
    while count > 1:
        kept = count - count // 2
        cut, count_beyond = near + side * kept, count - kept
        other = (cut + side * place(count_beyond)) % size
        if rank in (holder, other):
            first = (cut if side > 0 else cut - count_beyond + 1) % size
            stop = first + count_beyond
            ranks = [range(first, stop)] if stop <= size else [range(first, size), range(stop - size)]
            if rank == holder:
                below.append(Edge(other, ranks))
            else:
                above = Edge(holder, ranks)
        if at < kept:
            near, side, count, at = cut - side, -side, kept, kept - 1 - at
        else:
            near, count, at, holder = cut, count_beyond, at - kept, other
    return above, below


def place(count: int) -> int:
    """Where in a row of so many ranks the one stands that has the data, counted from where the row was cut last."""
    kept = count - count // 2
    return kept - 1 - place(kept) if count > 1 else 0


@collective("reduce_scatter", chunks=per_rank)
def reduce_scatter(rank: int, size: int) -> Iterator[Step]:
    """Run the first half of Swing, where the nearest ranks exchange most data; then send each block to its rank.

    The last step is the price for messages in one piece: blocks that lie side by side do not end at their ranks. A rank
    beyond a power of two is the guest of the one that ends with its block.

    steps      ceil_log2(p) + (1 if p > 2 else 0)
    bytes      n if p > 2 else n * (p - 1) / p
    roundings  ceil_log2(p)
    paper      De Sensi et al., SC 2025
    """
    index, host, _ = role(rank, size)
    core = core_size(size)

    def blocks(shares: Chunks) -> range:
        return range(core_rank(shares.start, size), core_rank(shares.stop, size))

    holder = core_rank(end_of(index, core), size)
    if host is not None:
        yield Step(send=[Send(holder, range(size))])
        yield Step(recv=[Copy(holder, rank)])
        return
    owners = blocks(OUTPUT[swing.share_of(index, core)])
    for guest in owners[1:]:
        yield Step(recv=[Reduce(guest, range(size))])
    both_halves = list(swing.allreduce(index, core))
    for step in both_halves[: len(both_halves) // 2]:
        [given], [kept] = step.send, step.recv
        peer = core_rank(given.peer, size)
        yield Step(send=[Send(peer, blocks(given.chunks))], recv=[Reduce(peer, blocks(kept.chunks))])
    sends = [Send(owner, owner) for owner in owners if owner != rank]
    receives = [Copy(holder, rank)] if holder != rank else []
    if sends or receives:
        yield Step(send=sends, recv=receives)


def end_of(share: int, core: int) -> int:
    """The core index that ends with this share: `swing.share_of` backwards."""
    twice = 2 * reversed_bits(share, core)
    return twice if twice < core else swing.partner(twice - core, core.bit_length() - 2, core)


@collective("allgather", chunks=per_rank, ordered=True)
def allgather(rank: int, size: int) -> Iterator[Step]:
    """The reduce-scatter backwards: the nearest ranks exchange most data, and do so last.

    A rank that has a guest sends it everything at the end, and so about 2 n in all.

    steps      ceil_log2(p) + (1 if p > 2 else 0)
    bytes      n / p * (core - (guests == 1 or p < 3) + sum(min(2**k, guests) for k in range(log2(p))) + p * (p > core))
    roundings  0
    paper      De Sensi et al., SC 2025
    """
    yield from backwards(reduce_scatter(rank, size), Copy)

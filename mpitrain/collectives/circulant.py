"""Circulant: a reduce-scatter and an allgather with the fewest steps and the fewest bytes, for any number of ranks.

A rank holds partial sums of a row of chunks: its own, and those of the ranks to its right. The row begins with all p
chunks. In each step the rank keeps the nearer half, rounded up, and sends the rest to the first rank of that rest. The
length that it keeps is the *skip*: all ranks send that many places to the right.

    p = 6, skips 3, 2, 1    rank 1 sends    chunks 4, 5, 0 to rank 4    chunk 3 to rank 3    chunk 2 to rank 2

So every chunk but its own leaves a rank once, as in a ring, but in log2(p) steps, rounded up. Recursive halving does so
for powers of two only. The chunks stay where they are: a row that passes the last chunk is a message of two ranges.

The broadcast goes through the same skips, the shortest first, again and again. It takes k - 1 + ceil_log2(p) steps for
k segments, which no broadcast can beat if a rank sends one segment at a time.

    Traeff, Optimal, non-pipelined reduce-scatter and allreduce algorithms, arXiv 2410.14234, 2024
    Traeff, Optimal broadcast schedules in logarithmic time, arXiv 2407.18004, 2024; MPICH's bcast circ_qvring
"""

from collections.abc import Iterator
from functools import lru_cache

from mpitrain.collectives.algorithm import collective, per_rank, per_segment
from mpitrain.collectives.steps import Copy, Reduce, Send, Step, backwards


def row(first: int, count: int, size: int) -> list[range]:
    """Return the ranges of `count` chunks from `first` on. Chunk 0 follows the last of the `size` chunks."""
    stop = first + count
    return [range(first, stop)] if stop <= size else [range(first, size), range(stop - size)]


@collective("reduce_scatter", chunks=per_rank)
def reduce_scatter(rank: int, size: int) -> Iterator[Step]:
    """Halve the row of partial sums until only the rank's own chunk is left.

    steps      ceil_log2(p)
    bytes      n * (p - 1) / p
    roundings  ceil_log2(p)
    paper      Traeff, arXiv 2410.14234, 2024
    """
    held = size
    while held > 1:
        skip = (held + 1) // 2
        left, right = (rank - skip) % size, (rank + skip) % size
        yield Step(send=[Send(right, row(right, held - skip, size))], recv=[Reduce(left, row(rank, held - skip, size))])
        held = skip


@collective("allgather", chunks=per_rank, ordered=True)
def allgather(rank: int, size: int) -> Iterator[Step]:
    """Run the reduce-scatter backwards: the row grows from the rank's own chunk to all chunks.

    steps      ceil_log2(p)
    bytes      n * (p - 1) / p
    roundings  0
    paper      Traeff, arXiv 2410.14234, 2024
    """
    yield from backwards(reduce_scatter(rank, size), Copy)


@collective("allreduce", chunks=per_rank)
def allreduce(rank: int, size: int) -> Iterator[Step]:
    """Sum each chunk at its rank; then send the sums back the way that their terms came.

    steps      2 * ceil_log2(p)
    bytes      2 * n * (p - 1) / p
    roundings  ceil_log2(p)
    paper      Traeff, arXiv 2410.14234, 2024
    """
    yield from reduce_scatter(rank, size)
    yield from allgather(rank, size)


def skips_of(size: int) -> list[int]:
    """Return the skips from the shortest on, and then `size` itself: 1, 2, 3, 6 for 6 ranks."""
    return [*skips_of((size + 1) // 2), size] if size > 1 else [1]


@lru_cache(maxsize=1 << 14)  # a price asks for the same ranks with each number of segments
def arrivals(distance: int, size: int) -> list[int]:
    """Return which segment a rank gets over each skip in a lap, counted from the first one that the root sends in it.

    A segment leaves the root over the skip of its number, and goes on over longer skips. So the shortest skip on the
    greedy way to this rank, `distance` places from the root, is the only segment that it gets within the lap. The
    others are of the lap before, and negative. For those, the search goes through the ways to `size + distance`, the
    longest first: each skip gets an unused segment that its sender already has.
    """
    skips = skips_of(size)
    count = own = len(skips) - 1
    rest = distance
    for index in reversed(range(count)):
        if skips[index] <= rest:
            rest, own = rest - skips[index], index
    goal, found = size + distance, list[int]()

    def is_before(place: int, skip: int) -> bool:
        return skip <= count and place + skips[skip] <= goal

    def search(place: int, limit: int, longest: int) -> None:
        for index in range(longest, -1, -1):
            further = place + skips[index]
            if index == own or index in found or further >= limit or not is_before(further, len(found)):
                continue
            if is_before(further, len(found) + 1):
                search(further, limit, index)
            if not is_before(place, len(found) + 1):
                return
            found.append(index)
            limit = further

    search(0, 2 * size, count)
    return [own if index == count else index - count for index in found]


@collective("bcast", chunks=per_segment, ordered=True, segments=4)
def bcast(rank: int, size: int, root: int = 0, segments: int = 4) -> Iterator[Step]:
    """All ranks send over the same skip in a step, lap after lap; each gets a new segment in nearly every step.

    steps      segments - 1 + ceil_log2(p) if p > 1 else 0
    bytes      n * (segments - 1 + ceil_log2(p)) / segments if p > 1 else 0
    roundings  0
    paper      Traeff, arXiv 2407.18004, 2024
    """
    skips, distance = skips_of(size), (rank - root) % size
    count = len(skips) - 1
    if not count:
        return
    mine = arrivals(distance, size)
    theirs = [arrivals((distance + skips[index]) % size, size)[index] for index in range(count)]
    unused = (1 - segments) % count  # steps of the first lap, so that the last segment begins a lap of its own
    for number in range(unused, unused + segments - 1 + count):
        index = number % count
        sent, received = (min(number - index - unused + one[index], segments - 1) for one in (theirs, mine))
        left, right = (rank - skips[index]) % size, (rank + skips[index]) % size
        send = [Send(right, sent)] if sent >= 0 and right != root else []
        recv = [Copy(left, received)] if received >= 0 and rank != root else []
        if send or recv:
            yield Step(send, recv)

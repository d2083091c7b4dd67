"""Circulant: a reduce-scatter and an allgather with the fewest steps and the fewest bytes, for any number of ranks.

A rank holds partial sums of a row of chunks: its own, and those of the ranks to its right. The row begins with all p
chunks. In each step the rank keeps the nearer half, rounded up, and sends the rest to the first rank of that rest. The
length that it keeps is the *skip*: all ranks send that many places to the right.

    p = 6, skips 3, 2, 1    rank 1 sends    chunks 4, 5, 0 to rank 4    chunk 3 to rank 3    chunk 2 to rank 2

So every chunk but its own leaves a rank once, as in a ring, but in log2(p) steps, rounded up. Recursive halving does so
for powers of two only. The chunks stay where they are: a row that passes the last chunk is a message of two ranges.

    Traeff, Optimal, non-pipelined reduce-scatter and allreduce algorithms, arXiv 2410.14234, 2024
"""

from collections.abc import Iterator

from mpitrain.collectives.algorithm import collective, per_rank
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

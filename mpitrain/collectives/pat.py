"""PAT (parallel aggregated trees): every rank's chunk goes down a binomial tree, far first, in all trees at once.

Rank r is the root of the tree for chunk r, in which ranks count from r on. The chunk first goes about half of the ranks
far, then a quarter, and last to the next rank. All trees send equally far in a step, so that a rank sends to one other
only: few chunks go far, and half of them all go to a neighbour. Recursive doubling and Bruck's allgather send farthest
last, when they have most, and crowd the links between nodes and switches.

    p = 8, rank 0 sends    chunk 0 to rank 4    chunks 0, 4 to rank 2    chunks 0, 2, 4, 6 to rank 1

These chunks do not lie side by side, and here each is a message of its own. NCCL (since 2.23) packs them into one, or
into several if its buffers are too small.

    Jeaugey, PAT: a new algorithm for all-gather and reduce-scatter operations at scale, arXiv 2506.20252, 2025
    NVIDIA, NCCL, src/include/collectives.h: PatAGAlgorithm and PatRSAlgorithm
"""

from collections.abc import Iterator

from mpitrain.collectives.algorithm import collective, per_rank
from mpitrain.collectives.steps import Copy, Reduce, Send, Step, backwards


@collective("allgather", chunks=per_rank, ordered=True)
def allgather(rank: int, size: int) -> Iterator[Step]:
    """Send each chunk down a binomial tree from its rank, farthest first, in all trees at once.

    A rank sends its own chunk, and what has come from farther away.

    steps      ceil_log2(p)
    messages   p - 1
    bytes      n * (p - 1) / p
    roundings  0
    paper      Jeaugey, arXiv 2506.20252, 2025
    """
    for k in reversed(range((size - 1).bit_length())):
        distance = 2**k
        left, right = (rank - distance) % size, (rank + distance) % size
        come = range(0, size - distance, 2 * distance)  # how far they have come; a tree has p places, no more
        yield Step(
            send=[Send(right, (rank - way) % size) for way in come],
            recv=[Copy(left, (left - way) % size) for way in come],
        )


@collective("reduce_scatter", chunks=per_rank)
def reduce_scatter(rank: int, size: int) -> Iterator[Step]:
    """Sum each chunk up a binomial tree to its rank, in all trees at once: the allgather backwards.

    steps      ceil_log2(p)
    messages   p - 1
    bytes      n * (p - 1) / p
    roundings  ceil_log2(p)
    paper      Jeaugey, arXiv 2506.20252, 2025
    """
    yield from backwards(allgather(rank, size), Reduce)

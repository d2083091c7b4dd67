"""Ring: a rank only ever talks to its two neighbours.

The data are cut into p chunks, one per rank. In each step every rank passes one chunk to the right, so that all links
are busy all the time, and no algorithm sends fewer bytes. The price is a number of steps that grows with p.

An algorithm only says what moves. To follow its steps down to MPI's Isend, read engines/plain.py next.

    Patarasuk and Yuan, Bandwidth optimal all-reduce algorithms for clusters of workstations, JPDC 69(2), 2009
    Lian, Zhang, Zhang, Hsieh, Zhang and Liu, Can decentralized algorithms outperform centralized algorithms? A case
    study for decentralized parallel stochastic gradient descent, NIPS 2017 (gossip)
"""

from collections.abc import Iterator

from mpitrain.collectives.algorithm import collective, per_rank, whole
from mpitrain.collectives.mixing import mean_of
from mpitrain.collectives.steps import Copy, Reduce, Send, Step


@collective("reduce_scatter", chunks=per_rank)
def reduce_scatter(rank: int, size: int) -> Iterator[Step]:
    """Chunk c sets out from rank c + 1 and comes home to rank c fully summed.

    steps      p - 1
    bytes      n * (p - 1) / p
    roundings  p - 1
    paper      Patarasuk and Yuan, JPDC 69(2), 2009
    """
    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(1, size):
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Reduce(left, (rank - k - 1) % size)])


@collective("allgather", chunks=per_rank, ordered=True)
def allgather(rank: int, size: int) -> Iterator[Step]:
    """Chunk c sets out from rank c and stops at rank c - 1, one lap later.

    steps      p - 1
    bytes      n * (p - 1) / p
    roundings  0
    paper      Patarasuk and Yuan, JPDC 69(2), 2009
    """
    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(size - 1):
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Copy(left, (rank - k - 1) % size)])


@collective("allreduce", chunks=per_rank)
def allreduce(rank: int, size: int) -> Iterator[Step]:
    """Every chunk goes round and is summed; then the sums go round.

    steps      2 * (p - 1)
    bytes      2 * n * (p - 1) / p
    roundings  p - 1
    paper      Patarasuk and Yuan, JPDC 69(2), 2009
    """
    yield from reduce_scatter(rank, size)
    yield from allgather(rank, size)


@collective("gossip", chunks=whole)
def gossip(rank: int, size: int) -> Iterator[Step]:
    """In each round a rank takes the mean of three values: its own and its two neighbours'.

    steps      1 if p > 1 else 0
    bytes      n * min(p - 1, 2)
    roundings  min(p - 1, 2)
    paper      Lian et al., NIPS 2017, section 5
    """
    left, right = (rank - 1) % size, (rank + 1) % size
    if size > 1:
        yield mean_of(*([right, left], [left, right]) if size > 2 else ([right], [left]))

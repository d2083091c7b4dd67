"""Allreduces as people first write them, each with one slip, and what it says: file, line, size, round, remedy."""

from typing import NamedTuple

HEAD = """from mpitrain.collectives.algorithm import collective, per_rank, whole
from mpitrain.collectives.steps import Copy, Reduce, Send, Step


@collective("allreduce", chunks={chunks})
def my_allreduce(rank, size):
"""

RING = """    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(1, size):
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Reduce(left, (rank - k - 1) % size)])
    for k in range(size - 1):
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Copy(left, (rank - k - 1) % size)])
"""

DOUBLING = """    distance = 1
    while distance < size:
        peer = rank ^ distance
        yield Step(send=[Send(peer, 0)], recv=[Reduce(peer, 0)])
        distance *= 2
"""


class Program(NamedTuple):
    """What it says on so many `ranks`."""

    body: str
    told: str
    chunks: str = "per_rank"
    ranks: int = 4

    @property
    def source(self) -> str:
        return source(self.body, self.chunks)


def source(body: str, chunks: str = "per_rank") -> str:
    """The text of a whole file; the body begins at line 7."""
    return HEAD.format(chunks=chunks) + body


WRONG = {
    "receives from the rank to which it sends": Program(
        RING.replace("Reduce(left", "Reduce(right").replace("Copy(left", "Copy(right"),
        "my_ring.py:9, 4 ranks, round 1: rank 0 waits for a message from rank 1, but rank 1 sends to rank 2. "
        "If every rank sends to its right neighbour, it receives from its left: Reduce((rank - 1) % size, ...).",
    ),
    "all send first": Program(
        RING.replace(", recv=", ")\n        yield Step(recv="),
        "my_ring.py:9, 4 ranks, round 1: rank 0 sends to rank 1, which sends to rank 2: they all send before they "
        "receive. Small messages may get through, large ones hang. Put both into one Step(send=[...], recv=[...]).",
    ),
    "all receive first": Program(
        """    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(1, size):
        yield Step(recv=[Reduce(left, (rank - k - 1) % size)])
        yield Step(send=[Send(right, (rank - k) % size)])
""",
        "my_ring.py:9, 4 ranks, round 1: rank 0 waits for a message from rank 3, which waits for one from rank 2: "
        "they all receive before they send. Put both into one Step(send=[...], recv=[...]).",
    ),
    "the sum never comes home": Program(
        """    if rank > 0:
        yield Step(recv=[Reduce(rank - 1, 0)])
    if rank < size - 1:
        yield Step(send=[Send(rank + 1, 0)])
""",
        "my_ring.py, 4 ranks, at the end: rank 0's chunk 0 lacks the data of ranks 1-3; "
        "rank 3 had the full sum after round 3",
        chunks="whole",
    ),
    "one lap is a step too short": Program(
        RING.replace("range(1, size)", "range(1, size - 1)"),
        "my_ring.py, 4 ranks, at the end: rank 0's chunk 0 lacks the data of ranks 1-3; no rank ever had the full sum",
    ),
    "sender and receiver name different chunks": Program(
        RING.replace("rank - k - 1", "rank - k"),
        "my_ring.py:9, 4 ranks, round 1: rank 2 sends chunk 1, but rank 3 adds it to chunk 2. "
        "Both must name the same chunk.",
    ),
    "for powers of two only": Program(
        DOUBLING,
        "my_ring.py:10, 3 ranks, round 2: rank 1 sends to rank 3, but ranks are 0 to 2; sizes 1, 2, 4, 8, 16 work",
        chunks="whole",
        ranks=3,
    ),
    "chunk and peer": Program(
        RING.replace("Send(right, (rank - k) % size)", "Send((rank - k) % size, right)"),
        "my_ring.py:9, 4 ranks, round 1: peer and chunk are swapped: expected Send(peer, chunk)",
    ),
    "no ring": Program(
        RING.replace("(rank + 1) % size", "rank + 1"),
        "my_ring.py:9, 4 ranks, round 1: rank 3 sends to rank 4, but ranks are 0 to 3. "
        "In a ring, take (rank + 1) % size.",
    ),
    "adds what should replace": Program(
        RING.replace("Copy", "Reduce"),
        "my_ring.py:11, 4 ranks, round 4: rank 2 adds to chunk 1 the data of rank 2 a second time. "
        "To replace what is there, use Copy.",
    ),
    "one chunk, taken for many": Program(
        RING,
        "my_ring.py:9, 4 ranks, round 1: rank 0 names chunk 3, but the data are one chunk, number 0. "
        "chunks=per_rank cuts them into one for each rank.",
        chunks="whole",
    ),
    "a loop that yields for ever": Program(
        DOUBLING.replace("        distance *= 2\n", ""),
        "my_ring.py:10, 4 ranks: rank 0's program does not end: it has yielded more than 1,016 steps. "
        "A while loop must change what it tests, as in `distance *= 2`.",
        chunks="whole",
    ),
    "a loop that never yields": Program(
        "    while size > 1:\n        pass\n    yield Step()\n",
        "my_ring.py:8, 4 ranks: rank 0's program does not end: it loops here without a yield. "
        "A while loop must change what it tests, as in `distance *= 2`.",
    ),
    "a slip of the pen": Program(
        "    yield Step(send=[Send(rigth, 0)])\n",
        "my_ring.py:7, 4 ranks: rank 0's program raises NameError: name 'rigth' is not defined",
    ),
}

"""Messages at the start of a job, along a binomial tree: no rank has more than log P peers.

    0 - 4 - 6 - 7        A rank's subtree is a range of ranks that begins with it.
     |   `- 5
     |- 2 - 3
     `- 1

The interconnect has not proved itself yet. So, unlike in MPI's collectives, each wait has a limit and a known peer.
"""

import pickle
import time
from collections.abc import Callable
from typing import Any

from mpitrain.engines.mpi.start import MPI

CODE, GREETING, REPORT, ORDER, LINK, CLOCK = range(31001, 31007)
"""Tags on COMM_WORLD, whose messages no world uses."""

PAUSE = 0.0005
"""Seconds between two looks at a message, in which ranks that share a core can work."""

reached: set[int] = set()
"""The neighbours with which this rank has exchanged the code of the program: they may come late, but the link works."""


def parent(rank: int) -> int:
    """Return the rank above this one, which must not be 0."""
    return rank & (rank - 1)


def subtree(rank: int, size: int) -> range:
    """Return this rank and all below it."""
    return range(rank, min(size, rank + (rank & -rank)) if rank else size)


def children(rank: int, size: int) -> list[int]:
    """Return the ranks directly below this one, the farthest first."""
    return [rank + (1 << bit) for bit in reversed(range((len(subtree(rank, size)) - 1).bit_length()))]


_unfinished: list[MPI.Request] = []
"""Requests that were given up. They keep their buffers alive, into which MPI may still write."""


def send(comm: MPI.Intracomm, content: object, ranks: list[int], tag: int) -> list[MPI.Request]:
    """Start to send an object to each of these ranks. `all_end_by` must follow."""
    data = pickle.dumps(content)
    return [comm.Isend(data, rank, tag) for rank in ranks]


def receive(comm: MPI.Intracomm, rank: int, tag: int, seconds: float) -> Any:
    """Return the next object from a rank, or None if it does not come in time. Makes no matched probe."""
    status, deadline = MPI.Status(), time.monotonic() + seconds
    if not _holds_by(lambda: comm.Iprobe(rank, tag, status), deadline):
        return None
    data = bytearray(status.Get_count())
    return pickle.loads(data) if all_end_by([comm.Irecv(data, rank, tag)], deadline) else None


def all_end_by(requests: list[MPI.Request], deadline: float, pause: float = PAUSE) -> bool:
    """Wait for requests. Return False if `time.monotonic` passes the deadline first."""
    ended = _holds_by(lambda: MPI.Request.Testall(requests), deadline, pause)
    if not ended:
        _unfinished.extend(requests)
    return ended


def _holds_by(condition: Callable[[], bool], deadline: float, pause: float = PAUSE) -> bool:
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True

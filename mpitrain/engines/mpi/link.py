"""Find the length and the number of segments that suit the link between a world's nodes. They change no result.

MPI libraries send a short message at once, and ask the receiver before they send a long one. On a slow link the answer
queues up behind the data that go the other way, and two ranks take turns instead of sending at the same time. So there
many short segments win. On a fast link each message costs more than its bytes, and a few long ones win.
"""

import os
import time
from collections.abc import Sequence

import numpy as np

from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.wire.transport import Link
from mpitrain.errors import UsageError

EAGER = 63 << 10
"""Bytes. With its header a message of this length is what Open MPI still sends over TCP without asking."""

SLOW = Link(segment=EAGER, strands=8, frame=EAGER)
FAST = Link(segment=1 << 20, strands=3, frame=EAGER)
NEAR = Link(segment=256 << 10, strands=2, frame=4000)
"""For messages within one node, where a stamp of its own costs less than to copy more than a page."""

FAST_FROM = 300e6
"""Bytes a second from which a link counts as fast."""

PROBES, TRIES = 4, 5
"""The messages of `EAGER` bytes in one measurement, and the most measurements. One fast measurement decides."""

_known: list[Link] = []  # what an earlier world of this process has found between nodes


def link_of(comm: MPI.Intracomm, nodes: Sequence[int]) -> Link:
    """Return how ranks cut their messages. `nodes` has each rank's node, numbered from 0. Collective.

    Rank 0's MPITRAIN_SEGMENT_BYTES overrides the length: launchers may keep the environment from other ranks.
    """
    segment = _segment_of(comm.bcast(os.environ.get("MPITRAIN_SEGMENT_BYTES")))
    link = NEAR
    if 1 in nodes:
        known = np.array([FAST in _known, SLOW in _known], np.int32)
        comm.Allreduce(MPI.IN_PLACE, known, MPI.MAX)
        link = FAST if known[0] else SLOW if known[1] else _measure(comm, nodes.index(1))
        _known[:] = [link]
    return link if segment is None else link._replace(segment=segment, frame=min(link.frame, segment))


def _segment_of(asked: str | None) -> int | None:
    if asked is None:
        return None
    if not asked.isdigit():
        raise UsageError(f"MPITRAIN_SEGMENT_BYTES={asked}: expected bytes, or 0 for the longest", agreed=True)
    return min(int(asked) or 1 << 30, 1 << 30)


def _measure(comm: MPI.Intracomm, far: int) -> Link:
    """Let rank 0 time messages to the rank `far`, while the others sleep. Collective."""
    rank, data, fast = comm.Get_rank(), np.zeros(EAGER, np.uint8), np.zeros(1, np.uint8)
    for _ in range(TRIES if rank in (0, far) else 0):
        begun = time.perf_counter()
        for _ in range(PROBES):
            _wait(comm.Isend(data, far) if rank == 0 else comm.Irecv(data, 0))
        _wait(comm.Irecv(data[:0], far) if rank == 0 else comm.Isend(data[:0], 0))
        fast[0] = FAST_FROM * (time.perf_counter() - begun) < PROBES * EAGER
        _wait(comm.Isend(fast, far) if rank == 0 else comm.Irecv(fast, 0))
        if fast[0]:
            break
    told = comm.Ibcast(fast)
    while not told.Test():
        time.sleep(0.0002)
    return FAST if fast[0] else SLOW


def _wait(request: MPI.Request) -> None:
    """Wait without keeping the core from a rank that shares it."""
    while not request.Test():
        os.sched_yield()

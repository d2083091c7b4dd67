"""The ranks of a node in one process, without MPI: their channels, and one call's tables, arrays and right results."""

import os
from functools import partial
from typing import NamedTuple

import numpy as np
from cases import case, contributions

from mpitrain.analysis.consensus import mixed
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.engines.buffers import address
from mpitrain.engines.call import Call
from mpitrain.engines.executor.channel import Run, announcement_of
from mpitrain.engines.executor.instructions import shape_of
from mpitrain.engines.shared.channel import SharedChannel
from mpitrain.engines.shared.protocol import Layout
from mpitrain.engines.shared.tables import Limits, in_place_table, ordinary_table
from mpitrain.engines.watch.signature import Signature, mismatch_of

WAYS = ("staged", "in place", "transferred")

BUFFER_BYTES = 4096
"""So small that a few thousand numbers take several segments."""


def layout_of(size, depth=2):
    return Layout.of(size, depth, BUFFER_BYTES)


def channels(size, depth=2):
    """Every rank's end of one channel."""
    layout = layout_of(size, depth)
    regions = [np.zeros(layout.nbytes, np.uint8) for _ in range(size)]
    mismatches = [partial(mismatch_of, rank, range(size)) for rank in range(size)]
    return [
        SharedChannel(rank, regions, layout, True, tuple, mismatches[rank], [os.getpid()] * size)
        for rank in range(size)
    ]


class Part(NamedTuple):
    """One rank's part in a call: its run, where its result will be, and what that must be; None if it gets none."""

    run: Run
    result: np.ndarray | None
    wanted: np.ndarray | None

    @property
    def is_right(self):
        return self.wanted is None or np.allclose(self.result, self.wanted, rtol=0, atol=1e-9)


def parts(collective, name, size, count, way, seed=0):
    """Every rank's part in a call on so many float64 numbers."""
    algorithm, data, root = CATALOGUE[collective][name], contributions(size, count, seed), seed % size
    cases = [case(collective, data, rank, root, algorithm.equal_blocks) for rank in range(size)]
    calls = [
        Call(collective, rank, size, None if given is None else given.copy(), **named,
             received=None if room is None else np.full(room, -7.0))
        for rank, (given, room, named, _) in enumerate(cases)
    ]  # fmt: skip
    arrays = [array for call in calls for array in (call.array, call.received)]
    found = []
    for call, (*_, wanted) in zip(calls, cases, strict=True):
        call.known = [each.exchanged for each in calls]
        shape = shape_of(call, algorithm, meets=False)
        limits = Limits(BUFFER_BYTES, transfer=way == "transferred")
        table = in_place_table(shape, BUFFER_BYTES) if way == "in place" else ordinary_table(shape, limits)
        run = Run(table, announcement_of(Signature(f"{collective} {count}", {}), size), b"here", *call.buffers[:1])
        run.output, run.reduction = call.received, (call.dtype, shape.op)
        if way == "in place":
            run.peers, run.addresses = arrays, np.array([*map(address, arrays)]).tobytes()
        if collective == "gossip":
            wanted = mixed(algorithm.schedule(size))[call.rank].astype(float) @ data
        found.append(Part(run, call.result, wanted))
    return found

"""Jobs of many nodes in one process, without MPI: each rank's table, and a plain reading of what its rows do."""

from collections import defaultdict, deque
from itertools import accumulate, pairwise

import numpy as np

from mpitrain.engines.executor import rows
from mpitrain.engines.executor.rows import Memory
from mpitrain.engines.wire.protocol import REQUEST_BYTES, STAMP_BYTES
from mpitrain.engines.wire.tables import Geometry, node_of, table_of
from mpitrain.engines.wire.transport import Link

FAST = Link(segment=1 << 20, strands=3, frame=63 << 10)


def geometry_of(node_sizes, link=FAST):
    nodes = (tuple(range(*ends)) for ends in pairwise((0, *accumulate(node_sizes))))
    return Geometry(link, tuple(node for node in nodes if len(node) > 1), shares=True)


class Job:
    """Runs tables of one segment whose messages are all in frames. Memory that nobody has written holds NaN."""

    def __init__(self, calls, shapes, geometry):
        self.calls, self.geometry = calls, geometry
        self.tables, shared = zip(*(table_of(shape, geometry) for shape in shapes), strict=True)
        self.own = [np.full(table.staged, 255, np.uint8) for table in self.tables]
        self.shared = [np.full(nbytes, 255, np.uint8) for nbytes in shared]
        self.flags, self.wires, self.moves = [0] * len(calls), defaultdict(deque), 0

    def run(self):
        running = [self._run(rank) for rank in range(len(self.calls))]
        while running:
            before, running = self.moves, [rank for rank in running if next(rank, False)]
            assert self.moves > before or not running, "the ranks wait for each other"

    def _memory(self, rank, operand, nbytes):
        if operand.memory is not Memory.STAGING:
            call = self.calls[rank]
            whole = (call.array if operand.memory is Memory.INPUT else call.received).view(np.uint8)
        else:
            whole = (
                self.shared[node_of(rank, self.geometry.nodes)[operand.rank - 1]] if operand.rank else self.own[rank]
            )
        assert 0 <= operand.offset <= whole.size - nbytes
        return whole[operand.offset : operand.offset + nbytes]

    def _run(self, rank):
        """Yield True whenever the rank must wait."""
        table, posted = self.tables[rank], []
        for row in table.rows[table.body :]:
            if row.does in (rows.SEND_FRAME, rows.RECV_FRAME):
                posted.append(row)
                self._post(rank, row, len(posted))
            elif row.does == rows.AWAIT:
                for receive in (one for one in posted if one.does == rows.RECV_FRAME):
                    while not self.wires[receive.peer, rank]:
                        yield True
                    self._memory(rank, receive.target, STAMP_BYTES + receive.value)[:] = self.wires[
                        receive.peer, rank
                    ].popleft()
                posted = []
            elif row.does == rows.POST:
                self.flags[rank] = row.value
            elif row.does == rows.WAIT:
                while self.flags[node_of(rank, self.geometry.nodes)[row.peer]] < row.value:
                    yield True
            elif row.does not in (rows.RESERVE, rows.LOOP):
                assert row.value <= table.step
                self._act(rank, row)
            self.moves += 1

    def _post(self, rank, row, requests):
        assert row.value <= self.geometry.link.frame
        self.own[rank][: requests * REQUEST_BYTES] = 255
        if row.does == rows.SEND_FRAME:
            self.wires[rank, row.peer].append(self._memory(rank, row.left, STAMP_BYTES + row.value).copy())
        else:
            self._memory(rank, row.target, STAMP_BYTES + self.geometry.link.frame)

    def _act(self, rank, row):
        dtype = self.calls[rank].dtype
        left, right = (one and self._memory(rank, one, row.value).view(dtype) for one in (row.left, row.right))
        result = {
            rows.COPY: lambda: left.copy(),
            rows.COMBINE: lambda: left + right,
            rows.DIVIDE: lambda: left / row.weight,
            rows.SCALE: lambda: left * row.weight,
            rows.MIX: lambda: left + row.weight * (right - left),
        }[row.does]()
        for target in filter(None, (row.target, row.also)):
            self._memory(rank, target, row.value).view(dtype)[:] = result

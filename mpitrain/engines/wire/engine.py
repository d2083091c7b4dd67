"""The engine for messages: its channels and their tags, and how a collective gets its table."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple, Self

import numpy as np

from mpitrain.engines.call import Call
from mpitrain.engines.executor.channel import BUFFERS, Channel, Run
from mpitrain.engines.executor.driver import Driver
from mpitrain.engines.executor.instructions import Shape
from mpitrain.engines.executor.routines import Array, Collective, Engine
from mpitrain.engines.executor.rows import LINE, Table, rounded
from mpitrain.engines.formulas import Solution
from mpitrain.engines.progress import THREAD, Progress
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.arena import Arena
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.engines.wire.channel import Ends, Regions, WireChannel, region_offsets
from mpitrain.engines.wire.tables import COUNTING, Geometry, meeting_table, table_of
from mpitrain.engines.wire.transport import Transport
from mpitrain.errors import ScheduleError
from mpitrain.world import Operation

DEPTH = 256
"""How many of its last calls a rank can report. One that only sends may be further ahead, and then cannot."""

PATIENCE_AT_START = {64 << 10: 40_000, 512 << 10: 100_000}
"""Nanoseconds that the start of a call of at most so many bytes waits in one place: about what it costs to hand the
call to the driver, and to take it back. The start of a larger call does not wait."""

HEARING_ALL = ("allreduce", "reduce_scatter", "allgather", "alltoall", "barrier")
"""Collectives that no rank leaves before it has heard of every other. So their stamps compare the call with all."""


class Neighbours(NamedTuple):
    """The ranks of a node that reach each other's `memory`. `allgather` returns a value of each; this one is `rank`."""

    rank: int
    memory: Arena
    allgather: Callable[[Any], list[Any]]


class WireEngine(Engine):
    """The channels of a world's ranks, by messages. Collective to make.

    Without a `driver`, Python moves started calls on.
    """

    patience = 20_000_000
    channel: WireChannel

    def __init__(
        self, transport: Transport, geometry: Geometry, neighbours: Neighbours | None, progress: Progress,
        crowded: bool, fence: Callable[[], object], mismatch: Mismatch, driver: Driver | None,
    ):  # fmt: skip
        super().__init__(transport.rank, transport.size, progress)
        self.geometry, self._transport, self._neighbours, self._driver = geometry, transport, neighbours, driver
        self._ends = Ends(transport, self._new_tags, geometry.link.frame, crowded, fence, mismatch)
        self._next_tag = 1
        self._meeting: Table | None = None
        self.used = False  # alike on all ranks
        self._tables = lru_cache(256)(table_of)
        self.channel = self.new_channel(DEPTH, geometry.buffer_bytes if geometry.shares else 0, geometry.link.strands)

    def _new_tags(self) -> int:
        first = self._next_tag
        self._next_tag += 2 * (1 + self.geometry.link.strands)
        if self._next_tag > self._transport.most_tag:
            raise ScheduleError("this MPI library has no tags for more plans: reuse plans")
        return first

    def new_channel(self, depth: int, buffer_bytes: int, strands: int) -> WireChannel:
        """Return another channel, with shared buffers of so many bytes for each strand. Collective."""
        self.forget_freed()
        channel = WireChannel(self._ends, depth, self._regions(rounded(buffer_bytes, LINE), strands))
        self.channels.append(channel)
        return channel

    def _regions(self, buffer_bytes: int, strands: int) -> Regions:
        if self._neighbours is None or not buffer_bytes:
            return Regions()
        rank, memory, allgather = self._neighbours
        _, buffers = region_offsets(len(memory.processes))
        own: np.ndarray = arena.empty(buffers + BUFFERS * strands * buffer_bytes)
        own[:buffers] = 0
        positions = allgather(arena.place_of(own))
        views = [own if each == rank else memory.view(each, at, own.size) for each, at in enumerate(positions)]
        return Regions(rank, views, buffer_bytes)

    def meeting(self, called: Signature) -> Table:
        self.used = True
        if called.exchanged is not None:
            table = meeting_table(self.rank, self.size, called.exchanged)
        else:
            table = self._meeting = self._meeting or meeting_table(self.rank, self.size)
        self.channel.make_room(table)
        return table

    def announcing(self, called: Signature) -> Table:
        return COUNTING

    def announce(self, run: Run) -> None:
        self.channel.queue.append(run)
        self.channel.advance(run, 0)

    def collective(
        self, shape: Shape, operation: Operation, called: Signature, shifts: tuple[int, int] = (0, 0)
    ) -> "WireCollective":
        self.used = True
        return WireCollective(self, shape, operation, called, shifts)

    def table_of(self, shape: Shape, shifts: tuple[int, int]) -> tuple[Table, int]:
        """Return what `tables.table_of` returns here. Recent tables are kept, but for those of changing counts."""
        return (table_of if shape.pairwise else self._tables)(shape, self.geometry, shifts)

    def patience_at_start(self, nbytes: int) -> int:
        return next((patience for most, patience in PATIENCE_AT_START.items() if nbytes <= most), 0)

    def look(self, channel: WireChannel, run: Run) -> bool:
        if channel.is_driven(run):
            return False
        done = channel.advance(run, 0)
        if self._driver is not None and self.progress.mode == THREAD:
            channel.hand_over(self._driver)
        return done

    def leave(self) -> bool:
        return all([super().leave(), not self.used or self._transport.fall_silent()])


class WireCollective(Collective):
    """A collective of one shape, by messages.

    In a rooted collective some ranks hear of nobody, so that a difference may show in a later call only. Hence the
    ranks also meet in the first call of each kind, whatever its size.
    """

    engine: WireEngine

    def __init__(
        self, engine: WireEngine, shape: Shape, operation: Operation, called: Signature, shifts: tuple[int, int]
    ):
        self._shifts, self._hears_all = shifts, operation.collective in HEARING_ALL
        shape = shape._replace(meets=shape.meets and not self._hears_all)
        table, self._shared_bytes = engine.table_of(shape, shifts)
        super().__init__(engine, table, shape, operation, called)

    def staged_run(self, source: Array, target: Array, site: bytes) -> Run:
        self.engine.channel.make_room(self.table)
        choose = None if self._hears_all else self._choose_table
        return Run(self.table, self.announcement, site, source, target, self.reduction, choose=choose)

    def solved(self, solution: Solution) -> Self:
        routine = super().solved(solution)
        routine._shifts = solution.of(self._shifts)
        return routine

    def _choose_table(self, run: Run) -> None:
        run.table = self.table
        if self.engine.channel.is_first_of_kind(self.called.kind, run.number):
            run.table, _ = self.engine.table_of(self.shape._replace(meets=True), self._shifts)
            self.engine.channel.make_room(run.table)

    def own_channel(self, run: Run, call: Call) -> Channel:
        channel = self.engine.new_channel(1, self._shared_bytes, self.table.strands)
        channel.make_room(self.table)
        run.choose = None
        return channel

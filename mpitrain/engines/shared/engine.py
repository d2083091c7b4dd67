"""The engine of one node: its channels, and how a collective gets its table.

Data are staged, unless they are large and in the arena on all ranks (`World.empty`): then the ranks work in each
other's arrays. The executor finds that out in each call, from the positions that the ranks announce. Python makes the
table in place when a call first needs it, and maps each segment of another rank when an array first lies in it.
"""

import os
import time
from array import array
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Self

import numpy as np

from mpitrain.engines.binding import program_of
from mpitrain.engines.buffers import address
from mpitrain.engines.cache import IN_PLACE, Outcome, Shortcut
from mpitrain.engines.call import Call
from mpitrain.engines.chunks import cut_blocks
from mpitrain.engines.executor.channel import NO_OFFER, Channel, Offer, Offering, Run
from mpitrain.engines.executor.driver import Driver
from mpitrain.engines.executor.instructions import Shape
from mpitrain.engines.executor.routines import BRIEF, Array, Collective, Engine
from mpitrain.engines.executor.rows import TRANSFER, Table
from mpitrain.engines.formulas import Formulas, Solution
from mpitrain.engines.progress import THREAD, Progress
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.arena import Arena
from mpitrain.engines.shared.channel import NO_BYTES, SharedChannel, offer_of
from mpitrain.engines.shared.protocol import CALL, Layout
from mpitrain.engines.shared.tables import ANNOUNCING, MEETING, NEGOTIATION, Limits, in_place_table, ordinary_table
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.world import Operation

DEPTH, PLAN_DEPTH = 32, 4
"""By how many calls a rank that only sends may be ahead of the others."""

BUFFER_BYTES, CROWDED_BUFFER_BYTES, CELL_BYTES = 128 << 10, 512 << 10, 16 << 10
"""Bytes of a staging buffer, so that it stays in a core's cache; its bytes where ranks outnumber cores, and every wait
costs a switch between processes; and the least that it has for each rank."""

IN_PLACE_FROM = 8 << 10
"""Bytes from which it pays to work in each other's arrays."""

CROWDED_SUMS, CROWDED_MOVES = 16, 64
"""How many times as many bytes a call without a plan needs where ranks outnumber cores: its ranks must first meet."""

LINGERING = 0.2
"""Seconds that a rank that only sends waits for the others in its first call of a kind, to report a mistake at once."""

TABLES_KEPT = 4
"""How many tables a collective keeps beside its ordinary one."""

DECLINED: Offer = (-1, -1)
"""The offer of a rank that would rather let the MPI library make the call."""


@lru_cache(1)
def _is_intel() -> bool:
    """Return whether Intel has made the processor. Reads only the first core's entry, which Linux makes on demand."""
    try:
        with open("/proc/cpuinfo", "rb", buffering=0) as file:
            return b"GenuineIntel" in file.read(128)
    except OSError:
        return False


class SharedEngine(Engine):
    """The channels of some ranks of one node. Collective to make; `allgather` returns a value of each of these ranks.

    `crowded`: ranks outnumber cores. `fence` is a full memory barrier. `OSError` on all ranks if the system does not
    let one reach the others' memory.
    """

    patience = 100_000
    channel: SharedChannel
    driver: Driver | None = None  # without one, Python moves started calls on

    def __init__(
        self, rank: int, allgather: Callable[[Any], list[Any]], progress: Progress, crowded: bool,
        fence: Callable[[], object], mismatch: Mismatch,
    ):  # fmt: skip
        self.arena = Arena.of_ranks(rank, allgather)
        processes = self.arena.processes
        super().__init__(rank, len(processes), progress)
        self.allgather, self._settings = allgather, (crowded, fence, mismatch, [each.number for each in processes])
        self.buffer_bytes = max(CROWDED_BUFFER_BYTES if crowded else BUFFER_BYTES, CELL_BYTES * self.size)
        transfers, intel = zip(*allgather((all(map(arena.may_transfer, processes)), _is_intel())), strict=True)
        self.limits = Limits(self.buffer_bytes, all(transfers), crowded, all(intel))
        self.arrays_at = lru_cache(256)(partial(_arrays_at, self.arena))
        self.by_counts = lru_cache(64)(lambda *kind: Formulas())  # of each kind of alltoall with counts
        self.channel = self.new_channel(DEPTH, self.buffer_bytes)

    def new_channel(self, depth: int, buffer_bytes: int) -> SharedChannel:
        """Return another channel. Collective."""
        self.forget_freed()
        layout = Layout.of(self.size, depth, buffer_bytes)
        own = arena.empty(layout.nbytes)
        own[: layout.slots] = 0
        own[layout.slots : layout.buffers].view(np.int64).reshape(depth, -1)[:, CALL] = 0
        positions = self.allgather(arena.place_of(own))
        regions = [own if r == self.rank else self.arena.view(r, at, own.size) for r, at in enumerate(positions)]
        channel = SharedChannel(self.rank, regions, layout, *self._settings)
        self.channels.append(channel)
        return channel

    def meeting(self, called: Signature) -> Table:
        return MEETING

    def announcing(self, called: Signature) -> Table:
        return ANNOUNCING

    def announce(self, run: Run) -> None:
        """Compare a call at once with the ranks that have made it, and with the others later.

        Of two ranks that disagree, the later raises the error. So those that go on to make the call all agree.
        """
        channel = self.channel
        channel.queue.append(run)
        while not channel.advance(run, 0) and run.number and channel.state.entered:  # it has seen an odd rank
            self.pause()
        self._hand_over(channel)

    def collective(
        self, shape: Shape, operation: Operation, called: Signature, shifts: tuple[int, int] = (0, 0)
    ) -> "SharedCollective":
        return SharedCollective(self, shape, operation, called, shifts)

    def linger(self) -> None:
        channel, deadline = self.channel, time.monotonic() + LINGERING
        while not channel.settle(channel.state.call - 1) and time.monotonic() < deadline:
            self.pause()
            os.sched_yield()
        channel.raise_earlier()

    def look(self, channel: Any, run: Run) -> bool:
        """Move a run on, and wait only briefly, for ranks that are in the same call. Return True if it is done."""
        if channel.is_driven(run):
            return False
        done, driver = channel.advance(run, 0), self.driver if self.progress.mode == THREAD else None
        if not done and channel.has_met(run):
            if driver is not None:
                driver.wake_node(channel.state)
            done = channel.advance(run, BRIEF if driver is None else self.patience)
        self._hand_over(channel)
        return done

    def _hand_over(self, channel: SharedChannel) -> None:
        if self.driver is not None and self.progress.mode == THREAD:
            channel.hand_over(self.driver)


def _arrays_at(memory: Arena, offers: tuple[Offer, ...]) -> tuple[list[np.ndarray], bytes]:
    """Return the memory that begins at every rank's input and output, and its addresses."""
    arrays = [
        np.empty(0, np.uint8) if position == NO_BYTES else memory.bytes_from(rank, position)
        for rank, offer in enumerate(offers)
        for position in offer
    ]
    return arrays, array("q", map(address, arrays)).tobytes()


class SharedCollective(Collective):
    """A collective of one shape on one node."""

    engine: SharedEngine

    def __init__(
        self, engine: SharedEngine, shape: Shape, operation: Operation, called: Signature, shifts: tuple[int, int]
    ):
        self._told = shape.lengths.exchanged is not None  # the others' counts are learned from their announcements
        factor = 1 if not engine.limits.crowded else CROWDED_MOVES if shape.op is None else CROWDED_SUMS
        large = not any(shifts) and (self._told or operation.nbytes >= factor * IN_PLACE_FROM)
        table = NEGOTIATION if self._told else ordinary_table(shape, engine.limits, shifts)
        super().__init__(engine, table, shape, operation, called)
        by_counts = engine.by_counts(shape.algorithm, shape.dtype, shape.meets) if self._told else None
        self._offering = Offering(arena.RANGES, bytearray(), by_counts) if large else None
        self._shifts, self._tables = shifts, dict[tuple[bool, tuple[bytes, ...]], Table]()

    def templates(self, shortcut: Shortcut) -> list[bytes]:
        in_place = [] if shortcut.offering is None or self._told else [self._table_of(True, ()).packed]
        return super().templates(shortcut) + in_place

    def solved(self, solution: Solution) -> Self:
        routine = super().solved(solution)
        routine._shifts, routine._tables = solution.of(self._shifts), {}
        if self._offering is not None:
            routine._offering = self._offering._replace(table=bytearray().join(solution.filled[IN_PLACE:]))
        return routine

    def reads_all_first(self) -> bool:
        shape = self.shape
        steps = program_of(shape.algorithm, shape.rank, shape.size, shape.lengths.root)
        return len(steps) == 1 and all(row.does != TRANSFER for row in self.table.rows)

    def own_channel(self, run: Run, call: Call) -> Channel:
        large = self._told or call.nbytes >= IN_PLACE_FROM
        offer = offer_of(run.input, run.output) if large and self._suits(run.input is run.output) else NO_OFFER
        text = self.called.encoded() if self._told else b""
        offers, texts = zip(*self.engine.allgather((offer, text)), strict=True)
        self.bind(run, offers, texts)
        run.offering = None
        return self.engine.new_channel(PLAN_DEPTH, run.table.staged)

    def run_unless_all_decline(self, source: Array, target: Array, site: bytes, prepare: Callable[[], Any]) -> bool:
        def choose(run: Run) -> None:
            details = partial(self.engine.channel.interpreter.details, call=run.number)
            if all(details(rank).offer == DECLINED for rank in range(self.engine.size)):
                run.table = MEETING
            else:
                prepare()
                run.table = self.table

        run = self.staged_run(source, target, site)
        run.table, run.offer, run.choose = NEGOTIATION, DECLINED, choose
        self.finish(run)
        return run.table is not MEETING

    def _suits(self, one_array: bool) -> bool:
        """Return True if the schedule has input and output as the call has them: in `one_array`, or in two.

        A request never works in place: that may need Python, and a program may hold the GIL while it waits in MPI.
        """
        return self.shape.algorithm.kind.in_place == one_array and self.as_request is None

    def shortcut(self, outcome: Outcome) -> Shortcut | None:
        run = self.staged_run(None, None, b"")
        run.offering = self._offering if self._suits(outcome.source == outcome.target) else None
        return self.engine.channel.shortcut(run, self.note, self.patience, self.resume, outcome)

    def new_run(self, source: Array, target: Array, site: bytes) -> Run:
        run = self.staged_run(source, target, site)
        run.offering = self._offering if self._suits(source is target) else None
        return run

    def staged_run(self, source: Array, target: Array, site: bytes) -> Run:
        return Run(self.table, self.announcement, site, source, target, self.reduction, NO_OFFER, self.choose)

    def choose(self, run: Run) -> None:
        """Give the run its table, now that all ranks have entered. Let compiled code do the same from now on."""
        interpreter, ranks = self.engine.channel.interpreter, range(self.engine.size)
        offers, _, texts, _ = zip(*(interpreter.details(rank, run.number) for rank in ranks), strict=True)
        self.bind(run, offers, texts)
        if run.offering is not None and not self._told:  # the others' counts may differ in the next call
            self.engine.channel.note_mappings(offers, run.peers)
            run.offering.table[:] = run.table.packed
        elif run.offering is not None and not run.peers and self.engine.channel.is_compiled:
            assert run.offering.by_counts is not None
            run.offering.by_counts.missed(_counts_in(texts), lambda counts: ([self._by_counts(counts).packed], None))

    def bind(self, run: Run, offers: tuple[Offer, ...], texts: tuple[bytes, ...]) -> None:
        """Give the run its table and its peers' arrays, by what all ranks have announced."""
        in_place = min(offers) > NO_OFFER
        if not (in_place or self._told):
            run.table = self.table
            return
        run.table = self._table_of(in_place, texts if self._told else ())
        if in_place:
            run.peers, run.addresses = self.engine.arrays_at(offers)

    def _table_of(self, in_place: bool, texts: tuple[bytes, ...]) -> Table:
        """Return the table in place, or that of an alltoall whose counts are in the `texts`. The last few are kept."""
        if (in_place, texts) not in self._tables:
            if len(self._tables) >= TABLES_KEPT:
                self._tables.clear()
            buffer_bytes = self.engine.buffer_bytes
            table = self._by_counts(_counts_in(texts), in_place) if texts else in_place_table(self.shape, buffer_bytes)
            self._tables[in_place, texts] = table
        return self._tables[in_place, texts]

    def _by_counts(self, counts: list[int], in_place: bool = False) -> Table:
        """Return the table of an alltoall. `counts` are what each rank gives to all ranks, and then wants from all."""
        engine, size = self.engine, self.engine.size
        lists = [counts[at : at + size] for at in range(0, len(counts), size)]
        exchanged = [*zip(lists[::2], lists[1::2], strict=True)]
        wanted = cut_blocks(exchanged[engine.rank][1], self.shape.lengths.block_chunks)
        shape = self.shape._replace(lengths=self.shape.lengths._replace(lengths=wanted, exchanged=exchanged))
        if in_place:
            return in_place_table(shape, engine.buffer_bytes)
        return ordinary_table(shape, engine.limits, self._shifts)


def _counts_in(texts: tuple[bytes, ...]) -> list[int]:
    """Return the counts that end the ranks' announcements of an alltoall. Defines `read_counts` in executor.c."""
    return array("q", b"".join(text[-16 * len(texts) :] for text in texts)).tolist()

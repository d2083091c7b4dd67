"""A channel by messages, and all that its executor leaves to Python: long waits, unknown reductions, errors."""

import mmap
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from mpitrain.engines.buffers import address
from mpitrain.engines.executor.channel import BUFFERS, SITE_BYTES, Run, text_bytes
from mpitrain.engines.executor.driver import DrivenChannel
from mpitrain.engines.executor.rows import DIFFERS, DONE, LINE, UNKNOWN, WAITING, Table, rounded
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.engines.wire.inquiry import Inquiry, PastCall, StopReport
from mpitrain.engines.wire.lowering import OWN
from mpitrain.engines.wire.protocol import (
    MOST_STRANDS,
    RECORD,
    REQUEST,
    SHOWN_BYTES,
    STEP_BITS,
    Interpreter,
    Posted,
    WireState,
    shown,
)
from mpitrain.engines.wire.transport import Transport
from mpitrain.errors import CollectiveFailed

OUT_OF_STEP = "this world cannot be used any more: an earlier error has left its ranks in different calls"

KINDS_MET = 4096
"""The most signatures of rooted calls that a rank remembers. The ranks meet in the first call of each of these."""


class Ends(NamedTuple):
    """What all channels of a world have in common. `new_tags` returns the first of a channel's tags."""

    transport: Transport
    new_tags: Callable[[], int]
    frame_bytes: int
    crowded: bool
    fence: Callable[[], object]
    mismatch: Mismatch


class Regions(NamedTuple):
    """The shared memory of each rank of a node, of which this one is `rank`; it has buffers of `buffer_bytes`."""

    rank: int = 0
    memories: Sequence[np.ndarray] = ()
    buffer_bytes: int = 0


def region_offsets(ranks: int) -> tuple[int, int]:
    """Return where the flags and where the buffers begin in the region of one of a node's ranks."""
    flags = 2 * LINE + rounded(ranks, 2 * LINE)
    return flags, flags + (1 + MOST_STRANDS) * SHOWN_BYTES


def _pages(nbytes: int) -> np.ndarray:
    """Return zeros that take memory only where they are written, in small pages."""
    return np.frombuffer(mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE), np.uint8)


class WireChannel(DrivenChannel):
    """This rank's end of a channel, which remembers its last `depth` calls.

    While `state.row` is not 0, a call has stopped, and no other may begin: not until all ranks have reported, and never
    once the channel is `broken`.
    """

    state: WireState

    def __init__(self, ends: Ends, depth: int, regions: Regions):
        state, transport = WireState(), ends.transport
        super().__init__(state, regions.memories, ends.crowded, ends.fence)
        self._ends, self._addresses = ends, array("q", map(address, regions.memories))
        self.broken = False
        state.by_messages, state.rank, state.regions = True, regions.rank, self._addresses.buffer_info()[0]
        state.slots, state.buffers = region_offsets(state.size)
        state.buffer_bytes, state.frame_bytes = regions.buffer_bytes, ends.frame_bytes
        state.depth, state.slot_bytes = depth, rounded(RECORD.size + text_bytes(transport.size) + SITE_BYTES, LINE)
        self._history = _pages(depth * state.slot_bytes) if depth > 1 else np.zeros(state.slot_bytes, np.uint8)
        state.history = address(self._history)
        self._stagings = [np.empty(0, np.uint8)]  # the last is for the next call
        if transport.functions is None:
            self._compiled = None
        else:
            state.send, state.receive, state.test, state.probe, state.comm, state.byte = transport.functions
        self._interpreter = Interpreter(state, transport, self._history, self.regions, ends.fence, self._bytes_of)
        self._begin_anew(())

    def _begin_anew(self, kinds_met: Iterable[int]) -> None:
        """Take tags that no earlier message has, and start a chain. `kinds_met` must be identical on all ranks."""
        state = self.state
        self._first_calls = dict.fromkeys(kinds_met, 0)  # for each signature, the call in which the ranks meet
        state.tag = state.chain = self._ends.new_tags()
        self._first, state.row = state.call, 0
        self._inquiry = Inquiry(self._ends.transport, state.tag, self._record, self._ends.mismatch)

    def make_room(self, table: Table) -> None:
        """Let the calls that begin from now on have the staging memory that this table needs."""
        needed = (1 + table.strands) * table.staged
        with self._lock:
            if needed > self._stagings[-1].size:
                if not (self.queue or self.state.entered):
                    self._stagings.clear()
                self._stagings.append(_pages(1 << (needed - 1).bit_length()))
                self.state.next_staging = address(self._stagings[-1])

    def is_first_of_kind(self, signature: int, call: int) -> bool:
        """Return True if this is the first call with that signature, so that all ranks are to meet in it."""
        if len(self._first_calls) < KINDS_MET:
            self._first_calls.setdefault(signature, call)
        return self._first_calls.get(signature) == call

    def last_call(self) -> tuple[int, Signature] | None:
        """Return the number of the last call, and the call; None if there is none, or if an error has stopped it."""
        call = self.state.call - 1
        record = None if self.state.row or call < self._first else self._record(call)
        return record and (call, record.signature())

    # The driver

    def _give_number(self, run: Run, number: int) -> None:
        run.number = number
        if run.choose is not None:
            run.choose(run)

    def _may_be_driven(self) -> bool:
        return not self.state.row

    def _must_stop(self) -> bool:
        with suppress(self._ends.transport.failure):
            return self._inquiry.must_stop(self.state.call)
        return True

    # Calls

    def _proceed(self, run: Run, patience: int) -> bool:
        state = self.state
        try:
            if not run.number:
                if state.entered:  # a signal's handler has raised an exception between C and Python
                    self._stop(gave_up=True)
                    state.call += 1
                if state.row and not self._recover():
                    run.error = CollectiveFailed(OUT_OF_STEP) if self.broken else None
                    return self.broken
                self._give_number(run, state.call)
            while state.call == run.number and run.error is None:
                if not (self._conclude(run) if state.row else self._execute(run, patience)):
                    return False
        except self._ends.transport.failure as error:
            run.error, self.broken, state.row = error, True, 1
            self._given_up += run.input, run.output
            self._cancel()
        return True

    def _execute(self, run: Run, patience: int) -> bool:
        """Run the executor once, and do what it leaves to Python. Return False if the call must wait."""
        state = self.state
        if self._compiled is None:
            status = self._interpreter.execute(patience, run)
        else:
            status = self._compiled(patience, run.table.packed, run.announcement, run.site, run.input, run.output, b"")
        if status == UNKNOWN:
            strand = state.strands[state.stopped]
            try:
                self._act(run, run.table.rows[strand.row], strand.segment)
                strand.row, state.fault = strand.row + 1, 0
            except BaseException as error:
                run.error = error
                self._break_off(run)
        elif status == WAITING and not self._inquiry.must_stop(state.call):
            return False
        elif status in (WAITING, DIFFERS):
            self._given_up += run.input, run.output
            self._stop(gave_up=False)
        elif status != DONE:
            raise self._ends.transport.failure(state.error)
        return True

    def _staging(self, table: Table, rank: int) -> np.ndarray:
        state, number = self.state, self.state.stopped
        if rank == OWN:
            return self._staging_of(number)
        buffer = (number - 1) * BUFFERS + state.strands[number].turn % BUFFERS
        return self.regions[rank - 1][state.buffers + buffer * state.buffer_bytes :]

    def _staging_of(self, strand: int) -> np.ndarray:
        whole = next(each for each in reversed(self._stagings) if address(each) == self.state.staging)
        return whole[strand * self.state.staged :]

    # Errors

    def _break_off(self, run: Run) -> None:
        state = self.state
        if run.number == state.call and not self.broken and (state.entered or state.row):
            if state.entered:
                self._given_up += run.input, run.output
                with suppress(self._ends.transport.failure):
                    self._stop(gave_up=True)
            state.call += 1

    def _stop(self, gave_up: bool) -> None:
        """Stop the current call in its midst, and report that."""
        state = self.state
        state.row = 1
        self._cancel()
        calls = range(max(self._first, state.call - state.depth + 1), state.call + 1)
        history = [record for call in calls if (record := self._record(call)) is not None]
        turn = max(strand.turn for strand in state.strands)
        self._inquiry.stop(StopReport(state.call, turn, gave_up, tuple(self._first_calls)), history)

    def _cancel(self) -> None:
        """Cancel the receives under way. Messages may still use the staging memory, so later calls get another."""
        state = self.state
        unfinished = [each for each in self._posted() if not self._try_to_end(each)]
        self._ends.transport.abandon([*unfinished, *self._stagings, *self._given_up] if unfinished else [])
        self._given_up.clear()
        self._stagings = [_pages(max(self._stagings[-1].size, 1))]
        state.next_staging, state.entered, state.fault = address(self._stagings[-1]), False, 0
        for strand, own in zip(state.strands, self._interpreter.posted, strict=True):
            strand.posted = strand.done = 0
            own.clear()

    def _try_to_end(self, message: Posted) -> bool:
        """Cancel a message if it is received. Return True if the library no longer uses its memory."""
        with suppress(self._ends.transport.failure):
            if message.receives:
                message.request.Cancel()
            return message.request.Test()
        return False

    def _posted(self) -> Iterator[Posted]:
        """Yield the messages under way, whichever executor has posted them."""
        for number, strand in enumerate(self.state.strands):
            yield from self._interpreter.posted[number][strand.done :]
            for at in range(strand.done, strand.posted):
                handle, receives, *_ = REQUEST.unpack_from(self._staging_of(number).data, at * REQUEST.size)
                yield Posted(self._ends.transport.request_of(handle), bool(receives))

    def _conclude(self, run: Run) -> bool:
        """Give the run that has stopped its error. Return False while that is not known."""
        run.error = self._inquiry.verdict()
        self.state.call += run.error is not None
        self.broken = self._inquiry.has_found_different_calls()
        return run.error is not None

    def _recover(self) -> bool:
        """Return True if calls can run again, because all ranks have stopped in the same one."""
        if self.broken:
            return False
        state, reports = self.state, self._inquiry.all_reports()
        self.broken = self._inquiry.has_found_different_calls()
        if self.broken or not reports:
            return False
        turn = max(report.turn for report in reports) + 1
        for number, strand in enumerate(state.strands):
            strand.turn = turn
            if self.regions:
                shown(state, self.regions[state.rank], number)[0] = turn << STEP_BITS
        self._begin_anew(sorted({kind for report in reports for kind in report.kinds_met}))
        return True

    def _record(self, call: int) -> PastCall | None:
        """Return one of this rank's calls; None if it has not entered that, or has forgotten it."""
        slot = self._history[call % self.state.depth * self.state.slot_bytes :].data
        number, chain, text, site = RECORD.unpack_from(slot)
        words = bytes(slot[RECORD.size :][: text + site])
        return PastCall(call, chain, words[:text], words[text:]) if number == call else None

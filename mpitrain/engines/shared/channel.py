"""A channel in shared memory, and all that its executor leaves to Python: long waits, unknown reductions, errors."""

import ctypes
from array import array
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import chain

import numpy as np

from mpitrain.base import native
from mpitrain.engines.buffers import address
from mpitrain.engines.executor.channel import BUFFERS, GAVE_UP, NO_OFFER, Offer, Run, State
from mpitrain.engines.executor.driver import DrivenChannel
from mpitrain.engines.executor.rows import DIFFERS, DONE, PAUSE, PAUSED, TRANSFER, UNKNOWN, WAITING, Memory, Row, Table
from mpitrain.engines.shared import protocol
from mpitrain.engines.shared.arena import OFFSET, position_of, transfer
from mpitrain.engines.shared.protocol import ALL_BUT_ODD, CALL, FLAG, Interpreter, Layout
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.errors import CollectiveFailed

NO_BYTES = 1
"""The position that a rank offers for an array that is empty or missing."""


def offer_of(source: np.ndarray | None, target: np.ndarray | None) -> Offer:
    """Return the positions of a call's input and output; NO_OFFER unless other ranks can reach both."""
    first, second = (0 if array is None else position_of(array) for array in (source, target))
    return NO_OFFER if first is None or second is None else (first or NO_BYTES, second or NO_BYTES)


class SharedChannel(DrivenChannel):
    """This rank's end of a channel; `regions` are every rank's, with their first words and headers zero.

    `processes` are the ranks' process numbers.
    """

    def __init__(
        self, rank: int, regions: Sequence[np.ndarray], layout: Layout, crowded: bool, fence: Callable[[], object],
        mismatch: Mismatch, processes: Sequence[int],
    ):  # fmt: skip
        super().__init__(State(rank, len(regions), *layout), regions, crowded, fence)
        self.rank, self.layout, self._mismatch = rank, layout, mismatch
        self._addresses = array("q", [*map(address, regions), *processes])
        self.state.regions = self._addresses.buffer_info()[0]
        self._mappings: dict[int, int] = {}  # addresses by key, as in `Mapping` of executor.h
        self.interpreter = Interpreter(self.state, layout, regions, fence)
        self.is_settled = native.bound("is_settled", ctypes.addressof(self.state), self.queue) or self._is_settled

    def _break_off(self, run: Run) -> None:
        if run.number == self.state.call:
            self._given_up += () if run.table.in_slot and run.offering is None else (run.input, run.output)
            self.interpreter.give_up()

    def _give_number(self, run: Run, number: int) -> None:
        super()._give_number(run, number)
        if number == self.state.call and self.state.row and run.table.rows[0].does == PAUSE:
            assert run.choose is not None
            run.choose(run)  # compiled code has begun a table that it solved by itself, and the driver needs that

    def note_mappings(self, offers: Sequence[Offer], peers: Sequence[np.ndarray]) -> None:
        """Tell compiled code where the segments of these offers are mapped. `peers` begin at the offers' positions."""
        for at, (position, peer) in enumerate(zip(chain(*offers), peers, strict=True)):
            if position != NO_BYTES:
                offset = position % (1 << OFFSET)
                self._mappings[position - offset + at // 2] = address(peer) - offset
        if len(self._mappings) > self.state.mapped:
            self.state.mapped = 0  # in case a signal's handler raises in between
            self._packed_mappings = array("q", chain(*sorted(self._mappings.items())))
            self.state.mappings = self._packed_mappings.buffer_info()[0]
            self.state.mapped = len(self._mappings)

    def has_met(self, run: Run) -> bool:
        """Return True if all ranks are known to have entered this run."""
        return bool(run.number and self.state.met == run.number)

    def _proceed(self, run: Run, patience: int) -> bool:
        state = self.state
        if not run.number:
            if state.entered or state.row:  # a signal's handler has raised an exception between C and Python
                self.interpreter.give_up()
            run.number = state.call
            if run.offer is not NO_OFFER:
                state.offer[:] = run.offer
        while state.call == run.number and run.error is None:
            if self._compiled is None:
                if run.offering is not None and not state.entered:
                    state.offer[:] = offer_of(run.input, run.output)
                arrays = [0 if each is None else address(each) for each in (run.input, run.output)]
                status = self.interpreter.execute(patience, run.table, run.announcement, run.site, arrays)
            else:
                status = self._compiled(
                    patience, run.table.packed, run.announcement, run.site, run.input, run.output, run.addresses,
                    run.offering,
                )  # fmt: skip
            if status == DONE:
                break
            if status == WAITING and not self._deserters():
                return False
            try:
                self._handle(status, run)
            except BaseException as error:
                run.error = error
                self._break_off(run)
        return True

    def _handle(self, status: int, run: Run) -> None:
        state, interpreter = self.state, self.interpreter
        if status in (PAUSED, UNKNOWN) and state.offer[0] > 0:  # all ranks have made an offer
            assert run.choose is not None
            run.choose(run)
            state.offer[:] = NO_OFFER
        elif status in (PAUSED, UNKNOWN) and run.table.rows[0].does == PAUSE:  # compiled code may have chosen the same
            assert run.choose is not None
            run.choose(run)
        elif status == UNKNOWN:
            row = run.table.rows[state.row]
            (self._transfer if row.does == TRANSFER else self._act)(run, row, state.segment)
            state.row += 1
        elif status == DIFFERS:
            error = self._retire_odd_call()
            if interpreter.retired == state.call:
                raise error
            self.errors.append(error)
        else:
            ranks = self._deserters() or [r for r in range(state.size) if interpreter.header(r, state.call)[FLAG] < 0]
            raise CollectiveFailed(
                f"an error on rank {ranks[0]}, or on one that it waited for, ended this call: there is no result"
            )

    def _retire_odd_call(self) -> Exception:
        """Return the error of the first call that this rank has not retired, and retire it."""
        call = self.interpreter.retired + 1
        details = [self.interpreter.details(rank, call) for rank in range(self.state.size)]
        self.interpreter.retire(call)
        calls = [replace(Signature.decoded(text), site=site.decode(errors="replace")) for *_, text, site in details]
        return self._mismatch(calls)

    def settle(self, call: int) -> bool:
        """Compare this rank's calls up to one that it has left; return False if some rank has not entered it yet."""
        if self.interpreter.retired >= call:
            return True
        with self._lock:
            was_driven = self._driven is not None
            self._take_back()
            while self.interpreter.settle(call) == ALL_BUT_ODD:
                self.errors.append(self._retire_odd_call())
            if was_driven:
                self.hand_over(self._driver)
            return self.interpreter.retired >= call

    def _is_settled(self) -> bool:
        """Return True if nothing is queued, and all ranks have made the same calls as this one."""
        return not self.queue and self.interpreter.settle(self.state.call - 1) == protocol.EQUAL

    def _staging(self, table: Table, rank: int) -> np.ndarray:
        state, layout = self.state, self.layout
        if table.in_slot:
            return self.regions[rank][layout.slot(state.call) + table.in_slot :]
        return self.regions[rank][layout.buffers + (state.call + state.segment) % BUFFERS * layout.buffer_bytes :]

    def _transfer(self, run: Run, row: Row, segment: int) -> None:
        """Let the operating system copy one segment between this rank's array and that of another process."""
        assert row.left is not None and row.target is not None
        state, skipped = self.state, segment * run.table.step
        nbytes = min(row.value - skipped, run.table.step)
        if nbytes <= 0:
            return
        pushes = row.left.rank == self.rank
        near, (peer, memory, at) = (row.left, row.target) if pushes else (row.target, row.left)
        at += self.interpreter.details(peer, state.call).arrays[memory is Memory.OUTPUT] + skipped
        try:
            transfer(self._addresses[state.size + peer], at, self._bytes_of(run, near, segment)[:nbytes], pushes)
        except OSError as error:
            raise CollectiveFailed(f"rank {peer} has died, or its array cannot be reached: {error}") from None

    def _must_stop(self) -> bool:
        return bool(self._deserters())

    def _deserters(self) -> list[int]:
        """Return the ranks that have failed and left without entering the current call."""
        call, marks = self.state.call, self._left[self.rank].tobytes()
        if GAVE_UP not in marks:
            return []
        self.interpreter.fence()
        return [r for r, mark in enumerate(marks) if mark == GAVE_UP and self.interpreter.header(r, call)[CALL] < call]

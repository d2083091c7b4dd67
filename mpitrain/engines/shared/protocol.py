"""The protocol by which ranks of one node run tables, and the interpreter that defines `kernels/native/executor.c`.

The calls of a *channel* are numbered from 1, in the same order on all ranks. Each rank owns a region:

    retired | who has left | slot, slot, ... | buffer, buffer
    slot:     header (call, flag, signature, element, balance) | small data | details (arrays, the call in words)

Call n uses slot n modulo the depth. Larger data go through the two staging buffers in turn, a segment at a time.

Invariants:

1. `retired`, and the `call` and `flag` of a header, have one writer: their owner. It stores with release and the others
   load with acquire. All other words of a slot are written before its `call`.
2. A rank *enters* a call by writing the header, together with its first flag. It *meets* the others when it has seen
   that all have entered with its signature. Only then does it look at their flags or touch their memory. So ranks that
   disagree exchange no data.
3. A rank that waits for nobody may leave without meeting. It compares later, before it meets in any later call. When it
   leaves it looks once, after a full fence: of two ranks that disagree, at least one notices during the call.
4. A rank *retires* a call once it has compared it and is done with it. A slot is used again once all ranks have retired
   its last call, and a buffer once all are done with its last segment.
5. Within a call a flag only grows. A rank that gives up inverts its bits; whoever waits for more gives up, too.
6. A rank that *offers* its arrays writes their positions in the arena into its details, and meets before its first row.
   If all ranks have made an offer, all run the table in place. Else all run the ordinary one, as a rank without an
   offer does from the start.

`element` names the type of data that are moved as bytes; 0 matches any. The `balance` of all ranks must add up to 0: it
is a hash of the counts that a rank sends, less that of the counts that it expects.
"""

import os
import time
from collections.abc import Callable, Sequence
from struct import Struct
from typing import NamedTuple

import numpy as np

from mpitrain.engines.executor.channel import ANNOUNCED, BUFFERS, NO_OFFER, SITE_BYTES, Offer, State, text_bytes
from mpitrain.engines.executor.rows import (
    DIFFERS,
    DONE,
    FAILED,
    LEAVE,
    LINE,
    LOOP,
    MEET,
    PAUSE,
    PAUSED,
    POST,
    RESERVE,
    UNKNOWN,
    WAIT,
    WAITING,
    Row,
    Table,
    rounded,
)

EQUAL, MISSING, ODD, ALL_BUT_ODD = range(4)
"""What the headers of a call say: whether all ranks have entered, and whether one is odd."""

CALL, FLAG, SIGNATURE, ELEMENT, BALANCE = range(5)
"""The words of a header."""


HEADER_BYTES = 48
SLOT_DATA = 4 << 10


DETAILS = Struct("6q")
"""How the details begin: the offer, the addresses of input and output, and the lengths of the text and of the site."""


class Details(NamedTuple):
    """With what a rank has entered a call; `arrays` are the addresses of its input and output, in its own process."""

    offer: Offer
    arrays: tuple[int, int]
    text: bytes
    site: bytes


class Layout(NamedTuple):
    """Where things are in a region, in bytes; `details` counts from the beginning of a slot."""

    depth: int
    slots: int
    slot_bytes: int
    details: int
    buffers: int
    buffer_bytes: int

    @classmethod
    def of(cls, size: int, depth: int, buffer_bytes: int) -> "Layout":
        """Return the layout for so many ranks; `depth` is a power of 2."""
        slots, details = 2 * LINE + rounded(size, 2 * LINE), LINE + SLOT_DATA
        slot_bytes = rounded(details + DETAILS.size + text_bytes(size) + SITE_BYTES, 2 * LINE)
        return cls(depth, slots, slot_bytes, details, slots + depth * slot_bytes, rounded(buffer_bytes, LINE))

    @property
    def nbytes(self) -> int:
        return self.buffers + BUFFERS * self.buffer_bytes

    def slot(self, call: int) -> int:
        return self.slots + call % self.depth * self.slot_bytes


class Interpreter:
    """Runs the rows of a table that synchronise, and returns UNKNOWN at each that works on data.

    It returns PAUSED if all ranks offer their arrays: the run's `choose` then binds it to them.

    `regions` are every rank's, as bytes. `fence` is a full memory barrier.
    """

    def __init__(self, state: State, layout: Layout, regions: Sequence[np.ndarray], fence: Callable[[], object]):
        self.state, self.layout, self.regions, self.fence = state, layout, regions, fence
        self.words = [region.data.cast("q") for region in regions]
        self.own = self.words[state.rank]

    def execute(self, patience: int, table: Table, announcement: bytes, site: bytes, arrays: Sequence[int]) -> int:
        """Go on with the call until it is done, needs something, or has waited for `patience` ns in one place.

        `arrays` are the addresses of input and output.
        """
        state, deadline = self.state, None
        self._announced = announcement, site, arrays[0] + table.shifts[0], arrays[1] + table.shifts[1]
        while True:
            status = self._until_all_retired(state.call - state.depth)  # the call that had this slot
            if status is None and state.offer[0] > 0:
                status = self._choose()
            if status is None:
                status = self._do(table.rows[state.row], table)
            if status is None:
                state.row += 1
                deadline = None
                continue
            deadline = deadline or time.monotonic_ns() + patience
            if status != WAITING or time.monotonic_ns() >= deadline:
                return status
            os.sched_yield()

    def _do(self, row: Row, table: Table) -> int | None:
        """Return None if the row is done, else why not."""
        state = self.state
        flag = state.segment * table.posts + row.value
        if row.does == POST:
            self._post(flag)
        elif row.does == WAIT:
            return self._until_posted(row.peer, flag)
        elif row.does == MEET:
            return self._meet()
        elif row.does == RESERVE:
            return self._reserve(table)
        elif row.does == LOOP:
            more = (state.segment + 1) * table.step < row.value
            state.segment, state.row = (state.segment + 1, row.peer - 1) if more else (0, state.row)
        elif row.does == LEAVE:
            return self._leave()
        elif row.does == PAUSE:
            return self._meet() or PAUSED
        else:
            return UNKNOWN
        return None

    def header(self, rank: int, call: int) -> memoryview:
        at = self.layout.slot(call) // 8
        return self.words[rank][at : at + BALANCE + 1]

    def details(self, rank: int, call: int) -> Details:
        details = self.regions[rank].data[self.layout.slot(call) + self.layout.details :]
        *words, length, site = DETAILS.unpack_from(details)
        text = bytes(details[DETAILS.size :][: length + site])
        return Details((words[0], words[1]), (words[2], words[3]), text[:length], text[length:])

    def _post(self, flag: int) -> None:
        state = self.state
        own = self.header(state.rank, state.call)
        if not state.entered:
            announcement, site, *arrays = self._announced
            own[SIGNATURE], own[ELEMENT], own[BALANCE], length = ANNOUNCED.unpack_from(announcement)
            site = site[-SITE_BYTES:]
            details = DETAILS.pack(*state.offer, *arrays, length, len(site)) + announcement[ANNOUNCED.size :] + site
            at = self.layout.slot(state.call) + state.details
            self.regions[state.rank].data[at : at + len(details)] = details
        self.fence()
        own[FLAG] = flag
        if not state.entered:
            self.fence()
            own[CALL], state.entered = state.call, True

    def compare(self, call: int) -> int:
        headers = [self.header(rank, call) for rank in range(self.state.size)]
        there = [header for header in headers if header[CALL] == call]
        self.fence()
        odd = len({header[SIGNATURE] for header in there}) > 1 or len({header[ELEMENT] for header in there} - {0}) > 1
        if len(there) < len(headers):
            return ODD if odd else MISSING
        return ALL_BUT_ODD if odd or sum(header[BALANCE] for header in there) % (1 << 64) else EQUAL

    @property
    def retired(self) -> int:
        return int(self.own[0])

    def retire(self, call: int) -> None:
        self.fence()
        self.own[0] = call

    def settle(self, last: int) -> int:
        """Compare and retire this rank's calls up to `last`, as far as all ranks have entered them."""
        for call in range(self.retired + 1, last + 1):
            if (found := self.compare(call)) != EQUAL:
                return found
            self.retire(call)
        return EQUAL

    def _until_all_retired(self, call: int) -> int | None:
        state = self.state
        if state.all_retired < call:
            if self.settle(state.call - 1) == ALL_BUT_ODD:
                return DIFFERS
            state.all_retired = min(words[0] for words in self.words)
            self.fence()
        return None if state.all_retired >= call else WAITING

    def _meet(self) -> int | None:
        state = self.state
        if state.met != state.call:
            if not state.entered:
                self._post(0)
            if found := self.settle(state.call - 1) or self.compare(state.call):
                return DIFFERS if found == ALL_BUT_ODD else WAITING
            state.met = state.call
        return None

    def _choose(self) -> int | None:
        """Meet, and withdraw the offer unless all ranks have made one."""
        state = self.state
        if (status := self._meet()) is not None:
            return status
        if all(self.details(rank, state.call).offer > NO_OFFER for rank in range(state.size)):
            return PAUSED
        state.offer[:] = NO_OFFER
        return None

    def _until_posted(self, rank: int, flag: int) -> int | None:
        if (status := self._meet()) is not None:
            return status
        found = self.header(rank, self.state.call)[FLAG]
        self.fence()
        return None if max(found, ~found) >= flag else FAILED if found < 0 else WAITING

    def _reserve(self, table: Table) -> int | None:
        state = self.state
        buffer, status = (state.call + state.segment) % BUFFERS, None
        if state.segment >= BUFFERS:
            flag = (state.segment - BUFFERS + 1) * table.posts
            status = next(filter(None, (self._until_posted(rank, flag) for rank in range(state.size))), None)
        elif state.met <= state.used[buffer] < state.call:  # who has entered a call is done with all earlier ones
            status = self._until_all_retired(state.used[buffer])
            if status == WAITING:  # a rank that has left this call, too, may retire nothing
                status = self._meet()
        if status is None:
            state.used[buffer] = state.call
        return status

    def _leave(self) -> int:
        state = self.state
        if state.met == state.call:
            self.retire(state.call)
        else:
            if not state.entered:
                self._post(0)
            self.fence()
            found = self.settle(state.call)
            if found == MISSING and self.compare(state.call) >= ODD:
                found = ODD
            if found >= ODD:
                return DIFFERS if found == ALL_BUT_ODD else WAITING
        self._next_call()
        return DONE

    def give_up(self) -> None:
        """End the call in its midst. One that this rank has not entered does not count."""
        state = self.state
        if state.entered:
            self._post(~self.header(state.rank, state.call)[FLAG])
        self._next_call()

    def _next_call(self) -> None:
        state = self.state
        state.call, state.entered, state.row, state.segment = state.call + state.entered, False, 0, 0
        state.offer[:] = NO_OFFER

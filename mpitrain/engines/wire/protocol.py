"""The protocol by which ranks run tables of messages, and the interpreter that defines `kernels/native/wire.c`.

The calls of a channel run one after the other. A table has *strands*, which take turns: each goes on until it must
wait. Strand 0 greets. The others run the table's body: with k of them, strand 1 takes the segments 0, k, 2k ...

    SEND, RECV               post a message with the segment's share of a chunk, in place
    SEND_FRAME, RECV_FRAME   post a frame: a stamp, and `value` bytes behind it
    AWAIT                    wait for the first `value` messages that the strand has posted; 0: for all
    AFTER                    wait until strand 0 is past row `value`
    RESERVE, POST, WAIT      take the next shared buffer; show the node a flag; wait for that of rank `peer` of the node

A *stamp* has the *chain*, a hash of the signatures of all calls up to this one, and the type of the elements. Of a
greeting the chain also counts the bytes that follow it, the row's `weight`.

Invariants:

1. No data are used, and no message is received outside a frame, before the stamp of their sender was found equal. So
   ranks that differ in this call, or in an earlier one, exchange no data.
2. A frame is received with room for the longest one. So a frame of another call is never cut off.
3. Each strand has two tags, for frames and for other messages. Within a tag, MPI keeps the order.
4. A rank writes to the shared buffer of a strand's turn t only once all ranks of its node have begun turn t - 1. Its
   flag holds the turn and the step, and only grows. The buffer's stamp is written before the flag.
"""

import ctypes
import os
import time
from collections.abc import Callable, Sequence
from struct import Struct
from typing import NamedTuple

import numpy as np

from mpitrain.engines.executor.channel import ANNOUNCED, BUFFERS, SITE_BYTES, Run, State
from mpitrain.engines.executor.rows import (
    AFTER,
    AWAIT,
    DIFFERS,
    DONE,
    LINE,
    LOOP,
    POST,
    RECV,
    RECV_FRAME,
    RESERVE,
    SEND_FRAME,
    UNKNOWN,
    WAIT,
    WAITING,
    Operand,
    Row,
    Table,
)
from mpitrain.engines.wire.transport import Request, Transport

MOST_STRANDS = 8
"""The most strands that run a table's body."""

STEP_BITS = 24
"""The bits of a flag that count steps."""

ENDED = (1 << 31) - 1
"""The row of a strand that has no segment left."""

STAMP = Struct("2q")
STAMP_BYTES = STAMP.size

REQUEST = Struct("4q")
"""What compiled code keeps of a message under way: its handle, whether it is received, its frame, and the chain."""

REQUEST_BYTES = REQUEST.size

SHOWN_BYTES = 2 * LINE
"""What a rank shows its node of one strand: the flag, and the stamp of each buffer."""

RECORD = Struct("4q")
"""How a call begins in the history: its number, the chain, and the lengths of the text and the site that follow."""

_MIXER = 0x9E3779B97F4A7C15


class Strand(ctypes.Structure):
    """How far one strand has come: its place in the table, its count of messages, and its turn in shared memory."""

    _fields_ = tuple((name, ctypes.c_int64) for name in ("row", "segment", "posted", "done", "turn"))


class WireState(State):
    """A channel by messages: `Wire` in wire.h.

    The history has the last `depth` calls, in slots of `slot_bytes`. In a region, flags begin at `slots`. A call takes
    `next_staging` as its staging memory. A `fault` is why the strand `stopped`, with the library's code as `error`.
    """

    _fields_ = (
        *(
            (name, ctypes.c_int64)
            for name in ("send", "receive", "test", "probe", "comm", "byte", "tag", "frame_bytes")
        ),
        *((name, ctypes.c_int64) for name in ("history", "staging", "next_staging", "staged", "chain")),
        *((name, ctypes.c_int64) for name in ("stopped", "fault", "error")),
        ("strands", Strand * (1 + MOST_STRANDS)),
    )


class Posted(NamedTuple):
    """A message under way. If it brings a `frame`, that must have the `chain`."""

    request: Request
    receives: bool
    frame: np.ndarray | None = None
    chain: int = 0


def shown(state: WireState, region: np.ndarray, strand: int) -> np.ndarray:
    """Return the words that the owner of a region shows of a strand."""
    return region[state.slots + strand * SHOWN_BYTES :][:SHOWN_BYTES].view(np.int64)


def _wrapped(number: int) -> int:
    return ctypes.c_int64(number).value


class Interpreter:
    """Runs the rows of a table that exchange, and returns UNKNOWN at each that works on data.

    `bytes_of(run, operand, segment)` returns an operand's memory in the strand `state.stopped`.
    """

    def __init__(
        self, state: WireState, transport: Transport, history: np.ndarray, regions: Sequence[np.ndarray],
        fence: Callable[[], object], bytes_of: Callable[[Run, Operand, int], np.ndarray],
    ):  # fmt: skip
        self.state, self._transport, self._history = state, transport, history
        self._regions, self._fence, self._bytes_of = regions, fence, bytes_of
        self.posted: list[list[Posted]] = [[] for _ in state.strands]
        self._element = 0
        self._moved = False

    def execute(self, patience: int, run: Run) -> int:
        """Go on with the call until it is done, needs something, or no strand has moved for `patience` ns."""
        state, deadline = self.state, None
        if not state.entered:
            self._enter(run)
        while True:
            self._moved, status = False, DONE
            for number in range(1 + run.table.strands):
                status = max(status, self._run_strand(run, number))
                if status > WAITING:
                    return status
            if status == DONE:
                state.call, state.entered = state.call + 1, False
                return DONE
            deadline = None if self._moved else deadline or time.monotonic_ns() + patience
            if deadline is not None:
                if time.monotonic_ns() >= deadline:
                    return WAITING
                os.sched_yield()

    def _enter(self, run: Run) -> None:
        state, table, site = self.state, run.table, run.site[-SITE_BYTES:]
        signature, self._element, _, length = ANNOUNCED.unpack_from(run.announcement)
        state.chain = state.chain * _MIXER + signature + 1
        record = RECORD.pack(state.call, state.chain, length, len(site)) + run.announcement[ANNOUNCED.size :] + site
        self._history[state.call % state.depth * state.slot_bytes :].data[: len(record)] = record
        state.staging, state.staged = state.next_staging, table.staged
        for number in range(1 + table.strands):
            state.strands[number].row = table.body if number else 0
            state.strands[number].segment = max(number - 1, 0)
        state.entered = True

    def _run_strand(self, run: Run, number: int) -> int:
        """Run a strand until it must wait, or to the end of its segment."""
        table: Table = run.table
        strand, self.state.stopped = self.state.strands[number], number
        if strand.row == ENDED:
            return DONE
        while (row := table.rows[strand.row]).does != LOOP:
            if (status := self._do(run, number, row)) is not None:
                return status
            strand.row += 1
            self._moved = True
        strand.segment += table.strands
        strand.row = table.body if strand.segment * table.step < row.value else ENDED
        self._moved = True
        return DONE if strand.row == ENDED else WAITING

    def _do(self, run: Run, number: int, row: Row) -> int | None:
        """Return None if the row is done, else why not."""
        if row.does <= RECV_FRAME:
            self._post_message(run, number, row)
        elif row.does == AWAIT:
            return self._await(number, row.value)
        elif row.does == AFTER:
            return None if self.state.strands[0].row > row.value else WAITING
        elif row.does == RESERVE:
            return self._reserve(number)
        elif row.does == POST:
            self._post_flag(number, row.value)
        elif row.does == WAIT:
            return self._until_posted(number, row)
        else:
            return UNKNOWN
        return None

    def _post_message(self, run: Run, number: int, row: Row) -> None:
        state, segment = self.state, self.state.strands[number].segment
        receives, framed = row.does in (RECV, RECV_FRAME), row.does >= SEND_FRAME
        nbytes = min(row.value - segment * run.table.step, run.table.step)
        if framed:
            nbytes = STAMP_BYTES + (state.frame_bytes if receives and number else row.value)
        if nbytes <= 0:
            return
        operand = row.target if receives else row.left
        assert operand is not None
        data, chain = self._bytes_of(run, operand, segment)[:nbytes], _wrapped(state.chain + int(row.weight))
        if framed and not receives:
            STAMP.pack_into(data.data, 0, chain, self._element)
        post = self._transport.receive if receives else self._transport.send
        request = post(data, row.peer, state.tag + 2 * number + framed)
        self.posted[number].append(Posted(request, receives, data if framed and receives else None, chain))

    def _await(self, number: int, count: int) -> int | None:
        strand, posted = self.state.strands[number], self.posted[number]
        while strand.done < (count or len(posted)):
            request, _, frame, chain = posted[strand.done]
            if not request.Test():
                return WAITING
            strand.done += 1
            if frame is not None and self._differs(STAMP.unpack_from(frame.data), chain):
                return DIFFERS
        if not count:
            posted.clear()
            strand.done = 0
        return None

    def _differs(self, stamp: Sequence[int], chain: int) -> bool:
        return stamp[0] != chain or len({stamp[1], self._element} - {0}) > 1

    def _has_posted(self, rank: int, number: int, flag: int) -> bool:
        found = shown(self.state, self._regions[rank], number)[0]
        self._fence()
        return bool(found >= flag)

    def _stamp(self, rank: int, number: int) -> np.ndarray:
        """Return the stamp of the buffer that a rank of the node has in a strand's current turn."""
        words = shown(self.state, self._regions[rank], number)
        return words[1 + 2 * (self.state.strands[number].turn % BUFFERS) :][:2]

    def _post_flag(self, number: int, step: int) -> None:
        self._fence()
        shown(self.state, self._regions[self.state.rank], number)[0] = (
            self.state.strands[number].turn << STEP_BITS | step
        )

    def _reserve(self, number: int) -> int | None:
        state, strand = self.state, self.state.strands[number]
        if not all(self._has_posted(rank, number, strand.turn << STEP_BITS) for rank in range(state.size)):
            return WAITING
        strand.turn += 1
        self._stamp(state.rank, number)[:] = state.chain, self._element
        self._post_flag(number, 0)
        return None

    def _until_posted(self, number: int, row: Row) -> int | None:
        if not self._has_posted(row.peer, number, self.state.strands[number].turn << STEP_BITS | row.value):
            return WAITING
        return DIFFERS if self._differs(self._stamp(row.peer, number).tolist(), self.state.chain) else None

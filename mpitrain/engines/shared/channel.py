"""A channel: the calls of some ranks, run one after the other by the executor, and all that the executor leaves to
Python: long waits, reductions that it does not know, and errors."""

import ctypes
import threading
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from mpitrain import native
from mpitrain.collectives.steps import RIGHT
from mpitrain.engines.buffers import address
from mpitrain.engines.cache import Outcome, Shortcut
from mpitrain.engines.reductions import Op, combining, divide, mix, scale
from mpitrain.engines.shared import protocol
from mpitrain.engines.shared.arena import transfer
from mpitrain.engines.shared.protocol import (
    ALL_BUT_ODD,
    ANNOUNCED,
    BUFFERS,
    CALL,
    FLAG,
    LINE,
    NO_OFFER,
    Interpreter,
    Layout,
    Memory,
    Offer,
    Operand,
    State,
    Table,
    text_bytes,
)
from mpitrain.engines.watch.recorder import Note
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.errors import CollectiveFailed

SPINS = 300
"""How often a rank with a core of its own looks at a flag before it starts to yield that core: some 10 us."""

LEFT, FAILED = 1, 2
"""How a rank has left a channel."""


def announcement_of(called: Signature, size: int) -> bytes:
    """Return what a rank writes when it enters this call: the words that are compared, and the call in words."""
    text = (replace(called, site=None) if called.site else called).encoded(text_bytes(size))
    return ANNOUNCED.pack(called.number, called.element_number, called.balance, len(text)) + text


@dataclass(slots=True, eq=False)
class Run:
    """One call on its way through a channel. `input` and `output` are contiguous arrays, or None.

    `choose` gives it another table where its first one pauses; `peers` are then all ranks' inputs and outputs, if it
    works in them. It waits until it is `ready`. Unless it is `watched`, nobody asks for its `error`.
    """

    table: Table
    announcement: bytes
    site: bytes
    input: np.ndarray | None = None
    output: np.ndarray | None = None
    reduction: tuple[np.dtype, Op | None] = (np.dtype(np.uint8), None)
    offer: Offer = NO_OFFER
    choose: Callable[["Run"], None] | None = None
    peers: Sequence[np.ndarray] = ()
    addresses: bytes = b""
    ready: bool = True
    watched: bool = True
    number: int = 0
    done: bool = False
    error: BaseException | None = None


class Channel:
    """This rank's end of a channel; `regions` are every rank's, with their first words and headers zero.

    `processes` are the ranks' process numbers. `errors` are those of earlier calls, found after they returned.
    """

    def __init__(
        self, rank: int, regions: Sequence[np.ndarray], layout: Layout, crowded: bool, fence: Callable[[], object],
        mismatch: Mismatch, processes: Sequence[int],
    ):  # fmt: skip
        self.rank, self.layout, self._mismatch = rank, layout, mismatch
        self.queue: list[Run] = []
        self.errors: list[BaseException] = []
        self._lock = threading.RLock()
        self._addresses = array("q", [*map(address, regions), *processes])
        kernels = native.kernel_path().kernels
        self.state = State(rank, len(regions), *layout, 0 if crowded else SPINS, kernels.arithmetic if kernels else 0)
        self.state.regions, self.state.call = self._addresses.buffer_info()[0], 1
        self.interpreter = Interpreter(self.state, layout, regions, fence)
        self._compiled = native.bound("execute", ctypes.addressof(self.state))
        self.is_settled = native.bound("is_settled", ctypes.addressof(self.state), self.queue) or self._is_settled
        self._left = [region[2 * LINE :][: len(regions)] for region in regions]
        self._given_up: list[Any] = []  # arrays that other ranks may still work in

    def advance(self, run: Run, patience: int) -> bool:
        """Move on the queue up to this run; return True if it is done. No wait lasts longer than `patience` ns."""
        with self._lock:
            while not run.done and (first := self.queue[0]).ready and self._proceed(first, patience):
                first.done = True
                del self.queue[0]
                if first.error is not None and not first.watched:
                    self.errors.append(first.error)
            return run.done

    def shortcut(
        self, run: Run, note: Note, patience: int, resume: Callable[..., None], outcome: Outcome, arena: Any = None
    ) -> Shortcut:
        """Return how compiled code makes calls like this run by itself."""
        return Shortcut(
            channel=ctypes.addressof(self.state), queue=self.queue, errors=self.errors, note=note.address,
            table=run.table.packed, announcement=run.announcement, addresses=run.addresses, patience=patience,
            resume=resume, arena=arena, **outcome._asdict(),
        )  # fmt: skip

    def give_up(self, run: Run) -> None:
        """Take a run out of the queue. If it has begun, the ranks that wait for it fail."""
        with self._lock:
            if run in self.queue:
                self.queue.remove(run)
                self._break_off(run)

    def _break_off(self, run: Run) -> None:
        if run.number == self.state.call:
            self._given_up += () if run.table.in_slot else (run.input, run.output)
            self.interpreter.give_up()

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
                arrays = [0 if each is None else address(each) for each in (run.input, run.output)]
                status = self.interpreter.execute(patience, run.table, run.announcement, run.site, arrays)
            else:
                status = self._compiled(
                    patience, run.table.packed, run.announcement, run.site, run.input, run.output, run.addresses
                )
            if status == protocol.DONE:
                break
            if status == protocol.WAITING and not self._deserters():
                return False
            try:
                self._handle(status, run)
            except BaseException as error:
                run.error = error
                self._break_off(run)
        return True

    def _handle(self, status: int, run: Run) -> None:
        state, interpreter = self.state, self.interpreter
        if status == protocol.UNKNOWN:
            self._act(run)
            state.row += 1
        elif status == protocol.PAUSED:
            assert run.choose is not None
            run.choose(run)
            state.row = 0
        elif status == protocol.DIFFERS:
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
            while self.interpreter.settle(call) == ALL_BUT_ODD:
                self.errors.append(self._retire_odd_call())
            return self.interpreter.retired >= call

    def _is_settled(self) -> bool:
        """Return True if nothing is queued, and all ranks have made the same calls as this one."""
        return not self.queue and self.interpreter.settle(self.state.call - 1) == protocol.EQUAL

    def raise_earlier(self) -> None:
        """Raise the error of an earlier call, if one has been found since."""
        if self.errors:
            raise self.errors.pop(0)

    def _act(self, run: Run) -> None:
        """Do the current row, which works on data, by NumPy."""
        state, table, (dtype, op) = self.state, run.table, run.reduction
        row, skipped = table.rows[state.row], state.segment * table.step
        nbytes = min(row.value - skipped, table.step)
        if nbytes <= 0:
            return

        def view(operand: Operand | None) -> Any:
            if operand is None:
                return None
            rank, memory, at = operand
            if memory is Memory.STAGING:
                whole, turn = self.interpreter.regions[rank], (state.call + state.segment) % BUFFERS
                buffer = self.layout.buffers + turn * self.layout.buffer_bytes
                at += self.layout.slot(state.call) + table.in_slot if table.in_slot else buffer
            else:
                own: Any = run.input if memory is Memory.INPUT else run.output
                whole = own if rank == self.rank else run.peers[2 * rank + (memory is Memory.OUTPUT)]
                whole, at = whole.reshape(-1).view(np.uint8), at + skipped
            return whole[at : at + nbytes].view(np.uint8 if row.does <= protocol.STREAM else dtype)

        if row.does == protocol.TRANSFER:
            assert row.left is not None and row.target is not None
            pushes = row.left.rank == self.rank
            near, (peer, memory, at) = (row.left, row.target) if pushes else (row.target, row.left)
            at += self.interpreter.details(peer, state.call).arrays[memory is Memory.OUTPUT] + skipped
            try:
                transfer(self._addresses[state.size + peer], at, view(near), pushes)
            except OSError as error:
                raise CollectiveFailed(f"rank {peer} has died, or its array cannot be reached: {error}") from None
            return
        target, also, left, right = map(view, (row.target, row.also, row.left, row.right))
        if right is not None and address(right) == address(target):
            right = right.copy()
        if address(target) != address(left):
            target[...] = left
        if row.does == protocol.COMBINE:
            assert op is not None
            combining(op, target, right, RIGHT)()
        elif row.does == protocol.MIX:
            mix(target, right, row.weight)
        elif row.does == protocol.SCALE:
            scale(target, target, row.weight)
        elif row.does == protocol.DIVIDE:
            divide(target, int(row.weight))
        if also is not None:
            also[...] = target

    def leave(self, failed: bool = False) -> bool:
        """Tell the others that this rank touches their regions no more; return whether all have said so to us.

        If it has `failed`, so do their later calls.
        """
        own = self._left[self.rank]
        if not own[self.rank]:  # only once: after that, their memory may serve something else
            self.interpreter.fence()
            for marks in self._left:
                marks[self.rank] = FAILED if failed else LEFT
        return bool(own.all())

    def _deserters(self) -> list[int]:
        """Return the ranks that have failed and left without entering the current call."""
        call, marks = self.state.call, self._left[self.rank].tobytes()
        if FAILED not in marks:
            return []
        self.interpreter.fence()
        return [r for r, mark in enumerate(marks) if mark == FAILED and self.interpreter.header(r, call)[CALL] < call]

"""A channel: the calls of some ranks, which an executor runs one after the other, in the same order on all ranks."""

import ctypes
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from struct import Struct
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base import native
from mpitrain.collectives.steps import RIGHT
from mpitrain.engines.buffers import address
from mpitrain.engines.cache import Outcome, Shortcut
from mpitrain.engines.executor.rows import COMBINE, DIVIDE, LINE, MIX, SCALE, STREAM, Memory, Operand, Row, Table
from mpitrain.engines.formulas import Formulas, pack
from mpitrain.engines.reductions import Op, combining, divide, mix, scale
from mpitrain.engines.watch.recorder import Note
from mpitrain.engines.watch.signature import Signature

BUFFERS = 2
"""The staging buffers in shared memory that a rank uses in turn."""

LEFT, GAVE_UP = 1, 2
"""How a rank has left a channel."""

SPINS = 300
"""How often a rank with a core of its own looks at a flag before it starts to yield that core: some 10 us."""


SITE_BYTES = 256


ANNOUNCED = Struct("4q")
"""How an announcement begins: signature, element, balance, and the length of the text that follows."""


Offer = tuple[int, int]
"""Positions of a rank's input and output in the arena, or another proposal that holds if all ranks make one."""


NO_OFFER: Offer = (0, 0)


class Offering(NamedTuple):
    """What compiled code needs to let the ranks work in each other's arrays.

    `ranges` are `arena.RANGES`. `table` is the packed table in place; it is empty until a call has needed it. An
    alltoall with counts has none, but formulas that make its ordinary table `by_counts` of all ranks.
    """

    ranges: list[tuple[int, int, int]]
    table: bytearray
    by_counts: Formulas | None = None


def text_bytes(size: int) -> int:
    """Return the most bytes of a call in words: it may list two counts for each rank."""
    return 1024 + 44 * size


def announcement_of(called: Signature, size: int) -> bytes:
    """Return what a rank writes when it enters this call: the words that are compared, and the call in words."""
    text = (replace(called, site=None) if called.site else called).words(text_bytes(size))
    return pack([called.number, called.element_number, called.balance, 8 * len(text), *text])


class State(ctypes.Structure):
    """A channel as one rank sees it: `Channel` in executor.h. `rank` and `size` count the ranks that share memory.

    It is at `row` and `segment` of `call`, and last `met` the others in that call. All ranks are known to have retired
    `all_retired`. `used` are the calls that last took each buffer. If all ranks make an `offer`, compiled code runs the
    table `in_place`, and finds their arrays by so many `mapped` `mappings`. A channel `by_messages` has more fields.
    """

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("rank", "size", "depth", "slots", "slot_bytes", "details", "buffers")),
        *((name, ctypes.c_int64) for name in ("buffer_bytes", "spins", "arithmetic", "regions", "by_messages")),
        *((name, ctypes.c_int64) for name in ("call", "entered", "met", "all_retired", "row", "segment")),
        ("used", ctypes.c_int64 * BUFFERS),
        ("offer", ctypes.c_int64 * 2),
        *((name, ctypes.c_int64) for name in ("in_place", "mappings", "mapped")),
    )


@dataclass(slots=True, eq=False)
class Run:
    """One call on its way through a channel. `input` and `output` are contiguous arrays, or None.

    `choose` gives it its final table: on one node where the first one pauses, by messages once it has its `number`.
    With an `offering` it offers its arrays if they are in the arena. `peers` begin at all ranks' inputs and outputs, if
    it works in them. Unless it is `watched`, nobody asks for its `error`.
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
    offering: Offering | None = None
    watched: bool = True
    number: int = 0
    done: bool = False
    error: BaseException | None = None


class Channel:
    """This rank's end of a channel. `regions` are the shared memory of each rank of the node, if it has any.

    `errors` are those of earlier calls, found after they returned. A subclass says how a run proceeds.
    """

    def __init__(self, state: State, regions: Sequence[np.ndarray], crowded: bool, fence: Callable[[], object]):
        self.state, self.regions, self.fence = state, regions, fence
        self.queue: list[Run] = []
        self.errors: list[BaseException] = []
        self._lock = threading.RLock()
        self._left = [region[2 * LINE :][: len(regions)] for region in regions]
        self._given_up: list[Any] = []  # arrays that other ranks, or the MPI library, may still work in
        self._compiled = native.bound("execute", ctypes.addressof(state))
        kernels = native.kernel_path().kernels
        state.spins, state.arithmetic = 0 if crowded else SPINS, kernels.arithmetic if kernels else 0
        state.size, state.call = len(regions), 1

    @property
    def is_compiled(self) -> bool:
        """Return True if compiled code runs the tables."""
        return self._compiled is not None

    def advance(self, run: Run, patience: int) -> bool:
        """Move on the queue up to this run; return True if it is done. No wait lasts longer than `patience` ns."""
        with self._lock:
            self._claim(run)
            while not run.done and self._proceed(first := self.queue[0], patience):
                first.done = True
                del self.queue[0]
                if first.error is not None and not first.watched:
                    self.errors.append(first.error)
            return run.done

    def shortcut(
        self, run: Run, note: Note, patience: int, resume: Callable[..., Any], outcome: Outcome
    ) -> Shortcut | None:
        """Return how compiled code makes calls like this run by itself; None if it cannot."""
        if self._compiled is None:
            return None
        return Shortcut(
            channel=ctypes.addressof(self.state), queue=self.queue, errors=self.errors, note=note.address,
            table=run.table.packed, announcement=run.announcement, addresses=run.addresses, patience=patience,
            given_up=self._given_up, resume=resume, offering=run.offering, **outcome._asdict(),
        )  # fmt: skip

    def give_up(self, run: Run) -> None:
        """Take a run out of the queue. If it has begun, the ranks that wait for it fail."""
        with self._lock:
            if run in self.queue:
                self.queue.remove(run)
                self._break_off(run)

    def raise_earlier(self) -> None:
        """Raise the error of an earlier call, if one has been found since."""
        if self.errors:
            raise self.errors.pop(0)

    def leave(self, failed: bool = False) -> bool:
        """Tell the others that this rank touches their regions no more; return whether all have said so to us.

        If it has `failed`, so do their later calls.
        """
        if not self._left:
            return True
        own = self._left[self.state.rank]
        if not own[self.state.rank]:  # only once: after that, their memory may serve something else
            self.fence()
            for marks in self._left:
                marks[self.state.rank] = GAVE_UP if failed else LEFT
        return bool(own.all())

    def _claim(self, run: Run) -> None:
        """Make sure that nothing else moves the queue on up to this run."""

    def _proceed(self, run: Run, patience: int) -> bool:
        """Move the first run of the queue on. Return True if it has ended, with its result or with an error."""
        raise NotImplementedError

    def _break_off(self, run: Run) -> None:
        """End a run in its midst, if it has begun."""
        raise NotImplementedError

    def _staging(self, table: Table, rank: int) -> np.ndarray:
        """Return the bytes from which the offsets of a staged operand of the current row count."""
        raise NotImplementedError

    def _act(self, run: Run, row: Row, segment: int) -> None:
        """Do a row that works on data, by NumPy."""
        table, (dtype, op) = run.table, run.reduction
        nbytes = min(row.value - segment * table.step, table.step)
        if nbytes <= 0:
            return
        kind = np.uint8 if row.does <= STREAM else dtype
        target, also, left, right = (
            None if operand is None else self._bytes_of(run, operand, segment)[:nbytes].view(kind)
            for operand in (row.target, row.also, row.left, row.right)
        )
        assert target is not None and left is not None
        if right is not None and address(right) == address(target):
            right = right.copy()
        if address(target) != address(left):
            target[...] = left
        if row.does == COMBINE:
            assert op is not None and right is not None
            combining(op, target, right, RIGHT)()
        elif row.does == MIX:
            assert right is not None
            mix(target, right, row.weight)
        elif row.does == SCALE:
            scale(target, target, row.weight)
        elif row.does == DIVIDE:
            divide(target, int(row.weight))
        if also is not None:
            also[...] = target

    def _bytes_of(self, run: Run, operand: Operand, segment: int) -> np.ndarray:
        """Return the memory from an operand on, in one segment."""
        rank, memory, at = operand
        if memory is Memory.STAGING:
            return self._staging(run.table, rank)[at:]
        own: Any = run.input if memory is Memory.INPUT else run.output
        whole = run.peers[2 * rank + (memory is Memory.OUTPUT)] if run.peers and rank != self.state.rank else own
        return whole.reshape(-1).view(np.uint8)[at + segment * run.table.step :]

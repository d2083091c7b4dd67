"""Through the host: arrays of a device come down to pinned memory, a host world's plan runs there, and up they go.

Data whose elements each go their own way (allreduce, reduce, bcast) are cut into pieces. While one piece travels, the
next comes down and the last goes up:

    down      | 0 | 1 | 2 |
    travels       | 0   | 1   | 2   |
    up                  | 0 |   | 1 | | 2 |

Pieces set out in the order in which their works began, which is alike on all ranks. The host must see them off: it does
so while somebody waits, and whenever the program says `move_on`.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np

from mpitrain.collectives.algorithm import KINDS
from mpitrain.engines.call import Call
from mpitrain.engines.devices.messages import pinned_like
from mpitrain.engines.devices.streams import DeviceQueue, Mark, StreamWork, stream_works
from mpitrain.engines.plan import EnginePlan
from mpitrain.engines.progress import LAYERS, Observer, Progress
from mpitrain.engines.scheduled_world import ScheduledWorld
from mpitrain.tuning import Choice
from mpitrain.world import AlgorithmLike, Array, Operation, Plan, Work, World

IN_FLIGHT = 2
"""Pieces that travel at one time: the network need not wait until the host has seen off the next."""


class Stand(NamedTuple):
    """Memory of the device, and the pinned memory of the host that stands for it; of one type and length."""

    device: Array
    host: np.ndarray

    def part(self, part: slice) -> "Stand":
        return Stand(self.device[part], self.host[part])


def pinned(queue: DeviceQueue, array: Array) -> Stand:
    """New memory for a flat array."""
    return Stand(array, pinned_like(queue.xp, array))


class Piece(NamedTuple):
    """What comes down, the host's plan, and what goes up."""

    down: Stand
    plan: Plan
    up: Stand


def goes_down(call: Call, given: Stand) -> Stand:
    """What the host must know of this rank's data."""
    if call.collective == "bcast" and call.rank != call.root:
        return given.part(slice(0))
    return given.part(_own(call)) if call.collective == "allgather" else given


def goes_up(call: Call, received: Stand) -> Stand:
    """What the device must learn."""
    if (call.collective == "bcast" and call.rank == call.root) or call.result is None:
        return received.part(slice(0))
    return received.part(_own(call)) if call.collective == "reduce_scatter" else received


def _own(call: Call) -> slice:
    start = sum(call.counts[: call.rank])
    return slice(start, start + call.counts[call.rank])


class PinnedPlan(EnginePlan):
    """Pieces on their way down, among the ranks, and up."""

    def __init__(
        self, queue: DeviceQueue, rising: Any, pieces: Sequence[Piece], operation: Operation, why: str, result: Any
    ):
        """`rising` is the stream in which pieces go up; they come down in the queue's."""
        super().__init__(queue.progress, operation, why, result)
        self.queue, self.rising, self.pieces = queue, rising, pieces

    def begin(self) -> "PinnedWork":
        self.check_may_start()
        self.progress.works.move_on()
        self.work = PinnedWork(self)
        return self.work

    def free(self) -> None:
        self.check_idle("it is freed")
        if self.work is not None:
            self.work.settle()  # the pinned memory is the stream's until then
        for piece in self.pieces:
            piece.plan.free()
        self.pieces, self.freed = (), True


class PinnedWork(StreamWork):
    """Under way: pieces that wait to set out, and those that travel."""

    def __init__(self, plan: PinnedPlan):
        self._pieces, self._rising = plan.pieces, plan.rising
        self.waiting = deque[tuple[Piece, Mark]]()
        self._travelling = deque[tuple[Piece, Work]]()
        super().__init__(plan, plan.queue)

    def begin(self) -> None:
        queue = self.queue
        queue.follow_caller()
        self.first = queue.mark()
        for piece in self._pieces:
            if piece.down.host.size:
                piece.down.device.get(stream=queue.stream, out=piece.down.host, blocking=False)
            self.waiting.append((piece, queue.mark()))
        self._see_off()

    def move_on(self) -> None:
        self.queue.device.use()
        if self.last is None and not self.done:
            self.guarded(self._see_off)
        super().move_on()

    def wait_and_move(self) -> None:
        self.guarded(self._wait)

    def _wait(self) -> None:
        """For what must come first."""
        turn = self._whose_turn()
        if self.waiting and turn is not self:
            turn.wait_until(lambda: not turn.waiting or turn.done)
        elif self.waiting and len(self._travelling) < IN_FLIGHT:
            self.waiting[0][1].synchronize()
        else:
            self._travelling[0][1].wait()
        self._see_off()

    def _see_off(self) -> None:
        """Whatever can set out, or go up."""
        while self.waiting and len(self._travelling) < IN_FLIGHT and self._whose_turn() is self:
            piece, down = self.waiting[0]
            if not down.done:
                break
            self.waiting.popleft()
            self._travelling.append((piece, piece.plan.start()))
        for _ in range(len(self._travelling)):
            piece, work = self._travelling.popleft()
            if not work.test():
                self._travelling.append((piece, work))  # once round: their order remains
            elif piece.up.host.size:
                piece.up.device.set(piece.up.host, stream=self._rising)
        if not self.waiting and not self._travelling and self.last is None:
            self.last = self.queue.clock.mark(self._rising)

    def _whose_turn(self) -> "PinnedWork":
        """The earliest work that has pieces left to set out, alike on all ranks."""
        works = (w for w in self.progress.under_way if isinstance(w, PinnedWork) and w.progress is self.progress)
        return next((work for work in works if work.waiting), self)


# Ranks whose devices know nothing of each other: what lies on them goes through the host (`pinned`).

STAGED = "staged"

PIECE = 4 << 20
"""Bytes. A copy of that length runs at full speed, and takes a part of what its travel among ranks does."""


class PinnedWorld(World):
    """The ranks of `host`, a world of its own, for arrays of their devices (`xp`). Collective to make and close."""

    engine = STAGED

    def __init__(self, host: ScheduledWorld, xp: ModuleType, piece_bytes: int | None = None):
        self.host, self.xp, self.piece_bytes = host, xp, piece_bytes or PIECE
        self.rank, self.size, self.tuning, self.engines = host.rank, host.size, host.tuning, host.engines
        self.progress = Progress(host.now, host.progress.works)
        self.progress.mode = LAYERS
        self.queue = DeviceQueue(xp, self.progress)
        self._rising = xp.cuda.Stream(non_blocking=True)
        self._plans = WeakSet[PinnedPlan]()  # a program may drop them
        self.closed = False

    def close(self) -> None:
        if not self.closed:
            self.settle()
            self.closed = True
            self.host.close()  # first, or the ranks would compare each `free`, and some may have dropped that plan
            for plan in list(self._plans):
                plan.free()

    def set_out(self) -> None:
        """Return once what was started needs the host no more."""
        for work in stream_works(self.progress):
            work.set_out()

    def settle(self) -> None:
        """Return once everything that was started is done, on the device too."""
        for work in stream_works(self.progress):
            work.settle()

    def observe(self, observer: Observer) -> Callable[[], None]:
        return self.progress.observe(observer)

    def move_on(self) -> None:
        self.progress.between_layers()
        self.host.move_on()

    def explain(self, collective: str, nbytes: int, once: bool = False) -> Choice:
        choice: Choice = self.host.explain(collective, min(nbytes, self.piece_bytes), once)
        return choice._replace(reason=f"{choice.reason}; {self._through(collective, nbytes)}")

    def _through(self, collective: str, nbytes: int) -> str:
        pieces = -(-nbytes // self.piece_bytes) if KINDS[collective].by_element and nbytes else 1
        return f"through pinned memory, in {pieces} piece{'s' if pieces > 1 else ''}"

    def _bound(
        self,
        collective: str,
        buffer: Array | None,
        algorithm: AlgorithmLike,
        *arguments: Any,
        kept: bool = False,
        started: bool = False,
        engine: str = "auto",
        **named: Any,
    ) -> PinnedPlan:
        if self.closed:
            raise ValueError("this world is closed: expected calls before close() only")
        call = Call(collective, self.rank, self.size, buffer, *arguments, **named)
        bind = partial(
            self.host._bound, collective, algorithm=algorithm, op=call.op, root=call.root,
            counts=call.given_counts, kept=kept, started=started, engine=engine,
        )  # fmt: skip
        given = pinned(self.queue, call.array)
        if not call.kind.in_place:
            room = pinned(self.queue, call.received)
            plan = bind(given.host, received=room.host, received_counts=call.exchanged and call.exchanged[1])
            pieces = [Piece(goes_down(call, given), plan, goes_up(call, room))]
        else:
            whole = call.array.size
            step = max(1, self.piece_bytes // call.dtype.itemsize) if call.kind.by_element else max(whole, 1)
            parts = [given.part(slice(start, start + step)) for start in range(0, max(whole, 1), step)]
            pieces = [Piece(goes_down(call, part), bind(part.host), goes_up(call, part)) for part in parts]
        first: Plan = pieces[0].plan
        operation = Operation(
            collective, first.algorithm, f"{STAGED}, {first.engine}", call.op.name if call.reduces else None,
            call.dtype.name, call.count, call.nbytes,
        )  # fmt: skip
        why = f"{first.why}; {self._through(collective, call.nbytes)}"
        made = PinnedPlan(self.queue, self._rising, pieces, operation, why, call.result)
        made.found = getattr(first, "found", None)
        if kept:
            self._plans.add(made)
        return made

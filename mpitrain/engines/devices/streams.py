"""Schedules on the memory of devices, each given to a stream of the device's as a whole.

For one rank this is all there is, since nothing travels; `nccl` and `cuda_aware` add messages.
"""

from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from types import ModuleType
from typing import Any

from mpitrain.analysis.price.quick import Links
from mpitrain.base.array import Array
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.engines.call import Call
from mpitrain.engines.execute import BoundStep, NoMessages
from mpitrain.engines.plan import EnginePlan, EngineWork
from mpitrain.engines.progress import LAYERS, Progress
from mpitrain.engines.reductions import OPS, Action, Arithmetic, Op
from mpitrain.engines.scheduled_world import ScheduledWorld
from mpitrain.errors import CollectiveFailed, ScheduleError
from mpitrain.interconnect.topology import Wire
from mpitrain.ops import reduce
from mpitrain.tuning import Choice
from mpitrain.world import Operation

# When a device reached a mark in one of its streams, in seconds on the world's clock.
#
# A mark is an event of the device's, whose time is known only relative to another's. One mark, the anchor, is waited
# for, the one of a few that took least; from then on nobody waits to learn a time. CUDA gives differences as float32
# milliseconds, so the anchor follows.

FRESH = 10.0
"""Seconds up to which a difference is known to a microsecond."""

TRIES = 5
"""Marks that are waited for: between one and the host's clock another process may run."""

Mark = Any

NOT_READY = 600
"""cudaErrorNotReady."""


def is_reached(xp: ModuleType, mark: Mark) -> bool:
    """Return whether the device has passed a mark. Raise CUDA's error if it has failed: `done` would never be true."""
    if mark.done:
        return True
    if xp.cuda.runtime.eventQuery(mark.ptr) == NOT_READY:
        return False
    mark.synchronize()
    return True


class DeviceClock:
    """`now` is the world's clock on the host."""

    def __init__(self, xp: ModuleType, stream: Any, now: Callable[[], float]):
        self._xp = xp
        tries = []
        for _ in range(TRIES):
            began, anchor = now(), self.mark(stream)
            anchor.synchronize()
            tries.append((now() - began, began, anchor))
        took, began, self._anchor = min(tries, key=itemgetter(0))
        self._anchored = began + took / 2

    def mark(self, stream: Any) -> Mark:
        """Here, in this stream."""
        event = self._xp.cuda.Event()
        event.record(stream)
        return event

    def time_of(self, mark: Mark) -> float:
        """Of a mark that was reached."""
        passed = self._xp.cuda.get_elapsed_time(self._anchor, mark) / 1e3
        time = self._anchored + passed
        if passed > FRESH:
            self._anchor, self._anchored = mark, time
        return time


# Works that a device does in its own streams, in order with the caller's: the host waits for none of them.
#
#     caller's stream    ... gradients ready | start           wait | use the sums ...
#                                            |                   ^
#     ours                                   v messages, sums ... |
#
# `start` makes our stream wait for what the caller's current stream has been given so far; `wait` makes the caller's
# stream, whichever is current then, wait for ours. A work is over when the device has done it, of which the host hears
# when it looks: then its record has its times, and observers hear of it.


class DeviceQueue:
    """A stream for all works of one world, one after the other: that one, or a new one.

    Any thread may move the works on, and a new thread has GPU 0. So each makes `device` its current one first.
    """

    def __init__(self, xp: ModuleType, progress: Progress, stream: Any = None):
        self.xp, self.progress, self.device = xp, progress, xp.cuda.Device()
        self.stream = xp.cuda.Stream(non_blocking=True) if stream is None else stream
        self.aborted = False
        self.clock = DeviceClock(xp, self.stream, progress.now)

    def mark(self) -> Mark:
        return self.clock.mark(self.stream)

    def follow_caller(self) -> None:
        """What our stream is given from now on comes after what the caller's current stream has been given."""
        self.stream.wait_event(self.clock.mark(self.xp.cuda.get_current_stream()))

    def caller_follows(self, mark: Mark) -> Mark:
        """The caller's current stream goes on once `mark` is reached; the mark of where it then stands."""
        stream = self.xp.cuda.get_current_stream()
        arrived = self.clock.mark(stream)
        stream.wait_event(mark)
        return arrived


class StreamWork(EngineWork):
    """Under way in streams of ours; `done` once nothing that the caller does can come before its end.

    A subclass begins it with `first` marked, and moves it on until `last` is.
    """

    peer: int | None = None  # of a message

    def __init__(self, plan: EnginePlan, queue: DeviceQueue):
        if queue.aborted:
            raise CollectiveFailed("the job ends, and NCCL was aborted: results since its last wait are wrong")
        self.queue = queue
        self.first: Mark | None = None
        self.last: Mark | None = None
        self._awaited: Mark | None = None
        self._over = False
        super().__init__(plan)  # from here on other threads may look at it
        self.guarded(self.begin)

    def begin(self) -> None:
        raise NotImplementedError

    def wait(self) -> Any:
        """Once everything is given to the device: from then on it is the caller's stream that waits."""
        with self.progress.lock:
            self.set_out()
            if not self.done:
                self._awaited = self.queue.caller_follows(self.last)
                self.done = True
        self._raise_error()
        return self.result

    def move_on(self) -> None:
        self.queue.device.use()
        if not self._over and self.last is not None and self.last.done:
            self.end()

    def is_running(self) -> bool:
        """Return whether the device has begun it, and has not ended it."""
        return self.first is not None and self.first.done and not (self.last is not None and self.last.done)

    def set_out(self) -> None:
        """Return once everything is given to the device."""
        self.wait_until(lambda: self.last is not None or self.done)

    def settle(self) -> None:
        """The host waits until the device has done it."""
        self.set_out()
        if not self._over and self.last is not None:
            self.last.synchronize()
            self.move_on()

    def end(self) -> None:
        """Its times are known; a work that failed has none."""
        self._over = True
        self._note.end(self._noted)
        clock, event = self.queue.clock, self.event
        if self.last is None:
            event.ended = self.progress.now()
        else:
            event.begun, event.ended = clock.time_of(self.first), clock.time_of(self.last)
            awaited = clock.time_of(self._awaited) if self._awaited is not None and self._awaited.done else None
            event.awaited = awaited if awaited is not None and awaited < event.ended else None
        try:
            self.progress.ended(self, event)
        finally:
            self.done = True


def stream_works(progress: Progress) -> list[StreamWork]:
    """What one world has under way on its device."""
    return [work for work in progress.under_way if isinstance(work, StreamWork) and work.progress is progress]


class DevicePlan(EnginePlan):
    """Steps that are given to the stream all at once. `run` returns when they are given, not when they are done.

    NCCL knows only addresses, so each work keeps the `buffers` until the device is done with them.
    """

    peer: int | None = None  # of a message

    def __init__(
        self, queue: DeviceQueue, steps: Sequence[BoundStep], buffers: Any, operation: Operation, why: str, result: Any
    ):
        super().__init__(queue.progress, operation, why, result)
        self.queue, self.steps, self.buffers = queue, steps, buffers

    def begin(self) -> "DeviceWork":
        self.check_may_start()
        self.progress.works.move_on()  # the host hears of what is over
        self.work = DeviceWork(self)
        return self.work

    def free(self) -> None:
        """Its memory may go at once: the pool lends it again to our stream only, where whatever comes, comes later."""
        self.check_idle("it is freed")
        self.steps, self.buffers, self.freed = (), (), True


class DeviceWork(StreamWork):
    def __init__(self, plan: DevicePlan):
        self._steps, self._buffers, self.peer = plan.steps, plan.buffers, plan.peer
        super().__init__(plan, plan.queue)

    def begin(self) -> None:
        queue = self.queue
        queue.follow_caller()
        self.first = queue.mark()
        with queue.stream:
            for before, messages, after in self._steps:
                for action in before:
                    action()
                if messages is not None:
                    messages.post()
                for action in after:
                    action()
        self.last = queue.mark()


# What a program does between its messages on data of a device: kernels, in whatever stream is the current one.


def combining_on_device(op: Op, own: Array, incoming: Array, side: object) -> Action:
    """Return the action own = own (op) incoming. `side` does not matter: what a device can do commutes."""
    name = "sum" if op.name == "mean" else op.name
    if op is not OPS.get(op.name):
        raise TypeError(f"op {op.name!r} on a device: expected one of {', '.join(OPS)}, which are kernels")
    reduce.check("reduce", own.dtype)
    return partial(reduce.combine, own, incoming, name)


# Which of our algorithms runs on devices: by their prices, since the host's tables say nothing of their links.

LINKS = Links(far=Wire(5e-6, 1 / 25e9), near=Wire(5e-6, 1 / 100e9), step=15e-6)
"""Taken, not measured: a step is the start of a group's kernel and of one of ours, and bytes of one node go by links
between its devices."""


DEVICE = "device"


class StreamWorld(ScheduledWorld):
    """The ranks of `host`, a world of its own, for arrays of their devices (`xp`). Collective to make and close."""

    engine = DEVICE

    def __init__(self, host: ScheduledWorld, xp: ModuleType, stream: Any = None):
        progress = Progress(host.now, host.progress.works)
        progress.mode, progress.tally = LAYERS, host.progress.tally  # its calls are counted and recorded as the host's
        super().__init__(NoMessages(progress))
        self.host, self.xp, self.queue = host, xp, DeviceQueue(xp, progress, stream)
        self.rank, self.size, self.tuning, self.engines = host.rank, host.size, host.tuning, (self.engine,)
        self.node_sizes = self.tuning.node_sizes
        self.check = host.check
        self.arithmetic = Arithmetic(xp.empty, combining_on_device, reduce.scale, reduce.mix, reduce.divide)

    def close(self) -> None:
        if not self.closed:
            self.settle()
            super().close()
            self.host.close()

    def set_out(self) -> None:
        """What was started needs the host no more."""

    def settle(self) -> None:
        """The host waits until the device has done everything that was started."""
        for work in stream_works(self.progress):
            work.settle()

    def _choose(self, collective: str, nbytes: int, engine: str = "auto", **call: bool) -> Choice:
        choice = self._cheapest(collective, nbytes, LINKS, **call)
        return choice._replace(runner_up=choice.runner_up.replace("mpi ", f"{self.engine} "))

    def _plan(self, call: Call, algorithm: Algorithm, operation: Operation, choice: Choice, kept: bool) -> DevicePlan:
        with self.queue.stream:  # whose memory the scratch is then, and remains
            steps = list(self._steps(call, algorithm, kept=True))
        return DevicePlan(self.queue, steps, call.buffers, operation, choice.reason, call.result)

    def _opaque(self, call: Call, operation: Operation, why: str) -> DevicePlan:
        raise ScheduleError(f"no library runs {call.collective} on a device of one rank: choose one of our algorithms")

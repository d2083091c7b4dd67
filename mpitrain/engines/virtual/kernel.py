"""The clock of a virtual world: one queue of events, and tasks that run until they must wait.

A task is a greenlet: ordinary code with a stack of its own, that hands over only where it waits. The *hub* takes the
earliest event, of those at one time the one that the seed prefers, and runs it; that may resume a task, which runs
until it waits again. Nothing else decides who runs, so that one seed gives one run. With PyTorch or JAX, a task is a
thread that behaves in the same way: see threads.py.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from heapq import heappop, heappush
from math import inf
from random import Random
from types import FrameType
from typing import Any

from greenlet import getcurrent, greenlet

from mpitrain.base.process.global_generators import BORROWED
from mpitrain.engines.virtual.stragglers import Pace
from mpitrain.engines.virtual.threads import LIBRARIES, TaskThread, is_library_announced, resume_in_shared_thread
from mpitrain.engines.watch.stacks import outwards
from mpitrain.interconnect import Number


class RankCrashed(BaseException):
    """Thrown into a rank's code when a fault ends it. No `except Exception` of the program's holds it up."""


class Task:
    """A flow of control of one rank, which stands still when its `pace` does."""

    __slots__ = ("_flow", "_function", "ending", "kernel", "looked", "missing", "pace", "rank", "requests", "told")

    def __init__(self, kernel: "Kernel", rank: int, pace: Pace, function: Callable[[], Any]):
        self.kernel, self.rank, self.pace = kernel, rank, pace
        self.missing = 0  # of what it waits for, so much is not there yet
        self.requests: Any = ()  # what it waits for
        self.looked: dict[
            Any, int
        ] = {}  # ranks at whose memory it has looked, and how often that had been written then
        self._function: Any = function
        self._flow: Any = None  # a greenlet or a thread, once it has begun
        self.ending: type[BaseException] | None = None  # what a fault has thrown into it, before its own end
        self.told = False  # of that, where it would have waited again

    @property
    def ended(self) -> bool:
        return self.ending is not None or (self._flow is not None and self._flow.dead)

    @property
    def stack(self) -> list[FrameType]:
        """Where it waits, the innermost frame first."""
        return list(outwards(self._flow.gr_frame if self._flow else None))

    def resume(self) -> None:
        """By the hub: run until it waits. A rank that stands still just now runs once it moves again."""
        kernel = self.kernel
        if self.ending is not None:
            return
        if self.pace.changes and (awake := self.pace.finish(kernel.now, 0)) > kernel.now:
            kernel.at(awake, self.resume)
            return
        if self._flow is None:
            self._flow = kernel.make_flow(self.rank, self._function)
            self._function = None  # what it holds is freed when it ends
        kernel.current, before = self, kernel.current
        if kernel.entering is not None:
            kernel.entering(self.rank)
        self._flow.switch()
        kernel.current = before

    def end(self, error: type[BaseException]) -> None:
        """By the hub: raise an error where it waits, and wherever it would wait from then on."""
        if self._flow is not None and self._flow.dead:
            return
        self.ending = error
        if self._flow:
            self.kernel.current, before = self, self.kernel.current
            if self.kernel.entering is not None:
                self.kernel.entering(self.rank)
            with suppress(error):
                self._flow.throw(error)
            self.kernel.current = before

    def refuse_wait(self) -> None:
        """Raise the error again by which a fault has ended this task. Only the task itself calls this."""
        if self.told:  # a program that goes on whatever is raised
            self.pause()
        self.told = True
        raise self.ending  # type: ignore[misc]

    def pause(self) -> None:
        """Give the hub the turn. Only the task itself calls this."""
        if type(self._flow) is TaskThread:
            self._flow.pause()
            return
        records = "torch._C" not in sys.modules or sys.modules["torch._C"].is_grad_enabled()
        self.kernel.hub.switch()
        if "torch._C" in sys.modules and len(self.kernel.on_greenlets) > 1:
            resume_in_shared_thread(sys.modules["torch._C"], records)


class Kernel:
    """The queue. `settle`, if set, is called once before time moves on, and may plan events that come earlier."""

    def __init__(self, seed: int):
        self.now: Number = 0
        self.events = 0
        self.on_greenlets: set[int] = set()  # the ranks that share the hub's thread
        self.moved: Callable[[int], None] = lambda thread: None  # called with the id of each thread that gets the turn
        self._expects_library: bool | None = None  # known once a task has waited
        self.current: Task | None = None
        self.settle: Callable[[], None] | None = None
        self.entering: Callable[[int], None] | None = None  # called with the rank whose task is about to run
        self.hoping: dict[Task, None] = {}  # tasks that want to hear when nobody can help them any more
        self.stopped: BaseException | None = None
        self.check_stream: Callable[[], None] | None = None  # is called before each wait, if ranks use a device
        self._tie = Random(f"ties {seed}").random
        self._queue: list[tuple[Any, ...]] = []
        self._number = 0
        self.hub = getcurrent()

    def at(self, time: Number, action: Callable[..., Any], *arguments: Any, order: Number = 0) -> None:
        """Run `action` at this time; of events at one time those of the lowest `order` first, then as the seed says."""
        if time == inf:
            return
        self._number += 1
        heappush(self._queue, (time, order, self._tie(), self._number, action, arguments))

    def run(self) -> None:
        """Until nothing is left to do, or `stop`."""
        queue = self._queue
        while self.stopped is None:
            if self.settle is not None and (not queue or queue[0][0] > self.now):
                settle, self.settle = self.settle, None
                settle()
                continue
            if not queue:
                if not self.hoping:
                    return
                task = next(iter(self.hoping))
                del self.hoping[task]
                self.at(self.now, task.resume)
                continue
            time, _, _, _, action, arguments = heappop(queue)
            self.now = time
            self.events += 1
            action(*arguments)
        raise self.stopped

    def stop(self, error: BaseException) -> None:
        """Nothing runs any more, and `run` raises this."""
        if self.stopped is None:
            self.stopped = error

    @property
    def task(self) -> Task:
        """The one that runs."""
        assert self.current is not None, "only a rank's own code may wait"
        return self.current

    def wait(self) -> None:
        """By a task: until somebody resumes it."""
        task = self.task
        if task.ending is not None:
            task.refuse_wait()
        if self.check_stream is not None:
            self.check_stream()
        if self._expects_library is None:
            self._expects_library = is_library_announced()
        lock: Any = BORROWED  # a rank holds it while it reads a data set, which may communicate
        held = lock._is_owned() and lock._release_save()
        try:
            task.pause()
        finally:
            if held:
                lock._acquire_restore(held)

    def make_flow(self, rank: int, function: Callable[[], Any]) -> Any:
        """Return the thread or the greenlet for a task of a rank that begins now."""
        if self._expects_library or any(map(sys.modules.get, LIBRARIES)):
            return TaskThread(function, self.moved)
        self.on_greenlets.add(rank)
        return greenlet(function, self.hub)  # to which it goes at its end

    def sleep(self, until: Number) -> None:
        """By a task: until then, for ever if that is `inf`."""
        self.at(until, self.task.resume)
        self.wait()


# A lock between the tasks of one rank, which its holder may take again.


class TaskLock:
    """What `threading.RLock` is to threads. Who waits for it gets it in the order of asking."""

    def __init__(self, kernel: Kernel):
        self._kernel = kernel
        self._holder: Task | None = None
        self._depth = 0
        self._waiting: list[Task] = []

    def acquire(self, blocking: bool = True) -> bool:
        task = self._kernel.task
        if self._holder is not None and self._holder is not task:
            if not blocking:
                return False
            self._waiting.append(task)
            while self._holder is not task:
                self._kernel.wait()
        self._holder = task
        self._depth += 1
        return True

    def release(self) -> None:
        self._depth -= 1
        if self._depth:
            return
        self._holder = self._waiting.pop(0) if self._waiting else None
        if self._holder is not None:
            self._kernel.at(self._kernel.now, self._holder.resume)

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, kind: type[BaseException] | None, *rest: Any) -> None:
        self.release()

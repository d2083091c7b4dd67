"""What the plans and works of all engines share. A plan is a collective bound to its memory; a work is one run."""

from collections.abc import Callable
from functools import cached_property
from typing import Any

import numpy as np

from mpitrain.engines.formulas import Solution
from mpitrain.engines.progress import Progress
from mpitrain.engines.watch.signature import Signature
from mpitrain.errors import CollectiveFailed
from mpitrain.world import Event, Operation, Plan, Work

Again = Callable[[np.ndarray], Any]
"""Makes a call once more, on any array of the type and size that it was made for; gives its result."""


class EnginePlan(Plan):
    """What all engines' plans share: one work at a time, and none once it is freed. A subclass says how to `begin`."""

    def __init__(self, progress: Progress, operation: Operation, why: str, result: Any, note: Any = None):
        self.progress, self.operation, self.why, self.result = progress, operation, why, result
        self.algorithm, self.engine = operation.algorithm, operation.engine
        self.note = note or progress.tally.note(operation)
        self.freed = self.failed = False
        self.called: Signature | None = None  # what must be alike on all ranks
        self.found: object = None  # its algorithm, with all parameters
        self.work: Any = None

    def start(self) -> "EngineWork":
        """Start the collective, and move it on as far as it goes without waiting."""
        with self.progress.lock:
            work = self.begin()
            if work.begins_queued:
                work.move_on()
            return work.leave_alone()

    def run(self) -> Any:
        with self.progress.lock:  # nobody else need look after it
            return self.begin().wait()

    def begin(self) -> "EngineWork":
        """Start, with the lock of `progress`."""
        raise NotImplementedError

    def for_program(self) -> Any:
        """Return what a program gets of a plan that is kept."""
        return self

    def again(self, started: bool) -> Again | None:
        """For a call without a plan: how to make it on other arrays, or to start it there, if that can be done more
        quickly than anew."""
        return None

    def check_may_start(self) -> None:
        if self.failed:
            raise CollectiveFailed(f"this plan of {self.operation.collective} has failed before: make a new one")
        if self.freed:
            raise ValueError(f"this plan of {self.operation.collective} was freed and cannot run again")
        self.check_idle("it starts again")

    def check_idle(self, purpose: str) -> None:
        if self.work is not None and not self.work.done:
            raise self.under_way(purpose)

    def under_way(self, purpose: str) -> ValueError:
        return ValueError(f"this plan of {self.operation.collective} is still running: wait for it before {purpose}")


class EngineWork(Work):
    """A plan under way. A subclass moves it on, each part `guarded`, and says when it `end`s."""

    event: Event
    begins_queued = False  # it does nothing until it is moved on, or waited for

    def __init__(self, plan: Any, noted: int | None = None):
        """`noted` is its entry in the flight record, if compiled code has begun it."""
        self.result, self.progress, self.called = plan.result, plan.progress, plan.called
        self.event, self._note = Event(plan.operation, self.progress.now()), plan.note
        self._noted = plan.note.start() if noted is None else noted
        self.done, self.busy = False, True  # until it has begun
        self._error: BaseException | None = None
        self.progress.begun(self)
        self.number = self.progress.tally.collectives  # of its world's calls it is this one

    def leave_alone(self) -> "EngineWork":
        """Let others move the new work on from now on, and return it."""
        self.busy = False
        if not self.done:
            self.progress.left_alone()
        return self

    def test(self) -> bool:
        if not self.done:
            self.progress.works.poll()
        if not self.done:
            self.progress.works.polled()
        done = self.done  # before the error is read: another thread may end the work with one at any time
        self._raise_error()
        return done

    def wait(self) -> Any:
        if not self.done:
            self.event.awaited = self.progress.now()
        self.wait_until(lambda: self.done)
        self._raise_error()
        return self.result

    def wait_until(self, over: Callable[[], bool]) -> None:
        """Wait for it and move it on; other works under way move meanwhile."""
        with self.progress.lock:
            self.busy = True
            try:
                while not over():
                    self.wait_and_move()
            finally:
                self.busy = False

    def move_on(self) -> None:
        """As far as it goes without waiting."""
        raise NotImplementedError

    def wait_and_move(self) -> None:
        """Wait for what it waits for now, and move on. Others leave it alone then: it is `busy`."""
        raise NotImplementedError

    def guarded(self, part: Callable[[], None]) -> None:
        """An error (of the caller's operation, say) ends the work, and is kept for the one who waits for it."""
        try:
            part()
        except BaseException as error:
            self._error = error
            if not self.done:
                self.end()

    def end(self) -> None:
        self.event.ended = self.progress.now()
        self._note.end(self._noted)
        if self._error is not None:
            self.progress.unheard[self] = self.progress
        try:
            self.progress.ended(self, self.event)
        finally:
            self.done = True

    def _raise_error(self) -> None:
        if self._error is not None:
            self.progress.hear(self)
            raise self._error


class FinishedWork(Work):
    """A call of a plan or routine that ended while it was started, after so many `seconds`.

    A routine of symbols comes with the fields of the call's `solution`.
    """

    done = True

    def __init__(self, source: Any, result: Any, seconds: float, solution: Any = None):
        self._source, self.result, self._seconds, self._solution = source, result, seconds, solution
        self._ended, self.number = source.progress.now(), source.progress.tally.counted[0]

    @cached_property
    def event(self) -> Event:  # type: ignore[override]
        operation = self._source.operation
        if self._solution is not None:
            operation = Solution(*self._solution).of(operation)
        return Event(operation, self._ended - self._seconds, None, self._ended)

    def test(self) -> bool:
        return True

    def wait(self) -> Any:
        return self.result


class ReplayedPlan(EnginePlan):
    """One that runs without a `Work` while nothing else is under way: small data spend their time here. A subclass says
    how to `replay`; it is `ready` until it has failed or is freed."""

    ready = True

    def run(self) -> Any:
        progress = self.progress
        if progress.under_way or not self.ready:
            return super().run()
        noted = self.note.begin()
        begun = progress.now() if progress.observers else None
        try:
            self.replay()
        except BaseException:
            self.note.end(noted)
            self.fail()
            raise
        self.note.end(noted)
        if begun is not None:
            progress.tell_of(self.operation, begun)
        return self.result

    def replay(self) -> None:
        raise NotImplementedError

    def fail(self) -> None:
        """Other ranks may be anywhere in it, and MPI may still write to its memory: it never runs again."""
        self.failed, self.ready = True, False

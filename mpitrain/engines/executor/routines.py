"""Blocking calls, works, plans and comparisons of real ranks. All are tables that a channel runs.

The calls of a world share one channel. Each plan has its own, so that plans may start in any order.
"""

import ctypes
import weakref
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import cache, partial
from typing import Any, Self

import numpy as np

from mpitrain.base import native
from mpitrain.engines.cache import ANNOUNCEMENT, TABLE, Again, Entry, Outcome, Shortcut
from mpitrain.engines.call import Call
from mpitrain.engines.check import Check, Comparison
from mpitrain.engines.execute import Messenger
from mpitrain.engines.executor.channel import ANNOUNCED, Channel, Run, announcement_of
from mpitrain.engines.executor.instructions import Shape
from mpitrain.engines.executor.rows import Table, solved_table
from mpitrain.engines.formulas import Solution
from mpitrain.engines.plan import EngineWork, FinishedWork, ReplayedPlan
from mpitrain.engines.progress import Progress
from mpitrain.engines.watch.recorder import RECORDER, Note
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.sites import call_site
from mpitrain.errors import CollectiveMismatch
from mpitrain.world import Operation, Plan, Work

BRIEF = 20_000
"""Nanoseconds that an executor waits in one place if other works need moving on."""

VARIANTS = 16
"""How many variants of one call are kept."""

Array = np.ndarray | None


class Engine:
    """The channels of a world's ranks. A subclass makes the channels and their tables."""

    patience: int
    """Nanoseconds that the executor waits in one place before Python gets a turn."""

    channel: Channel
    """The channel of the world's calls."""

    def __init__(self, rank: int, size: int, progress: Progress):
        self.rank, self.size, self.progress = rank, size, progress
        self.channels: list[Channel] = []  # all that some rank may still use
        self._freed: list[Channel] = []
        self.in_long_waits: Callable[[], None] | None = None  # may raise why the other ranks will never come

    def meeting(self, called: Signature) -> Table:
        """Return the table that compares this call with all ranks."""
        raise NotImplementedError

    def announcing(self, called: Signature) -> Table:
        """Return the table for `announce`."""
        raise NotImplementedError

    def announce(self, run: Run) -> None:
        """Queue a comparison, and move it on as far as it goes without waiting for other ranks."""
        raise NotImplementedError

    def collective(
        self, shape: Shape, operation: Operation, called: Signature, shifts: tuple[int, int] = (0, 0)
    ) -> "Collective":
        """Return a collective, prepared for any arrays. `shifts` are added to all offsets in input and output."""
        raise NotImplementedError

    def look(self, channel: Any, run: Run) -> bool:
        """Move a run on without a long wait. Return True if it is done."""
        raise NotImplementedError

    def patience_at_start(self, nbytes: int) -> int:
        """Return the patience of a call that only starts. If it is negative, the executor only spins.

        To leave a call under way costs time, too. So a start waits about as long as that for the call's end.
        """
        return -1

    def linger(self) -> None:
        """Raise what is wrong with the last call, which was the first of its kind. May wait a moment for that."""
        self.channel.raise_earlier()

    def free(self, channel: Channel, failed: bool = False) -> None:
        """Leave a channel. Its memory is given back once all ranks have left."""
        channel.leave(failed)
        if channel not in self._freed:
            self._freed.append(channel)

    def drop(self, channel: Channel) -> None:
        """Note that a plan is gone, which may happen in any thread. This rank leaves its channel with the next plan."""
        self._freed.append(channel)

    def forget_freed(self) -> None:
        """Give back the memory of the channels that all ranks have left."""
        for channel in [each for each in self._freed if each.leave()]:
            self._freed.remove(channel)
            self.channels.remove(channel)

    def leave(self) -> bool:
        """Leave all channels; return whether all ranks have."""
        return all([channel.leave() for channel in self.channels])

    def finish(self, channel: Channel, run: Run) -> None:
        """Queue a run, wait until it is done, and raise its error."""
        try:
            channel.queue.append(run)
            self.wait(channel, run)
        except BaseException:
            channel.give_up(run)
            raise
        if run.error is not None:
            raise run.error

    def wait(self, channel: Channel, run: Run) -> None:
        """Return once a run of the queue is done."""
        while not channel.advance(run, self.patience if self.progress.works.all_busy else BRIEF):
            self.pause()

    def pause(self) -> None:
        """Let other works and MPI's messages move on: other ranks may wait for them."""
        works = self.progress.works
        works.raise_if_stopped()
        if works.under_way:
            works.move_on()
        works.polled()
        if self.in_long_waits is not None:
            self.in_long_waits()


class Routine:
    """A kind of call of the world's channel, prepared for any arrays. Without a `table` it only compares the call.

    `method` is the name that reports give it, if the program calls it by one of mpi4py's.
    """

    def __init__(
        self, engine: Engine, called: Signature, note: Note, method: str | None = None, table: Table | None = None
    ):
        self.method, self.table, self.patience = method, table or engine.meeting(called), engine.patience
        self.engine, self.progress, self.called, self.note = engine, engine.progress, called, note
        self.announcement = announcement_of(called, engine.size)

    def staged_run(self, source: Array, target: Array, site: bytes) -> Run:
        """Return a run of the table that suits any arrays."""
        return Run(self.table, self.announcement, site)

    def new_run(self, source: Array, target: Array, site: bytes) -> Run:
        """Return a run on these arrays, which may take another table once the ranks have met."""
        return self.staged_run(source, target, site)

    def finish(self, run: Run) -> None:
        self.engine.finish(self.engine.channel, run)

    def resume(self, source: Array, target: Array, site: bytes) -> None:
        """Finish a call that the shortcut has begun."""
        run = self.new_run(source, target, site)
        run.number = self.engine.channel.state.call
        self.finish(run)

    def shortcut(self, outcome: Outcome) -> Shortcut | None:
        """Return how the cache makes this call without Python."""
        run = self.staged_run(None, None, b"")
        return self.engine.channel.shortcut(run, self.note, self.patience, self.resume, outcome)

    def templates(self, shortcut: Shortcut) -> list[bytes]:
        """Return what a formula must fill in for this shortcut, if the routine's sizes are symbols."""
        return [self.table.packed, self.announcement]

    def solved(self, solution: Solution) -> Self:
        """Return this routine of symbols for the sizes of a solution."""
        routine = copy(self)
        routine.table = solved_table(self.table, solution, solution.filled[TABLE])
        routine.announcement = solution.filled[ANNOUNCEMENT]
        routine.called = Signature.decoded(routine.announcement[ANNOUNCED.size :])
        return routine


class Announcer(Routine):
    """Compares a call that may not wait for other ranks. What is not known at once is raised by a later call."""

    def __init__(self, engine: Engine, called: Signature, note: Note):
        super().__init__(engine, called, note, table=engine.announcing(called))
        self.patience = 0

    def finish(self, run: Run) -> None:
        self.engine.announce(run)
        run.watched = False  # it goes on with a later call
        if run.error is not None:
            raise run.error


class Collective(Routine):
    """A collective of one shape, prepared for any arrays. If it only starts, `as_request` may wrap its works."""

    result = work = None
    as_request: Callable[[Work], Any] | None = None

    def __init__(self, engine: Engine, table: Table, shape: Shape, operation: Operation, called: Signature):
        note: Any = engine.progress.tally.note(operation)
        super().__init__(engine, called, note, table=table)
        self.shape, self.operation, self.reduction = shape, operation, (shape.dtype, shape.op)
        self._variants: dict[object, Collective] = {}
        self._starts = called.call.startswith("start_")
        if self._starts:
            self.patience = engine.patience_at_start(operation.nbytes)

    def own_channel(self, run: Run, call: Call) -> Channel:
        """Return a channel for a plan that is kept, and give its `run` the table for it. Collective."""
        raise NotImplementedError

    def reads_all_first(self) -> bool:
        """Return True if each segment of the input is read before that of the output is written."""
        return False

    def run_unless_all_decline(self, source: Array, target: Array, site: bytes, prepare: Callable[[], Any]) -> bool:
        """Call `prepare`, make the call, and return True. If all ranks call this, it may only compare the call."""
        prepare()
        self.finish(self.new_run(source, target, site))
        return True

    def variant(self, element: str | None, shifts: tuple[int, int], method: str | None) -> "Collective":
        """Return the same call on bytes that hold such elements, and on other parts of arrays."""
        if len(self._variants) >= VARIANTS:
            self._variants.clear()
        if (key := (element, shifts, method)) not in self._variants:
            signature = replace(self.called, element=element)
            self._variants[key] = self.engine.collective(self.shape, self.operation, signature, shifts)
            self._variants[key].method = method
        return self._variants[key]

    def resume(self, source: Array, target: Array, site: bytes, *started: Any) -> Any:
        if started:
            return self.start(source, target, started[0], started[1], site)
        super().resume(source, target, site)
        return self.engine.channel.raise_earlier()

    def solved(self, solution: Solution) -> Self:
        routine = super().solved(solution)
        routine.shape = self.shape._replace(lengths=solution.of(self.shape.lengths))
        routine.operation = solution.of(self.operation)
        routine.note.set_count(routine.operation.count)
        return routine

    def again(self, outcome: Outcome) -> Again:
        """Return how Python makes or starts this call."""
        return outcome.again(self.start if self._starts else self.run)

    def entry(self, outcome: Outcome) -> Entry:
        """Return how the cache makes or starts this call."""
        if self._starts:
            finished, as_request = partial(FinishedWork, self), self.as_request
            outcome = outcome._replace(
                finished=(lambda *ended: as_request(finished(*ended))) if as_request else finished
            )
        return Entry(self.again(outcome), self.shortcut(outcome), self, outcome=outcome)

    def run(self, source: Array, target: Array, result: Any = None, site: bytes = b"") -> Any:
        """Make the call, wait until it is done, and return `result`."""
        engine, progress = self.engine, self.progress
        noted = self.note.begin()
        begun = progress.now() if progress.observers else None
        try:
            engine.finish(engine.channel, self.new_run(source, target, site or RECORDER.site_of(noted)))
        finally:
            self.note.end(noted)
        if begun is not None:
            progress.tell_of(self.operation, begun)
        engine.channel.raise_earlier()
        return result

    def start(
        self, source: Array, target: Array, result: Any = None, noted: int | None = None, site: bytes = b""
    ) -> Any:
        """Start the call, or go on with one that the shortcut has `noted` and begun. Its work returns `result`."""
        with self.progress.lock:
            work = TableWork(self, self.engine, self.engine.channel, self.new_run(source, target, site), noted)
            work.result = result
            work.move_on()
            work.leave_alone()
        return work if self.as_request is None else self.as_request(work)

    def fail(self) -> None:
        """Hear that a work has failed. Unlike a plan, a routine can run again."""


@cache
def _announcement_of_plans(size: int) -> bytes:
    """Return what every run of a kept plan announces. Its ranks have compared the call when they made it."""
    return announcement_of(Signature("plan", {}), size)


class TablePlan(ReplayedPlan):
    """A collective bound to its arrays. `run` is the pattern of its runs; a plan that is kept has its own channel."""

    _when_dropped: Any

    def __init__(self, routine: Collective, channel: Channel, run: Run, why: str, result: Any):
        super().__init__(routine.progress, routine.operation, why, result, routine.note)
        self.routine, self.executor, self.channel, self.called = routine, routine.engine, channel, routine.called
        self._pattern, self._kept = run, channel is not routine.engine.channel

    @classmethod
    def once(cls, routine: Collective, call: Call, why: str) -> "TablePlan":
        """Return a plan that makes a plain call once, in the world's channel."""
        run = routine.new_run(call.array, call.received, call_site().encode(errors="replace"))
        return cls(routine, routine.engine.channel, run, why, call.result)

    @classmethod
    def kept(cls, routine: Collective, call: Call, why: str) -> "TablePlan":
        """Return a plan to run many times, whose call the ranks have compared. Collective."""
        engine, run = routine.engine, routine.new_run(call.array, call.received, b"")
        run.announcement = _announcement_of_plans(engine.size)
        plan = cls(routine, routine.own_channel(run, call), run, why, call.result)
        plan._when_dropped = weakref.finalize(plan, engine.drop, plan.channel)
        plan._when_dropped.atexit = False
        return plan

    def for_program(self) -> Plan:
        run, routine, engine, progress, result = self._pattern, self.routine, self.executor, self.progress, self.result
        shortcut = self.channel.shortcut(run, routine.note, engine.patience, self._resume, Outcome(0, 1))
        outcome = Outcome(0, 1, finished=lambda _, seconds: FinishedWork(routine, result, seconds))
        patience = engine.patience_at_start(self.operation.nbytes)
        starting = self.channel.shortcut(run, routine.note, patience, self._adopt, outcome)
        if shortcut is None or starting is None:
            return self
        state = result, progress.under_way, progress.observers, run.input, run.output
        compiled_run = native.bound("run", ctypes.addressof(shortcut), self.run, *state, shortcut)
        compiled_start = native.bound("run", ctypes.addressof(starting), self.start, *state, starting)
        return CompiledPlan(self, compiled_run, compiled_start)

    def _adopt(self, source: Array, target: Array, site: bytes, result: None, noted: int) -> EngineWork:
        """Return the work of a run that the shortcut has started."""
        with self.progress.lock:
            work = self.begin(noted)
            work.move_on()
            return work.leave_alone()

    def _resume(self, *_: object) -> None:
        """Finish a run that the shortcut has begun."""
        run = self.new_run()
        run.number = self.channel.state.call
        try:
            self.executor.finish(self.channel, run)
        except BaseException:
            self.fail()
            raise

    def new_run(self) -> Run:
        run = self._pattern
        return Run(
            run.table, run.announcement, run.site, run.input, run.output, run.reduction, run.offer, run.choose,
            run.peers, run.addresses, run.offering,
        )  # fmt: skip

    def run(self) -> Any:
        if self._kept:
            return super().run()
        self.routine.run(self._pattern.input, self._pattern.output, None, self._pattern.site)
        self.executor.linger()
        return self.result

    def replay(self) -> None:
        self.executor.finish(self.channel, self.new_run())

    def begin(self, noted: int | None = None) -> "TableWork":
        self.check_may_start()
        work = TableWork(self, self.executor, self.channel, self.new_run(), noted)
        self.work = work if self._kept else None
        return work

    def fail(self) -> None:
        super().fail()
        self._leave()

    def _leave(self) -> None:
        if self._kept and not self.channel.errors:
            self.channel.errors.append(ValueError())  # which keeps a shortcut that somebody still holds from running
            self._when_dropped.detach()
            self.executor.free(self.channel, self.failed)

    def free(self) -> None:
        self.check_idle("it is freed")
        self._leave()
        self._pattern, self.work, self.result = Run(self._pattern.table, b"", b""), None, None
        self.freed, self.ready = True, False


class CompiledPlan(Plan):
    """A plan that compiled code runs and starts. Whatever else it is asked, the plan itself answers.

    Those functions refer to the plan. If the plan held them, only the garbage collector could free its arrays.
    """

    def __init__(self, plan: TablePlan, run: Any, start: Any):
        self._plan = plan
        vars(self).update(run=run, start=start)

    def free(self) -> None:
        self._plan.free()
        vars(self).update(run=self._plan.run, start=self._plan.start)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plan, name)


class TableWork(EngineWork):
    """A run of a plan or a routine under way. If it is `noted`, the shortcut has begun it."""

    begins_queued = True

    def __init__(self, plan: TablePlan | Collective, engine: Engine, channel: Channel, run: Run, noted: int | None):
        super().__init__(plan, noted)
        self._plan, self._engine, self._channel, self._run = plan, engine, channel, run
        if noted is not None:
            run.number = channel.state.call
        self._run.site = self._run.site or RECORDER.site_of(self._noted)
        self._channel.queue.append(self._run)

    def wait_and_move(self) -> None:
        self._engine.wait(self._channel, self._run)
        self.move_on()

    def move_on(self) -> None:
        if not self.done and self._engine.look(self._channel, self._run):
            self._error = self._run.error
            if self._error is not None:
                self._plan.fail()
            self._plan.work = None  # no cycle keeps a dropped plan
            self.end()


class TableCheck(Check):
    """Comparisons in the channel of the world's calls, so that any two calls that differ meet there."""

    def __init__(self, engine: Engine, messenger: Messenger, every: bool):
        super().__init__(messenger, every)
        self._engine = engine
        self._begun: Run | None = None

    def _run(self, called: Signature) -> Run:
        site = RECORDER.caller() if called.site is None else called.site.encode(errors="replace")
        return Run(self._engine.meeting(called), announcement_of(called, self._engine.size), site)

    def agree(self, called: Signature) -> None:
        self.settle()
        try:
            self._engine.finish(self._engine.channel, self._run(called))
        except CollectiveMismatch:
            self._engine.progress.tally.collectives += 1
            raise

    def agrees_at_once(self, routine: Routine, begun: bool) -> bool:
        """Compare a call that only starts, and return True if that ends at once. Else `comparison` must follow.

        A shortcut may have noted and `begun` the call.
        """
        engine = self._engine
        if not begun and (engine.progress.under_way or engine.channel.queue):
            return False
        run = routine.staged_run(None, None, RECORDER.caller())
        run.number = engine.channel.state.call if begun else 0
        engine.channel.queue.append(run)
        try:
            agrees = engine.channel.advance(run, routine.patience) and run.error is None
        except BaseException:
            engine.channel.give_up(run)
            raise
        if agrees and not begun:
            routine.note.end(routine.note.begin())
        elif begun and not agrees:
            engine.progress.tally.collectives -= 1  # it is counted again as it is compared
        self._begun = None if agrees else run
        return agrees

    def comparison(self, called: Signature) -> Comparison:
        begun, self._begun = self._begun, None
        request = RunRequest(self._engine, begun or self._run(called))
        if begun is None:
            self._engine.channel.queue.append(request.run)  # now, in the order of the calls

        def compared() -> Comparison:
            yield [request]
            assert request.run.error is None or isinstance(request.run.error, Exception)
            return request.run.error

        return compared()


class RunRequest:
    """A run of the world's channel that is asked for as MPI's requests are."""

    def __init__(self, engine: Engine, run: Run):
        self.engine, self.run = engine, run

    def Test(self) -> bool:
        if not self.engine.look(self.engine.channel, self.run):
            self.engine.progress.works.polled()
        return self.run.done

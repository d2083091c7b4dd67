"""Plans and works: a collective bound to its memory, and its messages replayed stage by stage."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

import numpy as np

from mpitrain.engines.binding import Stage
from mpitrain.engines.progress import Progress
from mpitrain.engines.reductions import Action
from mpitrain.engines.watch.signature import Signature
from mpitrain.errors import CollectiveFailed
from mpitrain.world import Event, Operation, Plan, Work

# What the plans and works of all engines share.

Again = Callable[[np.ndarray], Any]
"""Makes a call once more, on any array of the type and size that it was made for; gives its result."""


class EnginePlan(Plan):
    """What all engines' plans share: one work at a time, and none once it is freed. A subclass says how to `begin`."""

    def __init__(self, progress: Progress, operation: Operation, why: str, result: Any):
        self.progress, self.operation, self.why, self.result = progress, operation, why, result
        self.algorithm, self.engine = operation.algorithm, operation.engine
        self.note = progress.tally.note(operation)
        self.freed = self.failed = False
        self.called: Signature | None = None  # what must be alike on all ranks
        self.found: object = None  # its algorithm, with all parameters
        self.work: Any = None

    def start(self) -> "EngineWork":
        with self.progress.lock:
            work = self.begin()
            work.busy = False
        if not work.done:
            self.progress.left_alone()
        return work

    def run(self) -> Any:
        with self.progress.lock:  # nobody else need look after it
            return self.begin().wait()

    def begin(self) -> "EngineWork":
        """Start, with the lock of `progress`."""
        raise NotImplementedError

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

    def __init__(self, plan: EnginePlan):
        self.result, self.progress, self.called = plan.result, plan.progress, plan.called
        self.event, self._note = Event(plan.operation, self.progress.now()), plan.note
        self._noted = plan.note.start()
        self.done, self.busy = False, True  # until it has begun
        self._error: BaseException | None = None
        self.progress.begun(self)
        self.number = self.progress.tally.collectives  # of its world's calls it is this one

    def test(self) -> bool:
        if not self.done:
            self.progress.works.poll()
        self._raise_error()
        if not self.done:
            self.progress.works.polled()
        return self.done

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
            self.progress.unheard.append(self)
        try:
            self.progress.ended(self, self.event)
        finally:
            self.done = True

    def _raise_error(self) -> None:
        if self._error is not None:
            self.progress.hear(self)
            raise self._error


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


Requests = list[Any]


class Messages:
    """The messages of one stage."""

    __slots__ = ()
    tag: Any  # of those that may be posted for another call

    def post(self) -> Requests:
        """Begin to send and receive them."""
        raise NotImplementedError

    def free(self) -> None:
        """They will not be posted again."""


class Messenger(Protocol):
    """How messages move. `progress` knows the works under way. `failures` say that a message will never come; any other
    error in a wait passes through, such as that of a signal's handler, and ends nothing."""

    progress: Progress
    failures: tuple[type[Exception], ...]

    def prepare(self, stage: Stage, tag: int, kept: bool) -> Messages:
        """The stage's messages, to be posted once, or many times if they are `kept`."""

    def test(self, requests: Requests) -> bool:
        """Whether all of them are done."""

    def wait(self, requests: Requests) -> None:
        """Return once all of them are done; works under way that nobody moves yet do so meanwhile."""

    def pause(self) -> None:
        """Nothing of a work can move on just now: others do."""


class NoMessages:
    """The messenger of a world in which nobody else is; or of which the host need not know."""

    failures: tuple[type[Exception], ...] = ()

    def __init__(self, progress: Progress):
        self.progress = progress

    def prepare(self, stage: Stage, tag: int, kept: bool) -> Messages:
        raise AssertionError("a program of size 1 sends nothing")

    def test(self, requests: Requests) -> bool:
        return True

    def wait(self, requests: Requests) -> None:
        pass

    def pause(self) -> None:
        pass


class BoundStep(NamedTuple):
    """One stage, ready to be replayed; `messages` is None if it has none."""

    before: Sequence[Action]
    messages: Messages | None
    after: Sequence[Action]


class StagedPlan(ReplayedPlan):
    """A collective bound to memory; `why` says why its algorithm was taken."""

    def __init__(
        self, messenger: Messenger, strands: Sequence[Iterable[BoundStep]], operation: Operation, why: str, result: Any
    ):
        super().__init__(messenger.progress, operation, why, result)
        self.messenger, self.strands, self.ready = messenger, strands, len(strands) == 1

    def replay(self) -> None:
        for before, messages, after in self.strands[0]:
            for action in before:
                action()
            if messages is not None:
                self.messenger.wait(messages.post())
            for action in after:
                action()

    def renew(self, tag: Callable[[], Any]) -> None:
        """For another run of messages that were made for one: their tags are new."""
        for steps in self.strands:
            new = tag()
            for step in steps:
                if step.messages is not None:
                    step.messages.tag = new

    def begin(self) -> "StagedWork":
        self.check_may_start()
        self.work = StagedWork(self)
        return self.work

    def fail(self) -> None:
        super().fail()
        self.strands = []

    def free(self) -> None:
        self.check_idle("it is freed")
        for steps in self.strands:
            for step in steps:
                if step.messages is not None:
                    step.messages.free()
        self.strands, self.ready, self.freed, self.result = [], False, True, None


class Strand:
    """A part of the data on its way through the stages."""

    __slots__ = ("_after", "_steps", "requests")

    def __init__(self, steps: Iterable[BoundStep]):
        self._steps = iter(steps)
        self._after: Sequence[Action] = ()
        self.requests: Requests = []

    def advance(self) -> bool:
        """The current stage's messages are done: do what follows, up to the next stage that has messages; whether
        there is none."""
        self._run(self._after)
        for before, messages, after in self._steps:
            self._run(before)
            if messages is not None:
                self._after, self.requests = after, messages.post()
                return False
            self._run(after)
        return True

    @staticmethod
    def _run(actions: Sequence[Action]) -> None:
        for action in actions:
            action()


class StagedWork(EngineWork):
    """A plan under way."""

    def __init__(self, plan: StagedPlan):
        super().__init__(plan)
        self._plan = plan
        self._messenger, self._strands = plan.messenger, [Strand(steps) for steps in plan.strands]
        self.guarded(self._begin)

    @property
    def requests(self) -> Requests:
        """That it waits for now."""
        return [request for strand in self._strands for request in strand.requests]

    def wait_and_move(self) -> None:
        strands = self._strands
        try:
            if len(strands) == 1:
                self._messenger.wait(strands[0].requests)
            else:
                self._messenger.pause()
        except self._messenger.failures as error:
            self._failed(error)
        else:
            self.move_on()

    def move_on(self) -> None:
        for strand in tuple(self._strands):
            while not self.done and strand in self._strands and self._arrived(strand):
                self.guarded(partial(self._advance, strand))

    def _arrived(self, strand: Strand) -> bool:
        try:
            return self._messenger.test(strand.requests)
        except self._messenger.failures as error:
            self._failed(error)
            return False

    def _failed(self, error: Exception) -> None:
        """A message will never come: the work is over, and nobody else need hear of it."""
        self._error = error
        self.end()

    def end(self) -> None:
        if self._error is not None:
            self._plan.fail()
        super().end()

    def _begin(self) -> None:
        for strand in tuple(self._strands):
            self._advance(strand)

    def _advance(self, strand: Strand) -> None:
        """A strand that fails is over; the others have messages under way, which must come to their end."""
        try:
            over = strand.advance()
        except Exception as error:
            self._error, over = error, True
        if over:
            self._strands.remove(strand)
            if not self._strands:
                self.end()

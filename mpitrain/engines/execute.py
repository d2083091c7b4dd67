"""Execute a schedule by messages: step by step, post them, wait for them, and combine what has arrived."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from mpitrain.engines.binding import Stage
from mpitrain.engines.plan import EngineWork, ReplayedPlan
from mpitrain.engines.progress import Progress
from mpitrain.engines.reductions import Action
from mpitrain.world import Operation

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

    def give_up(self) -> None:
        """Their call has failed: nobody will post them, or wait for them."""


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
        for steps in self.strands:
            for step in steps if isinstance(steps, list) else ():  # others are bound as they go
                if step.messages is not None:
                    step.messages.give_up()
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

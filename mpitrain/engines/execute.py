"""Execute a schedule by messages: step by step, post them, wait for them, and combine what has arrived.

This computes what plain.py defines, with the work of each step prepared once. It serves virtual ranks, devices and
calls of the MPI library. Real ranks get the same bits from tables (`wire`, `shared`).
"""

from collections.abc import Iterable, Sequence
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

    def __init__(self, messenger: Messenger, steps: Iterable[BoundStep], operation: Operation, why: str, result: Any):
        super().__init__(messenger.progress, operation, why, result)
        self.messenger, self.steps = messenger, steps

    def replay(self) -> None:
        for before, messages, after in self.steps:
            call_each(before)
            if messages is not None:
                self.messenger.wait(messages.post())
            call_each(after)

    def begin(self) -> "StagedWork":
        self.check_may_start()
        self.work = StagedWork(self)
        return self.work

    def fail(self) -> None:
        super().fail()
        self.steps = []

    def free(self) -> None:
        self.check_idle("it is freed")
        for step in self.steps:
            if step.messages is not None:
                step.messages.free()
        self.steps, self.ready, self.freed, self.result = [], False, True, None


def call_each(actions: Sequence[Action]) -> None:
    """Call the actions in their order."""
    for action in actions:
        action()


class StagedWork(EngineWork):
    """A plan under way. It waits for its `requests`."""

    def __init__(self, plan: StagedPlan):
        super().__init__(plan)
        self._plan, self._messenger, self._steps = plan, plan.messenger, iter(plan.steps)
        self._after: Sequence[Action] = ()
        self.requests: Requests = []
        self.guarded(self._advance)

    def wait_and_move(self) -> None:
        try:
            self._messenger.wait(self.requests)
        except self._messenger.failures as error:
            self._failed(error)
        else:
            self.move_on()

    def move_on(self) -> None:
        while not self.done and self._arrived():
            self.guarded(self._advance)

    def _arrived(self) -> bool:
        try:
            return self._messenger.test(self.requests)
        except self._messenger.failures as error:
            self._failed(error)
            return False

    def _failed(self, error: Exception) -> None:
        """End the work, since a message will never come. Nobody else need hear of it."""
        self._error = error
        self.end()

    def end(self) -> None:
        if self._error is not None:
            self._plan.fail()
        self._plan.work = None  # no cycle keeps a dropped plan
        super().end()

    def _advance(self) -> None:
        """Do what follows the messages that are done, up to the next stage that has messages, or to the end."""
        call_each(self._after)
        for before, messages, after in self._steps:
            call_each(before)
            if messages is not None:
                self._after, self.requests = after, messages.post()
                return
            call_each(after)
        self.requests = []
        self.end()

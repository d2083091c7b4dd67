"""The ranks compare what they are about to call, so that calls that differ never meet.

Our algorithms carry their signature themselves: in shared memory, or with their first messages. A `Check` compares what
cannot: a plan when it is made, and each call of the MPI library. In checked mode, MPITRAIN_CHECK=1, it also compares
each run of a plan.

A call that only starts compares in the background, and begins once that is over. In checked mode a rank that raises
before its call (for a bad argument) takes part with the error. One that has ended the watch reports.
"""

from collections.abc import Generator, Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.engines.execute import Messenger, Requests
from mpitrain.engines.plan import Again, EnginePlan, EngineWork
from mpitrain.engines.progress import THREAD, Progress
from mpitrain.engines.watch.signature import Signature
from mpitrain.engines.watch.sites import call_site
from mpitrain.errors import UsageError
from mpitrain.world import Event, Plan, Work

Comparison = Generator[Requests, None, Exception | None]
"""Yields requests, to be continued once they are done; returns the error, None if all ranks call the same."""


def wanted(environment: Mapping[str, str]) -> bool:
    """Whether this rank asks for checked mode."""
    value = environment.get("MPITRAIN_CHECK", "0")
    if value not in ("", "0", "1"):
        raise UsageError(f"MPITRAIN_CHECK={value}: expected 1 to check every collective call, or 0", agreed=True)
    return value == "1"


class Check:
    """The comparisons of one world, one after the other. `every`: of all calls, in checked mode."""

    def __init__(self, messenger: Messenger, every: bool):
        self.messenger, self.every = messenger, every
        self.latest: Compared | None = None  # the last that was started
        self.in_order_with: Iterable[Check] = ()  # those of worlds whose calls must all begin in the program's order

    def agree(self, called: Signature) -> None:
        """Return once all ranks are about to make this call; `CollectiveMismatch` on every rank if some are not."""
        raise NotImplementedError

    def comparison(self, called: Signature) -> Comparison:
        """Return the same as a comparison that does not wait."""
        raise NotImplementedError

    def settle(self) -> None:
        """Return once all that was started has been compared, and has begun."""
        if self.latest is not None:
            self.latest.wait_until_compared()

    def settle_others(self) -> None:
        """Return once all has begun that was started in the other worlds with which this one keeps an order."""
        for other in self.in_order_with:
            if other is not self:
                other.settle()

    def failed(self, call: str, error: Exception) -> None:
        """This rank raises `error` in the place of its call: the others, which may not, hear of it."""
        if self.every:
            self.messenger.progress.tally.collectives += 1  # other ranks count the call that they are in
            Compared(self, Signature(call, {}, f"{type(error).__name__}: {error}", call_site()), None)

    def plan(self, plan: EnginePlan, called: Signature, number: int | None) -> "ComparedPlan":
        """The same plan; its runs will be compared. Only those that are kept have a `number`."""
        if number is None:
            return ComparedPlan(self, plan, called, called)
        name = f"plan {number}, {called.call}"
        return ComparedPlan(
            self, plan, *(replace(called, call=f"{verb} of {name}") for verb in ("run", "start", "free"))
        )


class Compared(Work):
    """A call that was started: compared in the background, after all that were started before, and then begun.

    Without a plan there is nothing to begin: this rank has raised an error.
    """

    def __init__(self, check: Check, called: Signature, plan: EnginePlan | None):
        self._check = check
        self._plan = plan
        self.progress = check.messenger.progress
        if plan is None:  # nobody will wait for it: the thread moves it on, if MPI allows one
            self.progress = Progress(self.progress.now, self.progress.works)
            self.progress.mode = THREAD
        self._event = None if plan is None else Event(plan.operation, self.progress.now())
        self._earlier, check.latest = check.latest, self
        self._comparison = check.comparison(called)
        self._requests: Requests | None = None
        self._begun: EngineWork | None = None
        self._error: Exception | None = None
        self.compared = self.busy = False
        if plan is not None:
            plan.progress.tally.collectives += 1
            self.number = plan.progress.tally.collectives
        self.progress.under_way.append(self)
        self.progress.works.move_on()
        self.progress.left_alone()

    @property
    def event(self) -> Event | None:  # type: ignore[override]
        return self._event if self._begun is None else self._begun.event

    @property
    def done(self) -> bool:
        """With its result, or an error."""
        return self._error is not None or (self._begun is not None and self._begun.done)

    def test(self) -> bool:
        self.progress.works.poll()
        self._raise_error()
        return self._begun is not None and self._begun.test()

    def wait(self) -> Any:
        self.wait_until_compared()
        self._raise_error()
        return None if self._begun is None else self._begun.wait()

    def _raise_error(self) -> None:
        if self._error is not None:
            self.progress.hear(self)
            raise self._error

    def wait_until_compared(self) -> None:
        with self.progress.lock:
            while not self.compared:
                self._check.messenger.pause()

    def move_on(self) -> None:
        while not self.compared and self._may_go_on():
            try:
                self._requests = next(self._comparison)
            except StopIteration as end:
                self._end(end.value)

    def _may_go_on(self) -> bool:
        if self._requests is None:
            return self._earlier is None or self._earlier.compared
        return self._check.messenger.test(self._requests)

    def _end(self, error: Exception | None) -> None:
        """Begin; those that were started later do so after that."""
        if self._plan is not None:
            if error is not None:
                self._error = error
                self.progress.unheard[self] = self.progress
            else:
                self._plan.progress.tally.collectives -= 1  # it is counted again as it begins
                self._begun = self._plan.start()
        self.progress.under_way.remove(self)
        self.compared, self._earlier = True, None
        if self._check.latest is self:
            self._check.latest = None


class ComparedPlan(Plan):
    """A plan whose ranks compare each run. Whatever else it is asked, the plan itself answers."""

    def __init__(self, check: Check, plan: EnginePlan, run: Signature, start: Signature, free: Signature | None = None):
        self._check, self._plan = check, plan
        self._run, self._start, self._free = run, start, free
        self._started: Compared | None = None

    def run(self) -> Any:
        self._check_may_start(self._run)
        self._check.settle_others()
        self._check.agree(self._run)
        return self._plan.run()

    def start(self) -> Work:
        self._check_may_start(self._start)
        self._check.settle_others()
        self._started = Compared(self._check, replace(self._start, site=call_site()), self._plan)
        return self._started

    def free(self) -> None:
        self._check_idle("it is freed")
        if self._free is not None and not self._plan.freed and self._check.every:
            self._check.agree(self._free)
        self._plan.free()

    def again(self, started: bool) -> Again | None:
        inner, check, run = self._plan.again(started), self._check, self._run
        if inner is None or started:
            return None

        def again(array: np.ndarray) -> Any:
            check.agree(run)
            return inner(array)

        return again

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plan, name)

    def _check_idle(self, purpose: str) -> None:
        if self._started is not None and not self._started.done:
            raise self._plan.under_way(purpose)

    def _check_may_start(self, called: Signature) -> None:
        try:
            self._plan.check_may_start()
            self._check_idle("it starts again")
        except ValueError as error:
            self._check.failed(called.call, error)
            raise

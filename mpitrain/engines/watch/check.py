"""The ranks compare what they are about to call, so that calls that differ never meet.

Plans are compared when they are made, and the MPI library's own calls above 64 KiB whenever they are made: of
different lengths they would write beyond their buffers. In checked mode, MPITRAIN_CHECK=1, every collective call is.
(What our schedules send, or do in shared memory, is compared on its way: by its tags, and in `shared.calls`.)

A comparison is one nonblocking allreduce of a hash. Only if hashes differ do the ranks exchange what they call and from
where, and all of them raise. A call that only starts compares in the background, and begins once that is over. A rank
that raises before its call (for a bad argument) takes part with the error. One that has ended the watch reports.
"""

from array import array
from collections.abc import Callable, Generator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.engines.execute import Requests
from mpitrain.engines.mpi.messages import MPIMessenger
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.plan import Again, EnginePlan, EngineWork
from mpitrain.engines.progress import THREAD, Progress
from mpitrain.engines.watch.signature import Signature, mismatch_text
from mpitrain.engines.watch.whereabouts import call_site
from mpitrain.errors import CollectiveMismatch, UsageError
from mpitrain.world import Event, Plan, Work

Comparison = Generator[Requests, None, list[Signature] | None]
"""Yields requests, to be continued once they are done; returns what every rank calls, None if all call the same."""


def wanted(environment: Mapping[str, str]) -> bool:
    """Whether this rank asks for checked mode."""
    value = environment.get("MPITRAIN_CHECK", "0")
    if value not in ("", "0", "1"):
        raise UsageError(f"MPITRAIN_CHECK={value}: expected 1 to check every collective call, or 0", agreed=True)
    return value == "1"


class Check:
    """The comparisons of one world, one after the other, on a communicator of their own. Collective to make.

    `every`: of all calls, in checked mode.
    """

    def __init__(self, comm: MPI.Intracomm, messenger: MPIMessenger, every: bool):
        self.comm, self.messenger, self.every = comm, messenger, every
        self._job_ranks = comm.Get_group().Translate_ranks(None, MPI.COMM_WORLD.Get_group())
        self.latest: Compared | None = None  # the last that was started
        self._extremes = array("q", [0, 0])
        self._find_extremes = _starting(comm, self._extremes)

    def agree(self, called: Signature) -> None:
        """Return once all ranks are about to make this call; `CollectiveMismatch` on every rank if some are not."""
        if self.latest is not None:
            self.settle()
        self.messenger.wait(self._show(called))
        if self._alike and called.exchanged is None:
            return
        rest = self._rest(called)
        while True:
            try:
                requests = next(rest)
            except StopIteration as end:
                if end.value is not None:
                    raise self.mismatch(end.value) from None
                return
            self.messenger.wait(requests)

    def settle(self) -> None:
        """Return once all that was started has been compared, and has begun."""
        if self.latest is not None:
            self.latest.wait_until_compared()

    def failed(self, call: str, error: Exception) -> None:
        """This rank raises `error` in the place of its call: the others, which may not, hear of it."""
        if self.every:
            Compared(self, Signature(call, {}, f"{type(error).__name__}: {error}", call_site()), None)

    def plan(self, plan: EnginePlan, called: Signature, number: int | None) -> "ComparedPlan":
        """The same plan; its runs will be compared. Only those that are kept have a `number`."""
        if number is None:
            return ComparedPlan(self, plan, called, called)
        name = f"plan {number}, {called.call}"
        return ComparedPlan(
            self, plan, *(replace(called, call=f"{verb} of {name}") for verb in ("run", "start", "free"))
        )

    def mismatch(self, calls: list[Signature]) -> CollectiveMismatch:
        """The error of what every rank calls."""
        raising = [rank for rank, call in enumerate(calls) if call.error is None]
        return CollectiveMismatch(mismatch_text(calls, self._job_ranks), self.comm.rank == raising[0])

    def comparison(self, called: Signature) -> Comparison:
        """Of calls, and then of the counts of those that exchange blocks of different lengths."""
        yield self._show(called)
        return (yield from self._rest(called))

    def _show(self, called: Signature) -> Requests:
        self._extremes[0], self._extremes[1] = called.number, -called.number
        return self._find_extremes()

    @property
    def _alike(self) -> bool:
        """Whether all ranks have shown the same."""
        return self._extremes[0] == -self._extremes[1]

    def _rest(self, called: Signature) -> Comparison:
        """What follows once all have shown theirs."""
        if self._alike:
            if called.exchanged is None:
                return None
            given = np.empty(self.comm.size, np.int64)
            yield [self.comm.Ialltoall(np.array(called.exchanged[0], np.int64), given)]
            return (yield from self.comparison(called.once_told(given.tolist())))
        own = replace(called, site=called.site or call_site()).encoded()
        lengths = np.empty(self.comm.size, np.int64)
        yield [self.comm.Iallgather(np.array([len(own)]), lengths)]
        texts = np.empty((self.comm.size, lengths.max()), np.uint8)
        yield [self.comm.Iallgather(np.frombuffer(own.ljust(lengths.max()), np.uint8), texts)]
        return [Signature.decoded(text.tobytes()) for text in texts]


def _starting(comm: MPI.Intracomm, extremes: array) -> Callable[[], Requests]:
    """Starts to replace both numbers by their least on all ranks. Collective."""
    try:
        request = comm.Allreduce_init(MPI.IN_PLACE, extremes, MPI.MIN)
    except NotImplementedError:  # before MPI 4
        return lambda: [comm.Iallreduce(MPI.IN_PLACE, extremes, MPI.MIN)]
    requests = [request]

    def start() -> Requests:
        request.Start()
        return requests

    return start


class Compared(Work):
    """A call that was started: compared in the background, after all that were started before, and then begun.

    Without a plan there is nothing to begin: this rank has raised an error.
    """

    def __init__(self, check: Check, called: Signature, plan: EnginePlan | None):
        self._check, self._called, self._plan = check, called, plan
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

    def _end(self, calls: list[Signature] | None) -> None:
        """Begin; those that were started later do so after that."""
        if self._plan is not None:
            self._plan.progress.tally.collectives -= 1  # it is counted again if it begins
            if calls is not None:
                self._error = self._check.mismatch(calls)
                self.progress.unheard[self] = self.progress
            else:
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
        self._check.agree(self._run)
        return self._plan.run()

    def start(self) -> Work:
        self._check_may_start(self._start)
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

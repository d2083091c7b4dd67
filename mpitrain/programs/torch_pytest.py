"""`exec --torch -m pytest`: each rank has a pytest, and rank 0 reports for all. A failed test ends no other.

Each phase of a test is an attempt (`torch_attempts.py`), and fails if it fails on any rank. Tests may be written for
torchrun, or call `mp.spawn`. At a spawn rank 0 goes on as the parent; the others leave the test, and make its calls.
"""

import os
import pickle
import sys
import traceback
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, nullcontext, redirect_stdout
from functools import partial
from io import StringIO
from typing import Any, NamedTuple, NoReturn

import pytest
import torch.distributed as dist
from torch.multiprocessing import ProcessRaisedException

from mpitrain.programs.torch_attempts import AttemptOutcome, Attempts, culprit
from mpitrain.torch import spawn
from mpitrain.torch.engine import WORLD


def run_pytest(arguments: Sequence[str]) -> NoReturn:
    """Run pytest on all ranks of the job, and exit with its code. Collective."""
    plugin = OnRealRanks()
    spawn.replace_spawn(plugin.start_processes)
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere) if WORLD.rank else nullcontext():
        code = pytest.main(list(arguments), [plugin])
    sys.exit(int(code))


class Stop(NamedTuple):
    """Where a rank's pytest is when it comes to a meeting, and what it has to `tell` there.

    `is_failure`: it tells a report of failure, not of an expected one. `failures` counts those before, for --maxfail.
    """

    place: str
    tell: Any = None
    is_failure: bool = False
    failures: int = 0


class OnRealRanks:
    """The plugin of one rank. Collective to make."""

    def __init__(self) -> None:
        self._attempts = Attempts()
        self._environment, self._stdout = dict(os.environ), sys.stdout
        self._started: list[Future[None]] = []  # spawns that nobody has to join
        self._has_spawned = False  # in this test; from there on only rank 0's reports count
        self._is_in_phase = False  # a report that is made now is a subtest's
        self._failed_subtests: list[pytest.TestReport] = []
        self._is_absent = False  # this rank has skipped the setup of this test
        self._is_apart = False  # the ranks run different tests, and meet no more
        self._errors: list[str] = []  # of the collection

    @pytest.hookimpl(tryfirst=True)
    def pytest_configure(self, config: pytest.Config) -> None:
        if config.getoption("numprocesses", None):
            raise pytest.UsageError("exec --torch: the ranks run each test together; expected no --numprocesses")
        if WORLD.rank:
            config.option.xmlpath = None

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        if session.config.getoption("capture") == "no":
            sys.stdout = self._stdout  # pytest's own lines still go nowhere

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._errors.append(report.longreprtext)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        place = f"has collected {len(session.items)} tests{' and an error' * bool(self._errors)}"
        self._meet(Stop(place, "\n".join(self._errors)), failed=bool(self._errors))

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_setup(self) -> Generator[None, None, None]:
        self._has_spawned = False
        with self._phase(), self._attempts.interruptible():
            return (yield)

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_call(self) -> Generator[None, None, None]:
        if self._is_absent:
            pytest.skip("other ranks run this test")
        with self._phase(), self._attempts.interruptible():
            return (yield)

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_teardown(self) -> Generator[None, None, None]:
        with self._phase():
            return (yield)

    @contextmanager
    def _phase(self) -> Iterator[None]:
        self._is_in_phase = True
        try:
            yield
        finally:
            self._is_in_phase = False

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_in_phase and report.failed:
            self._failed_subtests.append(report)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
        """Return the same report of a phase on all ranks: that of the rank that has failed first, else rank 0's."""
        with self._attempts.reporting():
            report = yield
        if self._is_in_phase:  # ranks may come to different subtests, so they do not meet there
            return report
        hook, config, session = item.config.hook, item.config, item.session
        self._add_failed_subtests(report)
        self._is_absent = not report.passed
        counts = not (self._has_spawned and WORLD.rank)
        is_failure = counts and report.failed
        is_expected = counts and call.excinfo is not None and hasattr(report, "wasxfail")
        told = hook.pytest_report_to_serializable(config=config, report=report)
        stop = Stop(f"is in the {call.when} of {item.nodeid}", told, is_failure, session.testsfailed)
        outcomes = self._meet(stop, is_failure or is_expected)
        session.testsfailed = max(one.content.failures for one in outcomes)
        rank = culprit(outcomes, [rank for rank, one in enumerate(outcomes) if one.content.is_failure]) or 0
        if rank != WORLD.rank:
            report = hook.pytest_report_from_serializable(config=config, data=outcomes[rank].content.tell)
        if report.failed and WORLD.size > 1 and (rank or not self._has_spawned):
            report.sections.append(("mpitrain", f"This is the report of rank {rank} of {WORLD.size}."))
        return report

    def _add_failed_subtests(self, report: pytest.TestReport) -> None:
        """Let a phase fail with its first failed subtest: only rank 0 shows the reports of subtests themselves."""
        failed, self._failed_subtests = self._failed_subtests, []
        if failed:
            report.sections.append(("failed subtests", "\n".join(str(one.head_line) for one in failed)))
            if not report.failed:
                report.outcome, report.longrepr = "failed", failed[0].longrepr
                vars(report).pop("wasxfail", None)

    def pytest_sessionfinish(self) -> None:
        if not self._is_apart:
            self._meet(Stop("has ended"), failed=False)

    def _meet(self, stop: Stop, failed: bool) -> list[AttemptOutcome]:
        """Wait for all ranks, and make the calls that rank 0 orders meanwhile. End pytest if the ranks are apart."""
        wait(self._started)
        self._started.clear()
        while isinstance((outcomes := self._attempts.meet([stop] * WORLD.size, failed))[0].content, spawn.Order):
            failed = False
            self._run_child(outcomes[0].content)
        stops = [outcome.content for outcome in outcomes]
        if other := next((rank for rank, one in enumerate(stops) if one.place != stops[0].place), None):
            self._is_apart = True
            error = f"\n{stops[other].tell}" if isinstance(stops[other].tell, str) else ""
            apart = f"rank 0 {stops[0].place}, but rank {other} {stops[other].place}"
            pytest.exit(f"{apart}: expected the same tests in the same order on all ranks{error}", 2)
        return outcomes

    # mp.spawn.

    def start_processes(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any] = (),
        nprocs: int = 1,
        join: bool = True,
        daemon: bool = False,
        start_method: str = "spawn",
    ) -> spawn.Started | None:
        """Call `fn(rank, *args)` on every rank. Rank 0 returns, or raises what PyTorch raises for a failed child."""
        __tracebackhide__ = True
        self._has_spawned = True
        if WORLD.rank:
            pytest.skip("rank 0 is the parent")
        spawn.check_processes(nprocs)
        calls = [spawn.Call(spawn.pickled(fn, args), None) for _ in range(WORLD.size)]
        orders = [spawn.Order.of(call, self._environment) for call in calls]
        wait(self._started)
        if join:
            self._run_parent(orders)
            return None
        started = spawn.Started(partial(self._run_parent, orders))
        self._started.append(started.ended)
        return started

    def _run_parent(self, orders: Sequence[spawn.Order]) -> None:
        __tracebackhide__ = True
        self._attempts.meet(orders, failed=False)
        outcomes = self._run_child(orders[0])
        print(*(outcome.content.printed for outcome in outcomes), sep="", end="")
        if (rank := culprit(outcomes)) is not None:
            ended = outcomes[rank].content
            text = f"\n\n-- Process {rank} terminated with the following error:\n{ended.error}"
            raise ProcessRaisedException(text, rank, ended.process)

    def _run_child(self, order: spawn.Order) -> list[AttemptOutcome]:
        """Make this rank's call, and end its groups, as the end of a child process would. Return all outcomes."""
        printed, error = StringIO(), ""
        with spawn.settings_kept(), redirect_stdout(printed) if WORLD.rank else nullcontext():
            order.adopt(self._environment)
            spawn.reset_settings()
            try:
                with self._attempts.interruptible():
                    function, arguments = pickle.loads(order.call.pickled)
                    function(WORLD.rank, *arguments)
            except KeyboardInterrupt:
                raise
            except BaseException as end:  # pytest.fail raises no Exception
                if not isinstance(end, SystemExit) or end.code not in (None, 0):
                    error = traceback.format_exc()
        if dist.is_initialized():
            dist.destroy_process_group()
        return self._attempts.meet([SpawnOutcome(error, printed.getvalue(), os.getpid())] * WORLD.size, bool(error))


class SpawnOutcome(NamedTuple):
    """How a rank's call of a spawned function has ended: its traceback, if any, and what it has printed."""

    error: str
    printed: str
    process: int

"""pytest --ranks 1,2,4,8: tests of MPI programs, on so many virtual ranks each; no mpirun, one process.

These are the tests that use `comm` or `world`, and those with pytest-mpi's mark `mpi` or mpi-pytest's `parallel`. As
under mpirun, each rank has a pytest of its own, which collects and runs them all; what they report is put together. A
test that fails on one rank, or stops them all, ends the job, and the others go on in a new one.
"""

import sys
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from typing import Any

import pytest

# Under mpirun there is no more to it than these.


@pytest.fixture(scope="session")
def comm() -> Any:
    """MPI.COMM_WORLD."""
    from mpi4py import MPI

    return MPI.COMM_WORLD


@pytest.fixture(scope="session")
def world() -> Any:
    """mpitrain's World of all ranks."""
    from mpitrain.engines.init import init

    return init()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("mpitrain", "tests of MPI programs")
    group.addoption(
        "--ranks", metavar="1,2,4", type=numbers, default=[], help="run tests of MPI programs on so many virtual ranks"
    )
    group.addoption(
        "--ranks-eager", metavar="BYTES", type=int, default=-1,
        help="up to so many bytes a message does not wait for its receiver; by default all do",
    )  # fmt: skip


def numbers(text: str) -> list[int]:
    found = [int(number) for number in text.split(",")]
    if min(found) < 1:
        raise ValueError("expected numbers from 1 on")
    return found


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "parallel(nprocs=3): a test of so many ranks, as in mpi-pytest")
    config.addinivalue_line("markers", "points(number): what the test is worth in mpitrain teach grade --tests")
    if config.getoption("ranks") and not any(isinstance(one, OfRank) for one in config.pluginmanager.get_plugins()):
        if config.getoption("numprocesses", None):
            raise pytest.UsageError("--ranks: all ranks run in one process; expected no --numprocesses")
        config.pluginmanager.register(OnRanks(config.getoption("ranks")))


class OnRanks:
    """Keeps tests of MPI programs for the end, and runs them on each number of ranks."""

    def __init__(self, asked: list[int]):
        self._asked = asked
        self._ranks: set[int] = set()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        chosen = [self.ranks_of(item) for item in items]
        self._ranks = {number for each in chosen for number in each}
        items[:] = [item for item, each in zip(items, chosen, strict=True) if not each]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session: pytest.Session) -> Iterator[Any]:
        result = yield
        if not session.config.getoption("collectonly"):
            for number in sorted(self._ranks):
                Job(self, session, number).run()
        return result

    def ranks_of(self, item: Any) -> list[int]:
        """None for tests of other programs."""
        if (mark := item.get_closest_marker("parallel")) is not None:
            wanted = mark.args[0] if mark.args else mark.kwargs.get("nprocs", 3)
            return list(wanted) if isinstance(wanted, Iterable) else [wanted]
        if (mark := item.get_closest_marker("mpi")) is not None:
            least = mark.kwargs.get("min_size", 1)
            return [number for number in self._asked if number >= least] or [least]
        return self._asked if {"comm", "world"} & set(getattr(item, "fixturenames", ())) else []


class Ended(BaseException):
    """A test has failed, and the others are to go on without what it has left behind."""


class Job:
    """All tests for one number of ranks. `done`: those that have been reported."""

    def __init__(self, chosen: OnRanks, session: pytest.Session, ranks: int):
        self.chosen, self.session, self.ranks = chosen, session, ranks
        self.done: set[str] = set()
        self.broken = self.left = False  # a rank could not collect its tests; a test has called pytest.exit

    def run(self) -> None:
        from mpitrain.errors import CollectiveMismatch, Deadlock
        from mpitrain.programs.run import run

        eager, counted = self.session.config.getoption("ranks_eager"), False
        while not self.session.shouldfail:
            self.now: dict[int, tuple[int, str, Any]] = {}  # the test of each rank: its number, name and place
            self.reports: defaultdict[tuple[str, str], dict[int, Any]] = defaultdict(dict)
            self.over, self.collected, before = False, 0, len(self.done)
            try:
                run(self._tests_of_rank, self.ranks, arguments=sys.argv, eager=eager)
                if self.left:
                    raise self.session.Interrupted(f"a test has called pytest.exit on {self.ranks} virtual ranks")
                return
            except Ended:
                if self.broken:
                    return
            except (CollectiveMismatch, Deadlock) as error:
                if not self.now:  # no test has begun: the ranks hang in an import
                    report = pytest.CollectReport(f"[ranks={self.ranks}]", "failed", str(error), [])
                    self.session.config.hook.pytest_collectreport(report=report)
                    return
                _, name, place = min(self.now.values())
                self.tell(pytest.TestReport(name, place, {}, "failed", str(error), "call"))
            finally:
                self.session.testscollected += 0 if counted else self.collected
                counted = True
            if len(self.done) == before:
                raise RuntimeError(f"{self.ranks} virtual ranks got nowhere")

    def _tests_of_rank(self) -> None:
        from mpi4py import MPI

        from mpitrain.programs.mpi.place import running

        config = self.session.config
        given, own = list(config.invocation_params.args), ("--ranks", "--ranks-eager")
        kept = [
            text for place, text in enumerate(given)
            if text.partition("=")[0] not in own and (not place or given[place - 1] not in own)
        ]  # fmt: skip
        options = ["-s", "-pno:faulthandler"]
        if hasattr(config.option, "with_mpi"):
            options.append("--with-mpi")
        code = pytest.main([*kept, *options], [OfRank(self, MPI.COMM_WORLD.rank)])
        if code in (pytest.ExitCode.INTERNAL_ERROR, pytest.ExitCode.USAGE_ERROR):
            raise RuntimeError(f"pytest ended with {code!r}")
        if code == pytest.ExitCode.INTERRUPTED and not self.over and running().job.kernel.task.ending is None:
            self.left = True

    def not_collected(self, report: pytest.CollectReport) -> None:
        """A module that raises an error on these ranks: there will be no tests."""
        from mpitrain.programs.mpi.place import running

        if not self.over and running().job.kernel.task.ending is None:
            self.over = self.broken = True
            report.nodeid = f"{report.nodeid}[ranks={self.ranks}]"
            self.session.config.hook.pytest_collectreport(report=report)
            running().job.kernel.stop(Ended())

    def hear(self, rank: int, report: pytest.TestReport) -> None:
        """A rank's result of one phase of a test."""
        from mpitrain.programs.mpi.place import running

        found = self.reports[report.nodeid, report.when]
        found[rank] = report
        if report.failed:
            self.over = True
            self.tell(report)
            running().job.kernel.stop(Ended())
        elif len(found) == self.ranks:
            self.tell(next((one for one in found.values() if one.passed), report))

    def tell(self, report: pytest.TestReport) -> None:
        """Whoever listens to pytest."""
        hook, name = self.session.config.hook, report.nodeid
        if report.failed or report.when == "teardown":
            self.done.add(name)
        base, bracket, rest = name.partition("[")
        report.nodeid = f"{base}[ranks={self.ranks}{'-' if bracket else ']'}{rest}"
        file, line, title = report.location
        report.location = file, line, f"{title}, {self.ranks} ranks"
        if report.when == "setup":
            hook.pytest_runtest_logstart(nodeid=report.nodeid, location=report.location)
        hook.pytest_runtest_logreport(report=report)


class OfRank:
    """In the pytest of one rank."""

    def __init__(self, job: Job, rank: int):
        self._job, self._rank = job, rank
        self._session: Any = None
        self._places: dict[str, int] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self, config: pytest.Config) -> None:
        config.pluginmanager.unregister(name="terminalreporter")

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, session: pytest.Session, items: list[pytest.Item]) -> None:
        job, self._session = self._job, session
        items[:] = [item for item in items if job.ranks in job.chosen.ranks_of(item) and item.nodeid not in job.done]
        self._places = {item.nodeid: place for place, item in enumerate(items)}
        job.collected = len(items)

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Generator[None, Any, Any]:
        """Report an exit during an import as any other error there: pytest would end without its reason."""
        try:
            return (yield)
        except SystemExit:
            failure = collector.repr_failure(pytest.ExceptionInfo.from_current())
            return pytest.CollectReport(collector.nodeid, "failed", failure, [])

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._job.not_collected(report)

    def pytest_runtest_logstart(self, nodeid: str, location: Any) -> None:
        self._job.now[self._rank] = self._places[nodeid], nodeid, location

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        from mpitrain.programs.mpi.place import running

        if self._job.over or running().job.kernel.task.ending is not None:
            self._session.shouldstop = "a test has ended the job"
        else:
            self._job.hear(self._rank, report)

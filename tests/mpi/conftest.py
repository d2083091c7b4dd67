"""Real ranks: mpirun -n 5 python -m pytest tests/mpi --with-mpi. The first failure, on any rank, ends the launch.

Every rank runs the same tests, and rank 0 alone reports those that pass. A rank that fails prints its report and
aborts, since others may wait for it for ever. After LIMIT seconds in one test every rank shows where it is, and
the launch ends. Tests must be alike on all ranks: no random order, and no hypothesis here.
"""

import faulthandler
import os
import signal
import tempfile
import time

import pytest
from deadlines import LIMIT

pytest.register_assert_rewrite(
    *(
        f"suite_{name}"
        for name in ("collectives", "device", "parallel", "parameters", "training", "update", "works", "world")
    )
)


class FirstFailure:
    """The pytest plugin that ends the launch."""

    def __init__(self):
        from mpitrain.engines.mpi.start import MPI  # here, since plain pytest reads this file too

        self.comm = MPI.COMM_WORLD
        self.stderr = os.dup(2)  # the real one: while a test runs, pytest has file descriptor 2 captured

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self):
        faulthandler.dump_traceback_later(LIMIT, file=self.stderr)
        signal.alarm(LIMIT + 2)  # which ends this process, even in a library that holds Python's lock
        try:
            return (yield)
        finally:
            signal.alarm(0)
            faulthandler.cancel_dump_traceback_later()

    def pytest_exception_interact(self, report):
        time.sleep(self.comm.rank)  # if all fail alike, rank 0 speaks for all
        output = "".join(f"\n--- {name}\n{text}" for name, text in report.sections)
        told = f"\nrank {self.comm.rank} of {self.comm.size} failed in {report.nodeid}\n{report.longreprtext}{output}\n"
        os.write(self.stderr, told.encode())
        time.sleep(0.5)  # for the launcher to pass it on
        self.comm.Abort(1)


@pytest.hookimpl(trylast=True)
def pytest_configure(config):
    if not config.getoption("--with-mpi"):
        return
    os.environ["MPITRAIN_CHECK"] = "1"
    first_failure = FirstFailure()
    # Ranks that clean up pytest's usual folder, which all runs share, would trip over one another.
    temporary = tempfile.TemporaryDirectory(prefix="pytest-rank-")
    os.environ["PYTEST_DEBUG_TEMPROOT"] = temporary.name
    config.add_cleanup(temporary.cleanup)
    config.pluginmanager.register(first_failure)
    if first_failure.comm.rank != 0:
        reporter = config.pluginmanager.unregister(name="terminalreporter")
        nowhere = open(os.devnull, "w")  # noqa: SIM115 - open as long as the reporter
        config.pluginmanager.register(type(reporter)(config, nowhere), "terminalreporter")


def pytest_ignore_collect(config):
    """Plain pytest leaves this folder alone."""
    return None if config.getoption("--with-mpi") else True


@pytest.fixture(scope="session")
def world():
    """All ranks of this launch, on the best engine for each call."""
    yield from world_on("auto")


@pytest.fixture(scope="session", params=["mpi", "shared"])
def one_engine(request):
    """All ranks of this launch, on each engine in turn."""
    yield from world_on(request.param)


def world_on(engine):
    from mpi4py import MPI

    from mpitrain.engines.mpi.world import MPIWorld

    world = MPIWorld(MPI.COMM_WORLD, engine=engine)
    yield world
    world.close()


@pytest.fixture(scope="session")
def mpi():
    from mpitrain.engines.mpi.start import MPI

    return MPI


@pytest.fixture(scope="session")
def plain(mpi):
    """mpi4py's own communicator."""
    return mpi.COMM_WORLD


@pytest.fixture
def folder(tmp_path, plain):
    """The same folder on all ranks."""
    return plain.bcast(tmp_path)


@pytest.fixture(scope="module", params=["auto", "shared", "mpi"])
def comm(request, mpi):
    """Ours, by `auto`, and by algorithms of ours on each engine."""
    from cases import OURS  # here, since this file is read where that is not to be found

    import mpitrain

    if request.param == "auto":
        made = mpitrain.Communicator(mpi.COMM_WORLD)
    elif request.param == "shared" and mpi.COMM_WORLD.size == 1:
        pytest.skip("one rank shares its memory with nobody")
    else:
        made = mpitrain.Communicator(mpi.COMM_WORLD, OURS, request.param)
    yield made
    made.calls.close()

"""What all tests share: suites, seeds, one thread of BLAS in each process, and starting mpitrain as a user would."""

import contextlib
import gc
import os
import shutil
import subprocess
import sys
import tempfile

import pytest
from deadlines import LIMIT
from suites import FULL, PLAIN, SUITES, is_in_share, may_have_tests_of, misplaced, share, suite_of, thinned_out

from mpitrain.base.messages.log import printing
from mpitrain.base.process.garbage_collection import collector_paused
from mpitrain.errors import UsageError
from mpitrain.launch.launcher import plan, survey

# Before NumPy is loaded, and for what tests launch: several processes share the cores, and a thread that waits spins.
for library in ("OPENBLAS", "OMP", "MKL"):
    os.environ.setdefault(f"{library}_NUM_THREADS", "1")

os.environ["SLURM_CONF"] = os.devnull  # SLURM's commands, if they are installed, must not ask this machine's cluster


@pytest.fixture(autouse=True)
def printed_log(request):
    """Let the library's log reach the terminal as in a program without logging: pytest has handlers of its own."""
    with contextlib.nullcontext() if "caplog" in request.fixturenames else printing():
        yield


def pytest_addoption(parser):
    meaning = "as --suite=NAME, once or more: run the tests with this marker; plain: those of no suite"
    parser.addoption("--suite", action="append", choices=(PLAIN, *SUITES), help=meaning)
    parser.addoption("--share", type=share, help="as --share=K/N: run the K-th of N shares of the tests")


def pytest_configure(config):
    if config.pluginmanager.has_plugin("hypothesispytest") and not config.getoption("--hypothesis-profile"):
        seed_hypothesis()


def pytest_ignore_collect(collection_path, config):
    """Import no file of another suite, and for the gate none without its marker."""
    chosen = config.getoption("--suite")
    if chosen is None or not collection_path.match("test_*.py"):
        return None
    if config.getoption("markexpr") == "gate" and "mark.gate" not in collection_path.read_text(encoding="utf-8"):
        return True
    return None if any(may_have_tests_of(suite, collection_path) for suite in chosen) else True


@pytest.hookimpl(tryfirst=True)  # before -k and -m have removed cases
def pytest_collection_modifyitems(config, items):
    """Keep the tests of the chosen suites. Refuse markers that would silently drop a test from the gate or from all."""
    if chosen := config.getoption("--suite"):
        if not any("::" in argument for argument in config.args) and (faults := list(misplaced(items))):
            raise pytest.UsageError("\n".join(faults))
        deselect(config, items, [item for item in items if suite_of(item) not in chosen])
        deselect(config, items, [] if FULL else thinned_out(items))
    if wanted := config.getoption("--share"):
        deselect(config, items, [item for item in items if not is_in_share(item, *wanted)])


def pytest_sessionfinish(session, exitstatus):
    """Fail a whole suite whose tests were all skipped, so that `make test-all` does not remember it as passed."""
    config = session.config
    is_whole = config.getoption("--suite") and config.args_source != config.ArgsSource.ARGS
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    outcomes = {} if reporter is None or hasattr(config, "workerinput") else reporter.stats
    if is_whole and exitstatus == pytest.ExitCode.OK and outcomes.get("skipped") and not outcomes.get("passed"):
        session.shouldfail = "all tests were skipped, expected some to run; ARGS=-rs shows what they need"
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def deselect(config, items, omitted):
    """Remove the `omitted` cases from the collected `items`."""
    config.hook.pytest_deselected(items=omitted)
    omitted = set(omitted)
    items[:] = [item for item in items if item not in omitted]


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep modules and collected tests from the garbage collector, which would walk through them again and again."""
    with collector_paused():
        result = yield
        gc.freeze()
    return result


def seed_hypothesis():
    """Make property tests draw the same examples in every run. `--hypothesis-profile default` draws new ones."""
    from hypothesis import settings
    from hypothesis.internal.conjecture import providers

    settings.load_profile("ci")  # seeds from each test's source, no database of earlier failures, no deadlines
    # Hypothesis also draws constants from all modules of ours that are imported by then. Which these are depends on the
    # tests that a worker has run before, and no setting turns that off.
    none = providers.Constants()
    providers._get_local_constants = lambda: none


@pytest.fixture
def untraced():
    """Pauses `make coverage`. Its tracer swallows errors of signal handlers, and turns off our guard against loops."""
    measuring = "coverage" in sys.modules and sys.modules["coverage"].Coverage.current()
    if measuring:
        measuring.stop()
    yield
    if measuring:
        measuring.start()


@pytest.fixture
def folder(tmp_path):
    """The same folder on all virtual ranks. Real ranks have to agree on one."""
    return tmp_path


@pytest.fixture
def launch(tmp_path):
    """Starts `python ...` on some ranks (0: without a launcher), in an empty folder, in checked mode; gives a Popen."""

    def start(ranks, *arguments, stdin=subprocess.DEVNULL, **environment):
        command, needs = (sys.executable, *arguments), {}
        if ranks:
            try:
                found = plan(os.environ, survey(os.environ), ranks, command)
            except UsageError as error:
                pytest.skip(str(error))
            command, needs = found.command, dict(found.environment) | {"MPITRAIN_CHECK": "1", "TMPDIR": room}
        process = subprocess.Popen(
            command, cwd=tmp_path, env=os.environ | needs | environment, text=True, errors="replace",
            stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        started.append(process)
        return process

    # Open MPI leaves a folder behind whenever a job is cut short, and a later mpirun of the same process number trips
    # over it. Its sockets want a short path.
    room = tempfile.mkdtemp(prefix="mpi-")
    started = []
    yield start
    grace = 5  # seconds from SIGTERM to SIGKILL; no test fails by it
    for process in started:  # a test that failed may have left it running
        for end in (process.terminate, process.kill):
            if process.poll() is None:
                end()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(grace)
        process.stdout.close()
        process.stderr.close()
    shutil.rmtree(room, ignore_errors=True)


@pytest.fixture
def mpitrain(launch):
    """Runs `python -m mpitrain ...`; gives (exit code, stdout, stderr)."""

    def run(*arguments, ranks=0, **environment):
        process = launch(ranks, "-m", "mpitrain", *map(str, arguments), **environment)
        out, err = process.communicate(timeout=LIMIT)
        return process.returncode, out, err

    return run


@pytest.fixture
def here(tmp_path, monkeypatch, capsys):
    """Runs a command in this process, in an empty folder; gives (exit code, stdout, stderr)."""
    from mpitrain.cli import main  # here, since real ranks would load it for nothing

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "100")
    monkeypatch.setattr("mpitrain.training.bar.LINE_AFTER", float("inf"))  # else stderr depends on the load

    def run(*arguments):
        with pytest.raises(SystemExit) as ending:
            main([*map(str, arguments)])
        return ending.value.code, *capsys.readouterr()

    return run

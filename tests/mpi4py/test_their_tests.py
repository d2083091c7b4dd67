"""mpi4py's own tests pass on our communicator, on virtual ranks and under `mpitrain exec`."""

import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from deadlines import LIMIT
from suites import FULL

pytestmark = pytest.mark.mpi4py

HERE = Path(__file__).parent
RANKS = (1, 2, 3) if FULL else (3,)

EDITS = (
    # This helper counts an array's references at every call. The watchdog adds one while it reads the stack.
    ("dlpackimpl.py", 'hasattr(sys, "getrefcount")', "False"),
    # Our communicators are of subclasses.
    ("test_comm_topo.py", "assertEqual(type(newcomm), type(oldcomm))", "assertIsInstance(oldcomm, type(newcomm))"),
    ("test_objmodel.py", "assertIs(type(newobj), type(obj))", "assertIsInstance(obj, type(newobj))"),
)


@pytest.fixture(scope="module")
def their_tests():
    """The folder `test` of the mpi4py that is installed. Its wheels have none: the source goes into the environment."""
    release = version("mpi4py")
    folder = Path(sys.prefix) / "src"
    if not (folder / f"mpi4py-{release}").exists():
        download = sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-build-isolation"
        subprocess.run([*download, "--no-binary", "mpi4py", "--dest", folder, f"mpi4py=={release}"], check=True)
        subprocess.run(["tar", "-xzf", f"mpi4py-{release}.tar.gz"], cwd=folder, check=True)
    tests = folder / f"mpi4py-{release}/test"
    for name, theirs, ours in EDITS:
        (tests / name).write_text((tests / name).read_text().replace(theirs, ours))
    return tests


def finish(job):
    """Return the exit code of a job, and all that it has printed."""
    printed = "".join(job.communicate(timeout=3 * LIMIT))
    return job.returncode, printed


@pytest.mark.parametrize("ranks", RANKS)
def test_on_our_communicator(launch, their_tests, ranks):
    code, printed = finish(launch(ranks, HERE / "run.py", their_tests, MPITRAIN_CHECK="0"))
    assert code == 0, printed


def test_on_virtual_ranks(launch, their_tests):
    code, printed = finish(launch(0, HERE / "virtual.py", their_tests, *map(str, RANKS)))
    assert code == 0, printed


def test_under_exec(launch, their_tests):
    """All but those that start other processes."""
    program = their_tests / "main.py", *(f"-e{name}" for name in ("spawn", "dynproc", "test_util_pool"))
    code, printed = finish(launch(2, "-m", "mpitrain", "exec", *program, MPITRAIN_CHECK="0"))
    assert code == 0, printed

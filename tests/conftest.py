"""What all tests share: one thread of BLAS in each process, samples of cases, and starting mpitrain as a user would."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile

import pytest
from samples import sample

from mpitrain.errors import UsageError
from mpitrain.launch.launcher import plan, survey

# Before NumPy is loaded, and for what tests launch: several processes share the cores, and a thread that waits spins.
for library in ("OPENBLAS", "OMP", "MKL"):
    os.environ.setdefault(f"{library}_NUM_THREADS", "1")


@pytest.hookimpl(trylast=True)  # of what -k has left
def pytest_collection_modifyitems(config, items):
    """With POOLED=1 all tests count as one: those with few cases wait for their turn, too."""
    kept = sample(items, lambda item: "" if os.environ.get("POOLED") else item.nodeid.partition("[")[0])
    config.hook.pytest_deselected(items=list(set(items) - set(kept)))
    items[:] = kept


@pytest.fixture
def folder(tmp_path):
    """The same folder on all virtual ranks. Real ranks have to agree on one."""
    return tmp_path


@pytest.fixture
def launch(tmp_path):
    """Starts `python ...` on some ranks (0: without a launcher), in an empty folder, in checked mode; gives a Popen."""

    def start(ranks, *arguments, **environment):
        command, needs = (sys.executable, *arguments), {}
        if ranks:
            try:
                found = plan(os.environ, survey(os.environ), ranks, command)
            except UsageError as error:
                pytest.skip(str(error))
            command, needs = found.command, dict(found.environment) | {"MPITRAIN_CHECK": "1", "TMPDIR": room}
        process = subprocess.Popen(
            command, cwd=tmp_path, env=os.environ | needs | environment, text=True, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip
        started.append(process)
        return process

    # Open MPI leaves a folder behind whenever a job is cut short, and a later mpirun of the same process number trips
    # over it. Its sockets want a short path.
    room = tempfile.mkdtemp(prefix="mpi-")
    started = []
    yield start
    for process in started:  # a test that failed may have left it running
        for end in (process.terminate, process.kill):
            if process.poll() is None:
                end()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(5)
        process.stdout.close()
        process.stderr.close()
    shutil.rmtree(room, ignore_errors=True)


@pytest.fixture
def mpitrain(launch):
    """Runs `python -m mpitrain ...`; gives (exit code, stdout, stderr)."""

    def run(*arguments, ranks=0, **environment):
        process = launch(ranks, "-m", "mpitrain", *map(str, arguments), **environment)
        out, err = process.communicate(timeout=60)
        return process.returncode, out, err

    return run

import os
import platform
from importlib.util import find_spec
from pathlib import Path

import pytest

SUPPORT = Path(__file__).parents[1] / "support"
LONGEST = 1800  # seconds of a job, while nothing is compiled yet


@pytest.fixture
def python(launch):
    """Runs `python ...` on some ranks, with the mock on its path; gives the exit code, the output and the errors."""
    if platform.machine() != "x86_64":
        pytest.skip("the mock of CUDA is for x86-64")
    assert find_spec("cupy"), "no CuPy: make test-cuda installs it"

    def run(ranks, *arguments, **environment):
        path = os.pathsep.join(filter(None, (str(SUPPORT), os.environ.get("PYTHONPATH"))))
        job = launch(ranks, *map(str, arguments), PYTHONPATH=path, **environment)
        out, errors = job.communicate(timeout=LONGEST)
        return job.returncode, out, errors

    return run

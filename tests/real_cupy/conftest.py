import os
import platform
from importlib.util import find_spec
from pathlib import Path

import pytest
from deadlines import LIMIT

SUPPORT = Path(__file__).parents[1] / "support"


@pytest.fixture
def python(launch):
    """Runs `python ...` on some ranks, with the mock on its path; gives the exit code, the output and the errors."""
    if platform.machine() != "x86_64":
        pytest.skip("the mock of CUDA is for x86-64")
    assert find_spec("cupy"), "no CuPy: make test-cuda installs it"

    def run(ranks, *arguments, **environment):
        path = os.pathsep.join(filter(None, (str(SUPPORT), os.environ.get("PYTHONPATH"))))
        job = launch(ranks, *map(str, arguments), PYTHONPATH=path, **environment)
        out, errors = job.communicate(timeout=3 * LIMIT)  # nothing may be compiled yet
        return job.returncode, out, errors

    return run

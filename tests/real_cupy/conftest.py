import os
import platform
from importlib.util import find_spec
from pathlib import Path

import pytest

SUPPORT = Path(__file__).parents[1] / "support"


@pytest.fixture(scope="session")
def libraries(tmp_path_factory):
    import mock_cuda

    if platform.machine() != "x86_64":
        pytest.skip("the mock of CUDA is for x86-64")
    assert find_spec("cupy"), "no CuPy: make test-cuda installs it"
    mock_cuda.build(folder := tmp_path_factory.mktemp("cuda"))
    return folder


@pytest.fixture
def on_cupy(launch, libraries):
    """Runs a function of programs.py on some ranks; gives the exit code, the output and the errors."""

    def run(ranks, *arguments, **environment):
        path = os.pathsep.join(filter(None, (str(SUPPORT), os.environ.get("PYTHONPATH"))))
        job = launch(
            ranks, Path(__file__).with_name("programs.py"), libraries, *arguments, PYTHONPATH=path, **environment
        )
        out, errors = job.communicate(timeout=800)
        return job.returncode, out, errors

    return run

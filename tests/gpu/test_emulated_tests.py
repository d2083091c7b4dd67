"""The tests of the emulated device, on the real one. Those of kernels also run under compute-sanitizer."""

import shutil
import subprocess
import sys

import pytest
from deadlines import LIMIT
from emulated_tests import OF_KERNELS, OF_ONE_PROCESS, pytest_on_cupy

pytestmark = pytest.mark.gpu

PLANTED = """
import cupy
cupy.cuda.set_allocator(None)
body = "__shared__ volatile float s[64]; const int t = threadIdx.x; s[t] = t; a[t + %s] = s[t ^ 32];"
cupy.RawKernel('extern "C" __global__ void k(float *a) { ' + body + " }", "k")((1,), (64,), (cupy.empty(64, "f"),))
cupy.cuda.Device().synchronize()
"""


def sanitized(tool, *arguments):
    """Run Python under a tool of compute-sanitizer. Return the exit code, and all that is printed."""
    assert shutil.which("compute-sanitizer"), "expected compute-sanitizer on the PATH: it comes with CUDA's toolkit"
    sanitizer = "compute-sanitizer", f"--tool={tool}", "--error-exitcode=1", "--report-api-errors=no", "--print-limit=9"
    command = "env", "NO_POOL=1", *sanitizer, sys.executable, *arguments
    done = subprocess.run(command, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=LIMIT)
    return done.returncode, done.stdout


@pytest.mark.parametrize(("paths", "chosen"), [*OF_ONE_PROCESS, *((path, "") for path in OF_KERNELS)])
def test_one_process(python, paths, chosen):
    code, out, errors = python(1, *pytest_on_cupy(paths, "-k", chosen))
    assert code == 0, out[-9000:] + errors[-3000:]


@pytest.mark.parametrize("path", OF_KERNELS)
@pytest.mark.parametrize("tool", ["racecheck", "memcheck"])
def test_compute_sanitizer_finds_nothing(tool, path):
    code, printed = sanitized(tool, *pytest_on_cupy(path))
    assert code == 0, printed[:6000] + printed[6000:][-3000:]


@pytest.mark.parametrize(("tool", "beyond", "sign"), [("memcheck", 1, "out of bounds"), ("racecheck", 0, "Race")])
def test_compute_sanitizer_finds_a_planted_fault(tool, beyond, sign):
    code, printed = sanitized(tool, "-c", PLANTED % beyond)
    assert code and sign in printed, printed


@pytest.mark.parametrize(
    ("ranks", "paths", "chosen"),
    [
        (3, "mpi/test_device.py", "test_all_algorithms_over_nccl"),
        (3, "mpi/test_device.py", "not test_all_algorithms and not cuda_aware"),
        (2, "mpi/test_collective_gradients.py", "test_arrays_of_a_device"),
        (2, "mpi/test_device_training.py", "packed_samples"),
    ],
)
def test_several_ranks(python, ranks, paths, chosen):
    code, out, errors = python(ranks, *pytest_on_cupy(paths, "--with-mpi", "-k", chosen))
    assert code == 0, out[-3000:] + errors[-9000:]

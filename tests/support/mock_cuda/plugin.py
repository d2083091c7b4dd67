"""Run tests of the emulated device on the real CuPy: `python -m mock_cuda -m pytest -p mock_cuda.plugin FILE`.

CuPy takes the name `mpitrain.ops.emulated`, and `find("emulated")` gives a GPU. Tests with the marker `emulated_only`
are left out. The summary names the kernels that were launched.
"""

import contextlib
import os
import sys
from itertools import groupby

import cupy
import pytest

import mock_cuda
import mpitrain.device
import mpitrain.ops.emulated

LAUNCHED = "launched: "

GPUS, find = mock_cuda.gpus, mpitrain.device.find

cupy.thread_order = lambda seed: contextlib.nullcontext()  # the interpreter finds races in any order
cupy.synchronisations = lambda: sum(what == "host waits" for what, _ in groupby(what for what, _ in GPUS.log))
# Files import these for their tests of the emulated device.
cupy.module, cupy._limits = mpitrain.ops.emulated.module, mpitrain.ops.emulated._limits
mpitrain.ops.emulated = sys.modules["mpitrain.ops.emulated"] = cupy
mpitrain.device.find = lambda name, local_rank=0: find("cuda" if name == "emulated" else name, local_rank)
os.environ["MPITRAIN_SHARE_GPU"] = "1"  # those tests ask for GPU 0 on all ranks


def pytest_collection_modifyitems(config, items):
    config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("emulated_only")])
    items[:] = [item for item in items if not item.get_closest_marker("emulated_only")]


@pytest.fixture(autouse=True)
def no_fault_on_the_gpu():
    """Fail the test whose work fails, also if it does not wait for that work. The next test gets a working GPU."""
    yield
    for mark in GPUS.streams.ends():
        GPUS.streams.wait(mark)
    faults, GPUS.streams.faults = GPUS.streams.faults, []
    assert not faults


def pytest_terminal_summary(terminalreporter):
    terminalreporter.line(LAUNCHED + " ".join(sorted({kernel for kernel, _ in GPUS.counters})))

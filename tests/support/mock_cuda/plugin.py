"""Run tests of the emulated device on the real CuPy: `pytest -p mock_cuda.plugin FILE`, also under mpirun.

CuPy takes the name `mpitrain.emulated`. Tests with the marker `emulated_only` are left out. The summary names the
kernels that were launched.
"""

import contextlib
import sys
from itertools import groupby

import pytest

import mock_cuda
import mpitrain.emulated

LAUNCHED = "launched: "

GPUS = mock_cuda.install()
cupy = sys.modules["cupy"]
cupy.thread_order = lambda seed: contextlib.nullcontext()  # the interpreter finds races in any order
cupy.synchronisations = lambda: sum(what == "host waits" for what, _ in groupby(what for what, _ in GPUS.log))
cupy.module = mpitrain.emulated.module  # which files import for their tests of the emulated device
mpitrain.emulated = sys.modules["mpitrain.emulated"] = cupy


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


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main():
    mock_cuda.leave(int((yield)))

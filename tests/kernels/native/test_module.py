"""The extension's checks of arguments, and its pool of threads."""

import os
import signal
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT
from kernel_paths import INSTALLED, forced, load

from mpitrain.ops.matmul import matmul

pytestmark = pytest.mark.kernels

PATH = INSTALLED[0]


def floats(*shape):
    return np.ones(shape, np.float32)


def product(a, b, out, bias=None):
    return "matmul", a, b, out, bias, None, 0, False, False, 0


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (("add", floats(3), floats(4), floats(3)), "add: b has 4 elements on axis 0, expected 3"),
        (("add", floats(3), np.ones(3), floats(3)), "add: b has format 'd', expected float32"),
        (("add", floats(3), np.ones(3, ">f4"), floats(3)), "add: b has format '>f', expected float32"),
        (("add", floats(3), floats(3, 1), floats(3)), "add: b has 2 axes, expected 1"),
        (("add", floats(3), floats(6)[::2], floats(3)), "add: b has gaps, expected a contiguous array"),
        (("add", floats(3), floats(4).view(np.uint8)[1:13].view(np.float32), floats(3)), "add: b is not aligned"),
        (("add", floats(3), floats(3), np.broadcast_to(floats(1), 3)), "buffer source array is read-only"),
        (product(floats(1, 2, 3), floats(1, 4, 5), floats(1, 2, 5)), "matmul: the shapes of a, b and out do not fit"),
        (product(floats(2, 3), floats(1, 3, 5), floats(1, 2, 5)), "matmul: the numbers of axes do not fit"),
        (
            product(floats(1, 2, 3), floats(1, 3, 5), floats(1, 2, 5), floats(4)),
            "matmul: expected a bias for each column",
        ),
        (("scatter_add", floats(2, 3), np.array([2]), floats(1, 3)), "scatter_add: an id is outside the table"),
        (("pad", floats(1, 2, 2, 1), floats(1, 3, 3, 1), 0, 2, 0, 0), "pad: the images do not fit"),
        (("swiglu", floats(2, 5), None, floats(2, 2), 3), "swiglu: expected x twice as wide as the result"),
        (("swiglu", floats(2, 4), floats(2, 2), floats(2, 2), 3), "swiglu: expected a gradient as wide as x"),
        (("swiglu", floats(2, 4), None, floats(2, 2), 1), "swiglu: expected SiLU or a GELU"),
        (("upsample", floats(1, 2, 3), floats(1, 2, 0, 3), True), "upsample: expected a factor of 1 or more"),
        (("sum_of_squares", floats(70_000), np.ones(1)), "sum_of_squares: expected a sum for each tile"),
    ],
)
def test_arguments_that_do_not_fit_are_refused(call, message):
    name, *arguments = call
    with pytest.raises(ValueError, match=f"^{message}$"):
        getattr(load(PATH)[1], name)(*arguments)


def test_missing_arguments_are_refused():
    add = load(PATH)[1].add
    with pytest.raises(TypeError, match=r"^add: found 2 arguments, expected 3$"):
        add(floats(1), floats(1))
    with pytest.raises(TypeError, match="NoneType"):
        add(floats(1), None, floats(1))


def multiplies_rightly(size=200):
    return bool((matmul(floats(size, size), floats(size, size), floats(size, size)) == size).all())


def threads_of_process():
    return {path.name: (path / "stat").read_text().rpartition(") ")[2][0] for path in Path("/proc/self/task").iterdir()}


def in_child(check):
    """Return whether a check holds in a child of fork, which has no thread but one."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # of forking with threads
        child = os.fork()
    if child == 0:
        held = False
        try:
            signal.alarm(LIMIT)
            held = check()
        finally:
            os._exit(0 if held else 1)
    return os.waitpid(child, 0)[1] == 0


def test_a_child_of_fork_starts_its_own_helpers():
    def check():
        before = len(threads_of_process())
        return multiplies_rightly() and len(threads_of_process()) == before + 2

    with forced(PATH, threads=3):
        assert multiplies_rightly()
        assert in_child(check)
        assert multiplies_rightly()


def test_helpers_go_to_sleep_and_wake_up():
    def check():
        before = threads_of_process()
        assert multiplies_rightly()
        while [state for name, state in threads_of_process().items() if name not in before] != ["S", "S"]:
            time.sleep(0.01)
        return multiplies_rightly()

    with forced(PATH, threads=3):
        assert in_child(check)


def test_several_threads_of_python_call_kernels_at_once():
    with forced(PATH, threads=3), ThreadPoolExecutor(4) as pool:
        assert all(pool.map(multiplies_rightly, [101, 131, 173] * 100))

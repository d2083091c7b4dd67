"""The compiled kernels for CPUs (`kernels/native/`): which path this process takes, and which arrays they serve.

A path is all kernels, compiled for one instruction set. A process takes the fastest that its processor runs, unless
MPITRAIN_KERNELS names another. The path `numpy` has no kernels: every operation then runs its definition in NumPy.
"""

import ctypes
import os
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from mpitrain.allowance import cores
from mpitrain.errors import UsageError

VARIABLE = "MPITRAIN_KERNELS"
LOSS = "steps take 1.4 to 2.1 times as long"
REMEDY = "install a C compiler and Python's headers, then install mpitrain again (pip install -v shows the fault)"

_FLOAT32 = np.dtype(np.float32)
_FLOATS = ("<f4f", "<f2e", "<V2E")  # str and char of float32, float16 and bfloat16, whose module need not be loaded


class KernelPath(NamedTuple):
    """The kernels of one path, by name; None for NumPy, and `why` says why then."""

    name: str
    kernels: SimpleNamespace | None
    why: str = ""


def compiled(*arrays: Any, strided: bool = False, halves: Sequence[Any] = ()) -> Any:
    """Return the kernels if they serve all of these arrays, else None. This is the only place that decides it.

    They serve NumPy's arrays of float32 that are contiguous, or any views of them if the kernel is `strided`.
    `halves` are contiguous arrays that the kernel also takes in float16 and bfloat16. None stands for an omitted array.
    """
    for array in halves:
        if array is not None and not (
            isinstance(array, np.ndarray)
            and array.dtype.str + array.dtype.char in _FLOATS
            and array.flags.aligned
            and array.flags.c_contiguous
        ):
            return None
    for array in arrays:
        if array is not None:
            if not isinstance(array, np.ndarray) or array.dtype != _FLOAT32:
                return None
            flags = array.flags
            if not (flags.aligned and (strided or flags.c_contiguous)):
                return None
    return kernel_path().kernels


@cache
def kernel_path() -> KernelPath:
    """Return the path of this process. Raises UsageError if MPITRAIN_KERNELS names one that cannot run here."""
    module, fault = _load()
    wanted = os.environ.get(VARIABLE, "").strip().lower()
    paths = {} if module is None else module.paths()
    if wanted == "numpy":
        return KernelPath("numpy", None, f"{VARIABLE}=numpy")
    if wanted in ("", "auto"):
        if not paths:
            return KernelPath("numpy", None, fault)
        wanted = next(iter(paths))
    if wanted not in paths:
        here = "on this processor" if paths else f"since {fault}; {REMEDY}"
        raise UsageError(
            f"{VARIABLE}={os.environ[VARIABLE]!r}: expected one of auto, {', '.join([*paths, 'numpy'])}, {here}"
        )
    return KernelPath(wanted, SimpleNamespace(**paths[wanted]))


def bound(name: str, *state: object) -> Callable[..., Any] | None:
    """Return a function of `kernels/native/calls.c`, bound to its state; None where Python's definition serves."""
    module = None if kernel_path().kernels is None else extension()
    return None if module is None else module.bind(name, state)


def extension() -> ModuleType | None:
    """Return the extension module, or None if it was not built or does not load."""
    return _load()[0]


@cache
def _load() -> tuple[ModuleType | None, str]:
    """Return the extension module, or why there is none.

    Its kernels start with a thread for each core that the process may use, or OMP_NUM_THREADS if that is less.
    """
    try:
        module = import_module("mpitrain.kernels._native")
    except ModuleNotFoundError:
        return None, "the kernels are not compiled"
    except ImportError as error:  # built on a machine with another C library or processor
        return None, f"the kernels do not load here: {str(error).rpartition('.so: ')[2]}"
    asked = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    module.set_threads(min(cores(), int(asked)) if asked.isdecimal() and int(asked) else cores())
    return module, ""


def kernel_threads() -> int:
    """Return how many threads a kernel may use; 1 if there are no kernels."""
    module = extension()
    return 1 if module is None else int(module.threads())


def set_kernel_threads(threads: int) -> None:
    """Let kernels use so many threads from now on. Their results have the same bits for any number."""
    if (module := extension()) is not None:
        module.set_threads(threads)


# The library that multiplies matrices on a GPU, in the place of these kernels.


@cache
def load_cublas() -> ctypes.CDLL:
    """Load cuBLAS from where CuPy would. Raise `UsageError` if there is none."""
    finder = import_module("cuda.pathfinder")
    try:
        return ctypes.CDLL(finder.load_nvidia_dynamic_lib("cublas").abs_path)
    except finder.DynamicLibNotFoundError:
        raise UsageError(
            "device cuda finds no cuBLAS: load the cluster's CUDA module, or install CuPy with its extra [ctk]"
        ) from None


def cublas_version() -> str:
    """Return the version of cuBLAS, such as "13.1.0". It need not be that of CUDA's runtime, which CuPy brings."""
    parts = [ctypes.c_int() for _ in range(3)]
    for kind, part in enumerate(parts):  # libraryPropertyType
        load_cublas().cublasGetProperty(kind, ctypes.byref(part))
    return ".".join(str(part.value) for part in parts)

"""The compiled kernels for CPUs (`kernels/native/`): which path this process takes, and which arrays they serve.

A path is all kernels, compiled for one instruction set. A process takes the fastest that its processor runs, unless
MPITRAIN_KERNELS names another. The path `numpy` has no kernels: every operation then runs its definition in NumPy.

On the path `avx512`, products of bfloat16 can run on *tiles* that multiply it in hardware: `amx` or `avx512_bf16`.
MPITRAIN_KERNELS may name these, too.
"""

import ctypes
import os
import sysconfig
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.process.capturing import CAPTURE
from mpitrain.base.process.resource_limits import cores
from mpitrain.errors import UsageError

VARIABLE = "MPITRAIN_KERNELS"
LOSS = "steps take 1.4 to 2.6 times as long"

_INSTALL_AGAIN = "install mpitrain again, with pip's --force-reinstall --no-deps --no-cache-dir"
_FLOAT32 = np.dtype(np.float32)
_FLOATS = ("<f4f", "<f2e", "<V2E")  # str and char of float32, float16 and bfloat16, whose module need not be loaded


class KernelPath(NamedTuple):
    """The kernels of one path, by name; None for NumPy, with the reason `why` and its `remedy`.

    `tiles` are the names of those that products of bfloat16 try, in their order.
    """

    name: str
    kernels: SimpleNamespace | None
    why: str = ""
    remedy: str = ""
    tiles: tuple[str, ...] = ()


class Tiles(NamedTuple):
    """Tiles for bfloat16, and the `address` by which kernels take them. Without any, the name is "" and that is 0."""

    name: str
    address: int

    @property
    def gain(self) -> int:
        """About how many times as fast as in float32 a large product is on them."""
        return {"amx": 8, "avx512_bf16": 2, "": 1}[self.name]


def compiled(*arrays: Any, strided: bool = False, halves: Sequence[Any] = (), bfloat16: Sequence[Any] = ()) -> Any:
    """Return the kernels if they serve all of these arrays, else None. This is the only place that decides it.

    They serve NumPy's arrays of float32 that are contiguous, or any views of them if the kernel is `strided`.
    `bfloat16` are arrays like these, but of that type. `halves` are contiguous arrays that the kernel takes in float32,
    float16 and bfloat16. None stands for an omitted array.
    """
    for array in halves:
        if array is not None and not (
            isinstance(array, np.ndarray)
            and (array.dtype is _FLOAT32 or array.dtype.str + array.dtype.char in _FLOATS)
            and array.flags.aligned
            and array.flags.c_contiguous
        ):
            return None
    for array in bfloat16:
        if array is not None and not (
            isinstance(array, np.ndarray)
            and array.dtype.char == "E"
            and array.flags.aligned
            and (strided or array.flags.c_contiguous)
        ):
            return None
    for array in arrays:
        if array is not None:
            if not isinstance(array, np.ndarray) or array.dtype != _FLOAT32:
                return None
            flags = array.flags
            if not (flags.aligned and (strided or flags.c_contiguous)):
                return None
    return (CAPTURE.get() or kernel_path()).kernels


def compiled_alike(*arrays: Any, strided: bool = False) -> Any:
    """Return the kernels if they serve these arrays, which are all of float32 or all of bfloat16; else None."""
    if arrays[0].dtype.char == "E":
        return compiled(strided=strided, bfloat16=arrays)
    return compiled(*arrays, strided=strided)


def bfloat16_tiles() -> Tiles:
    """Return the tiles on which this process multiplies bfloat16.

    The first call may ask Linux for the registers of AMX, after which it refuses small signal stacks. So a process
    asks only when it needs the answer.
    """
    return open_tiles(kernel_path().tiles)


@cache
def open_tiles(names: tuple[str, ...]) -> Tiles:
    """Return the first of these tiles that Linux lets the process use."""
    module = extension()
    for name in names:
        if module is not None and (address := module.open_tiles(name)):
            return Tiles(name, address)
    return Tiles("", 0)


@cache
def written_by(kernel: str) -> list[int]:
    """Return the positions of the arguments into which a kernel writes."""
    module = extension()
    assert module is not None
    bits = module.written(getattr(kernel_path().kernels, kernel).__self__)
    return [at for at in range(bits.bit_length()) if bits >> at & 1]


@cache
def kernel_path() -> KernelPath:
    """Return the path of this process. Raises UsageError if MPITRAIN_KERNELS names one that cannot run here."""
    module, fault, remedy = _load()
    wanted = os.environ.get(VARIABLE, "").strip().lower()
    paths = {} if module is None else module.paths()
    tiles = module.tiles() if module is not None and "avx512" in paths else {}
    if wanted == "numpy":
        return KernelPath("numpy", None, f"{VARIABLE}=numpy", f"unset {VARIABLE}")
    if wanted in ("", "auto"):
        if not paths:
            return KernelPath("numpy", None, fault, remedy)
        name = next(iter(paths))
        faster = tuple(one for one, gains in tiles.items() if gains)
        return KernelPath(name, SimpleNamespace(**paths[name]), tiles=faster)
    if wanted in tiles:
        return KernelPath("avx512", SimpleNamespace(**paths["avx512"]), tiles=(wanted,))
    if wanted not in paths:
        here = "on this processor" if paths else f"as {fault}; {remedy}"
        known = ", ".join([*tiles, *paths, "numpy"])
        raise UsageError(f"{VARIABLE}={os.environ[VARIABLE]!r}: expected one of auto, {known}, {here}")
    return KernelPath(wanted, SimpleNamespace(**paths[wanted]))


def bound(name: str, *state: object) -> Callable[..., Any] | None:
    """Return a function of `kernels/native/calls.c`, bound to its state; None where Python's definition serves."""
    module = None if kernel_path().kernels is None else extension()
    return None if module is None else module.bind(name, state)


def extension() -> ModuleType | None:
    """Return the extension module, or None if it was not built or does not load."""
    return _load()[0]


@cache
def _load() -> tuple[ModuleType | None, str, str]:
    """Return the extension module, or else None, the reason and its remedy.

    Its kernels start with a thread for each core that the process may use, or OMP_NUM_THREADS if that is less.
    """
    try:
        module = import_module("mpitrain.kernels._native")
    except ModuleNotFoundError:
        return None, *_explain_missing_kernels()
    except ImportError as error:  # built on a machine with another C library or processor
        return None, f"the kernels do not load here: {str(error).rpartition('.so: ')[2]}", _INSTALL_AGAIN
    asked = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    module.set_threads(min(cores(), int(asked)) if asked.isdecimal() and int(asked) else cores())
    return module, "", ""


def _explain_missing_kernels() -> tuple[str, str]:
    """Return why the installation has no extension module, and the remedy. setup.py writes both if a build fails."""
    missing = "the kernels are not compiled"
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return f"{missing} for a free-threaded Python", "take a Python with the GIL"
    try:
        record = Path(import_module("mpitrain.kernels").__path__[0], "not_built.txt").read_text(encoding="utf-8")
    except (ImportError, OSError):  # a clone that is not installed
        return missing, _INSTALL_AGAIN
    reason, _, remedy = record.partition("\n")
    return f"{missing}, since {reason}", f"{remedy}, then {_INSTALL_AGAIN}"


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

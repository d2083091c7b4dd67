"""NumPy, CuPy or the emulated device: whose an array is, and how foreign arrays come in without a copy."""

import sys
from importlib import import_module
from types import ModuleType
from typing import Any

import numpy as np

Array = Any
"""An array of NumPy, CuPy or the emulated device: they share no type that a checker could know."""

CONTAINERS = (list, tuple, dict)
"""What may hold several arrays for one call of a world."""

# Device types of the DLPack standard whose memory the host can address.
DLPACK_HOST = (1, 3)  # kDLCPU, kDLCUDAHost

_NAMESPACES: dict[type, ModuleType] = {np.ndarray: np}


class Symbolic:
    """The base of arrays that stand for others, as those of a tape do."""

    __slots__ = ()


def add_device(module: ModuleType) -> None:
    """Let `namespace` return a `module` for the arrays of its class `ndarray`."""
    _NAMESPACES[module.ndarray] = module


def namespace(x: Any) -> ModuleType:
    """Return the module whose functions work on `x`: NumPy, CuPy, or a device that has been added.

    CuPy is never imported here: an array of it cannot exist before somebody has imported it.
    """
    if (known := _NAMESPACES.get(type(x))) is not None:
        return known
    if (cupy := sys.modules.get("cupy")) is not None and isinstance(x, cupy.ndarray):
        _NAMESPACES[type(x)] = cupy
        return cupy
    return np


def is_traced(x: Any) -> bool:
    """Return whether `x` is an array of a tape, as in a module's code. It has no memory that others may change."""
    return isinstance(x, Symbolic)


def as_array(x: Any) -> Any:
    """`x` as an array of NumPy, CuPy or the emulated device over the same memory, never a copy.

    Takes arrays of all three, and anything that offers `__cuda_array_interface__`, `__array_interface__`, the buffer
    protocol or DLPack. Raises TypeError, naming what was found, for everything else (lists and numbers have no
    memory to share).
    """
    if isinstance(x, np.ndarray) or namespace(x) is not np:
        return x
    if hasattr(x, "__cuda_array_interface__"):
        return _cupy_for(x).asarray(x)
    if not isinstance(x, np.generic):  # which offers its memory, but that of a copy made on the spot
        if hasattr(x, "__array_interface__"):
            return np.asarray(x, copy=False)
        try:
            return np.asarray(memoryview(x))
        except TypeError:
            pass  # No buffer protocol; there is one more door.
        if hasattr(x, "__dlpack__"):
            on_host = x.__dlpack_device__()[0] in DLPACK_HOST
            return np.from_dlpack(x) if on_host else _cupy_for(x).from_dlpack(x)
    raise TypeError(
        f"expected an array (NumPy, CuPy, or an object with the buffer protocol, __array_interface__, DLPack or "
        f"__cuda_array_interface__), found {_kind(x)}; make one with numpy.asarray"
    )


def to_host(x: Any) -> np.ndarray:
    """The numbers of a NumPy, CuPy or emulated array as NumPy's: a copy, or the array itself if it is one of NumPy's.

    From a device this waits for all that `x` depends on.
    """
    return np.asarray(x) if namespace(x) is np else x.get()


def base_of(array: np.ndarray) -> np.ndarray:
    """Return the array of which `array` is a view, or `array` itself."""
    while isinstance(array.base, np.ndarray):
        array = array.base
    return array


def assign(target: Array, source: Any) -> None:
    """Copy numbers into `target`. Each of the two may be on the host or on a device."""
    xp = namespace(target)
    target[...] = xp.asarray(source if namespace(source) in (np, xp) else source.get(), target.dtype)


def _cupy_for(x: Any) -> ModuleType:
    try:
        return import_module("cupy")
    except ImportError:
        raise TypeError(f"{_kind(x)} is in the memory of a CUDA device, which needs CuPy; install cupy") from None


def _kind(x: Any) -> str:
    """The full name of the type of `x`, such as `list` or `torch.Tensor`."""
    kind = type(x)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def towards(first: Array, second: Array, weight: float) -> Array:
    """Return (1 - weight) first + weight second, such that equal numbers keep their bits, also infinite ones.

    Rounded, the two weights need not add up to 1, and numbers that are mixed in every step would grow or shrink. So the
    difference is weighted. Halves are exact, and their sum gives two partners the same bits.
    """
    if weight == 0.5:
        return 0.5 * first + 0.5 * second
    with np.errstate(invalid="ignore"):
        return first + weight * namespace(first).where(first == second, 0, second - first)

"""An array in another floating-point type, into memory that is there: rounded to nearest, ties to even.

What is too large for the type becomes infinite. From float64 to a half type it goes by float32, and so rounds twice.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops.launch import PACK, THREADS, blocks, int64s, launch, type_name

TILE = 1 << 14  # elements that go from float64 to float32 at a time
WIDE_TILE = 1 << 16  # elements of each half-typed operand of a ufunc that are float32 at a time

# Half types, float16 and bfloat16: they are computed with in float32, and results are rounded to them once.


def is_half(dtype: Any) -> bool:
    """Whether numbers of this type are of 2 bytes and no integers. (NumPy does not count bfloat16 among its floats.)"""
    return bool(dtype.itemsize == 2 and dtype.kind not in "iu")


def wide_type(dtype: Any) -> np.dtype[Any]:
    """The type in which to compute with numbers of this type: float32 for half types, itself for others."""
    return np.dtype(np.float32) if is_half(dtype) else np.dtype(dtype)


def widened(array: Array) -> Array:
    """An array of a half type as float32; others as they are."""
    if not is_half(array.dtype):
        return array
    if namespace(array) is np and array.flags.f_contiguous and not array.flags.c_contiguous:
        return widened(array.T).T
    if namespace(array) is np and array.flags.c_contiguous:
        return cast(array, empty(array.shape, np.float32))
    return array.astype(np.float32)


def converted(array: Array, dtype: Any) -> Array:
    """Return an array in a type that is at least as wide as its own; without a copy if it is of that type."""
    return array if array.dtype == dtype else widened(array).astype(dtype, copy=False)


def copy_rounded(x: Array, out: Array) -> None:
    """Set out = x, rounded to the type of `out`. Either may have gaps."""
    if x.flags.c_contiguous and out.flags.c_contiguous:
        cast(x, out)
    else:
        out[...] = x


def for_kernel(vector: Array | None) -> Array | None:
    """Return an array as the compiled kernels take it: bfloat16 as uint16, since a buffer has no name for it."""
    return vector.view(np.uint16) if vector is not None and vector.dtype.kind == "V" else vector


def cast(x: Array, out: Array) -> Array:
    """`x` in the type of `out`, an array of its shape, which is returned; both contiguous.

    Types are float32, float64, float16 and bfloat16. Raises ValueError for shapes that differ, and for arrays that are
    not contiguous.
    """
    if x.shape != out.shape:
        raise ValueError(f"a cast needs two arrays of one shape, found {x.shape} and {out.shape}")
    if not (x.flags.c_contiguous and out.flags.c_contiguous):
        raise ValueError(f"a cast needs contiguous arrays, found strides {x.strides} and {out.strides}")
    xp = namespace(x)
    if x.dtype == out.dtype:
        out[...] = x
    elif xp is np:
        _cast_on_cpu(x.reshape(-1), out.reshape(-1))
    else:
        each = PACK // max(x.dtype.itemsize, out.dtype.itemsize)
        name = f"cast_{type_name(x.dtype)}_{type_name(out.dtype)}"
        launch(xp, "cast.cu", name, blocks(-(-x.size // each)), THREADS, (x, out, np.int64(x.size)))
    return out


def add(a: Array, b: Array, out: Array) -> Array:
    """Set out = a + b, and return it. `out` may be a or b."""
    if (xp := namespace(out)) is np:
        if (kernels := compiled(halves=(a, b, out))) and a.shape == b.shape == out.shape:
            kernels.add(for_kernel(a.ravel()), for_kernel(b.ravel()), for_kernel(out.ravel()))
            return out
    elif (
        (a.dtype, a.shape, a.strides) == (b.dtype, b.shape, b.strides) == (out.dtype, out.shape, out.strides)
        and out.flags.c_contiguous
        and (name := type_name(out.dtype)) in ("float32", "float16", "bfloat16")
    ):
        grid = blocks(-(-out.nbytes // PACK))
        launch(xp, "cast.cu", f"add_{name}", grid, THREADS, (a, b, out, *int64s(out.size)))
        return out
    return xp.add(a, b, out=out)


def apply_widened(ufunc: np.ufunc, operands: Sequence[Any], out: np.ndarray) -> None:
    """Set out = ufunc(*operands) for numbers and arrays of a half type on the host, as float32 in the cache.

    NumPy's own loops for these types convert number by number, and take ten times as long. `out` is contiguous.
    """
    if not out.size:
        return
    arrays = [x for x in operands if isinstance(x, np.ndarray)]
    if all(x.shape == out.shape and x.flags.c_contiguous for x in arrays):
        operands = [x.reshape(-1) if isinstance(x, np.ndarray) else x for x in operands]
        out = out.reshape(-1)
    step = max(1, WIDE_TILE * len(out) // out.size)
    results = empty((min(step, len(out)), *out.shape[1:]), np.float32)

    def part(x: Any, rows: slice) -> Any:
        if not isinstance(x, np.ndarray):
            return x
        return widened(x[rows] if x.ndim == out.ndim and len(x) > 1 else x)

    for start in range(0, len(out), step):
        rows = slice(start, start + step)
        cast(ufunc(*(part(x, rows) for x in operands), out=results[: len(out) - start]), out[rows])


def add_up(part: Array, total: Array, first: bool) -> None:
    """total = part, or total += part, where the total may be of a wider type."""
    if first:
        cast(part, total)
    else:
        total += part if part.dtype == total.dtype else cast(part, empty(part.shape, total.dtype, namespace(part)))


def _cast_on_cpu(x: Array, out: Array) -> None:
    half, wide = (x, out) if is_half(x.dtype) else (out, x)
    if is_half(half.dtype) and (kernels := compiled(wide, halves=(half,))):
        kernels.cast(for_kernel(x), for_kernel(out))
        return
    twice = x.dtype == np.float64 and out.dtype.itemsize == 2
    with np.errstate(over="ignore"):
        for start in range(0, len(x), TILE):
            tile = slice(start, start + TILE)
            out[tile] = x[tile].astype(np.float32) if twice else x[tile]

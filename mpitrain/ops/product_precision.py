"""How products of float32 are computed: by the precision of the innermost `with Products(precision)`.

With "int16", large products on a CPU take 16-bit integers; a product is large by its shape alone. With "tf32", those on
a GPU take tensor cores, which round the factors to 10 bits behind the point.
"""

import math
import time
from contextvars import ContextVar, Token
from typing import Any

import numpy as np

from mpitrain.base import native
from mpitrain.base.process.capturing import CAPTURE, one_call
from mpitrain.ops.cast import for_kernel

LEAST_SIDE = 128  # of rows, depth and columns: else quantising costs more than it saves
INTERCHANGEABLE = ("fp32", "int16")  # the precisions that differ in their products alone
RUN = 8  # adjacent numbers that the kernel reads at a time

_CURRENT: ContextVar["Products | None"] = ContextVar("products", default=None)


def lack_of_integers() -> str:
    """Return why this process would gain nothing by products on integers, or "" if it computes them.

    With MPITRAIN_KERNELS=numpy it does, by their slow definition.
    """
    path = native.kernel_path()
    if path.kernels is None:
        return "" if native.extension() is not None else path.why
    if hasattr(path.kernels, "integer_matmul"):
        return ""
    return "the processor has AVX-512 without VNNI" if path.name == "avx512" else "the kernels have no AVX2"


class Products:
    """A context in which products of float32 are computed as a `precision` asks.

    Attributes:
        on_integers: Whether large ones on the CPU are computed on integers.
        in_tf32: Whether those on a GPU are computed in TF32.
        has_had_any: Whether the compiled kernel has computed one on integers.
        large_seconds: The time of large products of float32, if the processor has faster tiles for bfloat16.
    """

    def __init__(self, precision: str):
        self.on_integers = precision == "int16" and not lack_of_integers()
        self.in_tf32 = precision == "tf32"
        self.has_had_any = False
        self.large_seconds = 0.0
        self._tokens: list[Token[Products | None]] = []

    def __enter__(self) -> None:
        self._tokens.append(_CURRENT.set(self))

    def __exit__(self, *_: object) -> None:
        _CURRENT.reset(self._tokens.pop())


def enough_samples(precision: str, usual: int) -> int:
    """Return how many samples an inference may take at once: with int16, enough rows for a large product."""
    return max(usual, 2 * LEAST_SIDE) if precision == "int16" else usual


def takes_integers(rows: int, depth: int, columns: int) -> bool:
    """Return whether a product of this shape is to be computed on integers now."""
    return min(rows, depth, columns) >= LEAST_SIDE and (products := _CURRENT.get()) is not None and products.on_integers


def takes_tf32() -> bool:
    """Return whether a product of float32 on a GPU is to be computed in TF32 now."""
    return (products := _CURRENT.get()) is not None and products.in_tf32


def tiles_for(factor: np.ndarray) -> int:
    """Return the address of the tiles that multiply an array of this type; 0 if there are none."""
    return native.bfloat16_tiles().address if factor.itemsize == 2 else 0


def stacked_product(
    kernels: Any,
    a: np.ndarray,
    b: np.ndarray,
    out: np.ndarray,
    bias: np.ndarray | None = None,
    slope: np.ndarray | None = None,
    activation: int = 0,
    accumulate: bool = False,
) -> None:
    """Compute the product of kernels/native/matmul.c, on floats, on integers, or on the tiles for bfloat16.

    Args:
        a: (stack, rows..., depth...).
        b: (stack, depth..., columns).
        out: (stack, rows..., columns).
    """
    if a.itemsize == 2 or out.itemsize == 2:
        kernels.matmul(*map(for_kernel, (a, b, out, bias, slope)), activation, accumulate, False, tiles_for(a))
        return
    products, rest = _CURRENT.get(), (out, bias, slope, activation, accumulate)
    if not (products and (products.on_integers or native.kernel_path().tiles) and _is_large(a, b, out)):
        kernels.matmul(a, for_kernel(b), *rest, False, 0)
    elif CAPTURE.get() is not None:  # a record gets one call, with the copies and the clock inside it
        one_call(stacked_product, native.kernel_path().kernels, a, b, *rest, writes=[out, slope])
    elif products.on_integers:
        kernels.integer_matmul(_with_runs(a, out.ndim - 2), for_kernel(_with_runs(b, b.ndim - 2)), *rest)
        products.has_had_any = True
    else:
        began = time.perf_counter()
        kernels.matmul(a, for_kernel(b), *rest, False, 0)
        products.large_seconds += time.perf_counter() - began


def _is_large(a: np.ndarray, b: np.ndarray, out: np.ndarray) -> bool:
    """Return whether all sides of a product are long. Windows of images count only if they need no copy."""
    if out.shape[-1] < LEAST_SIDE:
        return False
    if a.ndim == 3:
        return min(b.shape[1], out.shape[1]) >= LEAST_SIDE
    return min(math.prod(out.shape[1:-1]), math.prod(b.shape[1:-1])) >= LEAST_SIDE and _has_runs(a, out.ndim - 2)


def _has_runs(factor: np.ndarray, outer_axes: int) -> bool:
    """Return whether the first `outer_axes` axes after the stack, or the others, end in runs of adjacent numbers."""
    groups = ((outer_axes, outer_axes), (-1, factor.ndim - 1 - outer_axes))
    return any(
        factor.strides[last] == factor.itemsize and (count == 1 or factor.shape[last] % RUN == 0)
        for last, count in groups
    )


def _with_runs(factor: np.ndarray, outer_axes: int) -> np.ndarray:
    return factor if _has_runs(factor, outer_axes) else np.ascontiguousarray(factor)

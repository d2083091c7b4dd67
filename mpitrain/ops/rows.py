"""Sums and softmaxes of many short rows by kernels/native/rows.c. NumPy starts a loop for each row, which takes 20 ns.

Each function returns None where no kernel serves. The definitions are `sum`, and those in ops/tape/functions.py.
"""

import math

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.memory import SMALLEST, empty
from mpitrain.base.native import compiled
from mpitrain.ops.cast import for_kernel
from mpitrain.ops.matmul import row_sum

MANY_ROWS = 256
"""The fewest rows of a small array that a kernel sums: in NumPy's order, but without its loop for each."""


def compiled_sum(x: Array, axes: tuple[int, ...]) -> Array | None:
    """Return the sum of `x` over some adjacent `axes`, which are not all. The result lacks them."""
    are_adjacent = 0 < len(axes) < x.ndim and axes[-1] - axes[0] < len(axes)
    if not (are_adjacent and x.size and (kernels := compiled(halves=(x,)))):
        return None
    before, after = x.shape[: axes[0]], x.shape[axes[-1] + 1 :]
    y = empty(before + after, x.dtype)
    if before or x.nbytes < SMALLEST:  # more rows are summed in float64
        outer, inner = math.prod(before), math.prod(after)
        kernels.middle_sums(for_kernel(x.reshape(outer, -1, inner)), for_kernel(y.reshape(outer, inner)))
    else:
        row_sum(x.reshape(-1, y.size), y.reshape(-1))
    return y


def compiled_softmax(x: Array, axes: tuple[int, ...], is_log: bool, dy: Array | None = None) -> Array | None:
    """Return the softmax of `x` over its last `axes`, or its logarithm.

    With `dy`, `x` is that result, and the gradient of the input is returned.
    """
    if not (isinstance(x, np.ndarray) and x.size and axes and axes[0] + len(axes) == x.ndim):
        return None
    if (dy is not None and (dy.shape, dy.dtype) != (x.shape, x.dtype)) or not (kernels := compiled(halves=(x, dy))):
        return None
    out, width = empty(x.shape, x.dtype), math.prod(x.shape[axes[0] :])
    kernels.softmax(*(one if one is None else for_kernel(one.reshape(-1, width)) for one in (x, dy, out)), is_log)
    return out

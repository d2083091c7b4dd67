"""What all worlds' windows check: that an access lies within the target's memory, and fits its type."""

from operator import index
from typing import Any

import numpy as np

from mpitrain.engines.reductions import MPI_OPS, MPI_TYPES, OPS, Op, as_op


def check_access(size: int, count: int, dtype: np.dtype, peer: int, offset: int, array: np.ndarray) -> int:
    """Return `offset` as Python's integer. `ValueError` unless `array` fits there, among `count` elements."""
    offset = index(offset)
    if not 0 <= peer < size:
        raise ValueError(f"window: rank {peer}: expected a rank below {size}")
    if array.dtype != dtype or not 0 <= offset <= count - array.size:
        raise ValueError(
            f"window: {array.size} x {array.dtype} at {offset} of rank {peer}: expected {dtype} within its {count} "
            f"elements"
        )
    return offset


def operation(op: Any, dtype: np.dtype) -> Op:
    """Of an `accumulate`: `TypeError` for one that MPI does not know, or not of this type."""
    how = as_op(op)
    if how is not OPS.get(how.name) or how.name not in MPI_OPS or dtype.char not in MPI_TYPES or not dtype.isnative:
        raise TypeError(
            f"window: accumulate by {how.name!r} of {dtype}: expected {', '.join(MPI_OPS)} of a type that MPI knows"
        )
    return how


def check_number(dtype: np.dtype, number: float) -> None:
    """Of a `fetch_add`: `TypeError` for a type that MPI does not know, or a fraction among whole numbers."""
    if dtype.kind not in "iu" and dtype not in (np.float32, np.float64):
        raise TypeError(f"window: fetch_add of {dtype}: expected whole numbers, float32 or float64")
    if dtype.kind in "iu" and number != int(number):
        raise TypeError(f"window: fetch_add of {number} to {dtype}: expected a whole number")

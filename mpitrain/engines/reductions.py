"""Arithmetic on arrays between messages: what a reduction does, bound to its arguments."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import towards
from mpitrain.collectives.steps import LEFT

# What a Reduce does: operations on arrays.
#
# Half types (float16, bfloat16) add in float32 and round to their own type, which is what NumPy and ml_dtypes do.


@dataclass(frozen=True)
class Op:
    """A reduction of your own, for the argument `op` of a collective.

        >>> largest = mpitrain.Op("largest, without NaN", np.fmax)
        >>> mpitrain.init("solo").allreduce(np.ones(3), largest)
        array([1., 1., 1.])

    Args:
        name: its name in reports.
        combine: `combine(left, right, out=out)` writes the result to `out`, which may be `left` or `right`.
        commutative: False if the contributions must be combined in rank order.
    """

    name: str
    combine: Callable[..., Any]
    commutative: bool = True


OPS = {
    "sum": Op("sum", np.add),
    "prod": Op("prod", np.multiply),
    "min": Op("min", np.minimum),
    "max": Op("max", np.maximum),
    "mean": Op("mean", np.add),
}


MPI_OPS, MPI_TYPES = ("sum", "prod", "min", "max"), "bBhHiIlLqQfdFD"
"""What every MPI library has, too: operations, and the characters of NumPy's types."""


def may_saturate(op: object, dtype: np.dtype) -> bool:
    """Return True for sums of integers of 8 or 16 bits. Open MPI's vector code saturates them, where NumPy wraps."""
    return op == "sum" and dtype.kind in "iu" and dtype.itemsize <= 2


def may_lose_nan(op: object, dtype: np.dtype) -> bool:
    """Return True for a minimum or a maximum of floats. NCCL's drops a NaN, and MPI's may; NumPy's keeps it."""
    return op in ("min", "max") and is_float(dtype)


def as_op(op: str | Op | Callable[[Any, Any], Any]) -> Op:
    """Return the `Op` of a name, of mpi4py's `SUM` and its like, or of a function, which is taken not to commute."""
    if isinstance(op, Op):
        return op
    if callable(op) and (mpi := sys.modules.get("mpi4py.MPI")) is not None:  # an import would start MPI
        op = next((name for name in MPI_OPS if op is getattr(mpi, name.upper(), None)), op)
    if callable(op):
        name = getattr(op, "__name__", type(op).__name__)  # a repr may hold an address, which differs between ranks
        return Op(name, lambda left, right, out: np.copyto(out, op(left, right)), commutative=False)
    if op in OPS:
        return OPS[op]
    raise ValueError(f"op {op!r}: expected one of {', '.join(OPS)}, an Op, or a function of (left, right)")


def is_float(dtype: np.dtype) -> bool:
    """Real or complex, half types included."""
    return dtype.kind in "fc" or dtype.name == "bfloat16"


def check_dtype(op: Op, dtype: np.dtype) -> None:
    """`TypeError` where the operation does not fit the type."""
    if op is OPS["mean"] and not is_float(dtype):
        raise TypeError(f"op 'mean' needs floats: found {dtype}; use op='sum' and divide")
    if dtype.kind == "b" and op in (OPS["sum"], OPS["prod"]):
        raise TypeError(f"op {op.name!r} needs numbers: found bool; for `or` use op='max', for `and` op='min'")
    if op is OPS.get(op.name) and dtype.kind not in "iub" and not is_float(dtype):
        raise TypeError(f"op {op.name!r} needs numbers: found {dtype}")


def wide(array: np.ndarray) -> np.ndarray:
    """The array itself, or a half type's values as float32, to compute with and round once."""
    return array.astype(np.float32) if array.dtype.itemsize == 2 else array


def divide(array: np.ndarray, size: int) -> None:
    """The sum in `array` becomes the mean of `size` values, in place."""
    np.divide(wide(array), size, out=array, casting="same_kind")


Action = Callable[[], object]

OUT_BY_POSITION = (np.add, np.multiply)
"""These take their output as a third argument in half the time that `out=` takes; others have it deprecated."""


def copying(source: np.ndarray, target: np.ndarray) -> Action:
    return partial(target.__setitem__, Ellipsis, source)


def combining(op: Op, own: np.ndarray, incoming: np.ndarray, side: object) -> Action:
    """own = own (op) incoming, or incoming (op) own from the left."""
    left, right = (incoming, own) if side is LEFT else (own, incoming)
    if op.combine in OUT_BY_POSITION:
        if own.dtype.name == "bfloat16":
            return partial(_through_float32, op.combine, left, right, own)
        return partial(op.combine, left, right, own)
    return partial(op.combine, left, right, out=own)


def scale(source: np.ndarray, target: np.ndarray, weight: float) -> None:
    """target = weight source."""
    target[...] = wide(source) * weight


def mix(own: np.ndarray, incoming: np.ndarray, weight: float) -> None:
    """Set own = (1 - weight) own + weight incoming, such that equal numbers keep their bits."""
    own[...] = towards(wide(own), wide(incoming), weight)


def _through_float32(ufunc: np.ufunc, left: np.ndarray, right: np.ndarray, own: np.ndarray) -> None:
    """The same bits as ml_dtypes' own loop, which converts number by number, in half the time."""
    wide_left = left.astype(np.float32)
    own[...] = ufunc(wide_left, right.astype(np.float32), wide_left)


class Arithmetic(NamedTuple):
    """Where a program is bound to memory: `empty(count, dtype)`, and what computes there, as the functions above do."""

    empty: Callable[[int, Any], Any]
    combining: Callable[[Op, Any, Any, object], Action]
    scale: Callable[[Any, Any, float], None]
    mix: Callable[[Any, Any, float], None]
    divide: Callable[[Any, int], None]
    copying: Callable[[Any, Any], Action] = copying
    at_end: tuple[Action, ...] = ()  # of a program


HOST = Arithmetic(np.empty, combining, scale, mix, divide)

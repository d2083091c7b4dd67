"""Combine what has arrived into what is there: the arithmetic of our schedules, on NumPy arrays and on a device's.

Half types (float16, bfloat16) are computed with in float32 and rounded once. Minimum and maximum are NaN where either
number is. All functions work in place on contiguous vectors of one type and one length, and need no more memory on a
device. The CUDA twin is kernels/reduce.cu.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, towards
from mpitrain.ops.cast import widened
from mpitrain.ops.launch import PACK, THREADS, launch, type_name

OPS: Mapping[str, Callable[..., Any]] = {"sum": np.add, "prod": np.multiply, "min": np.minimum, "max": np.maximum}

FLOATS = ("float64", "float32", "float16", "bfloat16")
DTYPES = (*FLOATS, "int32", "int64")
"""What a device can reduce; the floats can be weighted too."""

MOST_BLOCKS = 256
"""Two to a multiprocessor of the largest: enough for most of its bandwidth, and the rest is free for computation."""


def combine(own: Array, incoming: Array, op: str) -> None:
    """own = own (op) incoming; `op` is sum, prod, min or max. `TypeError` for a type that a device cannot reduce."""
    if namespace(own) is np:
        own[...] = OPS[op](widened(own), widened(incoming))
    else:
        _launch(f"reduce_{op}", own, own, incoming)


def scale(source: Array, target: Array, weight: float) -> None:
    """target = weight source. `TypeError` for others than floats."""
    if namespace(target) is np:
        target[...] = widened(source) * weight
    else:
        _launch("scale", target, target, source, _number(target, weight))


def mix(own: Array, incoming: Array, weight: float) -> None:
    """Set own = (1 - weight) own + weight incoming, rounded as by `towards`. `TypeError` unless floats."""
    if namespace(own) is np:
        own[...] = towards(widened(own), widened(incoming), weight)
    else:
        _launch("mix", own, own, incoming, _number(own, weight))


def divide(values: Array, size: int) -> None:
    """values = values / size. `TypeError` for others than floats."""
    if namespace(values) is np:
        values[...] = widened(values) / size
    else:
        _launch("divide", values, values, _number(values, size))


class Move(NamedTuple):
    """One of the `MOVES`, from a `source` into a `target`. A division has the divisor as its `weight`."""

    kind: str
    target: Array
    source: Array
    weight: float = 0.0


MOVES: Mapping[str, Callable[[Array, Array, Any], None]] = {
    "copy": lambda target, source, _: target.__setitem__(..., source),
    "add": lambda target, source, _: combine(target, source, "sum"),
    "scale": lambda target, source, weight: scale(source, target, weight),
    "mix": mix,
    "divide": lambda target, _, size: divide(target, size),
}

MOST_MOVES = 65535
"""In one launch: the longest second side of a grid."""


def move_one(move: Move) -> None:
    """Do one move, by the function that defines it."""
    MOVES[move.kind](*move[1:])


def move_many(groups: Sequence[Sequence[Move]]) -> None:
    """Do groups of moves on a device, one group after the other, each in one launch.

    The moves of a group have floats of one type, and none uses what another writes.
    """
    moves, kinds = [move for group in groups for move in group], {kind: number for number, kind in enumerate(MOVES)}
    rows = [(one.target.data.ptr, one.source.data.ptr, one.target.size, kinds[one.kind], 0) for one in moves]
    table, xp, start = np.array(rows, np.int64), namespace(moves[0].target), 0
    table[:, -1].view(np.float64)[...] = [one.weight for one in moves]
    on_device = xp.asarray(table)
    for group in groups:
        rest, like = on_device[start:], group[0].target
        longest = int(table[start : start + len(group), 2].max()) * like.itemsize
        blocks = min(max(1, 4 * MOST_BLOCKS // len(group)), -(-longest // (THREADS * PACK)))
        launch(xp, "reduce.cu", f"moves_{type_name(like.dtype)}", (blocks, len(group)), THREADS, (rest,))
        start += len(group)


def check(name: str, dtype: np.dtype[Any]) -> None:
    """`TypeError` where no kernel reduces (`name` "reduce") or weights (any other) numbers of this type."""
    dtypes = DTYPES if name.startswith("reduce") else FLOATS
    if type_name(dtype) not in dtypes:
        raise TypeError(f"{name} on a device: expected one of {', '.join(dtypes)}; found {type_name(dtype)}")


def _launch(name: str, like: Array, *arguments: Any) -> None:
    check(name, like.dtype)
    blocks = min(MOST_BLOCKS, -(-like.nbytes // (THREADS * PACK)))
    kernel = f"{name}_{type_name(like.dtype)}"
    launch(namespace(like), "reduce.cu", kernel, blocks, THREADS, (*arguments, np.int64(like.size)))


def _number(like: Array, value: float) -> np.generic:
    """As the kernel of such an array takes a number: a half type's is float32."""
    return np.float64(value) if like.dtype == np.float64 else np.float32(value)

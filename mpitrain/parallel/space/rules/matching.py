"""Rules for functions that match the axes of several operands: elementwise ones, and products.

Each axis gets a label, as in `einsum`. All operands are cut or split along one label, and each rank computes with its
slabs. If the result has that label, it is split there. Else the ranks add up their results.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.ops.cast import is_half
from mpitrain.ops.tape.primitive import Function
from mpitrain.ops.tape.rules.shapes import as_operand, broadcast_to
from mpitrain.ops.tape.traced import first_distributed, is_array, mapped
from mpitrain.parallel.space.array import Split, SplitError, summed

Labels = Sequence[Hashable]


def from_end(ndim: int) -> list[int]:
    """Return the labels by which broadcasting matches axes: -ndim to -1."""
    return list(range(-ndim, 0))


def matched(function: Callable[..., Any], operands: Sequence[Any], inputs: Sequence[Labels], output: Labels) -> Any:
    """Return `function(*operands)`, whose axes have the labels `inputs` and `output`. Sides of 1 are broadcast."""
    sides = [dict(zip(own, np.shape(x) if own else (), strict=True)) for x, own in zip(operands, inputs, strict=True)]
    lengths: dict[Hashable, int] = {}
    for label, side in (pair for own in sides for pair in own.items()):
        if lengths.setdefault(label, side) == 1:
            lengths[label] = side
        elif side not in (1, lengths[label]):
            shapes = " ".join(str(np.shape(x)) for x in operands if is_array(x))
            raise ValueError(f"operands could not be broadcast together with shapes {shapes}")
    operands = [
        x.whole() if isinstance(x, Split) and x.length != lengths[own[x.axis]] else x  # one row, which all ranks need
        for x, own in zip(operands, inputs, strict=True)
    ]
    splits = [(x, own) for x, own in zip(operands, inputs, strict=True) if isinstance(x, Split)]
    if not splits:
        return function(*operands)
    first, label = _leading(splits, inputs)

    def slab_of(x: Any, own: Labels) -> Any:
        if label not in own or x.shape[axis := own.index(label)] != first.length:
            return x
        return split_like(x, axis, first).local

    y = function(*map(slab_of, operands, inputs))
    if label in output:
        return mapped(lambda one: first.like(one, output.index(label)), y)
    if is_half(y.dtype) or y.dtype == bool:
        return summed(first.slabs, y.astype(np.float32)).astype(y.dtype)
    return summed(first.slabs, y)


def _leading(splits: list[tuple[Split, Labels]], inputs: Sequence[Labels]) -> tuple[Split, Hashable]:
    """Return the first operand along whose split axis all others can be split, too; and the label of that axis."""
    for x, labels in splits:
        label = labels[x.axis]
        is_shared = all(label in own and other.shape[own.index(label)] == x.length for other, own in splits)
        if is_shared and all(own.count(label) < 2 for own in inputs):
            return x, label
    raise SplitError(
        "has the split axis in two places, as in a product of all rows with all rows, expected it once; reduce it in "
        "one operand first"
    )


def split_like(x: Array, axis: int, other: Split) -> Split:
    """Return a whole or a split array, split along `axis` over the ranks of an `other`."""
    return x.split_along(axis) if isinstance(x, Split) else Split.of(x, axis, other.slabs)


def elementwise(function: Function, /, *arguments: Any, **options: Any) -> Any:
    """Call a function of single elements. All arrays among its arguments are broadcast."""
    values = [as_operand(x) if isinstance(x, list | tuple | range) else x for x in (*arguments, *options.values())]
    inputs = [from_end(x.ndim if is_array(x) else 0) for x in values]

    def call(*own: Any) -> Any:
        return function(*own[: len(arguments)], **dict(zip(options, own[len(arguments) :], strict=True)))

    return matched(call, values, inputs, max(inputs, key=len))


def looked_up(function: Function, x: Any, *arguments: Any, **options: Any) -> Array:
    """Call a function that looks for each element of `x` in a whole array, such as `np.isin`."""
    if first_distributed(*arguments, *options.values()) is not None:
        raise SplitError("searches a split array, expected a whole one as its second argument; compare instead")
    return x.like(function(x.local, *arguments, **options))


def where(function: Function, condition: Any, *choices: Any) -> Array:
    """Choose by a condition. Without choices the result would have another length on each rank."""
    if not choices:
        raise SplitError("looks for positions in a split array, expected two choices; use np.where(mask, x, 0)")
    return elementwise(function, condition, *choices)


def matmul(function: Function, a: Any, b: Any) -> Array:
    """Multiply vectors, matrices, or stacks of them."""
    a, b = as_operand(a), as_operand(b)
    if not (a.ndim and b.ndim) or a.shape[-1] != b.shape[max(b.ndim - 2, 0)]:
        raise ValueError(f"matmul: shapes {a.shape} and {b.shape} do not fit, expected (..., n) and (..., n, m)")
    rows, columns = ["rows"] * (a.ndim > 1), ["columns"] * (b.ndim > 1)
    inputs = [[*from_end(a.ndim - 2), *rows, "inner"], [*from_end(b.ndim - 2), "inner", *columns]]
    return matched(function, (a, b), inputs, [*from_end(max(a.ndim, b.ndim) - 2), *rows, *columns])


def tensordot(function: Function, a: Any, b: Any, left: tuple[int, ...], right: tuple[int, ...]) -> Array:
    """Sum the products over the axes `left` of `a` and `right` of `b`."""
    first, second = list(range(a.ndim)), [left[right.index(at)] if at in right else ~at for at in range(b.ndim)]
    output = [label for label in (*first, *second) if label not in left]
    return matched(lambda a, b: function(a, b, (left, right)), (a, b), (first, second), output)


def contract(function: Function, arrays: list[Array], inputs: list[str], output: str, pairs: list[Any]) -> Array:
    """Compute an `einsum`. Its plan was made for the whole shapes, so it is the same on all ranks."""
    splits = [(x, own) for x, own in zip(arrays, inputs, strict=True) if isinstance(x, Split)]
    lengths = {own[x.axis]: x.length for x, own in splits if x.length != 1}

    def stretched(x: Array, own: str) -> Array:  # else a slab of one row would look like a side that is broadcast
        shape = tuple(lengths.get(letter, 1) if side == 1 else side for letter, side in zip(own, x.shape, strict=True))
        return x if shape == x.shape else broadcast_to(x, shape)

    arrays = list(map(stretched, arrays, inputs))
    return matched(lambda *own: function(list(own), inputs, output, pairs), arrays, list(map(list, inputs)), [*output])


def of_matrices(function: Function, *arrays: Any) -> Any:
    """Call a function of `np.linalg` on stacks of matrices."""
    operands = list(map(as_operand, arrays))
    if any(isinstance(x, Split) and x.axis >= x.ndim - 2 for x in operands):
        raise SplitError("gets a matrix that is split, expected the split axis before the last two; use np.moveaxis")
    inputs = [[*from_end(x.ndim - 2), *((at, side) for side in range(min(x.ndim, 2)))] for at, x in enumerate(operands)]
    return matched(function, operands, inputs, from_end(max(x.ndim for x in operands) - 2))


def take_along_axis(function: Function, arr: Any, indices: Any, axis: int | None = -1) -> Array:
    """Take elements along another axis than the split one."""
    if axis is None or (isinstance(arr, Split) and arr.axis == axis % arr.ndim):
        raise SplitError("takes elements along the split axis, expected another axis; use slices, or np.roll")
    labels = from_end(indices.ndim)
    source = ["taken" if at == axis % arr.ndim else label for at, label in enumerate(from_end(arr.ndim))]
    return matched(lambda *own: function(*own, axis), (arr, indices), (source, labels), labels)

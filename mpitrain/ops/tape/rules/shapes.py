"""Rules for functions that move elements without computing: reshape, transpose, join, split, repeat, pad."""

import math
import operator
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple
from numpy.lib.stride_tricks import sliding_window_view

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.ops.tape.moves import MASKS, lengthened, rebuilt
from mpitrain.ops.tape.primitive import bound, copied, holds_operands, implements, primitive
from mpitrain.ops.tape.refusals import no_rule
from mpitrain.ops.tape.rows import RowOrders, report
from mpitrain.ops.tape.rules.elementwise import copy, passes, where
from mpitrain.ops.tape.rules.indexing import along, getitem, namespace_for, take
from mpitrain.ops.tape.tape import Pull
from mpitrain.ops.tape.traced import (
    Operand,
    Traced,
    as_view,
    call_function,
    check_subclass,
    is_array,
    is_inexact,
    recorded,
)


def _compute_reshape(x: Array, shape: tuple[int, ...]) -> Array:
    has_gaps = x.__class__ is np.ndarray and not x.flags.c_contiguous
    keeps_sides = has_gaps and [side for side in x.shape if side != 1] == [side for side in shape if side != 1]
    y = (copied(x) if has_gaps and not keeps_sides else x).reshape(shape)
    return y if y.shape[:1] == x.shape[:1] else report(RowOrders.reshaped, y, x.shape, x.strides)


def _back_to(shape: tuple[int, ...], dy: Array) -> Array:
    return _reshape(dy, shape=shape)


def _transpose_rule(y: Array, x: Array, axes: tuple[int, ...]) -> Pull:
    return lambda dy: _transpose(dy, axes=tuple(sorted(range(len(axes)), key=axes.__getitem__)))


_reshape = primitive(_compute_reshape, (lambda y, x, shape: bound(_back_to, x.shape),))
_transpose = primitive(lambda x, axes: x.transpose(axes), (_transpose_rule,))
_broadcast = primitive(lambda x, shape: namespace(x).broadcast_to(x, shape), (passes,))


def as_shape(shape: Any) -> tuple[int, ...]:
    """Return one size, or several, as a tuple of integers."""
    is_one = not isinstance(shape, tuple | list) and np.ndim(shape) == 0
    return (operator.index(shape),) if is_one else tuple(map(operator.index, shape))


def as_operand(x: Any) -> Array:
    """Return a list or a number as an array. Arrays stay as they are."""
    if is_array(x):
        return x
    check_subclass(x)
    return stack(x) if holds_operands(x) else np.asarray(x)


@implements(np.reshape)
def reshape(a: Any, shape: Any, order: str = "C") -> Array:
    """Return the same elements in another shape. A size of -1 is also found for a batch without samples."""
    if order != "C":
        raise no_rule(f"reshape with order={order!r}")
    shape = as_shape(shape)
    if -1 in shape and 0 in shape:
        rest = math.prod(side for side in shape if side > 0)
        shape = tuple(math.prod(filter(None, a.shape)) // rest if side == -1 else side for side in shape)
    return as_view(_reshape(a, shape=shape), a)


def reshape_method(a: Any, *shape: Any, order: str = "C", **options: Any) -> Array:
    """Return `a.reshape(2, 3)`, or `a.reshape((2, 3))`. A contiguous array of the host takes a short way."""
    x = a.value if type(a) is Traced and a.tape.recording else None
    if x.__class__ is np.ndarray and order == "C" and x.size and x.flags.c_contiguous and not options:
        y = x.reshape(*shape)
        if y.ndim and x.ndim and len(y) != len(x):
            report(RowOrders.reshaped, y, x.shape, x.strides)
        return as_view(recorded(y, a.tape, (y.shape, y.dtype, a.place, bound(_back_to, x.shape))), a)
    return call_function(np.reshape, (a, shape[0] if len(shape) == 1 else shape, order), options)


@implements(np.transpose)
def transpose(a: Any, axes: Any = None) -> Array:
    """Return a view with the axes in this order; by default reversed."""
    if axes is None and type(a) is Traced and a.tape.recording and a.value.__class__ is np.ndarray:
        y = a.value.T
        return as_view(recorded(y, a.tape, (y.shape, y.dtype, a.place, transpose)), a)
    order = range(a.ndim)[::-1] if axes is None else normalize_axis_tuple(axes, a.ndim)
    return as_view(_transpose(a, axes=tuple(order)), a)


@implements(np.broadcast_to)
def broadcast_to(array: Any, shape: Any) -> Array:
    """Return a view in which sides of length 1 are repeated."""
    return as_view(_broadcast(array, shape=as_shape(shape)), array)


@implements(np.broadcast_arrays)
def _broadcast_arrays(*arrays: Any) -> tuple[Array, ...]:
    shape = np.broadcast_shapes(*map(np.shape, arrays))
    return tuple(broadcast_to(as_operand(x), shape) for x in arrays)


@implements(np.ravel)
def ravel(a: Any, order: str = "C") -> Array:
    """Return all elements in one row."""
    return reshape(a, (a.size,), order)


@implements(np.swapaxes)
def swapaxes(a: Any, axis1: int, axis2: int) -> Array:
    """Return a view with two axes exchanged."""
    order = list(range(a.ndim))
    first, second = normalize_axis_index(axis1, a.ndim), normalize_axis_index(axis2, a.ndim)
    order[first], order[second] = second, first
    return transpose(a, order)


@implements(np.matrix_transpose, np.linalg.matrix_transpose)
def matrix_transpose(x: Any) -> Array:
    """Return a view with the last two axes exchanged."""
    return swapaxes(x, -1, -2)


@implements(np.moveaxis)
def moveaxis(a: Any, source: Any, destination: Any) -> Array:
    """Return a view with some axes at other positions."""
    sources, destinations = normalize_axis_tuple(source, a.ndim), normalize_axis_tuple(destination, a.ndim)
    order = [axis for axis in range(a.ndim) if axis not in sources]
    for to, axis in sorted(zip(destinations, sources, strict=True)):
        order.insert(to, axis)
    return transpose(a, order)


def _hollow(a: Any) -> np.ndarray:
    """Return an array of the same shape without memory, on which NumPy checks arguments and finds a new shape."""
    return np.broadcast_to(False, a.shape)


@implements(np.expand_dims)
def expand_dims(a: Any, axis: Any) -> Array:
    """Return a view with new axes of length 1."""
    return reshape(a, np.expand_dims(_hollow(a), axis).shape)


@implements(np.squeeze)
def _squeeze(a: Any, axis: Any = None) -> Array:
    return reshape(a, np.squeeze(_hollow(a), axis).shape)


def _at_least(function: Any) -> Any:
    def own(*arrays: Any) -> Any:
        found = tuple(reshape(x, function(_hollow(x)).shape) for x in map(as_operand, arrays))
        return found[0] if len(found) == 1 else found

    return implements(function)(own)


_atleast_1d, _atleast_2d, _atleast_3d = map(_at_least, (np.atleast_1d, np.atleast_2d, np.atleast_3d))


@implements(np.flip)
def flip(m: Any, axis: Any = None) -> Array:
    """Return a view in which some axes run backwards; by default all."""
    axes = range(m.ndim) if axis is None else normalize_axis_tuple(axis, m.ndim)
    return getitem(m, tuple(slice(None, None, -1 if at in axes else 1) for at in range(m.ndim)))


implements(np.flipud)(lambda m: flip(m, 0))
implements(np.fliplr)(lambda m: flip(m, 1))


@implements(np.rot90)
def _rot90(m: Any, k: int = 1, axes: Any = (0, 1)) -> Array:
    for _ in range(k % 4 or 4):
        m = swapaxes(flip(m, axes[1]), *axes)
    return m


@implements(sliding_window_view)
def _windows(x: Any, window_shape: Any, axis: Any = None) -> Array:
    positions = sliding_window_view(np.arange(x.size).reshape(x.shape), window_shape, axis)
    if (xp := namespace_for(x)) is not np:  # CuPy's own `sliding_window_view` takes an array from the host
        positions = xp.lib.stride_tricks.as_strided(xp.arange(x.size), positions.shape, positions.strides)
    return as_view(take(x, positions), x)


# Joining and splitting


def _compute_concatenate(*parts: Array, axis: int) -> Array:
    xp, first = namespace(parts[0]), parts[0]
    if xp is not np or any(part.dtype != first.dtype or part.ndim != first.ndim for part in parts):
        return xp.concatenate(parts, axis)
    shape = (*first.shape[:axis], sum(part.shape[axis] for part in parts), *first.shape[axis + 1 :])
    return np.concatenate(parts, axis, out=empty(shape, first.dtype))


def _concatenate_rule(number: int, y: Array, *parts: Array, axis: int) -> Pull:
    start = sum(part.shape[axis] for part in parts[:number])
    index = along(axis, slice(start, start + parts[number].shape[axis]))
    return lambda dy: dy[index]


_concatenate = primitive(_compute_concatenate, _concatenate_rule, keeps=False)


@implements(np.concatenate)
def concatenate(arrays: Any, axis: int | None = 0) -> Array:
    """Return the arrays joined along an axis."""
    parts = [as_operand(x) for x in arrays]
    if axis is None:
        parts, axis = [ravel(x) for x in parts], 0
    axis = normalize_axis_index(axis, parts[0].ndim)
    y = _concatenate(*parts, axis=axis)
    if axis == 1:
        return rebuilt(y, keeps_end=len(parts) == 2 and parts[0].shape[1] == 1)
    return report(RowOrders.joined, y, [len(x) for x in parts]) if axis == 0 and y.ndim > 1 else y


@implements(np.stack)
def stack(arrays: Any, axis: int = 0) -> Array:
    """Return the arrays joined along a new axis."""
    parts = [as_operand(x) for x in arrays]
    if len({x.shape for x in parts}) != 1:
        raise ValueError(f"np.stack: expected arrays of one shape, found {', '.join(str(x.shape) for x in parts)}")
    if not parts[0].ndim:  # a CUDA graph takes a number from the host, but no array of one number
        xp = next((namespace_for(x) for x in parts if isinstance(x, Operand)), np)
        parts = [xp.asarray(x) if type(x) is np.ndarray else x for x in parts]
    shape = np.expand_dims(_hollow(parts[0]), axis).shape
    return concatenate([_reshape(x, shape=shape) for x in parts], axis)


@implements(np.hstack)
def _hstack(tup: Any) -> Array:
    parts = [_atleast_1d(x) for x in tup]
    return concatenate(parts, 0 if parts[0].ndim == 1 else 1)


implements(np.vstack)(lambda tup: concatenate([_atleast_2d(x) for x in tup], 0))
implements(np.dstack)(lambda tup: concatenate([_atleast_3d(x) for x in tup], 2))


@implements(np.column_stack)
def _column_stack(tup: Any) -> Array:
    return concatenate([x if x.ndim > 1 else reshape(x, (x.size, 1)) for x in map(as_operand, tup)], 1)


@implements(np.append)
def _append(arr: Any, values: Any, axis: int | None = None) -> Array:
    return concatenate([arr, values], axis)


@implements(np.array_split)
def _array_split(ary: Any, indices_or_sections: Any, axis: int = 0) -> list[Array]:
    axis = normalize_axis_index(axis, ary.ndim)
    if np.ndim(indices_or_sections):
        edges: Sequence[Any] = [0, *map(int, indices_or_sections), None]
    else:
        sizes = map(len, np.array_split(np.broadcast_to(False, ary.shape[axis]), indices_or_sections))
        edges = [0, *accumulate(sizes)]
    return [getitem(ary, along(axis, slice(start, stop))) for start, stop in pairwise(edges)]


@implements(np.split)
def _split(ary: Any, indices_or_sections: Any, axis: int = 0) -> list[Array]:
    if not np.ndim(indices_or_sections) and ary.shape[axis] % indices_or_sections:
        raise ValueError(f"np.split: {ary.shape[axis]} elements do not make {indices_or_sections} equal parts")
    return _array_split(ary, indices_or_sections, axis)


implements(np.hsplit)(lambda ary, indices_or_sections: _split(ary, indices_or_sections, int(ary.ndim > 1)))
implements(np.vsplit)(lambda ary, indices_or_sections: _split(ary, indices_or_sections, 0))
implements(np.unstack)(lambda x, axis=0: tuple(moveaxis(x, axis, 0)))


# Repeating, shifting and padding


@implements(np.repeat)
def _repeat(a: Any, repeats: Any, axis: int | None = None) -> Array:
    a, axis = (ravel(a), 0) if axis is None else (a, normalize_axis_index(axis, a.ndim))
    if np.ndim(repeats):
        return take(a, np.repeat(np.arange(a.shape[axis]), np.asarray(repeats)), axis)
    before, side, after, times = a.shape[:axis], a.shape[axis], a.shape[axis + 1 :], operator.index(repeats)
    repeated = copy(_broadcast(_reshape(a, shape=(*before, side, 1, *after)), shape=(*before, side, times, *after)))
    y = _reshape(repeated, shape=(*before, side * times, *after))
    return rebuilt(y, keeps_end=True) if axis == 1 and side > 1 else y


@implements(np.tile)
def _tile(a: Any, reps: Any) -> Array:
    a, times = as_operand(a), as_shape(reps)
    sides = (1,) * (len(times) - a.ndim) + a.shape
    pairs = list(zip((1,) * (a.ndim - len(times)) + times, sides, strict=True))
    single = _reshape(a, shape=tuple(size for _, side in pairs for size in (1, side)))
    repeated = _broadcast(single, shape=tuple(size for pair in pairs for size in pair))
    return copy(_reshape(repeated, shape=tuple(map(math.prod, pairs))))


def _roll_rule(y: Array, x: Array, shift: Any, axis: Any) -> Pull:
    return lambda dy: _roll(dy, shift=tuple(-by for by in shift), axis=axis)


_roll = primitive(lambda x, shift, axis: namespace(x).roll(x, shift, axis), (_roll_rule,))


@implements(np.roll)
def roll(a: Any, shift: Any, axis: Any = None) -> Array:
    """Return `a` shifted along some axes; what leaves at one end comes in at the other."""
    if axis is None:
        return _reshape(roll(ravel(a), shift, 0), shape=a.shape)
    shifts, axes = (tuple(one.tolist()) for one in np.broadcast_arrays(as_shape(shift), as_shape(axis)))
    if (masks := MASKS.get()) is not None:
        masks.reordered(a, [one % a.ndim for one in axes])
    return _roll(a, shift=shifts, axis=axes)


def _compute_pad(x: Array, inside: tuple[slice, ...], shape: tuple[int, ...], fill: Any) -> Array:
    y = empty(shape, x.dtype, namespace(x))
    y[...] = fill
    y[inside] = x
    return y


_pad = primitive(_compute_pad, (lambda y, x, inside, shape, fill: lambda dy: dy[inside],))


@implements(np.pad)
def pad(array: Any, pad_width: Any, mode: str = "constant", constant_values: Any = 0) -> Array:
    """Return the array with elements before and after it, in the mode constant, edge, reflect, symmetric or wrap."""
    widths = np.broadcast_to(pad_width, (array.ndim, 2)).tolist()
    if min((width for pair in widths for width in pair), default=0) < 0:
        raise ValueError(f"np.pad: widths {pad_width}, expected none below 0")
    xp = namespace_for(array)
    if mode in ("edge", "reflect", "symmetric", "wrap"):
        y = array
        for axis, pair in enumerate(widths):
            y = take(y, xp.pad(xp.arange(y.shape[axis]), pair, mode), axis) if any(pair) else y
        return copy(y) if y is array else y
    if mode != "constant" or np.ndim(constant_values):
        raise no_rule(f"np.pad with mode={mode!r}" + " and several constant_values" * (mode == "constant"))
    inside = tuple(slice(before, before + side) for (before, _), side in zip(widths, array.shape, strict=True))
    shape = tuple(side + sum(pair) for pair, side in zip(widths, array.shape, strict=True))
    if not isinstance(constant_values, Operand):
        y = _pad(array, inside=inside, shape=shape, fill=constant_values)
        return lengthened(array, y, *widths[1]) if array.ndim > 1 and any(widths[1]) else y
    is_inside = _compute_pad(xp.ones(array.shape, bool), inside, shape, False)
    return where(is_inside, _pad(array, inside=inside, shape=shape, fill=0), constant_values)


@implements(np.diff)
def _diff(a: Any, n: int = 1, axis: int = -1) -> Array:
    axis = normalize_axis_index(axis, a.ndim)
    for _ in range(n):
        later, earlier = a[along(axis, slice(1, None))], a[along(axis, slice(-1))]
        a = later != earlier if a.dtype == bool else later - earlier
    return a


@implements(np.gradient)
def _gradient(f: Any, *varargs: Any, axis: Any = None, edge_order: int = 1) -> Any:
    f = as_operand(f)
    axes = range(f.ndim) if axis is None else normalize_axis_tuple(axis, f.ndim)
    spacings = varargs or (1.0,)
    if len(spacings) == 1 and not np.ndim(spacings[0]):
        spacings *= len(axes)
    if len(spacings) != len(axes) or edge_order not in (1, 2):
        raise ValueError(f"np.gradient: expected a spacing for each of {len(axes)} axes, and edge_order 1 or 2")
    f = f if is_inexact(f.dtype) else f.astype(np.float64)
    found = tuple(_derivative(f, at, spacing, edge_order) for at, spacing in zip(axes, spacings, strict=True))
    return found[0] if len(found) == 1 else found


def _derivative(f: Any, axis: int, spacing: Any, edge_order: int) -> Array:
    """Return central differences along an axis, and one-sided ones at its ends. `spacing` may be the coordinates."""
    side = f.shape[axis]
    if side <= edge_order or np.shape(spacing) not in ((), (side,)):
        raise ValueError(
            f"np.gradient: axis {axis} has {side} elements and a spacing of shape {np.shape(spacing)}, expected more "
            f"than {edge_order} elements, and one distance or a coordinate for each"
        )

    def part(x: Any, start: int, stop: int) -> Any:
        return x[along(axis, slice(start, stop))] if np.ndim(x) else x

    def slopes(start: int, stop: int) -> Array:
        return _diff(part(f, start, stop), 1, axis) / part(spacing, start, stop - 1)

    def parabolas(start: int, stop: int, at: int) -> Array:
        """Return the slope of the parabola through each three of some rows, `at` its row 0, 1 or 2."""
        lines, before, after = slopes(start, stop), part(spacing, start, stop - 2), part(spacing, start + 1, stop - 1)
        bends = _diff(lines, 1, axis) / (before + after)
        return part(lines, 0, -1) + bends * (-before, before, before + 2 * after)[at]

    if np.ndim(spacing):
        spacing = np.diff(as_operand(spacing)).reshape(*(1,) * axis, side - 1, *(1,) * (f.ndim - 1 - axis))
        inner = parabolas(0, side, 1)
    else:
        inner = (part(f, 2, side) - part(f, 0, -2)) / (2 * spacing)
    if edge_order == 1:
        return concatenate([slopes(0, 2), inner, slopes(side - 2, side)], axis)
    return concatenate([parabolas(0, 3, 0), inner, parabolas(side - 3, side, 2)], axis)


@implements(np.meshgrid)
def _meshgrid(*xi: Any, indexing: str = "xy") -> tuple[Array, ...]:
    lines = [ravel(as_operand(x)) for x in xi]
    grids = []
    for number, line in enumerate(lines):
        xp = namespace_for(line)
        positions = xp.meshgrid(*(xp.arange(one.size) for one in lines), indexing=indexing, copy=False)
        grids.append(getitem(line, positions[number].copy()))
    return tuple(grids)


# Parts of matrices


@implements(np.diagonal)
def diagonal(a: Any, offset: int = 0, axis1: int = 0, axis2: int = 1) -> Array:
    """Return a diagonal of two axes, as the last axis."""
    a = moveaxis(a, (axis1, axis2), (-2, -1))
    first_row, first_column = max(0, -offset), max(0, offset)
    steps = namespace_for(a).arange(max(0, min(a.shape[-2] - first_row, a.shape[-1] - first_column)))
    return as_view(getitem(a, (..., first_row + steps, first_column + steps)), a)


@implements(np.diag)
def _diag(v: Any, k: int = 0) -> Array:
    if v.ndim == 2:
        return diagonal(v, k)
    if v.ndim != 1:
        raise ValueError(f"np.diag: expected a vector or a matrix, found shape {v.shape}")
    y, steps = np.zeros_like(v, shape=(len(v) + abs(k),) * 2), namespace_for(v).arange(len(v))
    y[steps + max(0, -k), steps + max(0, k)] = v
    return y


def _zero(m: Any) -> Any:
    return False if m.dtype == bool else 0


def _lower(m: Any, k: int) -> Array:
    return namespace_for(m).tri(*m.shape[-2:], k=k, dtype=bool)


implements(np.tril)(lambda m, k=0: where(_lower(m, k), m, _zero(m)))
implements(np.triu)(lambda m, k=0: where(_lower(m, k - 1), _zero(m), m))

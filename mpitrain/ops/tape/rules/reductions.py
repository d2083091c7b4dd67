"""Rules for functions over axes: sums, means, extremes, products, running sums and norms."""

import math
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import SMALLEST
from mpitrain.ops.cast import is_half, widened
from mpitrain.ops.rows import MANY_ROWS, compiled_sum
from mpitrain.ops.tape.primitive import Function, bound, implements, primitive
from mpitrain.ops.tape.refusals import no_rule
from mpitrain.ops.tape.rules.elementwise import astype, divide, in_float32, multiply, square, subtract, where
from mpitrain.ops.tape.rules.indexing import along
from mpitrain.ops.tape.rules.shapes import (
    as_operand,
    broadcast_to,
    concatenate,
    diagonal,
    flip,
    moveaxis,
    ravel,
    reshape,
)
from mpitrain.ops.tape.tape import Pull
from mpitrain.ops.tape.traced import Operand, Traced, call_function, computed_plainly, is_inexact, plain, recorded

Axes = tuple[int, ...]
_ONE_OR_ALL = (int, type(None))


def axes_of(x: Any, axis: Any) -> Axes:
    """Return the axes that a reduction takes, counted from 0. None stands for all."""
    if type(axis) is int:
        return (normalize_axis_index(axis, x.ndim),)
    return tuple(range(x.ndim)) if axis is None else tuple(sorted(normalize_axis_tuple(axis, x.ndim)))


def kept_shape(shape: tuple[int, ...], axes: Axes) -> tuple[int, ...]:
    """Return the shape of a reduction's result that keeps these axes, with length 1."""
    return tuple(1 if axis in axes else side for axis, side in enumerate(shape))


def _compute_sum(x: Array, axes: Axes, keepdims: bool, count: int = 1) -> Array:
    """Return the sum over `count`. Half types are summed in float32."""
    wide = widened(x)
    has_many_rows = axes == (0,) and MANY_ROWS <= len(x) < x.size
    if (x.nbytes >= SMALLEST or (has_many_rows and wide is x)) and (y := compiled_sum(wide, axes)) is not None:
        y = y.reshape(kept_shape(x.shape, axes)) if keepdims else y
    else:
        y = wide.sum(axis=axes, keepdims=keepdims)
    if count != 1:
        y = y / count if count else y * math.nan
    return y if wide is x else y.astype(x.dtype)


def _spread(shape: tuple[int, ...], axes: Axes, count: int = 1) -> Pull:
    def pull(dy: Array) -> Array:
        dy = reshape(dy, kept_shape(shape, axes))
        return broadcast_to(divide(dy, count) if count not in (0, 1) else dy, shape)

    return pull


_sum = primitive(_compute_sum, (lambda y, x, axes, keepdims, count=1: _spread(x.shape, axes, count),))


def sum_to(x: Array, shape: tuple[int, ...]) -> Array:
    """Return `x` summed over the axes along which an array of this `shape` was broadcast to its own."""
    sides = (1,) * (x.ndim - len(shape)) + shape[max(0, len(shape) - x.ndim) :]
    axes = tuple(axis for axis, side in enumerate(sides) if side != x.shape[axis])
    return reshape(_sum(x, axes=axes, keepdims=True) if axes else x, shape)


def _typed(a: Any, dtype: Any) -> Array:
    return a if dtype is None else astype(a, dtype, copy=False)


def _rounded(y: Array, like: Any) -> Array:
    """Return a result that was computed from `in_float32(like)` in the half type of `like`, if that has one."""
    return astype(y, like.dtype) if is_half(like.dtype) and y.dtype == np.float32 else y


@implements(np.sum, (np.add, "reduce"))
def sum_(a: Any, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> Array:
    """Return the sum over some axes."""
    return _sum(_typed(a, dtype), axes=axes_of(a, axis), keepdims=keepdims)


def _spread_over_axis(summed: tuple[tuple[int, ...], int | None, int], dy: Array) -> Array:
    shape, axis, count = summed
    return _spread(shape, tuple(range(len(shape))) if axis is None else (axis % (len(shape) or 1),), count)(dy)


def summing_method(function: Function) -> Function:
    """Return `np.sum` or `np.mean` as a method. Over one axis or all, a small array of the host takes a short way."""
    is_mean = function is np.mean
    reduce: Function = np.add.reduce

    def method(a: Any, axis: Any = None, *more: Any, keepdims: bool = False, **options: Any) -> Array:
        x = a.value if type(a) is Traced and a.tape.recording and not (more or options) else None
        if (
            x.__class__ is not np.ndarray
            or x.itemsize == 2
            or not 0 < x.nbytes < SMALLEST
            or type(axis) not in _ONE_OR_ALL
        ):
            return call_function(function, (a, axis, *more), options | {"keepdims": True} if keepdims else options)
        y = reduce(x, axis, None, None, True) if keepdims else reduce(x, axis)
        count = x.size // y.size if is_mean else 1
        entry = y.shape, y.dtype, a.place, bound(_spread_over_axis, (x.shape, axis, count))
        return recorded(y / count if is_mean else y, a.tape, entry)

    return method


@implements(np.mean)
def mean(a: Any, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> Array:
    """Return the mean over some axes. That of no elements is NaN."""
    a, axes = _typed(a, dtype), axes_of(a, axis)
    a = a if is_inexact(a.dtype) else astype(a, np.float64)
    return _sum(a, axes=axes, keepdims=keepdims, count=math.prod(a.shape[at] for at in axes))


@implements(np.average)
def _average(a: Any, axis: Any = None, weights: Any = None, *, keepdims: bool = False) -> Array:
    if weights is None:
        return mean(a, axis, keepdims=keepdims)
    a, weights = as_operand(a), as_operand(weights)
    if weights.shape != a.shape:
        axes = () if axis is None else normalize_axis_tuple(axis, a.ndim)
        if not axes or weights.shape != tuple(a.shape[at] for at in axes):
            raise ValueError(f"np.average: weights of shape {weights.shape} do not fit {a.shape} with axis={axis}")
        weights = reshape(np.transpose(weights, np.argsort(axes).tolist()), kept_shape(a.shape, _others(a, axes)))
        weights = broadcast_to(weights, a.shape)
    terms = multiply(in_float32(a), wide := in_float32(weights))
    y = divide(sum_(terms, axis, keepdims=keepdims), sum_(wide, axis, keepdims=keepdims))
    traced = [x for x in (a, weights) if isinstance(x, Operand) and is_inexact(x.dtype)]
    return _rounded(y, traced[0]) if len({x.dtype for x in traced}) == 1 else y


def _others(a: Any, axes: Axes) -> Axes:
    return tuple(axis for axis in range(a.ndim) if axis not in axes)


@implements(np.nansum)
def _nansum(a: Any, axis: Any = None, *, keepdims: bool = False) -> Array:
    return sum_(where(np.isnan(a), 0, a), axis, keepdims=keepdims)


@implements(np.nanmean)
def _nanmean(a: Any, axis: Any = None, *, keepdims: bool = False) -> Array:
    count = sum_(~np.isnan(a), axis, keepdims=keepdims)
    return _rounded(divide(_nansum(in_float32(a), axis, keepdims=keepdims), count), a)


@implements(np.trapezoid)
def _trapezoid(y: Any, x: Any = None, dx: Any = 1.0, axis: int = -1) -> Array:
    y = moveaxis(as_operand(y), axis, -1)
    if x is not None:
        x = as_operand(x)
        dx = np.diff(moveaxis(x, axis, -1) if x.ndim > 1 else x)
    wide = in_float32(y)
    return _rounded(sum_(multiply(wide[..., 1:] + wide[..., :-1], dx), -1) / 2, y)


def _squares(x: Array) -> Array:
    return square(x.real) + square(x.imag) if x.dtype.kind == "c" else square(x)


def _root_rule(y: Array, x: Array) -> Pull:
    is_zero = plain(y) == 0
    return lambda dy: where(is_zero, 0, dy / (2 * where(is_zero, 1, y)))


_root = primitive(np.sqrt, (_root_rule,))
"""The square root of a sum of squares. Its derivative at 0 is 0."""


@implements(np.var)
def _var(a: Any, axis: Any = None, dtype: Any = None, *, ddof: int = 0, keepdims: bool = False) -> Array:
    a, axes = _typed(a, dtype), axes_of(a, axis)
    wide = in_float32(a)
    count = max(0, math.prod(a.shape[at] for at in axes) - ddof)
    squares = _squares(subtract(wide, mean(wide, axes, keepdims=True)))
    return _rounded(_sum(squares, axes=axes, keepdims=keepdims, count=count), a)


@implements(np.std)
def _std(a: Any, axis: Any = None, dtype: Any = None, *, ddof: int = 0, keepdims: bool = False) -> Array:
    a = _typed(a, dtype)
    return _rounded(_root(_var(in_float32(a), axis, ddof=ddof, keepdims=keepdims)), a)


def shared_among(ties: Array, is_extreme: Array, dy: Array) -> Array:
    """Return an even share of `dy` for each extreme, and 0 for other elements. `ties` counts the extremes."""
    wide = in_float32(dy)  # float16 cannot count them
    return where(is_extreme, _rounded(wide / np.maximum(ties, 1).astype(wide.dtype), dy), 0)


def _comparable(x: Array) -> Array:
    """Return a half-typed array of the host as float32, which NumPy compares many times as fast; others unchanged."""
    return widened(x) if isinstance(x, np.ndarray) else x


def _extreme_rule(y: Array, x: Array, function: str, axes: Axes, keepdims: bool) -> Pull:
    """Return a pull that shares the gradient evenly among equal extremes."""
    shape = kept_shape(x.shape, axes)
    is_extreme = _comparable(plain(x)) == _comparable(plain(y)).reshape(shape)
    counter = np.min_scalar_type(x.size // y.size) if x.nbytes >= SMALLEST else None  # int64 is three times as slow
    return lambda dy: shared_among(is_extreme.sum(axes, counter, keepdims=True), is_extreme, reshape(dy, shape))


def _compute_extreme(x: Array, function: str, axes: Axes, keepdims: bool) -> Array:
    """Return the largest or the smallest elements."""
    y = getattr(wide := _comparable(x), function)(axis=axes, keepdims=keepdims)
    return y if wide is x else y.astype(x.dtype)


_extreme = primitive(_compute_extreme, (_extreme_rule,))


@implements(np.max, np.amax, (np.maximum, "reduce"))
def _max(a: Any, axis: Any = None, *, keepdims: bool = False) -> Array:
    return _extreme(a, function="max", axes=axes_of(a, axis), keepdims=keepdims)


@implements(np.min, np.amin, (np.minimum, "reduce"))
def _min(a: Any, axis: Any = None, *, keepdims: bool = False) -> Array:
    return _extreme(a, function="min", axes=axes_of(a, axis), keepdims=keepdims)


def _in_front(a: Any, axes: Axes) -> Array:
    """Return `a` with these axes joined as its first."""
    moved = moveaxis(a, axes, range(len(axes)))
    return reshape(moved, (math.prod(moved.shape[: len(axes)]), *moved.shape[len(axes) :]))


@implements(np.prod, (np.multiply, "reduce"))
def _prod(a: Any, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> Array:
    """Multiply halves in turn: unlike a division by each factor, that also gives the gradient at zeros."""
    a, axes = _typed(a, dtype), axes_of(a, axis)
    if not is_inexact(a.dtype) or not all(a.shape[at] for at in axes):
        return computed_plainly(np.prod, (a, axes), {"keepdims": keepdims})
    factors = in_float32(_in_front(a, axes))
    while (half := len(factors) // 2) > 0:
        factors = concatenate([factors[:half] * factors[half : 2 * half], factors[2 * half :]])
    y = _rounded(np.copy(factors[0]), a)
    return reshape(y, kept_shape(a.shape, axes)) if keepdims else y


@implements(np.median)
def _median(a: Any, axis: Any = None, *, keepdims: bool = False) -> Array:
    axes = axes_of(a, axis)
    ordered = np.sort(_in_front(a, axes), 0)
    middle = _rounded((in_float32(ordered[(len(ordered) - 1) // 2]) + in_float32(ordered[len(ordered) // 2])) / 2, a)
    y = where(np.isnan(ordered[-1]), math.nan, middle)
    return reshape(y, kept_shape(a.shape, axes)) if keepdims else y


def _compute_cumsum(x: Array, axis: int) -> Array:
    y = namespace(x).cumsum(wide := widened(x), axis)
    return y if wide is x else y.astype(x.dtype)


_cumsum: Function = primitive(
    _compute_cumsum, (lambda y, x, axis: lambda dy: flip(_cumsum(flip(dy, axis), axis=axis), axis),)
)


@implements(np.cumsum, (np.add, "accumulate"))
def _running_sum(a: Any, axis: int | None = None, dtype: Any = None) -> Array:
    a = _typed(ravel(a) if axis is None else a, dtype)
    return _cumsum(a, axis=normalize_axis_index(axis or 0, a.ndim))


@implements(np.cumprod, (np.multiply, "accumulate"))
def _running_product(a: Any, axis: int | None = None, dtype: Any = None) -> Array:
    """Double the reach of each element in turn (Hillis and Steele 1986), which needs no division."""
    a = _typed(ravel(a) if axis is None else a, dtype)
    y = np.copy(in_float32(a))
    axis, reach = normalize_axis_index(axis or 0, y.ndim), 1
    while reach < y.shape[axis]:
        later = y[along(axis, slice(reach, None))] * y[along(axis, slice(-reach))]
        y, reach = concatenate([y[along(axis, slice(reach))], later], axis), 2 * reach
    return _rounded(y, a)


@implements(np.trace)
def _trace(a: Any, offset: int = 0, axis1: int = 0, axis2: int = 1) -> Array:
    return sum_(diagonal(a, offset, axis1, axis2), -1)


@implements(np.linalg.norm)
def _norm(x: Any, ord: Any = None, axis: Any = None, keepdims: bool = False) -> Array:
    """Return a norm of vectors or of matrices. The gradient of the norm of zeros is zero."""
    x = x if is_inexact(x.dtype) else astype(x, np.float64)
    axes = tuple(range(x.ndim)) if axis is None else normalize_axis_tuple(axis, x.ndim)
    if ord is None or (ord, len(axes)) in ((2, 1), ("fro", 2)):
        return _rounded(_root(sum_(_squares(in_float32(x)), axes, keepdims=keepdims)), x)
    if len(axes) == 2 and ord in (1, -1, math.inf, -math.inf):
        summed = axes[0] if abs(ord) == 1 else axes[1]
        return (_max if ord > 0 else _min)(sum_(abs(x), summed, keepdims=True), axes, keepdims=keepdims)
    if len(axes) != 1 or isinstance(ord, str):
        raise no_rule(f"np.linalg.norm with ord={ord!r} over {len(axes)} axes")
    if math.isinf(ord):
        return (_max if ord > 0 else _min)(abs(x), axes, keepdims=keepdims)
    if ord == 0:
        return astype(sum_(x != 0, axes, keepdims=keepdims), x.real.dtype)
    if ord == 1:
        return sum_(abs(x), axes, keepdims=keepdims)
    total = sum_(_power_of_size(abs(in_float32(x)), ord), axes, keepdims=keepdims)
    return _rounded(_power_of_size(total, 1 / ord), x)


def _power_of_size(size: Array, exponent: float) -> Array:
    """Return size ** exponent, with the derivative 0 at 0."""
    is_zero = size == 0
    return where(is_zero, 0 if exponent > 0 else math.inf, where(is_zero, 1, size) ** exponent)


@implements(np.linalg.vector_norm)
def _vector_norm(x: Any, *, axis: Any = None, keepdims: bool = False, ord: Any = 2) -> Array:
    axes = axes_of(x, axis)
    y = _norm(_in_front(x, axes), ord, 0)
    return reshape(y, kept_shape(x.shape, axes)) if keepdims else y


@implements(np.ptp)
def _ptp(a: Any, axis: Any = None, *, keepdims: bool = False) -> Array:
    return _max(a, axis, keepdims=keepdims) - _min(a, axis, keepdims=keepdims)

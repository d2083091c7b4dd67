"""Rules for functions over axes. Over the split axis each rank reduces its slab, and an allreduce combines those."""

import math
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.ops.cast import is_half, widened
from mpitrain.ops.tape import functions
from mpitrain.ops.tape.primitive import Function, primitive
from mpitrain.ops.tape.rules import reductions
from mpitrain.ops.tape.rules.elementwise import astype
from mpitrain.ops.tape.rules.reductions import Axes, axes_of, kept_shape
from mpitrain.ops.tape.rules.shapes import reshape
from mpitrain.ops.tape.tape import Pull
from mpitrain.ops.tape.traced import FUNCTIONS, is_inexact, plain
from mpitrain.parallel.collectives import _allreduce, _compute_allreduce
from mpitrain.parallel.space.array import Split, SplitError, collectively, summed
from mpitrain.parallel.space.slabs import with_length
from mpitrain.world import World


def _reduced(x: Split, local: Array, axes: Axes) -> Split:
    """Return the result of a function over other `axes` than the split one, given its slab."""
    return x.like(local, x.axis if local.ndim == x.ndim else x.axis - sum(at < x.axis for at in axes))


def _without(y: Array, axes: Axes, keepdims: bool) -> Array:
    """Return a result that has kept the reduced `axes`, as `keepdims` asks for it."""
    return y if keepdims else reshape(y, [side for at, side in enumerate(y.shape) if at not in axes])


def on_other_axes(usual_axis: int | None) -> Function:
    """Return the rule of a function whose second argument is `axis`, and which cannot go along the split one."""

    def rule(function: Function, a: Split, axis: Any = usual_axis, *arguments: Any, **options: Any) -> Split:
        if a.axis in (axes := axes_of(a, axis)):
            raise SplitError(f"goes along the split axis {a.axis}, expected other axes; reduce that axis first")
        own = FUNCTIONS[function] if isinstance(function, tuple) else function
        return _reduced(a, own(a.local, axis, *arguments, **options), axes)

    return rule


def total(function: Function, x: Split, axes: Axes, keepdims: bool, count: int = 1) -> Array:
    """Return a sum over `count`. Half types are summed in float32."""
    if x.axis not in axes:
        return _reduced(x, function(x.local, axes=axes, keepdims=keepdims, count=count), axes)
    wide = astype(x.local, np.float32) if is_half(x.dtype) else x.local
    y = summed(x.slabs, function(wide, axes=axes, keepdims=keepdims, count=count))
    return astype(y, x.dtype) if is_half(x.dtype) else y


def _compute_extreme(x: Array, world: World, op: str, axes: Axes, algorithm: str) -> Array:
    """Return the maximum or the minimum of all slabs. NaN travels as a flag, since MPI may drop it."""
    xp, sign = namespace(x), 1 if op == "max" else -1
    wide = widened(x) if is_inexact(x.dtype) else x.astype(np.uint8) if x.dtype == bool else x
    if wide.size:
        own = getattr(wide, op)(axis=axes, keepdims=True)
    else:
        limits = (-math.inf, math.inf) if is_inexact(x.dtype) else (np.iinfo(wide.dtype).min, np.iinfo(wide.dtype).max)
        own = xp.full(kept_shape(x.shape, axes), limits[op == "min"], wide.dtype)
    if not is_inexact(x.dtype):
        return _compute_allreduce(own, world, op, algorithm).astype(x.dtype)
    is_nan = xp.isnan(own)
    both = xp.stack([xp.where(is_nan, 0, own), sign * is_nan.astype(own.dtype)])
    both = _compute_allreduce(both, world, op, algorithm)
    return xp.where(both[1] != 0, math.nan, both[0]).astype(x.dtype)


def _extreme_rule(y: Array, x: Array, op: str, axes: Axes, **options: Any) -> Pull:
    """Return a pull that shares the gradient evenly among the equal extremes of all slabs."""
    is_extreme = plain(x) == plain(y)

    def pull(dy: Array) -> Array:
        ties = _compute_allreduce(is_extreme.sum(axis=axes, keepdims=True), op="sum", **options)
        return reductions.shared_among(ties, is_extreme, _allreduce(dy, op="sum", **options))

    return pull


_extreme = primitive(_compute_extreme, (_extreme_rule,), shared=True)


def extreme(local: Function, /, x: Split, function: str, axes: Axes, keepdims: bool) -> Array:
    """Return a maximum or a minimum."""
    if x.axis not in axes:
        return _reduced(x, local(x.local, function=function, axes=axes, keepdims=keepdims), axes)
    if not all(x.shape[at] for at in axes) or x.dtype.kind == "c":
        raise ValueError(f"np.{function}: {x.dtype} of shape {x.shape}, expected real numbers along the axes {axes}")
    return _without(collectively(_extreme, x.slabs, x.local, op=function, axes=axes), axes, keepdims)


def position(function: Function, a: Split, axis: int | None = None, *, keepdims: bool = False) -> Array:
    """Return the position of the first maximum or minimum. Without an axis, that is the position in the flat array."""
    if a.axis not in (axes := axes_of(a, axis)):
        return _reduced(a, function(a.local, axis, keepdims=keepdims), axes)
    a = functions.stop_gradient(a)
    is_extreme = (a == (np.max if function is np.argmax else np.min)(a, axis, keepdims=True)) | (a != a)
    positions: Any = np.zeros_like(is_extreme, np.intp)
    for at in axes:
        positions = positions * a.shape[at] + np.arange(a.shape[at]).reshape(with_length((1,) * a.ndim, at, -1))
    return np.min(np.where(is_extreme, positions, a.size), axis, keepdims=keepdims)


def counted(function: Function, a: Any, axis: Any = None, *, keepdims: bool = False) -> Array:
    """Compute `any`, `all` or `count_nonzero` from a count."""
    count = np.sum(a == 0 if function is np.all else a != 0, axis, keepdims=keepdims)
    return count if function is np.count_nonzero else count == 0 if function is np.all else count > 0


def product(function: Any, a: Split, axis: Any = None, dtype: Any = None, *, keepdims: bool = False) -> Array:
    """Return a product. Along the split axis the tape multiplies halves in turn, each by an exchange."""
    axes = axes_of(a, axis)
    y = a.like(np.prod(a.local, tuple(at for at in axes if at != a.axis), dtype, keepdims=True))
    if a.axis in axes:
        if not (is_inexact(y.dtype) and y.length):
            raise SplitError("of integers goes along the split axis, expected floats; use x.astype(float)")
        y = FUNCTIONS[np.prod](y, a.axis, keepdims=True)
    return _without(y, axes, keepdims)


def vector_norm(function: Function, x: Split, *, axis: Any = None, keepdims: bool = False, ord: Any = 2) -> Array:
    """Return the norm of the elements along some axes. The split one comes first, so that the others can join it."""
    axes = axes_of(x, axis)
    y = np.linalg.norm(reductions._in_front(x, tuple(sorted(axes, key=lambda at: at != x.axis))), ord, 0)
    return reshape(y, kept_shape(x.shape, axes)) if keepdims else y


def exponential(function: Function, x: Split, axes: Axes) -> Array:
    """Compute `softmax`, `log_softmax` or `logsumexp`, which keeps its axes."""
    if x.axis not in axes:
        return x.like(function(x.local, axes=axes))
    if not all(x.shape[at] for at in axes):  # there are no elements to gather
        return function(x.whole(), axes=axes)
    dtype = x.dtype if is_inexact(x.dtype) else np.dtype(np.float64)
    wide = astype(x, np.float32 if is_half(dtype) else dtype, copy=False)
    top = np.max(functions.stop_gradient(wide), axes, keepdims=True)
    top = np.where(np.isfinite(top), top, 0)
    powers = np.exp(wide - top)
    sums = np.sum(powers, axes, keepdims=True)
    is_zero = sums == 0
    sums = np.where(is_zero, 1, sums)
    if function is functions._softmax:
        y = powers / sums
    elif function is functions._log_softmax:
        y = wide - top - np.log(sums)
    else:
        y = np.where(is_zero, -math.inf, top + np.log(sums))
    return astype(y, dtype, copy=False)


def segment_sum(function: Function, x: Split, index: tuple[Array], shape: tuple[int, ...]) -> Array:
    """Sum the rows that have the same number. Those numbers are a whole array."""
    (ids,) = index
    if x.axis < ids.ndim:
        return summed(x.slabs, function(x.local, index=(Split.of(ids, x.axis, x.slabs).local,), shape=shape))
    own = (shape[0], *x.local.shape[ids.ndim :])
    return x.like(function(x.local, index=index, shape=own), x.axis - ids.ndim + 1)

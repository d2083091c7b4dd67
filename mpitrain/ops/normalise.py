"""Rows brought to one scale: layer normalisation (Ba et al. 2016) and root-mean-square normalisation (Zhang 2019).

    layer norm:  y = (x - mean) rstd gain + bias,   rstd = 1 / sqrt(mean((x - mean)^2) + eps)
    RMS norm:    y = x rstd gain (+ bias),          rstd = 1 / sqrt(mean(x^2) + eps)

over each row of a (rows, width) matrix. For the backward it suffices to know x and two numbers a row (RMS norm: one).
With h = (x - mean) rstd, the row before gain and bias, and s = dy gain:

    dx = rstd (s - mean(s) - h mean(s h)),          without mean(s) for the RMS norm
    dgain = sum over rows of dy h,  dbias = sum over rows of dy

In NumPy tiles of rows go through all passes while they are in the cache. The twins are kernels/layer_norm.cu and
kernels/native/layer_norm.c.

The functions for a device also take a view of some heads, (batch, length, heads, width of a head), in the place of a
matrix. Its positions must be evenly spaced. A row is then one head, or all heads of a position: as long as the gain.
"""

import math
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops.cast import for_kernel, wide_type
from mpitrain.ops.launch import NULL, in_packs, int32s, launch, type_name, units_of

FILE = "layer_norm.cu"
TILE = 1 << 17  # elements: with the scratch, a second-level cache of float32; half as many take a tenth longer
HELD = 64  # bytes of a row that a thread of the kernel keeps in registers, as numbers of the wide type
MOST_THREADS = 512  # of a block that shares a row
WARPS = 4  # of a block whose warps have a row each
# The sums over rows: a block for so many rows, as long as that does not make too many blocks, in all or for a column.
ROWS_OF_BLOCK, MOST_BLOCKS, MOST_PARTS = 32, 1024, 128


class Slopes(NamedTuple):
    """What `normalise_backward` was asked for; vectors in float32 or wider."""

    x: Array | None
    gain: Array | None
    bias: Array | None


def normalise(
    x: Array, gain: Array, bias: Array | None, eps: float, centred: bool
) -> tuple[Array, Array | None, Array]:
    """(y, mean, rstd) of a (rows, width) matrix; `centred`: layer norm, else RMS norm, whose mean is None.

    y has the dtype of x, the statistics are (rows,) in float32, or float64 if x is. They come from the row itself less
    its mean, not from a mean of squares, which would cancel.
    """
    y = empty(x.shape, x.dtype, xp := namespace(x))
    if xp is not np:
        return y, *normalise_on_device(x, gain, bias, eps, centred, y)
    (rows, width), wide = x.shape, wide_type(x.dtype)
    rstd = empty((rows,), wide)
    mean = empty((rows,), wide) if centred else None
    if kernels := compiled(halves=(x, gain, bias)):
        kernels.layer_norm(for_kernel(x), for_kernel(gain), for_kernel(bias), for_kernel(y), mean, rstd, eps)
        return y, mean, rstd
    gain, bias = gain.astype(wide, copy=False), None if bias is None else bias.astype(wide, copy=False)
    average = np.full(width, 1 / width, wide)
    for tile in _tiles(rows, width):
        part = x[tile].astype(wide, copy=False)
        # The result's own memory is the scratch, unless it is too narrow.
        result = y[tile] if wide == x.dtype else empty(part.shape, wide)
        if mean is not None:
            # A product with a vector of 1 / width: five times as fast as mean(axis=1) on rows of 128.
            np.matmul(part, average, out=mean[tile])
            part = np.subtract(part, mean[tile, None], out=result)
        scale = np.vecdot(part, part, out=rstd[tile])
        scale /= width
        scale += wide.type(eps)
        np.reciprocal(np.sqrt(scale, out=scale), out=scale)
        np.multiply(part, scale[:, None], out=result)
        result *= gain
        if bias is not None:
            result += bias
        if wide != x.dtype:
            y[tile] = result
    return y, mean, rstd


def normalise_backward(
    x: Array, mean: Array | None, rstd: Array, gain: Array, dy: Array, *, of_input: bool, of_weights: bool
) -> Slopes:
    """The slopes asked for, given the x, mean and rstd of the forward and dy, the gradient of its y."""
    if namespace(x) is not np:
        return _backward_on_device(x, mean, rstd, gain, dy, of_input, of_weights)
    rows, width = x.shape
    wide = rstd.dtype
    dx = empty(x.shape, x.dtype) if of_input else None
    if kernels := compiled(mean, rstd, halves=(x, gain, dy)):
        sums = empty((2, width), np.float64)
        kernels.layer_norm_backward(for_kernel(x), mean, rstd, for_kernel(gain), for_kernel(dy), for_kernel(dx), sums)
        return Slopes(dx, *sums.astype(wide)) if of_weights else Slopes(dx, None, None)
    sums = empty((2, width), wide)
    sums[...] = 0
    dgain, dbias = sums if of_weights else (None, None)
    gain, average = gain.astype(wide, copy=False), np.full(width, 1 / width, wide)
    height = min(rows, max(1, TILE // width))
    normal, ones = empty((height, width), wide), np.ones(height, wide)
    wider = None if wide == x.dtype else empty((height, width), wide)
    for tile in _tiles(rows, width):
        count = min(tile.stop, rows) - tile.start
        slope, scale, h = dy[tile].astype(wide, copy=False), rstd[tile, None], normal[:count]
        centred = x[tile] if mean is None else np.subtract(x[tile], mean[tile, None], out=h)
        np.multiply(centred, scale, out=h)
        if dgain is not None and dbias is not None:
            dgain += np.einsum("ij,ij->j", slope, h)
            dbias += np.matmul(ones[:count], slope)
        if dx is not None:
            s = np.multiply(slope, gain, out=dx[tile] if wider is None else wider[:count])
            share = np.vecdot(s, h)
            share /= width
            h *= share[:, None]
            if mean is not None:
                s -= np.matmul(s, average)[:, None]
            s -= h
            s *= scale
            if wider is not None:
                dx[tile] = s
    return Slopes(dx, dgain, dbias)


def _tiles(rows: int, width: int) -> list[slice]:
    height = max(1, TILE // width)
    return [slice(start, start + height) for start in range(0, rows, height)]


def normalise_on_device(
    x: Array, gain: Array, bias: Array | None, eps: float, centred: bool, y: Array
) -> tuple[Array | None, Array]:
    """Write the normalised rows of `x` into `y`, and return their mean and rstd as `normalise` does."""
    xp, plan = namespace(x), _plan(x.shape, x.dtype, len(gain), x.strides, y.strides)
    rstd = xp.empty(plan.rows, plan.wide)
    mean = xp.empty(plan.rows, plan.wide) if centred else None
    args = (x, gain, _or_null(bias), y, _or_null(mean), rstd, plan.wide.type(eps), *plan.sizes, plan.threads_of_row)
    launch(xp, FILE, f"layer_norm_forward_{type_name(x.dtype)}", plan.blocks, plan.threads, args)
    return mean, rstd


def input_gradient_on_device(x: Array, mean: Array | None, rstd: Array, gain: Array, dy: Array, dx: Array) -> None:
    """Write the gradient of `x` into `dx`, which has the strides of `dy` and may be `dy` itself."""
    plan = _plan(x.shape, x.dtype, len(gain), x.strides, dy.strides)
    args = (x, _or_null(mean), rstd, gain, dy, dx, *plan.sizes, plan.threads_of_row)
    launch(namespace(x), FILE, f"layer_norm_backward_{type_name(x.dtype)}", plan.blocks, plan.threads, args)


def partial_sums_on_device(x: Array, mean: Array | None, rstd: Array, width: int, dy: Array) -> Array:
    """Return the gradients of gain and bias for some parts of the rows, (parts, 2, width). See `join_sums`."""
    xp, plan = namespace(x), _plan(x.shape, x.dtype, width, x.strides, dy.strides)
    packs = in_packs(plan.divisor, x, dy)
    tiles = -(-units_of(width, x, packs) // 32)
    parts = max(1, min(-(-plan.rows // ROWS_OF_BLOCK), MOST_BLOCKS // tiles, MOST_PARTS))
    partial = xp.empty((parts, 2, width), plan.wide)
    args = (x, _or_null(mean), rstd, dy, partial, *plan.sizes, *int32s(packs))
    launch(xp, FILE, f"layer_norm_sums_{type_name(x.dtype)}", (tiles, parts), 256, args)
    return partial


def join_sums(partial: Array, dgain: Array | None, dbias: Array | None, adds: tuple[bool, bool]) -> None:
    """Sum the parts of `partial` into `dgain` and `dbias`, which have one type. `adds` says for each whether to add."""
    if (some := dbias if dgain is None else dgain) is None:
        return
    parts, _, width = partial.shape
    partial = partial.astype(wide_type(some.dtype), copy=False)
    args = (partial, _or_null(dgain), _or_null(dbias), *int32s(*adds, parts, width))
    launch(namespace(some), FILE, f"layer_norm_join_{type_name(some.dtype)}", (-(-width // 256), 2), 256, args)


def _backward_on_device(
    x: Array, mean: Array | None, rstd: Array, gain: Array, dy: Array, of_input: bool, of_weights: bool
) -> Slopes:
    xp = namespace(x)
    dx = dgain = dbias = None
    if of_input:
        dx = empty(x.shape, x.dtype, xp)
        input_gradient_on_device(x, mean, rstd, gain, dy, dx)
    if of_weights:
        dgain, dbias = empty((2, len(gain)), rstd.dtype, xp)
        join_sums(partial_sums_on_device(x, mean, rstd, len(gain), dy), dgain, dbias, (False, False))
    return Slopes(dx, dgain, dbias)


class _Plan(NamedTuple):
    """What the launches over some rows share. A row goes to a warp or, if it is too long, to a block."""

    rows: int
    wide: np.dtype[Any]
    sizes: tuple[Any, ...]  # the kernels' `Rows`
    divisor: int  # of the width and the strides
    blocks: int
    threads: int
    threads_of_row: np.int32


@lru_cache(maxsize=256)
def _plan(shape: tuple[int, ...], dtype: np.dtype[Any], width: int, *strides: tuple[int, ...]) -> _Plan:
    """Plan the launches over an input and a result with these `strides`."""
    rows, wide = math.prod(shape) // width, wide_type(dtype)
    if len(shape) == 2:
        group, steps = 1, [width, width]
    else:
        axis = 1 if shape[1] > 1 else 0  # an axis of length 1 may have any stride
        group, steps = shape[2] * shape[3] // width, [own[axis] // dtype.itemsize for own in strides]
    held = HELD // wide.itemsize
    if width <= 32 * held:
        of_row, blocks, threads = 32, -(-rows // WARPS), 32 * WARPS
    else:
        of_row = threads = min(MOST_THREADS, -(-width // (32 * held)) * 32)
        blocks = rows
    sizes = (np.int64(rows), *int32s(width, group, *steps))
    return _Plan(rows, wide, sizes, math.gcd(width, *steps), blocks, threads, np.int32(of_row))


def _or_null(array: Array | None) -> Any:
    return NULL if array is None else array

"""Upsampling along one side of an array, and its gradient: each pixel becomes `factor` copies.

If it is `linear`, copy p lies (p + 1/2) / factor - 1/2 pixels from the centre of its pixel, and takes that share from
the neighbour on its side, if there is one. The twin is kernels/native/upsample.c.
"""

import math
from collections.abc import Iterator

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops.cast import for_kernel


def upsample(x: Array, axis: int, factor: int, linear: bool) -> Array:
    """Return `x` with this axis `factor` times as long."""
    xp, before, side, after = namespace(x), x.shape[:axis], x.shape[axis], x.shape[axis + 1 :]
    x = x.reshape(math.prod(before), side, math.prod(after))
    y = empty((len(x), side, factor, x.shape[2]), x.dtype, xp)
    if kernels := compiled(halves=(x,)):
        kernels.upsample(for_kernel(x), for_kernel(y), linear)
    else:
        y[...] = x[:, :, None]
        for copy, pixels, offset in _interpolated(factor) if linear else ():
            moved = y[:, pixels, copy]
            moved += (x[:, 1:] - x[:, :-1]) * offset
    return y.reshape(*before, side * factor, *after)


def upsample_gradient(dy: Array, axis: int, factor: int, linear: bool) -> Array:
    """Return the gradient of what `upsample` took, from that of its result."""
    xp, before, side, after = namespace(dy), dy.shape[:axis], dy.shape[axis] // factor, dy.shape[axis + 1 :]
    dy = dy.reshape(math.prod(before), side, factor, math.prod(after))
    dx = empty((len(dy), side, dy.shape[3]), dy.dtype, xp)
    if kernels := compiled(dy):
        kernels.upsample_gradient(dx, dy, linear)
    else:
        dx[...] = dy[:, :, 0]
        for copy in range(1, factor):
            dx += dy[:, :, copy]
        for copy, pixels, offset in _interpolated(factor) if linear else ():
            earlier, later, share = dx[:, :-1], dx[:, 1:], dy[:, pixels, copy] * offset
            later += share
            earlier -= share
    return dx.reshape(*before, side, *after)


def _interpolated(factor: int) -> Iterator[tuple[int, slice, float]]:
    """Yield each copy that lies off the centre, the pixels that have a neighbour on its side, and how far it lies."""
    for copy in range(factor):
        if offset := (copy + 0.5) / factor - 0.5:
            yield copy, slice(-1) if offset > 0 else slice(1, None), offset

"""Average pooling: the mean of each window, in which padding counts as zeros.

For the compiled kernels it is a depthwise convolution whose weights are all the same.
"""

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops import compiled_convolution
from mpitrain.ops.cast import cast, is_half, wide_type, widened
from mpitrain.ops.convolution import Window, bordered, pad, places


def average_pool(x: Array, window: Window) -> Array:
    """Return the mean of each window of (batch, height, width, channels)."""
    if is_half(x.dtype) and x.size and compiled(halves=(x,)):
        wide = average_pool(widened(x), window)
        return cast(wide, empty(wide.shape, x.dtype))
    if x.size and (kernels := compiled(x)):
        return compiled_convolution.correlate(kernels, x, _weight(window, x), window, None)
    first, *rest = places(pad(widened(x), window), window)
    xp = namespace(x)
    y = xp.multiply(first, 1 / window.places, out=empty(first.shape, first.dtype, xp))
    term = empty(first.shape, first.dtype, xp)
    for place in rest:
        y += xp.multiply(place, 1 / window.places, out=term)
    return y.astype(x.dtype, copy=False)


def average_pool_gradient(dy: Array, window: Window, shape: tuple[int, ...]) -> Array:
    """Return the gradient of images of this shape."""
    xp, (down, across) = namespace(dy), window.kernel
    is_tiled = (window.stride, window.padding, window.dilation) == (window.kernel, (0, 0), (1, 1))
    if is_tiled and xp is np and dy.size and shape[1:3] == (down * dy.shape[1], across * dy.shape[2]):
        dx, share = empty(shape, dy.dtype), (widened(dy) * (1 / window.places)).astype(dy.dtype, copy=False)
        rows = dx.reshape(-1, down, dy.shape[2], across, shape[3])  # each pixel lies in exactly one window
        rows[...] = share.reshape(-1, 1, dy.shape[2], 1, shape[3])
        return dx
    if is_half(dy.dtype) and dy.size and compiled(halves=(dy,)):
        return cast(average_pool_gradient(widened(dy), window, shape), empty(shape, dy.dtype))
    if dy.size and (kernels := compiled(dy)):
        return compiled_convolution.input_gradient(kernels, dy, _weight(window, dy), window, shape)
    padded, within = bordered(shape, wide_type(dy.dtype), window.padding, 0, xp)
    within[...] = 0
    share = xp.multiply(widened(dy), 1 / window.places, out=empty(dy.shape, padded.dtype, xp))
    for place in places(padded, window):
        place += share
    return xp.ascontiguousarray(within.astype(dy.dtype, copy=False))


def _weight(window: Window, images: Array) -> Array:
    return np.full((*window.kernel, 1, images.shape[-1]), 1 / window.places, np.float32)

"""The three maps of a convolution: to its result, to its input's gradient, and to its weight's.

`weight` is (kernel down, kernel across, inputs of a group, outputs), images (batch, height, width, channels). Group g
of the results sees group g of the channels. The windows become rows of a matrix, a few images at a time, and the work
is matrix products, one for each group; groups of few channels go without. Both ways are in `convolution.py`. The
compiled kernels need no such matrix: see `compiled_convolution.py`.
"""

from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled, compiled_alike
from mpitrain.ops import compiled_convolution
from mpitrain.ops.bias_activation import bias_activation
from mpitrain.ops.cast import cast, copy_rounded, is_half, widened
from mpitrain.ops.convolution import (
    ZEROS,
    Window,
    add_columns,
    along,
    columns,
    direct,
    direct_input_gradient,
    direct_weight_gradient,
    images_at_once,
    part_of,
    parts,
    source_of,
    turned,
)
from mpitrain.ops.matmul import matmul, rows_product

FEW = 8  # channels of a group, whose products are too thin for a GPU's matrix product
WIDENED = 1 << 20  # elements of images of a half type that are float32 at a time


def correlate(x: Array, weight: Array, window: Window, groups: int = 1, bias: Array | None = None) -> Array:
    """(batch, height, width, inputs) to (batch, windows down, windows across, outputs)."""
    if (kernels := _compiled_for(weight, groups, x)) and (
        bias is None or (compiled_alike(bias) and bias.dtype == x.dtype)
    ):
        return compiled_convolution.correlate(kernels, np.ascontiguousarray(x), weight, window, bias)
    xp, outputs = namespace(x), weight.shape[-1]
    if _is_widened(x):
        y = empty((len(x), *window.sides(x.shape[1:3]), outputs), x.dtype)
        weight, bias = widened(weight), None if bias is None else widened(bias)
        for images in parts(max(x, y, key=np.size), WIDENED):
            cast(correlate(widened(x[images]), weight, window, groups, bias), y[images])
        return y
    if _goes_direct(x, weight, groups):
        y = direct(x, weight, window)
        if bias is not None:
            y += bias
        return y
    height, width = window.sides(x.shape[1:3])
    y = empty((len(x), height, width, outputs), x.dtype, xp)
    # For a row of pixels at once: added pixel by pixel it would be many short loops.
    row = None if bias is None or xp is not np else np.tile(bias, width)
    factors = weight if groups == 1 and weight.flags.c_contiguous else _matrices(weight, groups)
    for images, matrices in columns(x, window, groups):
        if groups == 1:
            rows_product(matrices, factors, part_of(y, images))
        else:
            matmul(matrices, factors, _matrices(y[images], groups))
        if row is not None:
            rows = y[images].reshape(-1, width * outputs)
            rows += row
    if bias is not None and row is None:
        bias_activation(y, bias, "identity", y)
    return y


def input_gradient(dy: Array, weight: Array, window: Window, groups: int, shape: tuple[int, ...]) -> Array:
    """The gradient of x, of this shape, from that of the result; linear in dy, so also a transposed convolution."""
    kernels = _compiled_for(weight, groups, dy, transposed=True)
    back = turned(window)
    adds_border = window.mode != ZEROS and back is None  # which must not happen after the rounding
    if (adds_border or not kernels) and _is_widened(dy):
        dx, weight = empty(shape, dy.dtype), widened(weight)
        for images in parts(max(dx, dy, key=np.size), WIDENED):
            cast(input_gradient(widened(dy[images]), weight, window, groups, dx[images].shape), dx[images])
        return dx
    if adds_border:
        return _gradient_with_border(dy, weight, window, groups, shape)
    if window.mode == ZEROS and kernels:
        return compiled_convolution.input_gradient(kernels, np.ascontiguousarray(dy), weight, window, shape)
    if window.mode == ZEROS and _goes_direct(dy, weight, groups):
        return direct_input_gradient(dy, weight, window, shape)
    if back is not None:
        # Itself a correlation, with the kernel turned round: quicker, as it adds up in the product.
        return correlate(dy, swapped(weight, groups)[::-1, ::-1], back, groups)
    xp = namespace(dy)
    dx = empty(shape, dy.dtype, xp)
    transposed = _matrices(weight, groups).swapaxes(-1, -2)
    windows, inner = dy.shape[1] * dy.shape[2], transposed.shape[-1]
    step = images_at_once(dy, groups * windows * inner)
    scratch = empty((groups * step * windows * inner,), dy.dtype, xp)
    for start in range(0, len(dy), step):
        part = dy[start : start + step]
        product = scratch[: groups * len(part) * windows * inner].reshape(groups, -1, inner)
        matmul(_matrices(part, groups), transposed, product[0] if groups == 1 else product)
        add_columns(product, dx[start : start + step], window)
    return dx


def _gradient_with_border(dy: Array, weight: Array, window: Window, groups: int, shape: tuple[int, ...]) -> Array:
    """Return the input's gradient as if one axis were padded with zeros, plus that of the pixels in this padding.

    The gradient of the padding comes from the few windows that reach into it, so nothing has the padded size.
    """
    axis = 0 if window.mode[0] != "zeros" else 1
    side, padding, stride, reach = shape[1 + axis], window.padding[axis], window.stride[axis], window.reach[axis]
    dx = input_gradient(dy, weight, window.with_padding(axis, padding), groups, shape)
    for border in (range(-padding, 0), range(side, side + padding)):
        first = max(0, (border.start + padding - reach) // stride + 1)
        last = min(dy.shape[1 + axis] - 1, (border.stop - 1 + padding) // stride)
        if first > last:
            continue
        seen = range(first * stride - padding, last * stride - padding + reach)
        of_strip = (*shape[: 1 + axis], len(seen), *shape[2 + axis :])
        results = namespace(dy).ascontiguousarray(along(dy, axis, slice(first, last + 1)))
        strip = input_gradient(results, weight, window.with_padding(axis, 0), groups, of_strip)
        for position in range(max(seen.start, border.start), min(seen.stop, border.stop)):
            total = along(dx, axis, source_of(position, side, window.mode[axis]))
            total += along(strip, axis, position - seen.start)
    return dx


def add_weight_gradient(x: Array, dy: Array, gradient: Array, window: Window, groups: int, accumulate: bool) -> None:
    """Overwrite the gradient of the weight, or add to it."""
    if (kernels := _compiled_for(gradient, groups, x, dy)) and gradient.flags.c_contiguous:
        x, dy = np.ascontiguousarray(x), np.ascontiguousarray(dy)
        compiled_convolution.add_weight_gradient(kernels, x, dy, gradient, window, bool(accumulate))
        return
    if _is_widened(x):
        total = empty(gradient.shape, np.float32)
        for images in parts(max(x, dy, key=np.size), WIDENED):
            add_weight_gradient(widened(x[images]), widened(dy[images]), total, window, groups, images.start > 0)
        copy_rounded(np.add(total, widened(gradient), out=total) if accumulate else total, gradient)
        return
    if _goes_direct(dy, gradient, groups):
        direct_weight_gradient(x, dy, gradient, window, accumulate)
        return
    for images, matrices in columns(x, window, groups):
        adds = accumulate or images.start > 0
        if groups == 1:
            rows_product(matrices, part_of(dy, images), gradient, (True, False), adds)
        else:
            matmul(matrices.swapaxes(1, 2), _matrices(dy[images], groups), _matrices(gradient, groups), adds)


def swapped(weight: Array, groups: int) -> Array:
    """The weight of the transpose: (..., inputs of a group, outputs) to (..., outputs of a group, inputs)."""
    if groups == 1:
        return weight.swapaxes(-2, -1)
    *kernel, inputs, outputs = weight.shape
    by_group = weight.reshape(*kernel, inputs, groups, outputs // groups)
    return by_group.swapaxes(-3, -1).reshape(*kernel, outputs // groups, groups * inputs)


def _compiled_for(weight: Array, groups: int, *images: Array, transposed: bool = False) -> Any:
    """Return the kernels if they take a weight and these images as they are, else None."""
    kernels = compiled_alike(weight, *images, strided=True) if images[0].size else None
    if kernels and weight.itemsize == 2 and not compiled_convolution.takes_bfloat16(weight, groups, transposed):
        return None
    return kernels


def _is_widened(images: Array) -> bool:
    """Return whether images are of a half type, and go through the compiled kernels as float32, a few at a time."""
    return bool(is_half(images.dtype) and images.size and isinstance(images, np.ndarray) and compiled())


def _goes_direct(images: Array, weight: Array, groups: int) -> bool:
    return groups > 1 and weight.shape[2] <= (1 if namespace(images) is np else FEW)


def _matrices(array: Array, groups: int) -> Array:
    """Return a weight or images as (groups, all other axes, channels of a group); of one group, as that matrix.

    All libraries take a matrix transposed. Of a stack, some make a copy first.
    """
    channels = array.shape[-1]
    return array.reshape(-1, channels) if groups == 1 else array.reshape(-1, groups, channels // groups).swapaxes(0, 1)

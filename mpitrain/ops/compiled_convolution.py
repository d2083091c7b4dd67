"""Convolutions on the compiled kernels: products of the windows of an image, read where they lie.

The windows are a view (batch, down, across | kernel down, kernel across, channels), and kernels/native/matmul.c takes
any view for a matrix. So nothing is copied but the images into their border, a few images or rows at a time:

    result              windows of x  times  weight
    weight's gradient   windows of x, transposed,  times  dy
    input's gradient    windows of dy  times  the weight, flipped

With a stride, each pixel of the input lies under only some places of the kernel. The pixels that share their places are
a phase, and each phase is a convolution of its own, without a stride. So no zeros are multiplied.

Kernels of 3 x 3 without a stride take fewer products by kernels/native/winograd.c. Those with up to four outputs
have kernels/native/thin_convolution.c. Groups of few outputs would leave the vectors of a product half empty. There
each lane takes a group (kernels/native/depthwise.c); for that the channels are sorted by their place in the group.

Arrays may be bfloat16, except for those two kinds: see `takes_bfloat16`. With the tiles of AMX, plain products are
faster than Winograd's in float32.
"""

import math
from collections.abc import Iterator
from functools import lru_cache
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.memory import empty
from mpitrain.base.native import bfloat16_tiles
from mpitrain.ops.cast import cast, for_kernel, widened
from mpitrain.ops.convolution import MODES, ZEROS, Pair, Window
from mpitrain.ops.product_precision import stacked_product, tiles_for

# Elements of the images that get their border at a time. It must not grow with the threads: the size of a part decides
# how its sums are cut.
BORDERED = 1 << 18
LARGEST_WHOLE = 1 << 20  # elements of an image; a larger one gets its border in bands of rows


def takes_bfloat16(weight: np.ndarray, groups: int, transposed: bool) -> bool:
    """Return whether the kernels for this weight take bfloat16; if `transposed`, those of `input_gradient`."""
    by_group = _by_group(weight, groups)
    if transposed:
        by_group = by_group.swapaxes(3, 4)
    return not (_has_groups_in_lanes(by_group) or (groups == 1 and _is_thin(by_group[0])))


def correlate(kernels: Any, x: np.ndarray, weight: np.ndarray, window: Window, bias: np.ndarray | None) -> np.ndarray:
    """Return the convolution of contiguous images. The number of groups follows from the shapes."""
    sides = window.sides(x.shape[1:3])
    y = empty((len(x), *sides, weight.shape[-1]), x.dtype)
    if _suits_winograd(window, weight, x.shape):
        kernels.winograd(*map(for_kernel, (x, weight, bias, y)), *window.padding, *_numbers(window.mode))
        return y
    weight = _by_group(weight, groups := x.shape[-1] // weight.shape[2])
    if _has_groups_in_lanes(weight):
        bias = None if bias is None else _transposed(kernels, bias, groups)
        _convolve_by_lanes(kernels, _in_lanes(kernels, x, groups), weight, bias, y, _geometry(window))
        return _transposed(kernels, y, weight.shape[4])
    for part, windows in _padded_windows(kernels, x, window):
        _convolve(kernels, windows, weight, bias, y[part])
    return y


def input_gradient(
    kernels: Any, dy: np.ndarray, weight: np.ndarray, window: Window, shape: tuple[int, ...]
) -> np.ndarray:
    """Return the gradient of images of this shape, from the contiguous gradient of the result. Padding is zeros."""
    dx = empty(shape, dy.dtype)
    if _suits_winograd(window, weight, shape):
        top, left = (2 - side for side in window.padding)
        flipped = for_kernel(weight[::-1, ::-1].swapaxes(2, 3))
        kernels.winograd(for_kernel(dy), flipped, None, for_kernel(dx), top, left, *_numbers(ZEROS))
        return dx
    downs, acrosses = (_phases(shape[1 + axis], *(option[axis] for option in window[:4])) for axis in (0, 1))
    if (len(downs), len(acrosses)) != tuple(map(min, window.stride, shape[1:3])):
        dx[...] = 0  # some pixels lie in no window
    transposed = _by_group(weight, shape[-1] // weight.shape[2]).swapaxes(3, 4)
    if _has_groups_in_lanes(transposed):
        dy = _in_lanes(kernels, dy, len(transposed))
        for down, across in product(downs, acrosses):
            flipped, out = transposed[:, down.places, across.places], dx[:, down.pixels, across.pixels]
            geometry = Geometry(1, 1, down.apart, across.apart, -down.first, -across.first, *_numbers(ZEROS))
            _convolve_by_lanes(kernels, dy, flipped, None, out, geometry)
        return _transposed(kernels, dx, transposed.shape[4])
    before, after = zip(_border(downs, dy.shape[1]), _border(acrosses, dy.shape[2]), strict=True)
    rows = -(-shape[1] // window.stride[0])  # of the longest phase
    reach = before[0] + (window.padding[0] + window.stride[0] - 1) // window.stride[0] + 1
    for (images, band), padded in _bordered(kernels, dy, before, after, ZEROS, Rows(rows, 1, reach)):
        for down, across in product(downs, acrosses):
            flipped, out = transposed[:, down.places, across.places], dx[images, down.pixels, across.pixels][:, band]
            if not out.size:
                continue
            origin = (before[0] + down.first, before[1] + across.first)
            windows = _windows(padded, origin, out.shape[1:3], flipped.shape[1:3], (1, 1), (down.apart, across.apart))
            _convolve(kernels, windows, flipped, None, out)
    return dx


def add_weight_gradient(
    kernels: Any, x: np.ndarray, dy: np.ndarray, gradient: np.ndarray, window: Window, accumulate: bool
) -> None:
    """Overwrite the gradient of the weight, or add to it. All arrays are contiguous."""
    if _suits_winograd(window, gradient, x.shape):
        arrays = map(for_kernel, (x, dy, gradient))
        kernels.winograd_weight_gradient(*arrays, *window.padding, *_numbers(window.mode), accumulate)
        return
    groups = x.shape[-1] // gradient.shape[2]
    if _has_groups_in_lanes(by_group := _by_group(gradient, groups)):
        x, dy = _in_lanes(kernels, x, groups), _in_lanes(kernels, dy, groups)
        sums = empty(by_group.swapaxes(0, 4).shape, np.float64)
        x, geometry = _with_wide_border(kernels, x, window.kernel[1], dy.shape[2], _geometry(window))
        for output in range(len(sums)):
            kernels.depthwise_weight_gradient(x, sums[output], dy[..., output, :], *geometry)
        by_group[...] = by_group + sums.swapaxes(0, 4) if accumulate else sums.swapaxes(0, 4)
        return
    total = gradient
    for number, (part, windows) in enumerate(_padded_windows(kernels, x, window)):
        if number == 0 and gradient.itemsize == 2 and dy[part].size < dy.size:  # the parts are added in float32
            total = widened(gradient) if accumulate else empty(gradient.shape, np.float32)
        adds = accumulate or number > 0
        if groups == 1 and _is_thin(gradient):
            sums = np.empty(gradient.swapaxes(2, 3).shape)
            kernels.thin_weight_gradient(windows, dy[part], sums)
            gradient[...] = gradient + sums.swapaxes(2, 3) if adds else sums.swapaxes(2, 3)
        else:
            transposed = _by_group(windows, groups).transpose(0, 4, 5, 6, 1, 2, 3)
            dy_part = _by_group(dy[part], groups)
            out = _by_group(total, groups)
            stacked_product(kernels, transposed, dy_part, out, accumulate=adds)
    if total is not gradient:
        cast(total, gradient)


def _convolve_by_lanes(
    kernels: Any, x: np.ndarray, weight: np.ndarray, bias: np.ndarray | None, out: np.ndarray, geometry: "Geometry"
) -> None:
    """Convolve images `_in_lanes` with a weight `_by_group`. The channels of `bias` and `out` are `_transposed`."""
    x, geometry = _with_wide_border(kernels, x, weight.shape[2], out.shape[2], geometry)
    for output, own in enumerate(np.ascontiguousarray(weight.swapaxes(0, 4))):
        lanes = slice(output * len(weight), (output + 1) * len(weight))
        kernels.depthwise(x, own, out[..., lanes], *geometry, None if bias is None else bias[lanes])


class Geometry(NamedTuple):
    """Where the windows of kernels/native/depthwise.c lie. The first begins `top` and `left` before the image."""

    stride_down: int
    stride_across: int
    dilation_down: int
    dilation_across: int
    top: int
    left: int
    mode_down: int
    mode_across: int


def _geometry(window: Window) -> Geometry:
    return Geometry(*window.stride, *window.dilation, *window.padding, *_numbers(window.mode))


def _with_wide_border(
    kernels: Any, x: np.ndarray, kernel: int, windows: int, geometry: Geometry
) -> tuple[np.ndarray, Geometry]:
    """Pad images `_in_lanes` on the left and right, if many of a row's `windows` reach out of them: each is slow."""
    left, width = max(0, geometry.left), x.shape[2]
    reach = (windows - 1) * geometry.stride_across + (kernel - 1) * geometry.dilation_across + 1
    right = max(0, reach - geometry.left - width)
    if left + right <= max(2, width // 8):
        return x, geometry
    padded = empty((*x.shape[:2], left + width + right, x.shape[3] * x.shape[4]), x.dtype)
    kernels.pad(x.reshape(*x.shape[:3], -1), padded, 0, left, geometry.mode_down, geometry.mode_across)
    return padded.reshape(*padded.shape[:3], *x.shape[3:]), geometry._replace(left=geometry.left - left)


def _in_lanes(kernels: Any, images: np.ndarray, groups: int) -> np.ndarray:
    """Return images as (batch, height, width, channels of a group, groups)."""
    return _transposed(kernels, images, groups).reshape(*images.shape[:-1], -1, groups)


def _has_groups_in_lanes(weight: np.ndarray) -> bool:
    """Return whether a weight `_by_group` is depthwise, or has groups of few outputs that fill whole vectors."""
    groups, _, _, inputs, outputs = weight.shape
    return (groups > 1 and inputs == outputs == 1) or (groups % 8 == 0 and outputs <= 4 and inputs <= 16)


def _transposed(kernels: Any, x: np.ndarray, rows: int) -> np.ndarray:
    """Return `x` with the channels of each pixel transposed, as a matrix of so many `rows`."""
    if rows in (1, channels := x.shape[-1]):
        return x
    y = empty(x.shape, x.dtype)
    kernels.transpose(x.reshape(-1, rows, channels // rows), y.reshape(-1, channels // rows, rows))
    return y


def _numbers(modes: tuple[str, ...]) -> Iterator[int]:
    """Yield the numbers by which kernels know these modes of padding."""
    return map(MODES.index, modes)


def _suits_winograd(window: Window, weight: np.ndarray, shape: tuple[int, ...]) -> bool:
    """Return whether images of this shape have enough channels and pixels to pay for the transforms."""
    if weight.itemsize == 2 and bfloat16_tiles().name == "amx":
        return False
    batch, height, width, channels = shape
    plain = (window.kernel, window.stride, window.dilation) == ((3, 3), (1, 1), (1, 1)) and weight.shape[2] == channels
    least_pixels = max(256, 2 * max(weight.shape[2:]))
    return plain and min(weight.shape[2:]) >= 16 and min(height, width) >= 4 and batch * height * width >= least_pixels


def _is_thin(weight: np.ndarray) -> bool:
    """Return whether a weight has so few outputs that vectors had better hold its inputs, and enough to sum."""
    down, across, inputs, outputs = weight.shape
    return outputs <= 4 and inputs >= 16 and down * across > 1


def _convolve(kernels: Any, windows: np.ndarray, weight: np.ndarray, bias: np.ndarray | None, out: np.ndarray) -> None:
    """`weight` is (groups, kernel down, kernel across, inputs of a group, outputs of a group)."""
    groups = len(weight)
    if groups == 1 and _is_thin(weight[0]):
        kernels.thin_convolution(windows, np.ascontiguousarray(weight[0].swapaxes(2, 3)), bias, out)
    else:
        stacked_product(kernels, _by_group(windows, groups), weight, _by_group(out, groups), bias)


def _by_group(array: np.ndarray, groups: int) -> np.ndarray:
    """Return the view (groups, ..., channels of a group) of (..., channels)."""
    if groups == 1:
        return array[np.newaxis]
    return array.reshape(*array.shape[:-1], groups, -1).transpose(array.ndim - 1, *range(array.ndim - 1), array.ndim)


def _windows(
    images: np.ndarray, origin: Pair, sides: tuple[int, ...], kernel: tuple[int, ...], stride: Pair, dilation: Pair
) -> np.ndarray:
    """Return the view (batch, *sides, *kernel, channels) of contiguous images; NumPy checks that it lies inside."""
    batch, height, width, channels = images.shape
    pixel = channels * images.itemsize
    row = width * pixel
    strides = (
        height * row,
        row * stride[0],
        pixel * stride[1],
        row * dilation[0],
        pixel * dilation[1],
        images.itemsize,
    )
    return np.ndarray(
        (batch, *sides, *kernel, channels), images.dtype, images, origin[0] * row + origin[1] * pixel, strides
    )


class Rows(NamedTuple):
    """The `height` rows of a result. Row r reads `reach` rows of the padded image, from row r * `stride` on."""

    height: int
    stride: int
    reach: int


def _padded_windows(kernels: Any, x: np.ndarray, window: Window) -> Iterator[tuple[tuple[slice, slice], np.ndarray]]:
    """Yield the index of each part of the result, and its windows. They are valid until the next are asked for."""
    down, across = window.sides(x.shape[1:3])
    rows = Rows(down, window.stride[0], window.reach[0])
    for (images, band), padded in _bordered(kernels, x, window.padding, window.padding, window.mode, rows):
        sides = (band.stop - band.start, across)
        yield (images, band), _windows(padded, (0, 0), sides, window.kernel, window.stride, window.dilation)


def _bordered(
    kernels: Any, x: np.ndarray, before: tuple[int, ...], after: tuple[int, ...], modes: tuple[str, ...], rows: Rows
) -> Iterator[tuple[tuple[slice, slice], np.ndarray]]:
    """Yield the images and rows of each part of a result, and the padded pixels that it reads, always in one buffer.

    Without tiles, bfloat16 becomes float32 here, where each pixel comes up only once.
    """
    dtype = x.dtype if tiles_for(x) else np.dtype(np.float32)
    if not any(before + after) and (dtype == x.dtype or rows.reach == 1):
        yield (slice(0, len(x)), slice(0, rows.height)), x
        return
    height, *row = (before[0] + x.shape[1] + after[0], before[1] + x.shape[2] + after[1], x.shape[3])
    parts, band = math.ceil(len(x) / max(1, BORDERED // (height * math.prod(row)))), rows.height
    if height * math.prod(row) > LARGEST_WHOLE:
        band = min(band, max(BORDERED // math.prod(row), 4 * rows.reach) // rows.stride + 1)
        height = (band - 1) * rows.stride + rows.reach
    padded = empty((math.ceil(len(x) / parts), height, *row), dtype)
    for start, first in product(range(0, len(x), len(padded)), range(0, rows.height, band)):
        images, part = slice(start, start + len(padded)), padded[: len(x) - start]
        kernels.pad(
            for_kernel(x[images]), for_kernel(part), before[0] - first * rows.stride, before[1], *_numbers(modes)
        )
        yield (images, slice(first, min(first + band, rows.height))), part


class Phase(NamedTuple):
    """Along one axis: the `pixels` of the input that lie under the same `places` of the kernel.

    The first pixel gets its gradient from the results `first`, `first + apart`, ...; each further pixel from those one
    further on. `last` is the last result that any of them asks for. Both may lie outside the result.
    """

    pixels: slice
    places: slice
    first: int
    apart: int
    last: int


@lru_cache(maxsize=256)
def _phases(side: int, kernel: int, stride: int, padding: int, dilation: int) -> tuple[Phase, ...]:
    """Return the phases of an axis of `side` pixels, without those that lie under no place."""
    phases, common = [], math.gcd(stride, dilation)
    for pixel in range(min(stride, side)):
        # Window w has place p at pixel w * stride + p * dilation - padding.
        places = [place for place in range(kernel) if (pixel + padding - place * dilation) % stride == 0]
        if places:
            first, last = ((pixel + padding - place * dilation) // stride for place in (places[-1], places[0]))
            backwards = slice(places[-1], None, -(stride // common))
            last += (side - 1 - pixel) // stride
            phases.append(Phase(slice(pixel, None, stride), backwards, first, dilation // common, last))
    return tuple(phases)


def _border(phases: tuple[Phase, ...], results: int) -> Pair:
    """Return how many zeros the phases read before and after so many results."""
    return max([0, *(-phase.first for phase in phases)]), max([0, *(phase.last + 1 - results for phase in phases)])

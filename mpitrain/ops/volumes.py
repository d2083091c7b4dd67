"""The three maps of a convolution of volumes (batch, depth, height, width, channels), by those of images.

The slices under the kernel become the channels of one image, for a few slices of the result at a time. So volumes have
all kernels of images, and need little scratch however large they are. Kernels of n x 3 x 3 without a stride have a
twin that stacks nothing: kernels/native/winograd_volumes.c.

`weight` is (kernel deep, kernel down, kernel across, inputs of a group, outputs).
"""

import math
from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops import correlation
from mpitrain.ops.cast import wide_type, widened
from mpitrain.ops.convolution import DEVICE_SCRATCH, MODES, Window, source_of, turned

STACKED = 1 << 20  # elements of the slices that the host stacks at a time


class VolumeWindow(NamedTuple):
    """A window in a volume: `deep` slides down the depth, and is one wide; `plane` slides over each slice."""

    deep: Window
    plane: Window

    def sides(self, volume: tuple[int, ...]) -> tuple[int, ...]:
        """Return how many windows fit a volume of (depth, height, width). Raise ValueError if none does."""
        return self.deep.sides((volume[0], 1))[0], *self.plane.sides((volume[1], volume[2]))


def as_slices(volumes: Array) -> Array:
    """Return the slices of all volumes as one batch of images."""
    return volumes.reshape(len(volumes) * volumes.shape[1], *volumes.shape[2:])


def as_columns(volumes: Array) -> Array:
    """Return volumes as images whose rows are their slices, for a window that slides down the depth."""
    return volumes.reshape(*volumes.shape[:2], math.prod(volumes.shape[2:4]), volumes.shape[4])


def correlate(x: Array, weight: Array, window: VolumeWindow, groups: int = 1, bias: Array | None = None) -> Array:
    """Return the convolution of volumes."""
    shape = (len(x), *window.sides(x.shape[1:4]), weight.shape[-1])
    if window.deep.is_point:
        return correlation.correlate(as_slices(x), weight[0], window.plane, groups, bias).reshape(shape)
    y = empty(shape, x.dtype, namespace(x))
    kernels = compiled(x, bias) and compiled(weight, strided=True)
    if kernels and _suits_winograd(window, weight, groups, shape):
        kernels.winograd_volumes(x, np.ascontiguousarray(weight), bias, y, *_border(window))
        return y
    of_images = _image_weight(weight)
    for part, images in _stacked(x, window.deep, groups):
        y[part] = correlation.correlate(images, of_images, window.plane, groups, bias).reshape(y[part].shape)
    return y


def input_gradient(dy: Array, weight: Array, window: VolumeWindow, groups: int, shape: tuple[int, ...]) -> Array:
    """Return the gradient of volumes of this shape, from that of the result."""
    if window.deep.is_point:
        of_slices = (shape[0] * shape[1], *shape[2:])
        return correlation.input_gradient(as_slices(dy), weight[0], window.plane, groups, of_slices).reshape(shape)
    if (deep := turned(window.deep)) and (plane := turned(window.plane)):
        flipped = correlation.swapped(weight, groups)[::-1, ::-1, ::-1]
        return correlate(dy, flipped, VolumeWindow(deep, plane), groups)
    places, channels, of_images = len(weight), shape[-1] // groups, _image_weight(weight)
    dx = empty((*shape[:4], groups, channels), wide_type(dy.dtype), namespace(dy))
    dx[...] = 0
    for samples, results in _parts(dx, window.deep):
        part = dy[samples, results]
        of_stack = (math.prod(part.shape[:2]), *shape[2:4], places * shape[4])
        stacked = correlation.input_gradient(as_slices(part), of_images, window.plane, groups, of_stack)
        stacked = widened(stacked).reshape(*part.shape[:2], *shape[2:4], groups, places, channels)
        for place, own, slices in _runs(window.deep, shape[1], results):
            if slices is not None:
                total = dx[samples, slices]
                total += stacked[:, own, :, :, :, place]
    return dx.reshape(shape).astype(dy.dtype, copy=False)


def add_weight_gradient(
    x: Array, dy: Array, gradient: Array, window: VolumeWindow, groups: int, accumulate: bool
) -> None:
    """Overwrite the gradient of the weight, or add to it."""
    if window.deep.is_point:
        correlation.add_weight_gradient(as_slices(x), as_slices(dy), gradient[0], window.plane, groups, accumulate)
        return
    if _suits_winograd(window, gradient, groups, dy.shape) and (kernels := compiled(x, dy, gradient)):
        kernels.winograd_volumes_weight_gradient(x, dy, gradient, *_border(window), bool(accumulate))
        return
    xp, (deep, down, across, inputs, outputs) = namespace(dy), gradient.shape
    term = empty((down, across, deep * inputs, outputs), dy.dtype, xp)
    total = xp.zeros(term.shape, wide_type(dy.dtype))
    for part, images in _stacked(x, window.deep, groups):
        correlation.add_weight_gradient(images, as_slices(dy[part]), term, window.plane, groups, accumulate=False)
        total += widened(term)
    by_place = total.reshape(down, across, deep, inputs, outputs).transpose(2, 0, 1, 3, 4)
    gradient[...] = widened(gradient) + by_place if accumulate else by_place


def _suits_winograd(window: VolumeWindow, weight: Array, groups: int, result: tuple[int, ...]) -> bool:
    """Return whether the kernel is one for Winograd's method, and a result of this shape pays for its transforms."""
    is_plain = all(one.stride == one.dilation == (1, 1) for one in window) and window.plane.kernel == (3, 3)
    least_voxels = max(512, 8 * max(weight.shape[3:]))
    return is_plain and groups == 1 and min(result[2:4]) >= 3 and math.prod(result[:4]) >= least_voxels


def _border(window: VolumeWindow) -> tuple[int, ...]:
    """Return the padding and its modes as the kernels take them."""
    deep, plane = window
    return deep.padding[0], MODES.index(deep.mode[0]), *plane.padding, *map(MODES.index, plane.mode)


def _image_weight(weight: Array) -> Array:
    """Return the weight for images whose channels are stacked slices."""
    return weight.transpose(1, 2, 0, 3, 4).reshape(*weight.shape[1:3], -1, weight.shape[-1])


def _parts(x: Array, deep: Window) -> Iterator[tuple[slice, slice]]:
    """Yield the samples and slices of each part of the result: some whole volumes, or some slices of one."""
    depth, room = deep.sides((x.shape[1], 1))[0], STACKED if namespace(x) is np else DEVICE_SCRATCH
    slices = max(1, room // max(1, deep.places * math.prod(x.shape[2:])))
    samples = max(1, slices // depth)
    for sample, first in product(range(0, len(x), samples), range(0, depth, slices)):
        yield slice(sample, sample + samples), slice(first, min(first + slices, depth))


def _runs(deep: Window, depth: int, results: slice) -> Iterator[tuple[int, slice, slice | None]]:
    """Yield each place of the kernel's depth with some of the `results`, counted from the first, and the slices that
    these see there; None for zeros."""
    stride, count = deep.stride[0], results.stop - results.start
    for place in range(deep.places):
        origin = results.start * stride + place * deep.dilation[0] - deep.padding[0]  # r sees slice origin + r stride
        first = min(count, max(0, -(origin // stride)))
        stop = max(first, min(count, (depth - 1 - origin) // stride + 1))
        if first < stop:
            yield place, slice(first, stop), slice(origin + first * stride, origin + stop * stride, stride)
        for result in (*range(first), *range(stop, count)):
            source = source_of(origin + result * stride, depth, deep.mode[0])
            yield place, slice(result, result + 1), None if source < 0 else slice(source, source + 1)


def _stacked(x: Array, deep: Window, groups: int) -> Iterator[tuple[tuple[slice, slice], Array]]:
    """Yield the index of each part of the result, and an image for each of its slices. An image has the channels of
    all slices under the kernel, group by group."""
    by_group = x.reshape(*x.shape[:4], groups, x.shape[4] // groups)
    for samples, results in _parts(x, deep):
        volumes = by_group[samples]
        sides = (len(volumes), results.stop - results.start, *x.shape[2:4])
        stacked = empty((*sides, groups, deep.places, by_group.shape[-1]), x.dtype, namespace(x))
        for place, own, slices in _runs(deep, x.shape[1], results):
            stacked[:, own, :, :, :, place] = 0 if slices is None else volumes[:, slices]
        yield (samples, results), as_slices(stacked.reshape(*sides, deep.places * x.shape[4]))

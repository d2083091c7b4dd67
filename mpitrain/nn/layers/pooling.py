"""Pooling: the largest or the mean of each window, or the mean of the whole image."""

import math
from collections.abc import Callable
from typing import Any

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.layer import Call
from mpitrain.nn.layers.shape import AsImage, AxisWindow, Triple, Windowed, triple
from mpitrain.nn.layers.unpadded import without_padding
from mpitrain.nn.layers.volumes import OnVolumes
from mpitrain.nn.marks import Marked
from mpitrain.nn.padding import checked_mask, tamed
from mpitrain.ops.average_pool import average_pool, average_pool_gradient
from mpitrain.ops.convolution import Pair, Window, pair
from mpitrain.ops.matmul import matmul
from mpitrain.ops.max_pool import max_pool, max_pool_gradient
from mpitrain.ops.volumes import as_columns, as_slices


@without_padding
class MaxPool2d(Windowed):
    """Max pooling of images: the largest element of each window, by channel.

    It takes (batch, height, width, channels) to (batch, out height, out width, channels). Each argument is a number or
    a pair (down, across). Windows that would reach over the edge are left out. For the backward it keeps one byte for
    each window.

    Args:
        window: The size of a window, at most 16 x 16.
        stride: The distance between windows. If omitted, they lie side by side.
        padding: Pixels on each side of the image that are never the largest. At most half the window.

    Raises:
        ValueError: If a size is out of its range.
    """

    def __init__(self, window: int | Pair, stride: int | Pair | None = None, padding: int | Pair = 0):
        self.window = pooled(window, stride, padding)
        if max(self.window.kernel) > 16:
            raise ValueError(f"window must be at most 16 pixels down and across, found {self.window.kernel}")

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, winner = max_pool(x, self.window)
        return y, (x.shape, winner)

    def backward_input(self, context: Any, dy: Array) -> Array:
        shape, winner = context
        return max_pool_gradient(dy, winner, self.window, shape)

    def _first_axis(self) -> AxisWindow:
        return super()._first_axis()._replace(mode="lowest")

    def _declare(self) -> Declaration:
        return Declaration(operator="MaxPool", mixes="window")


class MaxPool1d(AsImage, MaxPool2d):
    """Max pooling of series: the largest element of each window, by channel.

    It takes (batch, length, channels) to (batch, out length, channels). Windows that would reach over the end are left
    out.

    Args:
        window: The length of a window, at most 16.
        stride: The distance between windows. If omitted, they lie side by side.
        padding: Positions at each end that are never the largest. At most half the window.

    Raises:
        ValueError: If a size is out of its range.
    """

    def __init__(self, window: int, stride: int | None = None, padding: int = 0):
        super().__init__((1, window), (1, window if stride is None else stride), (0, padding))

    def _declare(self) -> Declaration:
        return Declaration(operator="MaxPool", mixes="window")


@without_padding
class AveragePool2d(Windowed):
    """Average pooling of images: the mean of each window, by channel.

    It takes (batch, height, width, channels) to (batch, out height, out width, channels). Each argument is a number or
    a pair (down, across). Windows that would reach over the edge are left out. For the backward it keeps only a shape.

    Args:
        window: The size of a window.
        stride: The distance between windows. If omitted, they lie side by side.
        padding: Zeros on each side of the image, which count in the mean. At most half the window.

    Raises:
        ValueError: If a size is out of its range.
    """

    def __init__(self, window: int | Pair, stride: int | Pair | None = None, padding: int | Pair = 0):
        self.window = pooled(window, stride, padding)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        return average_pool(x, self.window), x.shape

    def backward_input(self, context: Any, dy: Array) -> Array:
        return average_pool_gradient(dy, self.window, context)

    def _declare(self) -> Declaration:
        return Declaration(operator="AveragePool", mixes="window")


class AveragePool1d(AsImage, AveragePool2d):
    """Average pooling of series: the mean of each window, by channel.

    It takes (batch, length, channels) to (batch, out length, channels). Windows that would reach over the end are left
    out.

    Args:
        window: The length of a window.
        stride: The distance between windows. If omitted, they lie side by side.
        padding: Zeros at each end, which count in the mean. At most half the window.

    Raises:
        ValueError: If a size is out of its range.
    """

    def __init__(self, window: int, stride: int | None = None, padding: int = 0):
        super().__init__((1, window), (1, window if stride is None else stride), (0, padding))

    def _declare(self) -> Declaration:
        return Declaration(operator="AveragePool", mixes="window")


@without_padding
class VolumePool(OnVolumes):
    """A pooling of volumes: that of each slice, and then one down the depth. Both are poolings of images."""

    _of_images: Callable[..., Windowed]

    def __init__(self, window: int | Triple, stride: int | Triple | None = None, padding: int | Triple = 0):
        super().__init__(triple("window", window, 1), window if stride is None else stride, padding)
        if any(2 * padding > kernel for padding, kernel in zip(self.padding, self.kernel, strict=True)):
            raise ValueError(f"padding must be at most half the window {self.kernel}, found {self.padding}")

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        self._check_axes(x)
        self._check_fit(x)
        call = call._replace(mask=None)
        slices, of_slices = self._pool(self.window).forward(as_slices(x), call)
        y, of_depth = self._pool(self._deep).forward(as_columns(slices.reshape(*x.shape[:2], *slices.shape[1:])), call)
        return y.reshape(*y.shape[:2], *slices.shape[1:]), (x.shape, of_slices, of_depth)

    def backward_input(self, context: Any, dy: Array) -> Array:
        shape, of_slices, of_depth = context
        columns = self._pool(self._deep).backward_input(of_depth, as_columns(dy))
        slices = as_slices(columns.reshape(*shape[:2], *dy.shape[2:]))
        return self._pool(self.window).backward_input(of_slices, slices).reshape(shape)

    def _pool(self, window: Window) -> Windowed:
        return self._of_images(window.kernel, window.stride, window.padding)


class MaxPool3d(VolumePool):
    """Max pooling of volumes: the largest element of each window, by channel.

    It takes (batch, depth, height, width, channels) to (batch, three sides, channels). Each argument is a number or a
    triple (deep, down, across). Windows that would reach over the edge are left out.

    Args:
        window: The size of a window, at most 16 x 16 x 16.
        stride: The distance between windows. If omitted, they lie side by side.
        padding: Voxels on each side of the volume that are never the largest. At most half the window.

    Raises:
        ValueError: If a size is out of its range.
    """

    _of_images = MaxPool2d

    def __init__(self, window: int | Triple, stride: int | Triple | None = None, padding: int | Triple = 0):
        super().__init__(window, stride, padding)
        if max(self.kernel) > 16:
            raise ValueError(f"window must be at most 16 voxels along each axis, found {self.kernel}")

    def _first_axis(self) -> AxisWindow:
        return super()._first_axis()._replace(mode="lowest")

    def _declare(self) -> Declaration:
        return Declaration(operator="MaxPool", mixes="window")


class AveragePool3d(VolumePool):
    """Average pooling of volumes: the mean of each window, by channel.

    It takes (batch, depth, height, width, channels) to (batch, three sides, channels). Each argument is a number or a
    triple (deep, down, across). Windows that would reach over the edge are left out.

    Args:
        window: The size of a window.
        stride: The distance between windows. If omitted, they lie side by side.
        padding: Zeros on each side of the volume, which count in the mean. At most half the window.

    Raises:
        ValueError: If a size is out of its range.
    """

    _of_images = AveragePool2d

    def _declare(self) -> Declaration:
        return Declaration(operator="AveragePool", mixes="window")


class GlobalAveragePool(Marked):
    """The mean over all positions of an image or a series, from (batch, ..., channels) to (batch, channels).

    With a padding mask, it is the mean over the real positions.
    """

    ignores_padding = True
    _counted_padding = False
    _removes_positions = True

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return math.prod(x_shape)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        xp, count, channels = namespace(x), math.prod(x.shape[1:-1]), x.shape[-1]
        if (mask := self._mask_of(x, call)) is not None:
            x = tamed(self, x, mask)
            real = xp.asarray(mask).astype("float32" if x.dtype.itemsize < 4 else x.dtype)
            if x.ndim > 3:
                real = xp.repeat(real, math.prod(x.shape[2:-1]), axis=1)
            shares = (real / xp.maximum(real.sum(axis=1)[:, None], 1)).astype(x.dtype)[:, None]
        else:
            shares = xp.full((1, count), 1 / count, x.dtype)
        y = empty((len(x), 1, channels), x.dtype, xp)
        matmul(shares, x.reshape(len(x), count, channels), out=y)
        return y[:, 0], (x.shape, None if mask is None else shares)

    def _mask_of(self, x: Array, call: Call) -> Array | None:
        """Return the mask of the input. Up to 0.7.0, only a series had one, and one that did not fit was ignored."""
        if call.mask is None or self._needs_mask:
            return checked_mask(self, x, call.mask)
        return call.mask if x.ndim == 3 and call.mask.shape == x.shape[:2] else None

    def backward_input(self, context: Any, dy: Array) -> Array:
        xp, (shape, shares) = namespace(dy), context
        count = math.prod(shape[1:-1])
        dx = empty((len(dy), count, shape[-1]), dy.dtype, xp)
        dx[...] = (dy / count)[:, None] if shares is None else shares.swapaxes(1, 2) * dy[:, None]
        return dx.reshape(shape)

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="mean", reads_mask=True, summed_bytes=(8, 0))

    def _define(self, x: Any, scope: Scope) -> Any:
        if self._mask_of(x, scope.call) is not None:
            return None
        return x.mean(axis=tuple(range(1, x.ndim - 1)))


def pooled(window: int | Pair, stride: int | Pair | None, padding: int | Pair) -> Window:
    """Windows side by side unless there is a stride; ValueError if one could lie in the padding altogether."""
    if min(pair("window", window)) < 1:
        raise ValueError(f"window must be at least 1 pixel down and across, found {pair('window', window)}")
    made = Window.of(window, window if stride is None else stride, padding)
    if any(2 * padding > kernel for padding, kernel in zip(made.padding, made.kernel, strict=True)):
        raise ValueError(f"padding must be at most half the window {made.kernel}, found {made.padding}")
    return made

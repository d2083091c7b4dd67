"""Layers that only look at the same numbers in another shape, and the base of those that slide a window."""

import copy
import math
from numbers import Integral
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.unpadded import without_padding
from mpitrain.nn.marks import Marked
from mpitrain.nn.padding import filled, fits, keep_host_copy, on_host
from mpitrain.ops.tape.traced import plain

if TYPE_CHECKING:
    from mpitrain.ops.convolution import Window

Triple = tuple[int, int, int]


class AxisWindow(NamedTuple):
    """How a layer's window slides along one axis.

    Attributes:
        reach: Positions from the first to the last of a window, both included, so with the dilation.
        stride: The distance between two windows.
        padding: Positions added at each end; those removed from the result, if the layer is transposed.
        mode: What the padding holds: "zeros", "periodic", "reflect", "edge", or "lowest" for max pooling.
        is_transposed: The windows lie in the result, one for each position of the input.
        output_padding: Positions that a transposed layer adds at the far end.
        margin: The further positions that a transposed layer reads on each side, as an interpolation does.
    """

    reach: int
    stride: int
    padding: int
    mode: str = "zeros"
    is_transposed: bool = False
    output_padding: int = 0
    margin: int = 0

    def result_length(self, length: Any) -> Any:
        """Return the positions of the result for so many of the input, or for each of an array; 0 if there is none."""
        if self.is_transposed:
            found = (length - 1) * self.stride - 2 * self.padding + self.reach + self.output_padding
        else:
            found = (length + 2 * self.padding - self.reach) // self.stride + 1
        return np.maximum(found, 0) * (length > 0)

    def mask_after(self, real: np.ndarray) -> np.ndarray:
        """Return the mask of the result. Padding stays on its side; if the length changes, gaps are closed."""
        length, counts = int(self.result_length(real.shape[1])), self.result_length(real.sum(axis=1))
        if real.all():  # it need not fit the input, and stays without padding
            return np.ones((len(real), max(length, 1)), bool)
        starts = real.argmax(axis=1)
        scaled = starts * self.stride if self.is_transposed else starts // self.stride
        starts = np.where(real[:, -1] & (starts > 0), length - counts, np.minimum(scaled, length - counts))
        places = np.arange(length) - starts[:, np.newaxis]
        return (places >= 0) & (places < counts[:, np.newaxis])


class Windowed(Marked):
    """A layer that slides a window over its input: a convolution, a pooling or an upsampling."""

    _fixed_arguments: ClassVar[tuple[str, ...]] = ("window",)
    window: "Window"
    _axis = 0  # the axis of `window` that slides along axis 1 of the input

    @property
    def _needs_mask(self) -> bool:
        return super()._needs_mask and has_wide_window(self)

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return math.prod(window.places for window in self._windows()) * math.prod(y_shape)

    def mask_after(self, mask: Array | None) -> Array | None:
        if mask is None or not self._needs_mask:
            return mask
        window = self._first_axis()
        if window.stride == 1 and window.result_length(window.reach) == window.reach:
            return mask
        after = window.mask_after(on_host(mask))
        return keep_host_copy(namespace(plain(mask)).asarray(after), after)

    def _padding_number(self) -> float | None:
        """Return the number with which padding acts as the layer's own does. None if that depends on the sequence."""
        window = self._first_axis()
        is_read = window.padding or window.margin
        return {"zeros": 0.0, "lowest": -math.inf}.get(window.mode) if is_read else 0.0

    def _first_axis(self) -> AxisWindow:
        """Return how the window slides along axis 1 of the input."""
        return window_along(self.window, self._axis)

    def _with_first_padding(self, zeros: int) -> Self:
        """Return a copy with so many `zeros` as its padding along axis 1. It shares the arrays that are bound now."""
        other = copy.copy(self)
        other.window = self.window.with_padding(self._axis, zeros)
        return other

    def _windows(self) -> "tuple[Window, ...]":
        """Return the window of the last two sides, after that of the depth if there is one."""
        return (self.window,)


def has_wide_window(layer: Layer) -> bool:
    """Return whether a layer's window joins or moves positions along axis 1, even if it says `positionwise`."""
    return isinstance(layer, Windowed) and layer._first_axis()[:3] != (1, 1, 0)


def window_along(window: "Window", axis: int) -> AxisWindow:
    """Return the part of a window that slides along one axis."""
    return AxisWindow(window.reach[axis], window.stride[axis], window.padding[axis], window.mode[axis])


def triple(name: str, value: Any, least: int) -> Triple:
    """Return the three sides of an option. Raise ValueError unless they are whole numbers of at least `least`."""
    sizes = tuple(value) if isinstance(value, tuple | list) else (value,) * 3
    if len(sizes) != 3 or not all(isinstance(size, Integral) and int(size) >= least for size in sizes):
        raise ValueError(f"{name} must be a whole number of at least {least}, or three of them, found {value!r}")
    return int(sizes[0]), int(sizes[1]), int(sizes[2])


# Layers on images as layers on series: a series is an image one pixel high.


@without_padding
class AsImage(Layer):
    """Stands before a layer on images among the bases of a class: (batch, length, channels) goes through that layer as
    (batch, 1, length, channels), and its result back."""

    _axis = 1

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, context = super().forward(x[:, None], call)
        return y[:, 0], context

    def backward_input(self, context: Any, dy: Array) -> Array:
        return super().backward_input(context, dy[:, None])[:, 0]

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        super().backward_weights(context, dy[:, None], accumulate)


class Zeroed(NamedTuple):
    """The context of `Flatten` for a padded input of this `shape`."""

    shape: tuple[int, ...]
    mask: Array


class Flatten(Marked):
    """A reshape from (batch, ...) to (batch, features), such as from images to rows for a `Linear` layer.

    The padding that a mask marks becomes zeros.
    """

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 0

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if call.mask is not None and self._has_padding(x, call.mask):
            return filled(x, call.mask).reshape(len(x), math.prod(x.shape[1:])), Zeroed(x.shape, call.mask)
        # The features are counted, not left to reshape as -1, which an empty batch would leave undecided.
        return x.reshape(len(x), math.prod(x.shape[1:])), x.shape

    def backward_input(self, context: Any, dy: Array) -> Array:
        return filled(dy.reshape(context.shape), context.mask) if type(context) is Zeroed else dy.reshape(context)

    def _has_padding(self, x: Any, mask: Array) -> bool:
        return self._needs_mask and x.ndim > 2 and fits(mask, x)

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="field", captures=True, role="flatten")

    def _define(self, x: Any, scope: Scope) -> Any:
        if (mask := scope.call.mask) is not None and self._has_padding(x, mask):
            x = np.where(mask.reshape(*x.shape[:2], *(1,) * (x.ndim - 2)), x, 0)
        return x.reshape(len(x), math.prod(x.shape[1:]))

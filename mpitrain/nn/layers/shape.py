"""Layers that only look at the same numbers in another shape, and the base of those that slide a window."""

import copy
import math
from collections.abc import Sequence
from numbers import Integral
from typing import Any, ClassVar, NamedTuple, Self

from mpitrain.base.array import Array
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.layer import Call, Layer
from mpitrain.ops.convolution import Window, padding_modes
from mpitrain.ops.volumes import VolumeWindow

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


class Windowed(Layer):
    """A layer that slides a window over its input: a convolution, a pooling or an upsampling."""

    _fixed_arguments: ClassVar[tuple[str, ...]] = ("window",)
    window: Window
    _axis = 0  # the axis of `window` that slides along axis 1 of the input

    def _first_axis(self) -> AxisWindow:
        """Return how the window slides along axis 1 of the input."""
        return _along(self.window, self._axis)

    def _with_first_padding(self, zeros: int) -> Self:
        """Return a copy with so many `zeros` as its padding along axis 1. It shares the arrays that are bound now."""
        other = copy.copy(self)
        other.window = self.window.with_padding(self._axis, zeros)
        return other

    def _windows(self) -> tuple[Window, ...]:
        """Return the window of the last two sides, after that of the depth if there is one."""
        return (self.window,)


def has_wide_window(layer: Layer) -> bool:
    """Return whether a layer's window joins or moves positions along axis 1, even if it says `positionwise`."""
    return isinstance(layer, Windowed) and layer._first_axis()[:3] != (1, 1, 0)


def _along(window: Window, axis: int) -> AxisWindow:
    return AxisWindow(window.reach[axis], window.stride[axis], window.padding[axis], window.mode[axis])


class OnVolumes(Windowed):
    """A layer whose window slides over volumes. Sizes are triples (deep, down, across); `window` has the last two."""

    _fixed_arguments = ("window", "kernel", "stride", "padding", "dilation")

    def __init__(
        self,
        kernel: int | Triple,
        stride: int | Triple,
        padding: int | Triple,
        dilation: int | Triple = 1,
        padding_mode: str | Sequence[str] = "zeros",
    ):
        self.kernel, self.stride = triple("kernel", kernel, 1), triple("stride", stride, 1)
        self.padding, self.dilation = triple("padding", padding, 0), triple("dilation", dilation, 1)
        first, *modes = padding_modes(padding_mode, self.padding)
        self.window = Window.of(self.kernel[1:], self.stride[1:], self.padding[1:], self.dilation[1:], modes)
        self._padding_mode = (first, *modes)  # a setting that runs store
        sizes = (self.kernel[0], 1), (self.stride[0], 1), (self.padding[0], 0), (self.dilation[0], 1)
        self._deep = Window.of(*sizes, first)  # the window along the depth

    @property
    def _volume_window(self) -> VolumeWindow:
        return VolumeWindow(self._deep, self.window)

    def _first_axis(self) -> AxisWindow:
        return _along(self._deep, 0)

    def _with_first_padding(self, zeros: int) -> Self:
        other = super()._with_first_padding(zeros)
        other.window, other._deep = self.window, self._deep.with_padding(0, zeros)
        other.padding = (zeros, *self.padding[1:])
        return other

    def _windows(self) -> tuple[Window, ...]:
        return self._deep, self.window

    def _check_axes(self, x: Array, channels: int | None = None) -> None:
        """Raise ValueError unless `x` is a batch of volumes, with so many channels if they are given."""
        if x.ndim != 5 or channels not in (None, x.shape[4]):
            expected = f"(batch, depth, height, width, {channels or 'channels'})"
            raise ValueError(f"{self.path or type(self).__name__}: expected {expected}, found {x.shape}")

    def _check_fit(self, x: Array) -> None:
        """Raise ValueError unless a window fits these volumes."""
        try:
            self._volume_window.sides(x.shape[1:4])
        except ValueError:
            raise ValueError(
                f"{self.path or type(self).__name__}: a kernel of {self.kernel} with dilation {self.dilation} does not "
                f"fit a volume of {x.shape[1:4]} with padding {self.padding}"
            ) from None


def triple(name: str, value: Any, least: int) -> Triple:
    """Return the three sides of an option. Raise ValueError unless they are whole numbers of at least `least`."""
    sizes = tuple(value) if isinstance(value, tuple | list) else (value,) * 3
    if len(sizes) != 3 or not all(isinstance(size, Integral) and int(size) >= least for size in sizes):
        raise ValueError(f"{name} must be a whole number of at least {least}, or three of them, found {value!r}")
    return int(sizes[0]), int(sizes[1]), int(sizes[2])


# Layers on images as layers on series: a series is an image one pixel high.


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


class Flatten(Layer):
    """A reshape from (batch, ...) to (batch, features), such as from images to rows for a `Linear` layer."""

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 0

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        # The features are counted, not left to reshape as -1, which an empty batch would leave undecided.
        return x.reshape(len(x), math.prod(x.shape[1:])), x.shape

    def backward_input(self, context: Any, dy: Array) -> Array:
        return dy.reshape(context)

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="field", captures=True, role="flatten")

    def _define(self, x: Any, scope: Scope) -> Any:
        return x.reshape(len(x), math.prod(x.shape[1:]))

"""Layers that only look at the same numbers in another shape, and the base of those that slide a window."""

import copy
import math
from typing import Any, NamedTuple

from mpitrain.array import Array
from mpitrain.nn.layer import Call, Layer
from mpitrain.ops.convolution import Window


class AxisWindow(NamedTuple):
    """How a layer's window slides along one axis.

    Attributes:
        reach: Positions from the first to the last of a window, both included, so with the dilation.
        stride: The distance between two windows.
        padding: Positions added at each end; those removed from the result, if the layer is transposed.
        mode: What the padding holds: "zeros", "periodic", "reflect", or "lowest" for max pooling.
        is_transposed: The windows lie in the result, one for each position of the input.
        output_padding: Positions that a transposed layer adds at the far end.
    """

    reach: int
    stride: int
    padding: int
    mode: str = "zeros"
    is_transposed: bool = False
    output_padding: int = 0


class Windowed(Layer):
    """A layer that slides a window over its input: a convolution or a pooling."""

    window: Window
    _axis = 0  # the axis of `window` that slides along axis 1 of the input

    def _first_axis(self) -> AxisWindow:
        """Return how the window slides along axis 1 of the input."""
        window, axis = self.window, self._axis
        return AxisWindow(window.reach[axis], window.stride[axis], window.padding[axis])

    def _unpadded_first(self) -> "Windowed":
        """Return a copy without padding along axis 1 of the input. It shares the arrays that are bound now."""
        unpadded = copy.copy(self)
        down, across = self.window.padding
        unpadded.window = self.window._replace(padding=(down, 0) if self._axis else (0, across))
        return unpadded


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

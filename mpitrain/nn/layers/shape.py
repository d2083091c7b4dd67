"""Layers that only look at the same numbers in another shape."""

import math
from typing import Any

from mpitrain.array import Array
from mpitrain.nn.layer import Call, Layer

# Layers on images as layers on series: a series is an image one pixel high.


class AsImage(Layer):
    """Stands before a layer on images among the bases of a class: (batch, length, channels) goes through that layer as
    (batch, 1, length, channels), and its result back."""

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

"""Convolutions, channels last. As everywhere in this field the kernel is not flipped (a cross-correlation).

What they keep for the backward is their input as it came, which the layer before often keeps anyway: its windows
would be nine times as large for a 3 x 3 kernel. The arithmetic is in ops/correlation.py.
"""

import math
from collections.abc import Callable
from typing import Any

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.initialise import he_normal, zeros
from mpitrain.nn.layer import Call, Layer, Parameter, take_row_sum
from mpitrain.nn.shape import AsImage
from mpitrain.ops.convolution import Pair, Window, pair
from mpitrain.ops.correlation import add_weight_gradient, correlate, input_gradient, swapped


class Convolution(Layer):
    """What all convolutions have: a kernel for each pair of an input and an output of one group, and a bias."""

    def __init__(
        self, inputs: int, outputs: int, window: Window, groups: int, bias: bool, initialise: Callable[..., Array]
    ):
        if groups < 1 or inputs % groups or outputs % groups:
            raise ValueError(f"groups must divide inputs and outputs, found {groups} for {inputs} and {outputs}")
        self.inputs, self.outputs, self.groups, self.bias, self.initialise = inputs, outputs, groups, bias, initialise
        self.window = window

    def parameters(self) -> tuple[Parameter, ...]:
        weight = Parameter("weight", (*self.window.kernel, self.inputs // self.groups, self.outputs), self.initialise)
        return (weight, Parameter("bias", (self.outputs,), zeros)) if self.bias else (weight,)

    def take_bias(self, dy: Array, accumulate: bool) -> None:
        """Overwrite its gradient, or add to it, if there is one."""
        if self.bias:
            take_row_sum(self.gradients["bias"], dy.reshape(-1, self.outputs), self.adds("bias", accumulate))


class Conv2d(Convolution):
    """A convolution of images, from (batch, height, width, inputs) to (batch, out height, out width, outputs).

    A side of the result has (side + 2 padding - dilation (kernel - 1) - 1) // stride + 1 pixels. `weight` is (kernel
    down, kernel across, inputs / groups, outputs). Each size in pixels is a number or a pair (down, across).

    Args:
        inputs: Channels of the input.
        outputs: Channels of the result.
        kernel: The size of the kernel.
        stride: The distance between two places where the kernel is applied.
        padding: Zeros on each side of the image.
        dilation: The distance between the elements of the kernel.
        groups: Each group takes its 1 / groups of the inputs to its 1 / groups of the outputs. `groups` = inputs is a
            depthwise convolution.
        bias: Add a parameter `bias` (outputs,).
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.

    Raises:
        ValueError: If `groups` does not divide `inputs` and `outputs`, or a size is out of its range.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int | Pair,
        stride: int | Pair = 1,
        padding: int | Pair = 0,
        dilation: int | Pair = 1,
        groups: int = 1,
        bias: bool = True,
        initialise: Callable[..., Array] = he_normal,
    ):
        window = Window.of(kernel, stride, padding, dilation)
        super().__init__(inputs, outputs, window, groups, bias, initialise)

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self.window.places * self.inputs // self.groups * math.prod(y_shape)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        bias = self.values["bias"] if self.bias else None
        return correlate(x, self.values["weight"], self.window, self.groups, bias), x

    def backward_input(self, context: Any, dy: Array) -> Array:
        return input_gradient(dy, self.values["weight"], self.window, self.groups, context.shape)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        adds = self.adds("weight", accumulate)
        add_weight_gradient(context, dy, self.gradients["weight"], self.window, self.groups, adds)
        self.take_bias(dy, accumulate)


class Conv1d(AsImage, Conv2d):
    """A convolution of series, from (batch, length, inputs) to (batch, out length, outputs).

    It is a `Conv2d` on images one pixel high, so `weight` is (1, kernel, inputs / groups, outputs). The result has
    (length + 2 padding - dilation (kernel - 1) - 1) // stride + 1 positions.

    Args:
        inputs: Channels of the input.
        outputs: Channels of the result.
        kernel: The length of the kernel.
        stride: The distance between two places where the kernel is applied.
        padding: Zeros at each end of the series.
        dilation: The distance between the elements of the kernel.
        groups: Each group takes its 1 / groups of the inputs to its 1 / groups of the outputs. `groups` = inputs is a
            depthwise convolution.
        bias: Add a parameter `bias` (outputs,).
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.

    Raises:
        ValueError: If `groups` does not divide `inputs` and `outputs`, or a size is out of its range.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int,
        stride: int = 1,
        padding: int = 0,
        dilation: int = 1,
        groups: int = 1,
        bias: bool = True,
        initialise: Callable[..., Array] = he_normal,
    ):
        across = (1, kernel), (1, stride), (0, padding), (1, dilation)
        super().__init__(inputs, outputs, *across, groups, bias, initialise)


# Transposed convolution: images grow, each pixel spreading a kernel of its own weight (Zeiler et al. 2010).
#
# It is the gradient of a convolution's input taken as a forward, so its own input gradient is that convolution, and
# its weight's gradient that convolution's with image and result in each other's place. It keeps its input.


class ConvTranspose2d(Convolution):
    """A transposed convolution, which enlarges images (Zeiler et al. 2010).

    It takes (batch, height, width, inputs) to (batch, out height, out width, outputs). A side of the result has (side -
    1) stride - 2 padding + dilation (kernel - 1) + 1 + output_padding pixels. `weight` is (kernel down, kernel across,
    inputs / groups, outputs), as in `Conv2d`. Each size in pixels is a number or a pair (down, across).

    Args:
        inputs: Channels of the input.
        outputs: Channels of the result.
        kernel: The size of the kernel.
        stride: The distance in the result between neighbouring pixels of the input.
        padding: Pixels removed from each side of the result.
        output_padding: Pixels added at the far edge, fewer than the stride. With a stride, a convolution takes several
            sizes to the same one; this chooses among them.
        dilation: The distance between the elements of the kernel.
        groups: Each group takes its 1 / groups of the inputs to its 1 / groups of the outputs. `groups` = inputs is a
            depthwise convolution.
        bias: Add a parameter `bias` (outputs,).
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.

    Raises:
        ValueError: If `groups` does not divide `inputs` and `outputs`, or a size is out of its range.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int | Pair,
        stride: int | Pair = 1,
        padding: int | Pair = 0,
        output_padding: int | Pair = 0,
        dilation: int | Pair = 1,
        groups: int = 1,
        bias: bool = True,
        initialise: Callable[..., Array] = he_normal,
    ):
        window = Window.of(kernel, stride, padding, dilation)
        super().__init__(inputs, outputs, window, groups, bias, initialise)
        self.output_padding = pair("output_padding", output_padding)
        if not all(0 <= more < stride for more, stride in zip(self.output_padding, self.window.stride, strict=True)):
            raise ValueError(
                f"output_padding must be at least 0 and less than the stride {self.window.stride}, found "
                f"{self.output_padding}"
            )

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self.window.places * self.outputs // self.groups * math.prod(x_shape)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        shape = (len(x), *self._sides(x.shape[1:3]), self.outputs)
        y = input_gradient(x, swapped(self.values["weight"], self.groups), self.window, self.groups, shape)
        if self.bias:
            rows = y.reshape(-1, y.shape[2] * self.outputs)
            rows += namespace(y).tile(self.values["bias"], y.shape[2])
        return y, x

    def backward_input(self, context: Any, dy: Array) -> Array:
        return correlate(dy, swapped(self.values["weight"], self.groups), self.window, self.groups)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        gradient = self.gradients["weight"]
        shape = (*self.window.kernel, self.outputs // self.groups, self.inputs)
        turned = empty(shape, dy.dtype, namespace(dy))
        add_weight_gradient(dy, context, turned, self.window, self.groups, accumulate=False)
        product = swapped(turned, self.groups)
        if self.adds("weight", accumulate):
            gradient += product
        else:
            gradient[...] = product
        self.take_bias(dy, accumulate)

    def _sides(self, image: Pair) -> Pair:
        """Of the result; ValueError if nothing is left."""
        window = self.window
        down, across = (
            (side - 1) * stride - 2 * padding + reach + more
            for side, stride, padding, reach, more in zip(
                image, window.stride, window.padding, window.reach, self.output_padding, strict=True
            )
        )
        if min(down, across) < 1:
            raise ValueError(
                f"an image of {image[0]} x {image[1]} pixels with padding {window.padding} gives a result of {down} x "
                f"{across}; use more padding"
            )
        return down, across

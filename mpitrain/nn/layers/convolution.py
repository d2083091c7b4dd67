"""Convolutions, channels last. As everywhere in this field the kernel is not flipped (a cross-correlation).

What they keep for the backward is their input as it came, which the layer before often keeps anyway: its windows
would be nine times as large for a 3 x 3 kernel. The arithmetic is in ops/correlation.py and ops/volumes.py.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Self

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.declaration import Declaration, Scope, TorchName
from mpitrain.nn.initialise import he_normal, normal, zeros
from mpitrain.nn.layer import Call, Parameter
from mpitrain.nn.layers.convolution_rules import convolve
from mpitrain.nn.layers.shape import AsImage, AxisWindow, Triple, Windowed, triple
from mpitrain.nn.layers.unpadded import is_padded, without_padding
from mpitrain.nn.layers.volumes import OnVolumes
from mpitrain.nn.marks import Marked
from mpitrain.nn.notes import kept_for_weight, notes_on
from mpitrain.ops import volumes
from mpitrain.ops.cast import widened
from mpitrain.ops.convolution import Pair, Window, padding_modes, pair
from mpitrain.ops.correlation import add_weight_gradient, correlate, input_gradient, swapped
from mpitrain.ops.matmul import row_sum


class Convolution(Windowed):
    """What all convolutions have: a kernel for each pair of an input and an output of one group, and a bias."""

    def __init__(
        self, inputs: int, outputs: int, window: Window, groups: int, bias: bool, initialise: Callable[..., Array]
    ):
        if groups < 1 or inputs % groups or outputs % groups:
            raise ValueError(f"groups must divide inputs and outputs, found {groups} for {inputs} and {outputs}")
        self.inputs, self.outputs, self.groups, self.bias, self.initialise = inputs, outputs, groups, bias, initialise
        self.window = window

    def parameters(self) -> tuple[Parameter, ...]:
        kernel = self.kernel if isinstance(self, OnVolumes) else self.window.kernel
        weight = Parameter("weight", (*kernel, self.inputs // self.groups, self.outputs), self.initialise)
        return (weight, Parameter("bias", (self.outputs,), zeros)) if self.bias else (weight,)

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self.inputs // self.groups * super().flops(x_shape, y_shape)

    def take_bias(self, dy: Array, accumulate: bool) -> None:
        """Overwrite its gradient, or add to it, if there is one."""
        if self.bias:
            row_sum(dy.reshape(-1, self.outputs), self.gradients["bias"], self.adds("bias", accumulate))

    def _declaration(self, definition: Callable[[Any, Scope], Any]) -> Declaration:
        """Return the declaration of a convolution that has this `definition`."""
        return Declaration(
            lambda x, scope: None if is_padded(self, x, scope.call) else definition(x, scope),
            is_differentiable=True,
            operator="ConvTranspose" if isinstance(self, Transposed) else "Conv",
            mixes="window",
            role="convolution",
            torch_names={"weight": TorchName("weight", self._channels_first), "bias": TorchName("bias")},
        )

    def _channels_first(self, weight: np.ndarray) -> np.ndarray:
        """Return the weight as PyTorch and ONNX have it, with the axes of the kernel last."""
        weight = swapped(weight, self.groups) if isinstance(self, Transposed) else weight
        return np.moveaxis(weight[0] if isinstance(self, AsImage) else weight, (-1, -2), (0, 1))


@without_padding
class Conv2d(Convolution):
    """A convolution of images, from (batch, height, width, inputs) to (batch, out height, out width, outputs).

    A side of the result has (side + 2 padding - dilation (kernel - 1) - 1) // stride + 1 pixels. `weight` is (kernel
    down, kernel across, inputs / groups, outputs). Each size in pixels is a number or a pair (down, across).

    Args:
        inputs: Channels of the input.
        outputs: Channels of the result.
        kernel: The size of the kernel.
        stride: The distance between two places where the kernel is applied.
        padding: Pixels added on each side of the image.
        dilation: The distance between the elements of the kernel.
        groups: Each group takes its 1 / groups of the inputs to its 1 / groups of the outputs. `groups` = inputs is a
            depthwise convolution.
        bias: Add a parameter `bias` (outputs,).
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.
        padding_mode: What the padding holds: "zeros"; "periodic" (or "circular"), the pixels at the opposite edge; or
            "reflect", the mirror image, without the edge itself. One word, or one for each axis.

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
        padding_mode: str | Sequence[str] = "zeros",
    ):
        window = Window.of(kernel, stride, padding, dilation, padding_mode)
        super().__init__(inputs, outputs, window, groups, bias, initialise)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        bias = self.values["bias"] if self.bias else None
        return correlate(x, self.values["weight"], self.window, self.groups, bias), kept_for_weight(self, x)

    def backward_input(self, context: Any, dy: Array) -> Array:
        return input_gradient(dy, self.values["weight"], self.window, self.groups, context.shape)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        if "weight" not in notes_on(self).frozen:
            adds = self.adds("weight", accumulate)
            add_weight_gradient(context, dy, self.gradients["weight"], self.window, self.groups, adds)
        self.take_bias(dy, accumulate)

    def _declare(self) -> Declaration:
        return self._declaration(lambda x, scope: convolve(Conv2d, self, x))


class Conv1d(AsImage, Conv2d):
    """A convolution of series, from (batch, length, inputs) to (batch, out length, outputs).

    It is a `Conv2d` on images one pixel high, so `weight` is (1, kernel, inputs / groups, outputs). The result has
    (length + 2 padding - dilation (kernel - 1) - 1) // stride + 1 positions.

    Args:
        inputs: Channels of the input.
        outputs: Channels of the result.
        kernel: The length of the kernel.
        stride: The distance between two places where the kernel is applied.
        padding: Positions added at each end of the series.
        dilation: The distance between the elements of the kernel.
        groups: Each group takes its 1 / groups of the inputs to its 1 / groups of the outputs. `groups` = inputs is a
            depthwise convolution.
        bias: Add a parameter `bias` (outputs,).
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.
        padding_mode: What the padding holds: "zeros"; "periodic" (or "circular"), the positions at the other end; or
            "reflect", the mirror image, without the end itself.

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
        padding_mode: str | Sequence[str] = "zeros",
    ):
        across = (1, kernel), (1, stride), (0, padding), (1, dilation)
        (mode,) = padding_modes(padding_mode, (padding,))
        super().__init__(inputs, outputs, *across, groups, bias, initialise, mode)

    def _declare(self) -> Declaration:
        return self._declaration(lambda x, scope: convolve(Conv2d, self, x[:, None])[:, 0])


@without_padding
class Conv3d(Convolution, OnVolumes):
    """A convolution of volumes, from (batch, depth, height, width, inputs) to (batch, three sides, outputs).

    A side of the result has (side + 2 padding - dilation (kernel - 1) - 1) // stride + 1 voxels. `weight` is (kernel
    deep, kernel down, kernel across, inputs / groups, outputs). Each size in voxels is a number or a triple (deep,
    down, across).

    Args:
        inputs: Channels of the input.
        outputs: Channels of the result.
        kernel: The size of the kernel.
        stride: The distance between two places where the kernel is applied.
        padding: Voxels added on each side of the volume.
        dilation: The distance between the elements of the kernel.
        groups: Each group takes its 1 / groups of the inputs to its 1 / groups of the outputs. `groups` = inputs is a
            depthwise convolution.
        bias: Add a parameter `bias` (outputs,).
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.
        padding_mode: What the padding holds: "zeros"; "periodic" (or "circular"), the voxels at the opposite edge; or
            "reflect", the mirror image, without the edge itself. One word, or one for each axis.

    Raises:
        ValueError: If `groups` does not divide `inputs` and `outputs`, or a size is out of its range.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int | Triple,
        stride: int | Triple = 1,
        padding: int | Triple = 0,
        dilation: int | Triple = 1,
        groups: int = 1,
        bias: bool = True,
        initialise: Callable[..., Array] = he_normal,
        padding_mode: str | Sequence[str] = "zeros",
    ):
        OnVolumes.__init__(self, kernel, stride, padding, dilation, padding_mode)
        super().__init__(inputs, outputs, self.window, groups, bias, initialise)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        self._check_axes(x, self.inputs)
        self._check_fit(x)
        bias = self.values["bias"] if self.bias else None
        return volumes.correlate(x, self.values["weight"], self._volume_window, self.groups, bias), x

    def backward_input(self, context: Any, dy: Array) -> Array:
        return volumes.input_gradient(dy, self.values["weight"], self._volume_window, self.groups, context.shape)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        adds = self.adds("weight", accumulate)
        volumes.add_weight_gradient(context, dy, self.gradients["weight"], self._volume_window, self.groups, adds)
        self.take_bias(dy, accumulate)

    def _declare(self) -> Declaration:
        return self._declaration(lambda x, scope: convolve(Conv3d, self, x))


@without_padding
class WeightNormConv1d(Marked):
    """The convolution of positions in wav2vec 2.0 (Baevski et al. 2020). It keeps the shape (batch, length, channels).

    Its weight is `gain` * `direction` / |`direction`|, with one gain and one norm for each place of the kernel
    (Salimans and Kingma 2016; PyTorch's `weight_norm` with dim=2). `gain` is (1, kernel, 1, 1), `direction` is (1,
    kernel, channels / groups, channels), and `bias` is (channels,). For the backward it keeps only its input.

    Args:
        channels: Channels of the input and of the result.
        kernel: The length of the kernel. Each end of the series gets kernel // 2 zeros. An even kernel then gives one
            position too many, and the last is dropped.
        groups: Each group takes its 1 / groups of the channels to as many.

    Raises:
        ValueError: If `groups` does not divide `channels`, or `kernel` is less than 1.
    """

    _fixed_arguments = ("kernel",)

    def __init__(self, channels: int, kernel: int, groups: int):
        if groups < 1 or channels % groups:
            raise ValueError(f"groups must divide channels, found {groups} for {channels}")
        self.channels, self.kernel, self.groups = channels, kernel, groups
        self._window = Window.of((1, kernel), padding=(0, kernel // 2))

    def parameters(self) -> tuple[Parameter, ...]:
        shape = (1, self.kernel, self.channels // self.groups, self.channels)
        return (
            Parameter("gain", (1, self.kernel, 1, 1), self._initial_gain),
            Parameter("direction", shape, normal(2 / math.sqrt(self.kernel * self.channels))),
            Parameter("bias", (self.channels,), zeros),
        )

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self.kernel * self.channels // self.groups * math.prod(y_shape)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.ndim != 3 or x.shape[-1] != self.channels:
            name = self.path or "WeightNormConv1d"
            raise ValueError(f"{name}: expected (batch, length, {self.channels}), found {x.shape}")
        y = correlate(x[:, None], self._weight(), self._window, self.groups, self.values["bias"])
        return namespace(y).ascontiguousarray(y[:, 0, : x.shape[1]]), x[:, None]

    def backward_input(self, context: Any, dy: Array) -> Array:
        return input_gradient(self._undropped(dy), self._weight(), self._window, self.groups, context.shape)[:, 0]

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        if "bias" not in notes_on(self).frozen:
            row_sum(dy.reshape(-1, self.channels), self.gradients["bias"], self.adds("bias", accumulate))
        if {"gain", "direction"} <= notes_on(self).frozen:
            return
        direction = widened(self.values["direction"])
        of_weight = empty(direction.shape, dy.dtype, namespace(dy))
        add_weight_gradient(context, self._undropped(dy), of_weight, self._window, self.groups, accumulate=False)
        of_weight, norm = widened(of_weight), _norm_by_place(direction)
        of_gain = _dot_by_place(of_weight, direction) / norm
        # A step along the direction itself does not change the weight.
        of_weight -= _scaled(direction, of_gain / norm)
        of_weight *= widened(self.values["gain"]) / norm
        for name, gradient in (("gain", of_gain), ("direction", of_weight)):
            if name not in notes_on(self).frozen:
                self.store_gradient(name, gradient.astype(dy.dtype, copy=False), accumulate)

    def _padding_number(self) -> float:
        return 0.0

    def _weight(self) -> Array:
        direction = widened(self.values["direction"])
        weight = _scaled(direction, widened(self.values["gain"]) / _norm_by_place(direction))
        return weight.astype(self.values["direction"].dtype, copy=False)

    def _undropped(self, dy: Array) -> Array:
        """Return `dy` as an image, with zeros for the position that the forward has dropped."""
        if self.kernel % 2:
            return dy[:, None]
        whole = empty((len(dy), 1, dy.shape[1] + 1, self.channels), dy.dtype, namespace(dy))
        whole[:, 0, :-1] = dy
        whole[:, 0, -1] = 0
        return whole

    def _initial_gain(self, generator: Any, shape: tuple[int, ...]) -> Array:
        """Return the norm that the initial direction has on average."""
        return zeros(generator, shape) + 2 * math.sqrt(self.channels / self.groups / self.kernel)

    def _declare(self) -> Declaration:
        return Declaration(self._define)

    def _define(self, x: Any, scope: Scope) -> Any:
        plain = Conv1d(self.channels, self.channels, self.kernel, padding=self.kernel // 2, groups=self.groups)
        plain.values = {"weight": self._weight(), "bias": self.values["bias"]}
        return scope.run(plain, x)[:, : x.shape[1]]


def _scaled(a: Array, factor: Array) -> Array:
    """Return a * factor, in memory of the pool."""
    return namespace(a).multiply(a, factor, out=empty(a.shape, a.dtype, namespace(a)))


def _dot_by_place(a: Array, b: Array) -> Array:
    """Return the sums of a * b, (1, kernel, 1, 1), for two arrays of a weight's shape."""
    return _scaled(a, b).sum(axis=(2, 3), keepdims=True)


def _norm_by_place(direction: Array) -> Array:
    return namespace(direction).sqrt(_dot_by_place(direction, direction))


# Transposed convolution: images grow, each pixel spreading a kernel of its own weight (Zeiler et al. 2010).
#
# It is the gradient of a convolution's input taken as a forward, so its own input gradient is that convolution, and
# its weight's gradient that convolution's with image and result in each other's place. It keeps its input.


class Transposed(Convolution):
    """What transposed convolutions of images and of volumes have in common."""

    output_padding: tuple[int, ...]

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * math.prod(self.parameters()[0].shape[:-2]) * self.outputs // self.groups * math.prod(x_shape)

    def _set_argument(self, name: str, value: Any) -> None:
        if name == "output_padding" and isinstance(value, int):
            value = (value,) * len(self._windows()) + (value,)
        super()._set_argument(name, value)

    def _set_output_padding(self, output_padding: tuple[int, ...], strides: tuple[int, ...]) -> None:
        if not all(0 <= more < stride for more, stride in zip(output_padding, strides, strict=True)):
            raise ValueError(
                f"output_padding must be at least 0 and less than the stride {strides}, found {output_padding}"
            )
        self.output_padding = output_padding

    def _with_bias(self, y: Array) -> Array:
        """Add the bias to a contiguous result in place, a row of pixels at a time, and return it."""
        if self.bias:
            rows = y.reshape(-1, y.shape[-2] * self.outputs)
            rows += namespace(y).tile(self.values["bias"], y.shape[-2])
        return y

    def _empty_swapped(self, dy: Array) -> Array:
        """Return an array for the weight's gradient of the convolution whose transpose this is."""
        kernel = self.gradients["weight"].shape[:-2]
        return empty((*kernel, self.outputs // self.groups, self.inputs), dy.dtype, namespace(dy))

    def _first_axis(self) -> AxisWindow:
        return super()._first_axis()._replace(is_transposed=True, output_padding=self.output_padding[0])

    def _with_first_padding(self, zeros: int) -> Self:
        unpadded = super()._with_first_padding(zeros)
        unpadded.output_padding = (0, *self.output_padding[1:])
        return unpadded


@without_padding
class ConvTranspose2d(Transposed):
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
        self._set_output_padding(pair("output_padding", output_padding), window.stride)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        shape = (len(x), *self._sides(x.shape[1:3]), self.outputs)
        y = input_gradient(x, swapped(self.values["weight"], self.groups), self.window, self.groups, shape)
        return self._with_bias(y), x

    def backward_input(self, context: Any, dy: Array) -> Array:
        return correlate(dy, swapped(self.values["weight"], self.groups), self.window, self.groups)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        gradient = self._empty_swapped(dy)
        add_weight_gradient(dy, context, gradient, self.window, self.groups, accumulate=False)
        self.store_gradient("weight", swapped(gradient, self.groups), accumulate)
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
                f"{across}; use less padding"
            )
        return down, across

    def _declare(self) -> Declaration:
        return self._declaration(lambda x, scope: convolve(ConvTranspose2d, self, x))


@without_padding
class ConvTranspose3d(Transposed, OnVolumes):
    """A transposed convolution, which enlarges volumes.

    It takes (batch, depth, height, width, inputs) to (batch, three sides, outputs). A side of the result has (side - 1)
    stride - 2 padding + dilation (kernel - 1) + 1 + output_padding voxels. `weight` is (kernel deep, kernel down,
    kernel across, inputs / groups, outputs), as in `Conv3d`. Each size in voxels is a number or a triple.

    Args:
        inputs: Channels of the input.
        outputs: Channels of the result.
        kernel: The size of the kernel.
        stride: The distance in the result between neighbouring voxels of the input.
        padding: Voxels removed from each side of the result.
        output_padding: Voxels added at the far edge, fewer than the stride. With a stride, a convolution takes several
            sizes to the same one; this chooses among them.
        dilation: The distance between the elements of the kernel.
        groups: Each group takes its 1 / groups of the inputs to its 1 / groups of the outputs.
        bias: Add a parameter `bias` (outputs,).
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.

    Raises:
        ValueError: If `groups` does not divide `inputs` and `outputs`, or a size is out of its range.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        kernel: int | Triple,
        stride: int | Triple = 1,
        padding: int | Triple = 0,
        output_padding: int | Triple = 0,
        dilation: int | Triple = 1,
        groups: int = 1,
        bias: bool = True,
        initialise: Callable[..., Array] = he_normal,
    ):
        OnVolumes.__init__(self, kernel, stride, padding, dilation)
        super().__init__(inputs, outputs, self.window, groups, bias, initialise)
        self._set_output_padding(triple("output_padding", output_padding, 0), self.stride)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        self._check_axes(x, self.inputs)
        shape, weight = (len(x), *self._sides(x.shape[1:4]), self.outputs), swapped(self.values["weight"], self.groups)
        return self._with_bias(volumes.input_gradient(x, weight, self._volume_window, self.groups, shape)), x

    def backward_input(self, context: Any, dy: Array) -> Array:
        return volumes.correlate(dy, swapped(self.values["weight"], self.groups), self._volume_window, self.groups)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        gradient = self._empty_swapped(dy)
        volumes.add_weight_gradient(dy, context, gradient, self._volume_window, self.groups, accumulate=False)
        self.store_gradient("weight", swapped(gradient, self.groups), accumulate)
        self.take_bias(dy, accumulate)

    def _sides(self, volume: tuple[int, ...]) -> tuple[int, ...]:
        """Return the sides of the result. Raise ValueError if nothing is left."""
        sizes = zip(volume, self.kernel, self.stride, self.padding, self.dilation, self.output_padding, strict=True)
        sides = tuple(
            (side - 1) * stride - 2 * padding + dilation * (kernel - 1) + 1 + more
            for side, kernel, stride, padding, dilation, more in sizes
        )
        if min(sides) < 1:
            raise ValueError(
                f"{self.path or 'ConvTranspose3d'}: a volume of {volume} with padding {self.padding} gives a result of "
                f"{sides}; use less padding"
            )
        return sides

    def _declare(self) -> Declaration:
        return self._declaration(lambda x, scope: convolve(ConvTranspose3d, self, x))

"""Layers written with functions of the tape, for second derivatives: the backward of a layer is not recorded.

Each definition takes a layer and its input. It returns None if the layer has a setting that it does not know.
"""

import math
from collections.abc import Callable
from functools import partial, reduce
from typing import Any

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.container import Branches, Identity
from mpitrain.nn.layers.activation import Activation, LeakyReLU
from mpitrain.nn.layers.convolution import Conv1d, Conv2d, Conv3d, ConvTranspose2d, ConvTranspose3d
from mpitrain.nn.layers.dropout import Dropout
from mpitrain.nn.layers.group_norm import GroupNorm
from mpitrain.nn.layers.layer_norm import LayerNorm
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.shape import AsImage, Flatten
from mpitrain.nn.modules.convolution_rules import convolve
from mpitrain.ops.bias_activation import CUBIC, STEEPNESS, bias_activation
from mpitrain.ops.cast import wide_type
from mpitrain.tape.functions import sigmoid
from mpitrain.tape.primitive import copied, primitive
from mpitrain.tape.rules.elementwise import relu
from mpitrain.tape.rules.products import affine
from mpitrain.tape.traced import Distributed


def _compute_exact_gelu(x: Array, slope: bool) -> Array:
    y, steepness = empty((2, *x.shape), x.dtype, namespace(x))
    bias_activation(copied(x), None, "gelu_exact", y, steepness)
    return steepness if slope else y


def _exact_gelu_rule(y: Array, x: Array, slope: bool) -> Any:
    if slope:
        return lambda dy: dy * np.exp(x * x / -2) * (2 - x * x) / math.sqrt(2 * math.pi)
    return lambda dy: dy * _exact_gelu(x, slope=True)


_exact_gelu = primitive(_compute_exact_gelu, (_exact_gelu_rule,))
"""Returns the exact GELU or its `slope`, by the kernel: NumPy has no error function."""

ACTIVATIONS: dict[str, Callable[[Array], Array]] = {
    "identity": lambda z: z,
    "relu": relu,
    "tanh": np.tanh,
    "sigmoid": sigmoid,
    "silu": lambda z: z * sigmoid(z),
    "gelu": lambda z: z * (1 + np.tanh(STEEPNESS * (z + CUBIC * z * z * z))) / 2,
    "gelu_exact": lambda z: _exact_gelu(z, slope=False),
}


def _linear(layer: Linear, x: Array) -> Array | None:
    if layer.adapter is not None or x.shape[-1:] != (layer.inputs,):
        return None
    weight = layer.values["weight"].T if layer.transposed else layer.values["weight"]
    rows = x.astype(weight.dtype, copy=False)
    if isinstance(x, Distributed):  # its positions cannot become rows
        return ACTIVATIONS[layer.activation](rows @ weight + layer.values["bias"] if layer.bias else rows @ weight)
    rows = rows if x.ndim == 2 else rows.reshape(math.prod(x.shape[:-1]), layer.inputs)
    y = ACTIVATIONS[layer.activation](affine(rows, weight, layer.values["bias"]) if layer.bias else rows @ weight)
    return y if x.ndim == 2 else y.reshape(*x.shape[:-1], layer.outputs)


def _branches(layer: Branches, x: Array) -> Array:
    results = [branch(x) for branch in layer.layers.values()]
    return reduce(np.add, results) if layer.join == "sum" else np.concatenate(results, axis=-1)


def _normalised(x: Array, axes: tuple[int, ...], eps: float, centred: bool = True) -> Array:
    """Return `x` with a mean square of 1 over some axes, and a mean of 0 if `centred`; in float32 at least."""
    x = x.astype(wide_type(x.dtype), copy=False)
    x = x - x.mean(axis=axes, keepdims=True) if centred else x
    return x / np.sqrt((x * x).mean(axis=axes, keepdims=True) + eps)


def _layer_norm(layer: LayerNorm, x: Array) -> Array | None:
    if x.shape[-1:] != (layer.width,):
        return None
    gain = layer.values["gain"]
    y = _normalised(x, (-1,), layer.eps, layer.centred) * (gain.astype(wide_type(gain.dtype)) + layer.offset)
    return (y + layer.values["bias"] if layer.with_bias else y).astype(gain.dtype, copy=False)


def _group_norm(layer: GroupNorm, x: Array) -> Array | None:
    if x.ndim < 2 or x.shape[-1] != layer.channels:
        return None
    gain, groups = layer.values["gain"], x.reshape(*x.shape[:-1], layer.groups, layer.channels // layer.groups)
    y = _normalised(groups, (*range(1, x.ndim - 1), x.ndim), layer.eps).reshape(x.shape)
    return (y * gain + layer.values["bias"]).astype(gain.dtype, copy=False)


def _dropout(layer: Dropout, x: Array) -> Array:
    """Multiply by the layer's own mask: what it makes of ones, which have no gradient."""
    return x * layer(np.ones_like(x))


def _series(layer: AsImage, x: Array) -> Array | None:
    return convolve(Conv2d, layer, x[:, None])[:, 0] if isinstance(layer, Conv1d) else None


DEFINITIONS: dict[Any, Callable[[Any, Array], Array | None]] = {
    Activation.forward: lambda layer, x: ACTIVATIONS[layer.function](x),
    AsImage.forward: _series,
    Branches.forward: _branches,
    **{kind.forward: partial(convolve, kind) for kind in (Conv2d, Conv3d, ConvTranspose2d, ConvTranspose3d)},
    Dropout.forward: _dropout,
    Flatten.forward: lambda layer, x: x.reshape(len(x), math.prod(x.shape[1:])),
    GroupNorm.forward: _group_norm,
    Identity.forward: lambda layer, x: x,
    LayerNorm.forward: _layer_norm,
    LeakyReLU.forward: lambda layer, x: np.where(x > 0, x, layer.negative_slope * x),
    Linear.forward: _linear,
}
"""By the `forward` that they stand for. So a subclass with a forward of its own has none."""

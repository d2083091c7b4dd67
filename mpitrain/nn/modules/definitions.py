"""Layers written with functions of the tape, for second derivatives: the backward of a layer is not recorded.

Each definition takes a layer and its input. It returns None if the layer has a setting that it does not know.
"""

import math
from collections.abc import Callable
from functools import reduce
from typing import Any

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.container import Branches, Identity
from mpitrain.nn.layers.activation import Activation, LeakyReLU
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.shape import Flatten
from mpitrain.ops.bias_activation import CUBIC, STEEPNESS, bias_activation
from mpitrain.tape.functions import sigmoid
from mpitrain.tape.primitive import copied, primitive
from mpitrain.tape.rules.elementwise import relu
from mpitrain.tape.rules.products import affine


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
    rows = rows if x.ndim == 2 else rows.reshape(math.prod(x.shape[:-1]), layer.inputs)
    y = ACTIVATIONS[layer.activation](affine(rows, weight, layer.values["bias"]) if layer.bias else rows @ weight)
    return y if x.ndim == 2 else y.reshape(*x.shape[:-1], layer.outputs)


def _branches(layer: Branches, x: Array) -> Array:
    results = [branch(x) for branch in layer.layers.values()]
    return reduce(np.add, results) if layer.join == "sum" else np.concatenate(results, axis=-1)


DEFINITIONS: dict[Any, Callable[[Any, Array], Array | None]] = {
    Activation.forward: lambda layer, x: ACTIVATIONS[layer.function](x),
    Branches.forward: _branches,
    Flatten.forward: lambda layer, x: x.reshape(len(x), math.prod(x.shape[1:])),
    Identity.forward: lambda layer, x: x,
    LeakyReLU.forward: lambda layer, x: np.where(x > 0, x, layer.negative_slope * x),
    Linear.forward: _linear,
}
"""By the `forward` that they stand for. So a subclass with a forward of its own has none."""

"""A copy of a network for generation on a CPU: its matrices keep their stored types, and are read as panels."""

from collections.abc import Callable
from copy import copy
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.nn.container import Container, joined, owners_of, with_layers
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.lora import A, B
from mpitrain.nn.notes import Converting, WeightNotes, is_built_in
from mpitrain.ops.cast import is_half
from mpitrain.ops.matmul import as_rows
from mpitrain.ops.panels import Panels

Read = Callable[[str], np.ndarray]
"""Returns a parameter or a buffer by its name: in float32, or a matrix in a half type."""


class PanelLinear(Layer):
    """The forward of a `Linear` layer. Its adapter stays apart: the sum would need a wider type than the weight has."""

    positionwise = True

    def __init__(self, layer: Linear, read: Read, on_tiles: bool):
        self._weight = Panels(read("weight").T if layer.transposed else read("weight"), on_tiles)
        self._bias, self._activation = read("bias") if layer.bias else None, layer.activation
        self._factors: tuple[Panels, Panels] | None = None
        if (adapter := layer.adapter) is not None:
            a, b = read(A), read(B)
            diagonal = np.zeros((a.shape[1], layer.outputs), np.float32)  # one product serves all projections
            for own in adapter.columns(layer.outputs):
                diagonal[own.a, own.weight] = adapter.scale * b[:, own.b].astype(np.float32)
            self._factors = Panels(a), Panels(diagonal)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        rows, factors = as_rows(x), self._factors
        adapted = factors and factors[1].product(factors[0].product(rows))
        y = self._weight.product(rows, self._bias, self._activation, adapted)
        return y.reshape(*x.shape[:-1], self._weight.columns), None


def with_panels(model: Container, read: Read, on_tiles: bool = False) -> Any:
    """Return a copy of a network of built-in layers that has the weights which `read` gives, and no backward.

    With `on_tiles`, its matrices must be bfloat16, and are multiplied on the tiles for that type if there are any.
    """
    owners = owners_of(model)

    def converted(layer: Layer, path: str) -> Layer:
        def own(name: str) -> np.ndarray:
            return read(owners.get(joined(path, name), joined(path, name)))

        if isinstance(layer, Container):
            children = layer.children().items()
            return with_layers(layer, {name: converted(child, joined(path, name)) for name, child in children})
        if isinstance(layer, Linear) and is_built_in(layer):
            return PanelLinear(layer, own, on_tiles)
        layer = copy(layer)
        if isinstance(layer, Attention):
            layer.parts |= {name: converted(layer.parts[name], joined(path, name)) for name in ("qkv", "out")}
        values = {one.name: own(one.name) for one in layer.parameters()}
        halves = frozenset(name for name, array in values.items() if is_half(array.dtype))
        layer.values = Converting(values, np.dtype(np.float32), WeightNotes(frozen=halves)) if halves else values
        layer.running = {one.name: own(one.name) for one in layer.buffers()}
        return layer

    return converted(model, "")

"""Activation checkpointing: less memory, for the price of a second forward pass."""

from typing import Any

from mpitrain.array import Array
from mpitrain.nn.container import Sequential, Wrapper, with_layers
from mpitrain.nn.layer import Call, Layer


class Recomputed(Wrapper):
    """Keeps its input alone, and computes the rest once more for the backward (Chen et al. 2016, section 4)."""

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, _ = self.layer.forward(x, call._replace(forgetting=True))
        return y, (x, call._replace(recomputing=True))

    def backward(self, context: Any, dy: Array, *how: Any, **options: Any) -> Array | None:
        _, again = self.layer.forward(*context)
        return self.layer.backward(again, dy, *how, **options)


def recomputed(network: Layer) -> Layer:
    """The same network, of whose layers on the first level each that has layers itself is `Recomputed`."""
    if not isinstance(network, Sequential):
        return network
    layers = {name: Recomputed(layer) if layer.children() else layer for name, layer in network.layers.items()}
    return with_layers(network, layers)

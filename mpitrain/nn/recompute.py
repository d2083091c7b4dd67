"""Activation checkpointing: less memory, for the price of a second forward pass."""

from typing import Any

from mpitrain.array import Array
from mpitrain.nn.container import Sequential, Wrapper, with_layers
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.outline import Inlined, blocks_of, divided_modules, with_conditions


class Recomputed(Wrapper):
    """Keeps its input alone, and computes the rest once more for the backward (Chen et al. 2016, section 4)."""

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, _ = self.layer.forward(x, call._replace(forgetting=True))
        return y, (x, call._replace(recomputing=True))

    def backward(self, context: Any, dy: Array, *how: Any, **options: Any) -> Array | None:
        _, again = self.layer.forward(*context)
        return self.layer.backward(again, dy, *how, **options)


def recomputed_blocks(network: Layer) -> list[str]:
    """Return the paths of the blocks that are worth recomputing: those that have layers of their own."""
    layers = network.children() if isinstance(network, Sequential) else {}
    found = {name: [name] for name, layer in layers.items() if layer.children()}
    for name, module in divided_modules(network).items():
        found[name] = [path for path, block in blocks_of(module, name) if block.children()] or found.get(name, [])
    return [path for paths in found.values() for path in paths]


def recomputed(network: Layer) -> Layer:
    """Return the same network, in which each of the `recomputed_blocks` keeps only its input."""
    paths = frozenset(recomputed_blocks(network))
    if isinstance(network, Inlined):
        return with_conditions(network, recomputed=paths)
    if not isinstance(network, Sequential):
        return network
    layers = {name: Recomputed(layer) if name in paths else layer for name, layer in network.layers.items()}
    for name, module in divided_modules(network).items():
        if name not in paths:
            layers[name] = with_conditions(module, recomputed=paths)
    return with_layers(network, layers)

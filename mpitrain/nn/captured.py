"""Layers in a pass that is captured for a replay (mpitrain/nn/replay/).

A capture looks into modules, and into the layers that declare `captures`. Each pass of any other layer is one call of
the record, so its code runs in every replay, and may do what it likes with the numbers.
"""

from dataclasses import dataclass
from inspect import isfunction
from typing import Any

from mpitrain.base.process.capturing import CAPTURE, with_effects
from mpitrain.base.process.ownership import Owner, is_ours, owner_of
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Call, Layer


@dataclass(eq=False, slots=True)
class LayerContext:
    """Holds the context of a layer, so that a capture takes it as one value."""

    value: Any


class OpaqueLayer:
    """Stands for a layer that a capture does not look into."""

    def __init__(self, layer: Layer):
        self._layer = layer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)

    def forward(self, x: Any, call: Call) -> Any:
        return with_effects(self._forward, x, call)

    def backward(self, context: Any, dy: Any, *how: Any) -> Any:
        return with_effects(self._backward, context, dy, *how)

    def prepare_backward(self, context: Any, dy: Any) -> tuple[Any, Any]:
        return context, dy

    def backward_input(self, context: Any, dy: Any) -> Any:
        return with_effects(self._backward_input, context, dy)

    def _forward(self, x: Any, call: Call) -> tuple[Any, LayerContext]:
        y, context = self._layer.forward(x, call)
        return y, LayerContext(context)

    def _backward(self, context: LayerContext, dy: Any, *how: Any) -> Any:
        return self._layer.backward(context.value, dy, *how)

    def _backward_input(self, context: LayerContext, dy: Any) -> Any:
        return self._layer.backward_input(*self._layer.prepare_backward(context.value, dy))


def has_own_method(layer: Layer) -> bool:
    """Return whether a program has replaced a method: on this one object, or in one of our classes."""
    ours = (kind for kind in type(layer).__mro__ if is_ours(kind))
    files = (one.__code__.co_filename for kind in ours for one in vars(kind).values() if isfunction(one))
    is_patched = not all(owner_of(file) in (Owner.MPITRAIN, Owner.PYTHON) for file in files)
    return is_patched or any(callable(getattr(type(layer), name, None)) for name in vars(layer))


def is_transparent(layer: Layer) -> bool:
    """Return whether a capture looks into a layer."""
    return layer._runs_on_tape or (declaration_of(layer).captures and not has_own_method(layer))


def for_capture(layer: Layer) -> Any:
    """Return what is to be called for the passes of a layer: outside a capture, the layer itself."""
    return layer if CAPTURE.get() is None or is_transparent(layer) else OpaqueLayer(layer)


def all_for_capture(layers: dict[str, Layer]) -> dict[str, Layer]:
    """Return `for_capture` of each of a container's layers."""
    return layers if CAPTURE.get() is None else {name: for_capture(layer) for name, layer in layers.items()}

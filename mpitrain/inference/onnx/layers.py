"""Layers in ONNX: by their operator if it has one, else by their definition. A custom layer runs its forward.

Our channels are last, and those of ONNX first. Runtimes remove the transposes between one operator and the next.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.process import set_to
from mpitrain.inference.onnx.array import LISTED, RULES, NoOperator, Recorded, recorded_in, value_of
from mpitrain.nn.declaration import Scope, declaration_of
from mpitrain.nn.hooks import replaced
from mpitrain.nn.layer import INFERENCE, RECORDING, Call, Layer, named
from mpitrain.nn.layers.attention import attention_weights
from mpitrain.nn.modules.outline import Conditions
from mpitrain.nn.modules.recording import Recording
from mpitrain.nn.notes import is_built_in
from mpitrain.ops.tape.functions import softmax
from mpitrain.ops.tape.traced import mapped

PADDINGS = {"periodic": "wrap", "reflect": "reflect"}


def through(layer: Layer, x: Any) -> Any:
    """Return the result of any layer or module for recorded arrays."""
    recording = Recording(None, INFERENCE, Conditions(adapt=_ByRule), None)
    recording.like = np.empty(0, np.float32)
    with set_to(RECORDING, recording):
        is_wide = any(one.dtype == np.float64 for one in recorded_in(x))
        if hasattr(layer, "_apply"):  # a module's results have the type of its weights, or else of its input
            y = layer._apply(x)
            return y if is_wide and not layer.parameters() else mapped(_in_float32, y, False)
        if declaration_of(layer).joins == "chain" or (is_wide and _rule_of(layer) is None):
            return _ByRule(layer).forward(x, INFERENCE)[0]  # a call would cast to float32, as only a module does
        return Layer.__call__(layer, x)


def _in_float32(x: Any) -> Any:
    return x.astype(np.float32) if recorded_in(x) and x.dtype == np.float64 else x


class _ByRule(Layer):
    """Stands in for a layer that a module's code or a `Sequential` calls."""

    def __init__(self, layer: Layer):
        self.layer, self.path = layer, layer.path

    def forward(self, x: Any, call: Call) -> tuple[Any, Any]:
        layer, rule = self.layer, _rule_of(self.layer)
        if not recorded_in(x):
            return layer.forward(x, call)
        if call.mask is not None:
            raise NoOperator(named(layer), "gets a padding mask, expected none for ONNX; export for one length")
        with replaced(recorded_in(x)[0].graph, "promotes", rule is None):
            if rule is not None and (y := rule(x)) is not None:
                return y, None
            with suppress(TypeError, AttributeError, ValueError):  # it does more than to call NumPy's functions
                if rule is None and not is_built_in(layer):
                    return layer.forward(x, call)[0], None
        raise NoOperator(named(layer), f"has no operator in ONNX, {LISTED}; or write it as an nn.Module")


def _rule_of(layer: Layer) -> Callable[[Any], Any] | None:
    """Return the function that records a layer's forward, or None if it declares nothing of that."""
    declared = declaration_of(layer)
    if declared.operator:
        return partial(_windowed if declared.mixes == "window" else _recurrent, layer, declared.operator)
    if (definition := declared.definition) is None:
        return None
    return lambda x: definition(x, Scope(INFERENCE, through))


def _windowed(layer: Any, operator: str, x: Any) -> Recorded:
    """Write a convolution or a pooling along one, two or three axes."""
    example = layer.forward(x.local.copy(), INFERENCE)[0]
    kernel, strides, padding, dilations, modes = (
        [*(one[0] for one in sides[:-1]), *sides[-1]][2 - x.ndim :] for sides in zip(*layer._windows(), strict=True)
    )
    for axis, mode in enumerate(modes):
        if mode in PADDINGS:
            widths = [(padding[axis],) * 2 if at == 1 + axis else (0, 0) for at in range(x.ndim)]
            x, padding[axis] = np.pad(x, widths, PADDINGS[mode]), 0  # type: ignore[call-overload]
    sizes: dict[str, Any] = {"kernel_shape": kernel, "strides": strides, "pads": padding * 2}
    first = np.moveaxis(x, -1, 1).name
    given = []
    if operator.startswith("Conv"):
        given = [layer._channels_first(layer.values["weight"]), *([layer.values["bias"]] if layer.bias else [])]
        sizes |= {"dilations": dilations, "group": layer.groups}
    if operator == "ConvTranspose":
        sizes["output_padding"] = list(layer.output_padding)
    if operator == "AveragePool":
        sizes["count_include_pad"] = 1
    y = x.graph.add(operator, first, *given, **sizes)
    return Recorded(x.graph, x.graph.add("Transpose", y, perm=[0, *range(2, x.ndim), 1]), example)


def _recurrent(layer: Any, operator: str, x: Recorded) -> Any:
    """Write an LSTM or a GRU. ONNX has their gates in the orders i, o, f, g and z, r, n."""
    is_gru, hidden = operator == "GRU", layer.hidden
    order = np.arange(layer.gates * hidden).reshape(-1, hidden)[[1, 0, 2] if is_gru else [0, 2, 1, 3]].ravel()
    weights = (layer.values[name][:, order].T[np.newaxis] for name in ("input_weight", "state_weight"))
    biases = np.zeros((1, 2 * len(order)), np.float32)
    biases[0, : len(order)] = layer.values["bias"][order]
    biases[0, -hidden:] = layer.values["state_bias"] if is_gru else 0
    options = {"hidden_size": hidden} | ({"linear_before_reset": 1} if is_gru else {})
    states = x.graph.add(operator, value_of(np.swapaxes(x, 0, 1)), *weights, biases, **options)
    y = Recorded(x.graph, states, np.zeros((x.shape[1], 1, len(x), hidden), np.float32))[:, 0]  # type: ignore[index]
    return y[-1] if layer.last else y.swapaxes(0, 1)


RULES[attention_weights] = lambda function, x: Recorded(x.graph, x.graph.add("Softmax", x.name), softmax(x.local))

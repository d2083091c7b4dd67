"""The rules for layers, by the `forward` that they stand for. A layer of a user's own runs its forward as it is.

Our channels are last, and those of ONNX first. Runtimes remove the transposes between one operator and the next.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial, reduce
from typing import Any

import numpy as np

from mpitrain.models.dlrm import DLRM
from mpitrain.models.resnet import Subsample
from mpitrain.nn.container import Branches, Sequential
from mpitrain.nn.layer import RECORDING, Call, Layer
from mpitrain.nn.layers import activation, convolution, pooling
from mpitrain.nn.layers.attention import NORMS, Attention
from mpitrain.nn.layers.batch_norm import BatchNorm
from mpitrain.nn.layers.dropout import Dropout
from mpitrain.nn.layers.embedding import Embedding, LearnedPositions
from mpitrain.nn.layers.experts import MixtureOfExperts
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.lora import A, B
from mpitrain.nn.layers.recurrent import GRU, LSTM, Recurrent
from mpitrain.nn.layers.shape import AsImage, OnVolumes, Windowed
from mpitrain.nn.layers.skip import Skip
from mpitrain.nn.layers.upsample import Upsample
from mpitrain.nn.modules.cross_attention import Attend
from mpitrain.nn.modules.definitions import ACTIVATIONS, DEFINITIONS
from mpitrain.nn.modules.outline import Conditions
from mpitrain.nn.modules.recording import INFERENCE, Recording, named
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.parts import bound_part
from mpitrain.onnx.array import LISTED, RULES, NoOperator, Recorded, recorded_in, value_of
from mpitrain.ops.correlation import swapped
from mpitrain.ops.rotary import rotate
from mpitrain.tape.functions import softmax
from mpitrain.tape.rules.indexing import getitem
from mpitrain.tape.traced import mapped

PADDINGS = {"periodic": "wrap", "reflect": "reflect"}


def through(layer: Layer, x: Any) -> Any:
    """Return the result of any layer or module for recorded arrays."""
    recording = Recording(None, INFERENCE, Conditions(adapt=_ByRule), None)
    recording.like = np.empty(0, np.float32)
    token = RECORDING.set(recording)
    try:
        is_wide = any(one.dtype == np.float64 for one in recorded_in(x))
        if hasattr(layer, "_apply"):  # a module's results have the type of its weights, or else of its input
            y = layer._apply(x)
            return y if is_wide and not layer.parameters() else mapped(_in_float32, y, False)
        if type(layer) is Sequential or (is_wide and type(layer).forward not in RULES):
            return _ByRule(layer).forward(x, INFERENCE)[0]  # a call would cast to float32, as only a module does
        if is_wide:
            recorded_in(x)[0].graph.narrowed.append(f"before {named(layer)}")
        return Layer.__call__(layer, x)
    finally:
        RECORDING.reset(token)


def _in_float32(x: Any) -> Any:
    return x.astype(np.float32) if recorded_in(x) and x.dtype == np.float64 else x


class _ByRule(Layer):
    """Stands in for a layer that a module's code or a `Sequential` calls."""

    def __init__(self, layer: Layer):
        self.layer, self.path = layer, layer.path

    def forward(self, x: Any, call: Call) -> tuple[Any, Any]:
        layer, forward = self.layer, type(self.layer).forward
        if not recorded_in(x):
            return layer.forward(x, call)
        if call.mask is not None:
            raise NoOperator(named(layer), "gets a padding mask, expected none for ONNX; export for one length")
        graph = recorded_in(x)[0].graph
        promotes, graph.promotes = graph.promotes, forward not in RULES
        try:
            if forward in RULES and (y := RULES[forward](layer, x)) is not None:
                return y, None
            with suppress(TypeError, AttributeError, ValueError):  # it does more than to call NumPy's functions
                if forward not in RULES and not is_built_in(layer):
                    return layer.forward(x, call)[0], None
        finally:
            graph.promotes = promotes
        raise NoOperator(named(layer), f"has no operator in ONNX, {LISTED}; or write it as an nn.Module")


def _written(emit: Callable[[Any, Recorded], str]) -> Callable[[Any, Recorded], Recorded]:
    """Return the rule of a layer that `emit` writes as operators."""
    return lambda layer, x: Recorded(x.graph, emit(layer, x), layer.forward(x.local.copy(), INFERENCE)[0])


def _linear(layer: Linear, x: Any) -> Any:
    weight = layer.values["weight"].T if layer.transposed else layer.values["weight"]
    if layer.adapter is not None:
        weight = layer.adapter.merged(weight, layer.values[A], layer.values[B])
    return ACTIVATIONS[layer.activation](x @ weight + layer.values["bias"] if layer.bias else x @ weight)


def _branches(layer: Branches, x: Any) -> Any:
    results = [through(branch, x) for branch in layer.layers.values()]
    if layer.join != "sum":
        return np.concatenate(results, axis=-1)
    total = reduce(np.add, results)
    return total if results[0].dtype == np.float64 else _in_float32(total)  # the sum has the first branch's type


def _skip(layer: Skip, x: Any) -> Any:
    inner = through(layer.layers["body"], x)
    return np.concatenate([x, inner[(slice(None), *map(slice, x.shape[1:-1]))]], axis=-1)


def _batch_norm(layer: BatchNorm, x: Any) -> Any:
    factor = layer.values["gain"] / np.sqrt(layer.running["variance"] + layer.epsilon)
    return (x - layer.running["mean"]) * factor + layer.values["bias"]


def _gated(x: Any, function: str) -> Any:
    gate, value = np.split(x, 2, axis=-1)
    return ACTIVATIONS[function](gate) * value


# Windows


def _windowed(layer: Any, x: Any) -> str:
    """Write a convolution or a pooling along one, two or three axes."""
    windows = [layer._deep, layer.window] if isinstance(layer, OnVolumes) else [layer.window]
    kernel, strides, padding, dilations, modes = (
        [*(one[0] for one in sides[:-1]), *sides[-1]][2 - x.ndim :] for sides in zip(*windows, strict=True)
    )
    for axis, mode in enumerate(modes):
        if mode in PADDINGS:
            widths = [(padding[axis],) * 2 if at == 1 + axis else (0, 0) for at in range(x.ndim)]
            x, padding[axis] = np.pad(x, widths, PADDINGS[mode]), 0  # type: ignore[call-overload]
    sizes: dict[str, Any] = {"kernel_shape": kernel, "strides": strides, "pads": padding * 2}
    first = np.moveaxis(x, -1, 1).name
    if isinstance(layer, convolution.Convolution):
        weight = layer.values["weight"].reshape(*kernel, -1, layer.outputs)
        if is_transposed := isinstance(layer, convolution.Transposed):
            weight, sizes["output_padding"] = swapped(weight, layer.groups), list(layer.output_padding)
        given = [np.moveaxis(weight, (-1, -2), (0, 1)), *([layer.values["bias"]] if layer.bias else [])]
        operator = "ConvTranspose" if is_transposed else "Conv"
        y = x.graph.add(operator, first, *given, dilations=dilations, group=layer.groups, **sizes)
    elif isinstance(layer, pooling.MaxPool2d | pooling.MaxPool3d):
        y = x.graph.add("MaxPool", first, **sizes)
    else:
        y = x.graph.add("AveragePool", first, count_include_pad=1, **sizes)
    return x.graph.add("Transpose", y, perm=[0, *range(2, x.ndim), 1])


def _series(layer: AsImage, x: Recorded) -> Any:
    is_ours = isinstance(layer, Windowed) and super(AsImage, layer).forward.__func__ in RULES  # type: ignore[attr-defined]
    return _written(_windowed)(layer, x) if is_ours else None


def _weight_norm(layer: convolution.WeightNormConv1d, x: Any) -> Any:
    plain = convolution.Conv1d(layer.channels, layer.channels, layer.kernel, 1, layer.kernel // 2, 1, layer.groups)
    plain.values = {"weight": layer._weight(), "bias": layer.values["bias"]}
    return _series(plain, x)[:, : x.shape[1]]


def _upsample(layer: Upsample, x: Any) -> Any:
    for axis in range(1, x.ndim - 1):
        pixels = np.arange(x.shape[axis] * layer.factor)
        if layer.mode == "nearest":
            x = np.take(x, pixels // layer.factor, axis)
            continue
        places = ((pixels + 0.5) / layer.factor - 0.5).clip(0, x.shape[axis] - 1)
        low, high = (np.take(x, one(places).astype(int), axis) for one in (np.floor, np.ceil))
        x = low + (high - low) * (places % 1).reshape(-1, *(1,) * (x.ndim - 1 - axis))
    return x


def _subsample(layer: Subsample, x: Any) -> Any:
    return np.pad(x[:, ::2, ::2], [(0, 0)] * 3 + [(0, layer.outputs - x.shape[3])])


# Sequences


def _attention(layer: Attention, x: Any) -> Any:
    heads = through(bound_part(layer, "qkv"), x).reshape(*x.shape[:2], -1, layer.each)
    *turned, v = np.split(heads, [layer.heads, layer.heads + layer.key_heads], axis=2)
    for number, name in enumerate(NORMS if NORMS[0] in layer.parts else ()):
        rows = turned[number].reshape(*x.shape[:2], -1) if layer.norm_all_heads else turned[number]
        turned[number] = through(bound_part(layer, name), rows).reshape(turned[number].shape)
    if layer.rotary is not None:
        turns = np.tile(np.array([1, 0], np.float32), (1, x.shape[1], 1, layer.each // 2))
        rotate(turns, layer.rotary)
        cos, sin = turns[..., 0::2].repeat(2, -1), turns[..., 1::2].repeat(2, -1) * np.resize([-1, 1], layer.each)
        turned = [one * cos + one[..., np.arange(layer.each) ^ 1] * sin for one in turned]
    k, v = (one[:, :, np.arange(layer.heads) % layer.key_heads] for one in (turned[1], v))
    behind = np.subtract.outer(*[np.arange(x.shape[1])] * 2)
    seen = (abs(behind) < (layer.window or math.inf)) & (behind >= (0 if layer.causal else -math.inf))
    return through(bound_part(layer, "out"), _attended(turned[0], k, v, layer.scale, layer.cap, seen))


def _attended(q: Any, k: Any, v: Any, scale: float, cap: float | None = None, seen: np.ndarray | None = None) -> Any:
    """Return the joined heads' results. Every query sees a key, so the plain Softmax serves."""
    scores = q.transpose(0, 2, 1, 3) @ k.transpose(0, 2, 3, 1) * scale
    scores = scores if cap is None else cap * np.tanh(scores / cap)
    scores = scores if seen is None or seen.all() else scores + np.where(seen, 0, -np.inf)
    weights = Recorded(q.graph, q.graph.add("Softmax", scores.name), softmax(scores.local))
    return (weights @ v.transpose(0, 2, 1, 3)).transpose(0, 2, 1, 3).reshape(*q.shape[:2], -1)


def _cross_attention(layer: Attend, x: Any) -> Any:
    q, k, v = layer._split(*x)
    return _attended(q, k, v, q.shape[3] ** -0.5) if isinstance(q, Recorded) else None


def _experts(layer: MixtureOfExperts, x: Any) -> Any:
    """Let every expert compute every token, since a graph has fixed shapes. The gates of the others are zero."""

    def projected(name: str, x: Any) -> Any:
        y = x @ layer.values[f"{name}.weight"]
        return y + layer.values[f"{name}.bias"] if layer.bias else y

    logits = x @ layer.values["router.weight"]
    chosen = np.argsort(-logits)[..., : layer.per_token, np.newaxis]
    gates = softmax(logits) * np.any(chosen == np.arange(layer.experts), axis=-2)
    gates = gates / gates.sum(axis=-1, keepdims=True) if layer.renormalise else gates
    activate = partial(_gated, function=layer.activation) if layer.gated else ACTIVATIONS[layer.activation]
    results = (projected(f"expert{at}.down", activate(projected(f"expert{at}.up", x))) for at in range(layer.experts))
    return reduce(np.add, (y * gates[..., at : at + 1] for at, y in enumerate(results)))


def _recurrent(layer: Recurrent, x: Recorded) -> Any:
    """Write an LSTM or a GRU. ONNX has their gates in the orders i, o, f, g and z, r, n."""
    if type(layer)._run not in (LSTM._run, GRU._run):
        return None
    is_gru, hidden = isinstance(layer, GRU), layer.hidden
    order = np.arange(layer.gates * hidden).reshape(-1, hidden)[[1, 0, 2] if is_gru else [0, 2, 1, 3]].ravel()
    weights = (layer.values[name][:, order].T[np.newaxis] for name in ("input_weight", "state_weight"))
    biases = np.zeros((1, 2 * len(order)), np.float32)
    biases[0, : len(order)] = layer.values["bias"][order]
    biases[0, -hidden:] = layer.values["state_bias"] if is_gru else 0
    options = {"hidden_size": hidden} | ({"linear_before_reset": 1} if is_gru else {})
    states = x.graph.add("GRU" if is_gru else "LSTM", value_of(np.swapaxes(x, 0, 1)), *weights, biases, **options)
    y = Recorded(x.graph, states, np.zeros((x.shape[1], 1, len(x), hidden), np.float32))[:, 0]  # type: ignore[index]
    return y[-1] if layer.last else y.swapaxes(0, 1)


def _ratings(layer: DLRM, x: Any) -> Any:
    bottom = through(layer.layers["bottom"], x[0])
    rows = [through(layer.layers[name], x[1][:, column]) for column, name in enumerate(layer.tables)]
    vectors = np.stack([bottom, *rows], axis=1)
    products = (vectors @ vectors.swapaxes(1, 2))[:, layer.pairs[0], layer.pairs[1]]
    return through(layer.layers["top"], np.concatenate([bottom, products], axis=1))[:, 0]


_WINDOWED = (
    convolution.Conv2d, convolution.Conv3d, convolution.ConvTranspose2d, convolution.ConvTranspose3d, pooling.MaxPool2d,
    pooling.AveragePool2d, pooling.VolumePool,
)  # fmt: skip

RULES.update(DEFINITIONS)  # those that serve second derivatives, unless a better one follows
RULES.update(dict.fromkeys((kind.forward for kind in _WINDOWED), _written(_windowed)))
RULES.update(
    {
        activation.Scale.forward: lambda layer, x: x * layer.factor,
        activation.SoftCap.forward: lambda layer, x: layer.limit * np.tanh(x / layer.limit),
        activation.SwiGLU.forward: lambda layer, x: _gated(x, layer.activation),
        AsImage.forward: _series,
        Attend.forward: _cross_attention,
        Attention.forward: _attention,
        BatchNorm.forward: _batch_norm,
        Branches.forward: _branches,
        convolution.WeightNormConv1d.forward: _weight_norm,
        DLRM.forward: _ratings,
        Dropout.forward: lambda layer, x: mapped(lambda one: one, x),
        Embedding.forward: lambda layer, x: getitem(layer.values["weight"], x),
        LearnedPositions.forward: lambda layer, x: x + layer.values["weight"][: x.shape[1]],
        Linear.forward: _linear,
        MixtureOfExperts.forward: _experts,
        pooling.GlobalAveragePool.forward: lambda layer, x: x.mean(axis=tuple(range(1, x.ndim - 1))),
        Recurrent.forward: _recurrent,
        Sequential.forward: lambda layer, x: reduce(lambda y, one: through(one, y), layer.layers.values(), x),
        Skip.forward: _skip,
        Subsample.forward: _subsample,
        Upsample.forward: _upsample,
    }
)

"""A mixture of experts: many small networks, of which a router chooses a few for each token.

    p = softmax(x W)                 the router's probability for each of E experts
    y = sum of g_e expert_e(x)       over the k most probable ones; g is p, by default scaled to a sum of 1 if k > 1

No expert has a limit, so no token is dropped. A balancing loss keeps the router from sending all tokens to a few. It is
taken for each sequence of T tokens alone, so it does not depend on which sequences share a rank or a microbatch:

    L = balance * sum of f_e P_e     f_e = E / (k T) * the tokens that chose e;  P_e = the mean of p_e

    Shazeer et al., Outrageously large neural networks: the sparsely-gated mixture-of-experts layer, ICLR 2017
    Gale et al., MegaBlocks: efficient sparse training with mixture-of-experts, MLSys 2023 (no dropped tokens)
    DeepSeek-AI, DeepSeek-V3 technical report, 2024 (equations 17 to 20: the loss for each sequence)
"""

import math
from collections.abc import Callable, Iterator
from functools import partial, reduce
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.memory import empty
from mpitrain.nn.declaration import Declaration, SampleBytes, Scope
from mpitrain.nn.initialise import lecun_normal, zeros
from mpitrain.nn.layer import Call, Layer, Parameter, Transfer
from mpitrain.nn.layers.activation import ACTIVATIONS, gated
from mpitrain.nn.notes import as_stored, notes_on
from mpitrain.nn.padding import checked_mask
from mpitrain.ops.bias_activation import activation_backward, check_activation, keeps_slope
from mpitrain.ops.cast import wide_type
from mpitrain.ops.embedding import gather, scatter_add
from mpitrain.ops.matmul import as_rows, linear, matmul, row_sum
from mpitrain.ops.swiglu import check_gate, swiglu, swiglu_backward
from mpitrain.ops.tape.functions import softmax


class Dispatch:
    """Brings rows that are sorted by expert to their experts, and back. Here all experts are at hand: nothing moves.

    `loads` is the number of rows that each expert of this rank gets.
    """

    def __init__(self, loads: np.ndarray):
        self.loads = loads

    def to_experts(self, rows: Array) -> Array:
        """Return the rows for this rank's experts, sorted by expert."""
        return rows

    def from_experts(self, rows: Array) -> Array:
        """Undo `to_experts`, for one row of results for each of its rows."""
        return rows


class Routing(NamedTuple):
    """The router's decisions for T tokens, on the host."""

    probabilities: np.ndarray  # (T, experts)
    chosen: np.ndarray  # (T, k): the experts of each token
    gates: np.ndarray  # (T, k): their weights
    order: np.ndarray  # the places in `chosen` of real tokens, sorted by expert
    pressure: np.ndarray | None  # (T, experts): the gradient of the balancing loss for the probabilities

    @property
    def tokens(self) -> np.ndarray:
        """The token of each row that goes to an expert."""
        return self.order // self.chosen.shape[1]


class Forward(NamedTuple):
    """What the backward needs of a forward."""

    rows: Array
    routing: Routing
    dispatch: Dispatch
    arrived: Array
    hidden: Array
    kept: Array
    results: Array


class Prepared(NamedTuple):
    """What both halves of the backward need: the inputs of the router and the experts' layers, and their gradients."""

    tokens: np.ndarray
    dispatch: Dispatch
    inputs: dict[str, Array]
    gradients: dict[str, Array]


class MixtureOfExperts(Layer):
    """A sparse mixture of experts (Shazeer et al. 2017), from (batch, length, width) to the same shape.

    `router.weight` (width, experts) chooses the experts of each token. Expert 0 is two linear layers, `expert0.up` and
    `expert0.down`. No token is dropped. Padding goes to no expert, and its result is 0. A `Trainer` adds the gradient
    of the balancing loss, averaged over the sequences of a step; the loss that it reports is the task's alone.
    Tokens are routed on the host, which waits for a GPU once in the forward and once in the backward.

    Args:
        width: Features at each position.
        hidden: Features between the two layers of an expert.
        experts: The number of experts.
        per_token: The number of experts that each token goes to (top-k).
        balance: The factor of the balancing loss.
        activation: The function between the two layers, as `Linear` takes it.
        initialise: Draws the initial weights; see `mpitrain.nn.initialise`.
        initialise_out: Draws the weights of `down` instead, if given.
        bias: Give the experts' layers biases.
        gated: Let `up` have 2 `hidden` outputs, of which one half is the gate of the other, as in `SwiGLU`.
        renormalise: Scale the weights of a token's experts to a sum of 1. Default: if there are several, since a
            single weight would be 1, and the router would not learn.

    Raises:
        ValueError: If `per_token` is not between 1 and `experts`, or the activation does not suit.
    """

    _fixed_arguments = ("experts",)

    def __init__(
        self,
        width: int,
        hidden: int,
        experts: int,
        per_token: int = 2,
        balance: float = 0.01,
        activation: str = "gelu",
        initialise: Callable[..., Array] = lecun_normal,
        initialise_out: Callable[..., Array] | None = None,
        *,
        bias: bool = True,
        gated: bool = False,
        renormalise: bool | None = None,
    ):
        if not 1 <= per_token <= experts:
            raise ValueError(f"{per_token} experts for each token: expected 1 to {experts}, the number of experts")
        (check_gate if gated else check_activation)(activation)
        self.width, self.hidden, self.experts, self.per_token = width, hidden, experts, per_token
        self.balance, self.activation = balance, activation
        self.initialise, self.initialise_out = initialise, initialise_out or initialise
        self.bias, self.gated = bias, gated
        self.renormalise = per_token > 1 if renormalise is None else renormalise
        self._held = range(experts)

    @property
    def up_width(self) -> int:
        """The outputs of an expert's first layer."""
        return self.hidden * (2 if self.gated else 1)

    def parameters(self) -> tuple[Parameter, ...]:
        router = Parameter("router.weight", (self.width, self.experts), self.initialise)
        return router, *(parameter for number in self._held for parameter in self.parameters_of(number))

    def parameters_of(self, number: int) -> tuple[Parameter, ...]:
        """Return the parameters of the expert with this `number`."""
        every = (
            Parameter(f"expert{number}.up.weight", (self.width, self.up_width), self.initialise),
            Parameter(f"expert{number}.up.bias", (self.up_width,), zeros),
            Parameter(f"expert{number}.down.weight", (self.hidden, self.width), self.initialise_out),
            Parameter(f"expert{number}.down.bias", (self.width,), zeros),
        )
        return every if self.bias else every[::2]

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return math.prod(x_shape) * 2 * (self.experts + self.per_token * (self.up_width + self.hidden))

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        return (Transfer("forward", "allreduce", ("sequence",), 8 * self.experts),)  # the loads of each sequence

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.ndim != 3 or x.shape[2] != self.width:
            raise ValueError(f"expected an input (batch, length, {self.width}), found {x.shape}")
        rows = as_rows(x)
        logits = matmul(rows, self.values["router.weight"], _like(rows, self.experts))
        if call.mask is not None and call.positions is None:
            call = call._replace(mask=checked_mask(self, x, call.mask))
        routing = self._route(to_host(logits).astype(wide_type(x.dtype)), x.shape[:2], call)
        loads = np.bincount(routing.chosen.ravel()[routing.order], minlength=self.experts)
        if call.loads is not None:
            call.loads[self.path] = call.loads.get(self.path, 0) + loads
        dispatch = self._dispatch(loads)
        arrived = dispatch.to_experts(_taken(rows, routing.tokens))
        hidden, kept = self._up(arrived, dispatch, call)
        results = _like(arrived, self.width)
        for expert, own in self._experts(dispatch):
            linear(hidden[own], *self._weights(f"{expert}.down"), "identity", results[own])
        results = dispatch.from_experts(results)
        y = _like(rows, self.width)
        scatter_add(y, namespace(x).asarray(routing.tokens), results * _gates(routing, x), accumulate=False)
        if not self.is_trainable():  # only the gradients of weights need the inputs of the products
            rows, arrived, hidden = (_like(one, 0) for one in (rows, arrived, hidden))
        return y.reshape(x.shape), Forward(rows, routing, dispatch, arrived, hidden, kept, results)

    def _up(self, arrived: Array, dispatch: Dispatch, call: Call) -> tuple[Array, Array]:
        """Return the hidden features of the rows, and what the backward of their activation needs."""
        activation, y = "identity" if self.gated else self.activation, _like(arrived, self.up_width)
        slope = _like(arrived, self.hidden) if keeps_slope(activation) and not call.forgetting else y
        for expert, own in self._experts(dispatch):
            linear(arrived[own], *self._weights(f"{expert}.up"), activation, y[own], None if slope is y else slope[own])
        return swiglu(y, self.activation) if self.gated else y, slope

    def _weights(self, layer: str) -> tuple[Array, Array | None]:
        """Return the weight and the bias of one linear layer."""
        return as_stored(self, f"{layer}.weight"), self.values[f"{layer}.bias"] if self.bias else None

    def _route(self, logits: np.ndarray, shape: tuple[int, ...], call: Call) -> Routing:
        """Choose the experts of each token. `shape` is (batch, length)."""
        probabilities = np.exp(logits - logits.max(axis=1, keepdims=True))
        probabilities /= probabilities.sum(axis=1, keepdims=True)
        chosen = np.argsort(-logits, axis=1, kind="stable")[:, : self.per_token].copy()
        gates = np.take_along_axis(probabilities, chosen, axis=1)
        if self.renormalise:
            gates /= gates.sum(axis=1, keepdims=True)
        mask = call.mask if call.positions is None else call.positions.take(call.mask)
        real = np.ones(shape, bool) if mask is None else to_host(mask)
        places = np.flatnonzero(np.repeat(real, self.per_token))
        order = places[np.argsort(chosen.ravel()[places], kind="stable")]
        if not (self.balance and call.sample_weight):
            return Routing(probabilities, chosen, gates, order, None)
        bins = places // max(1, shape[1] * self.per_token) * self.experts + chosen.ravel()[places]
        counts = np.bincount(bins, minlength=shape[0] * self.experts)
        counts = (counts if call.positions is None else call.positions.sum(counts)).reshape(shape[0], 1, self.experts)
        tokens = np.maximum(1, counts.sum(axis=2, keepdims=True) // self.per_token)
        fractions = counts * (self.experts / self.per_token) / tokens
        pressure = real[..., None] * (call.sample_weight * self.balance * fractions / tokens).astype(logits.dtype)
        return Routing(probabilities, chosen, gates, order, pressure.reshape(logits.shape))

    def _dispatch(self, loads: np.ndarray) -> Dispatch:
        """Return the way to the experts, for so many rows for each."""
        return Dispatch(loads)

    def _experts(self, dispatch: Dispatch) -> Iterator[tuple[str, slice]]:
        """Yield the name of each expert that is here, and its rows."""
        start = 0
        for number, load in zip(self._held, dispatch.loads.tolist(), strict=True):
            yield f"expert{number}", slice(start, start + load)
            start += load

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Bring the gradient to the experts, and compute that of each product's result."""
        if isinstance(context, Prepared):
            return context, dy
        rows, routing, dispatch, arrived, hidden, kept, results = context
        taken, wide = _taken(as_rows(dy), routing.tokens), wide_type(dy.dtype)
        dgates = to_host((taken.astype(wide, copy=False) * results.astype(wide, copy=False)).sum(axis=1))
        dlogits = namespace(dy).asarray(self._router_gradient(routing, dgates).astype(dy.dtype))
        taken *= _gates(routing, dy)
        dresults, dhidden = dispatch.to_experts(taken), _like(hidden, self.hidden)
        for expert, own in self._experts(dispatch):
            matmul(dresults[own], as_stored(self, f"{expert}.down.weight").T, dhidden[own])
        if self.gated:
            dhidden = swiglu_backward(kept, dhidden, self.activation)
        elif self.activation != "identity":
            dhidden = activation_backward(kept, dhidden, self.activation, _like(hidden, self.hidden))
        inputs = {"router": rows, "up": arrived, "down": hidden}
        return Prepared(routing.tokens, dispatch, inputs, {"router": dlogits, "up": dhidden, "down": dresults}), dy

    def _router_gradient(self, routing: Routing, dgates: np.ndarray) -> np.ndarray:
        """Return the gradient of the router's logits, given that of the gate of each row."""
        probabilities, chosen, gates, order, pressure = routing
        by_token = np.zeros(chosen.shape, probabilities.dtype)
        by_token.ravel()[order] = dgates
        if self.renormalise:
            by_token -= (by_token * gates).sum(axis=1, keepdims=True)
            by_token /= np.take_along_axis(probabilities, chosen, axis=1).sum(axis=1, keepdims=True)
        gradient = np.zeros_like(probabilities)
        np.put_along_axis(gradient, chosen, by_token, axis=1)
        if pressure is not None:
            gradient += pressure
        return np.asarray(probabilities * (gradient - (probabilities * gradient).sum(axis=1, keepdims=True)))

    def backward_input(self, context: Any, dy: Array) -> Array:
        (tokens, dispatch, _, gradients), dy = self.prepare_backward(context, dy)
        darrived = _like(gradients["up"], self.width)
        for expert, own in self._experts(dispatch):
            matmul(gradients["up"][own], as_stored(self, f"{expert}.up.weight").T, darrived[own])
        dx = matmul(gradients["router"], self.values["router.weight"].T, _like(gradients["router"], self.width))
        scatter_add(dx, namespace(dy).asarray(tokens), dispatch.from_experts(darrived), accumulate=True)
        return dx.reshape(dy.shape)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        (_, dispatch, inputs, gradients), dy = self.prepare_backward(context, dy)
        self._store("router", inputs["router"], gradients["router"], accumulate)
        for expert, own in self._experts(dispatch):
            for name in ("up", "down"):
                self._store(f"{expert}.{name}", inputs[name][own], gradients[name][own], accumulate)

    def _store(self, layer: str, inputs: Array, gradient: Array, accumulate: bool) -> None:
        """Store the gradients of one linear layer."""
        weight, bias = f"{layer}.weight", f"{layer}.bias"
        if weight not in notes_on(self).frozen:
            matmul(inputs.T, gradient, self.gradients[weight], self.adds(weight, accumulate))
        if self.bias and layer != "router" and bias not in notes_on(self).frozen:
            row_sum(gradient, self.gradients[bias], self.adds(bias, accumulate))

    def _declare(self) -> Declaration:
        return Declaration(
            self._define, mixes="sequence", cut="experts", role="experts", reads_mask=True, memory=self._planned_bytes
        )

    def _define(self, x: Any, scope: Scope) -> Any:
        """Let every expert compute every token, so that all shapes are fixed. The gates of the others are zero."""

        def projected(name: str, x: Any) -> Any:
            y = x @ self.values[f"{name}.weight"]
            return y + self.values[f"{name}.bias"] if self.bias else y

        logits = x @ self.values["router.weight"]
        chosen = np.argsort(-logits)[..., : self.per_token, np.newaxis]
        gates = softmax(logits) * np.any(chosen == np.arange(self.experts), axis=-2)
        gates = gates / gates.sum(axis=-1, keepdims=True) if self.renormalise else gates
        activate = partial(gated, function=self.activation) if self.gated else ACTIVATIONS[self.activation]
        results = (
            projected(f"expert{at}.down", activate(projected(f"expert{at}.up", x))) for at in range(self.experts)
        )
        return reduce(np.add, (y * gates[..., at : at + 1] for at, y in enumerate(results)))

    def _planned_bytes(self, size: SampleBytes) -> tuple[float, float, float]:
        rows = self.per_token * size.taken
        arrived = rows * (size.arriving or 1.0)
        hidden = arrived * self.hidden / self.width
        up = arrived * self.up_width / self.width
        kept = size.x + rows + arrived + hidden + up
        return kept, kept, size.dy + size.x + up + 2 * rows + 2 * rows * size.arriving


def _like(rows: Array, width: int) -> Array:
    """Allocate as many rows of another width."""
    return empty((len(rows), width), rows.dtype, namespace(rows))


def _taken(rows: Array, places: np.ndarray) -> Array:
    return gather(rows, namespace(rows).asarray(places))


def _gates(routing: Routing, like: Array) -> Array:
    """Return the gate of each row that goes to an expert, as a column."""
    return namespace(like).asarray(routing.gates.ravel()[routing.order, None].astype(like.dtype))

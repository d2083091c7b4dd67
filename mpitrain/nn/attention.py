"""Multi-head self-attention (Vaswani et al. 2017): every position takes from those that it may see."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.initialise import lecun_normal, zeros
from mpitrain.nn.layer import Call, Layer, Parameter, take_product, take_row_sum
from mpitrain.ops.attention import attention, attention_backward
from mpitrain.ops.matmul import as_rows, linear, matmul
from mpitrain.ops.rotary import rotate


class Prepared(NamedTuple):
    """What both halves of the backward need: the gradients of queries, keys and values, and the products' inputs."""

    dqkv: Array
    rows: Array
    mixed: Array


class Attention(Layer):
    """Multi-head self-attention (Vaswani et al. 2017), from (batch, length, width) to the same shape.

    `qkv.weight` (width, 3 width) makes queries, keys and values, each stored head after head. `out.weight` (width,
    width) mixes the results of the heads. No position attends to one that `Call.mask` marks as padding.

    For the backward it keeps its input, queries, keys, values, the heads' results, and one number for each head and
    position. That is 5 width + heads numbers a position, however long the sequence is.

    Args:
        width: Features at each position.
        heads: The number of heads. Each has width / heads features.
        causal: Let no position attend to later ones.
        rotary: The base of rotary position embeddings (10000 in their paper), or None for none.
        bias: Add the parameters `qkv.bias` and `out.bias`.
        initialise: Draws the initial weights; see `mpitrain.nn.initialise`.
        initialise_out: Draws `out.weight` instead, if given.

    Raises:
        ValueError: If `heads` does not divide `width`, or rotary heads have an odd width.
    """

    def __init__(
        self,
        width: int,
        heads: int,
        causal: bool = False,
        rotary: float | None = None,
        bias: bool = True,
        initialise: Callable[..., Array] = lecun_normal,
        initialise_out: Callable[..., Array] | None = None,
    ):
        if heads < 1 or width % heads:
            raise ValueError(f"a width of {width} cannot be shared by {heads} heads: expected a divisor of {width}")
        if rotary is not None and width // heads % 2:
            raise ValueError(f"rotary positions need heads of even width, found {width // heads}")
        self.width, self.heads, self.causal, self.rotary = width, heads, causal, rotary
        self.with_bias, self.initialise = bias, initialise
        self.initialise_out = initialise if initialise_out is None else initialise_out
        self.each = width // heads  # numbers of a head
        self.biased: tuple[str, ...] = ("qkv", "out") if bias else ()
        self.scale = 1 / math.sqrt(self.each)

    def parameters(self) -> tuple[Parameter, ...]:
        every = (
            Parameter("qkv.weight", (self.width, 3 * self.width), self.initialise),
            Parameter("qkv.bias", (3 * self.width,), zeros),
            Parameter("out.weight", (self.width, self.width), self.initialise_out),
            Parameter("out.bias", (self.width,), zeros),
        )
        return every if self.with_bias else every[::2]

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        length, numbers = x_shape[1], math.prod(x_shape)
        seen = (length + 1) / 2 if self.causal else length
        return numbers * (8 * self.width + 4 * seen)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.ndim != 3 or x.shape[2] != self.width:
            raise ValueError(f"expected an input (batch, length, {self.width}), found {x.shape}")
        rows = as_rows(x)
        qkv = self._product(rows, "qkv")
        q, k, v = self._split(qkv, x.shape)
        if self.rotary is not None:
            rotate(self._turned(qkv, x.shape), self.rotary)
        mixed, logsumexp = attention(q, k, v, self.scale, self.causal, call.mask)
        y = self._product(mixed.reshape(len(rows), self.heads * self.each), "out")
        return y.reshape(x.shape), (rows, qkv, mixed, logsumexp, call.mask)

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Compute the gradients of queries, keys and values."""
        if isinstance(context, Prepared):
            return context, dy
        rows, qkv, mixed, logsumexp, mask = context
        dmixed = self._back(dy.reshape(len(qkv), self.width), "out").reshape(mixed.shape)
        dqkv = empty(qkv.shape, dy.dtype, namespace(dy))
        attention_backward(
            *self._split(qkv, dy.shape), mixed, logsumexp, dmixed, self._split(dqkv, dy.shape),
            self.scale, self.causal, mask,
        )  # fmt: skip
        if self.rotary is not None:
            rotate(self._turned(dqkv, dy.shape), self.rotary, back=True)
        return Prepared(dqkv, rows, mixed), dy

    def backward_input(self, context: Any, dy: Array) -> Array:
        prepared, dy = Attention.prepare_backward(self, context, dy)
        return self._back(prepared.dqkv, "qkv").reshape(dy.shape)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        (dqkv, rows, mixed), dy = Attention.prepare_backward(self, context, dy)
        mixed, dy = mixed.reshape(len(rows), self.heads * self.each), dy.reshape(len(rows), self.width)
        for name, inputs, slope in (("qkv", rows, dqkv), ("out", mixed, dy)):
            weight, bias = f"{name}.weight", f"{name}.bias"
            if weight not in self.frozen_parameters:
                take_product(self.gradients[weight], inputs.T, slope, self.adds(weight, accumulate))
            if name in self.biased:
                take_row_sum(self.gradients[bias], slope, self.adds(bias, accumulate))

    def _product(self, rows: Array, name: str) -> Array:
        weight = self.values[f"{name}.weight"]
        bias = self.values[f"{name}.bias"] if name in self.biased else None
        return linear(rows, weight, bias, "identity", empty((len(rows), weight.shape[1]), rows.dtype, namespace(rows)))

    def _back(self, slope: Array, name: str) -> Array:
        """The gradient of what `_product` took."""
        weight = self.values[f"{name}.weight"]
        return matmul(slope, weight.T, out=empty((len(slope), len(weight)), slope.dtype, namespace(slope)))

    def _split(self, qkv: Array, shape: tuple[int, ...]) -> tuple[Array, Array, Array]:
        """Views of queries, keys and values, (batch, length, heads, width of a head)."""
        parts = qkv.reshape(*shape[:2], 3, self.heads, self.each)
        return parts[:, :, 0], parts[:, :, 1], parts[:, :, 2]

    def _turned(self, qkv: Array, shape: tuple[int, ...]) -> Array:
        """A view of all queries and keys, which turn alike: as if there were twice as many heads."""
        parts = qkv.reshape(*shape[:2], 3 * self.heads, self.each)
        return parts[:, :, : 2 * self.heads]

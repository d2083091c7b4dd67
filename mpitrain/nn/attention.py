"""Multi-head self-attention (Vaswani et al. 2017): every position takes from those that it may see."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.initialise import lecun_normal, zeros
from mpitrain.nn.layer import Call, Layer, Parameter, take_product, take_row_sum
from mpitrain.nn.lora import Adapter
from mpitrain.nn.notes import notes_on
from mpitrain.nn.positions import Heads, Positions, spans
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

    In grouped-query attention (Ainslie et al. 2023) there are fewer heads of keys and values, and query head h uses
    number h mod `key_heads` of them. `qkv.weight` is narrower then.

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
        key_heads: The number of heads of keys and values, a divisor of `heads`. Default: `heads`.
        head_width: The features of each head. Default: width / heads.

    Raises:
        ValueError: If `heads` does not divide `width`, or rotary heads have an odd width.
    """

    queries_a_key = 1  # heads of queries that share one head of keys and values
    adapter: Adapter | None = None  # LoRA; see lora.py

    def __init__(
        self,
        width: int,
        heads: int,
        causal: bool = False,
        rotary: float | None = None,
        bias: bool = True,
        initialise: Callable[..., Array] = lecun_normal,
        initialise_out: Callable[..., Array] | None = None,
        key_heads: int | None = None,
        head_width: int | None = None,
    ):
        if heads < 1 or (head_width is None and width % heads):
            raise ValueError(f"a width of {width} cannot be shared by {heads} heads: expected a divisor of {width}")
        each = head_width or width // heads
        if rotary is not None and each % 2:
            raise ValueError(f"rotary positions need heads of even width, found {each}")
        if key_heads is not None and key_heads != heads:  # stored runs know a layer by its attributes
            if key_heads < 1 or heads % key_heads:
                raise ValueError(f"{key_heads} heads of keys cannot serve {heads} heads: expected a divisor of {heads}")
            self.queries_a_key = heads // key_heads
        self.width, self.heads, self.causal, self.rotary = width, heads, causal, rotary
        self.with_bias, self.initialise = bias, initialise
        self.initialise_out = initialise if initialise_out is None else initialise_out
        self.each = each  # numbers of a head
        self.biased: tuple[str, ...] = ("qkv", "out") if bias else ()
        self.scale = 1 / math.sqrt(self.each)

    @property
    def key_heads(self) -> int:
        """The number of heads of keys, and of values."""
        return self.heads // self.queries_a_key

    def parameters(self) -> tuple[Parameter, ...]:
        projected, mixed = (self.heads + 2 * self.key_heads) * self.each, self.heads * self.each
        every = (
            Parameter("qkv.weight", (self.width, projected), self.initialise),
            Parameter("qkv.bias", (projected,), zeros),
            Parameter("out.weight", (mixed, self.width), self.initialise_out),
            Parameter("out.bias", (self.width,), zeros),
        )
        own = every if self.with_bias else every[::2]
        if self.adapter is None:
            return own
        adapters = self.adapter.parameters("qkv.", self.width, projected)
        return (*own, *adapters, *self.adapter.parameters("out.", mixed, self.width))

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return math.prod(x_shape) * (4 + 4 / self.queries_a_key) * self.width + self.attending_flops(x_shape)

    def communicates(self, call: Call) -> bool:
        return call.positions is not None

    def attending_flops(self, x_shape: tuple[int, ...]) -> float:
        """Return the operations of a forward between the two projections, for an input of the shape `x_shape`."""
        return 4 * math.prod(x_shape) * ((x_shape[1] + 1) / 2 if self.causal else x_shape[1])

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.ndim != 3 or x.shape[2] != self.width:
            raise ValueError(f"expected an input (batch, length, {self.width}), found {x.shape}")
        rows = as_rows(x)
        qkv = self._product(rows, "qkv")
        q, k, v = self._split(qkv, x.shape)
        self._rotate(qkv, x.shape, call.positions, start=0 if call.cache is None else call.cache.length)
        if call.cache is not None:
            k, v = call.cache.extended(self.path, self._repeated(k), self._repeated(v))
        if call.positions is None:
            mixed, logsumexp = self.attend((q, k, v), call.mask, self.causal)
        else:
            mixed, logsumexp = call.positions.attend(self, (q, k, v), call.mask)
        y = self._product(mixed.reshape(len(rows), self.heads * self.each), "out")
        return y.reshape(x.shape), (rows, qkv, mixed, logsumexp, call.mask, call.positions)

    def attend(self, heads: Heads, mask: Array | None, causal: bool) -> tuple[Array, Array]:
        """Let some queries attend to some keys.

        Args:
            heads: Queries, keys and values, each (batch, positions, heads, width of a head).
            mask: (batch, keys): True for the keys that may be seen. None for all.
            causal: Let no query see a later key.

        Returns:
            The result for each query, and the logarithm of its softmax's denominator, (batch, heads, queries).
        """
        q, k, v = heads
        return attention(q, self._repeated(k), self._repeated(v), self.scale, causal, mask)

    def attend_backward(self, heads: Heads, mask: Array | None, causal: bool, result: Heads, gradients: Heads) -> None:
        """Compute the gradients of what `attend` took.

        Args:
            heads: As for `attend`.
            mask: As for `attend`.
            causal: As for `attend`.
            result: The two arrays that it returned, and the gradient of the first.
            gradients: The arrays into which the gradients of queries, keys and values are written.
        """
        (q, k, v), (dq, *shared) = heads, gradients
        k, v = self._repeated(k), self._repeated(v)
        dk, dv = shared if self.queries_a_key == 1 else empty((2, *k.shape), k.dtype, namespace(k))
        attention_backward(q, k, v, *result, (dq, dk, dv), self.scale, causal, mask)
        if self.queries_a_key > 1:
            for total, repeated in zip(shared, (dk, dv), strict=True):
                self._sum_repeats(repeated, total)

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Compute the gradients of queries, keys and values."""
        if isinstance(context, Prepared):
            return context, dy
        rows, qkv, mixed, logsumexp, mask, positions = context
        result = mixed, logsumexp, self._back(dy.reshape(len(qkv), self.width), "out").reshape(mixed.shape)
        dqkv = empty(qkv.shape, dy.dtype, namespace(dy))
        heads, gradients = self._split(qkv, dy.shape), self._split(dqkv, dy.shape)
        if positions is None:
            self.attend_backward(heads, mask, self.causal, result, gradients)
        else:
            positions.attend_backward(self, heads, mask, result, gradients)
        self._rotate(dqkv, dy.shape, positions, back=True)
        return Prepared(dqkv, rows, mixed), dy

    def backward_input(self, context: Any, dy: Array) -> Array:
        prepared, dy = Attention.prepare_backward(self, context, dy)
        return self._back(prepared.dqkv, "qkv").reshape(dy.shape)

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        (dqkv, rows, mixed), dy = Attention.prepare_backward(self, context, dy)
        mixed, dy = mixed.reshape(len(rows), self.heads * self.each), dy.reshape(len(rows), self.width)
        for name, inputs, slope in (("qkv", rows, dqkv), ("out", mixed, dy)):
            weight, bias = f"{name}.weight", f"{name}.bias"
            if weight not in notes_on(self).frozen:
                take_product(self.gradients[weight], inputs.T, slope, self.adds(weight, accumulate))
            if name in self.biased and bias not in notes_on(self).frozen:
                take_row_sum(self.gradients[bias], slope, self.adds(bias, accumulate))
            if self.adapter is not None:
                self.adapter.store_gradients(self, f"{name}.", inputs, slope, accumulate)

    def _product(self, rows: Array, name: str) -> Array:
        weight = self.values[f"{name}.weight"]
        bias = self.values[f"{name}.bias"] if name in self.biased else None
        y = linear(rows, weight, bias, "identity", empty((len(rows), weight.shape[1]), rows.dtype, namespace(rows)))
        if self.adapter is not None:
            self.adapter.add_forward(self, f"{name}.", rows, y)
        return y

    def _back(self, slope: Array, name: str) -> Array:
        """Return the gradient of what `_product` took."""
        weight = self.values[f"{name}.weight"]
        dx = matmul(slope, weight.T, out=empty((len(slope), len(weight)), slope.dtype, namespace(slope)))
        if self.adapter is not None:
            self.adapter.add_input_gradient(self, f"{name}.", slope, dx)
        return dx

    def _heads(self, qkv: Array, shape: tuple[int, ...]) -> Array:
        """Return a view of the heads of queries, keys and values: (batch, length, all heads, width of a head)."""
        return qkv.reshape(*shape[:2], self.heads + 2 * self.key_heads, self.each)

    def _split(self, qkv: Array, shape: tuple[int, ...]) -> tuple[Array, Array, Array]:
        """Return views of queries, keys and values, (batch, length, heads, width of a head)."""
        parts, values = self._heads(qkv, shape), self.heads + self.key_heads
        return parts[:, :, : self.heads], parts[:, :, self.heads : values], parts[:, :, values:]

    def _rotate(
        self, qkv: Array, shape: tuple[int, ...], positions: Positions | None, start: int = 0, back: bool = False
    ) -> None:
        """Turn queries and keys by their positions, if these are rotary. `start` is the first of a whole sequence."""
        if self.rotary is None:
            return
        turned = self._heads(qkv, shape)[:, :, : self.heads + self.key_heads]
        if positions is None:
            rotate(turned, self.rotary, back, start)
            return
        for piece, span in spans(positions.pieces):
            part = turned[:, span].copy()
            rotate(part, self.rotary, back, piece.start)
            turned[:, span] = part

    def _repeated(self, shared: Array) -> Array:
        """Return keys or values with one head for each head of the queries."""
        if shared.shape[2] == self.heads:
            return shared
        batch, length, *head = shared.shape
        repeated = empty((batch, length, self.queries_a_key, *head), shared.dtype, namespace(shared))
        repeated[...] = shared[:, :, None]
        return repeated.reshape(batch, length, self.heads, self.each)

    def _sum_repeats(self, repeated: Array, total: Array) -> None:
        """Write into `total` the gradient of what `_repeated` took."""
        total[...] = repeated[:, :, : self.key_heads]
        for start in range(self.key_heads, self.heads, self.key_heads):
            total += repeated[:, :, start : start + self.key_heads]

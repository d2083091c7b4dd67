"""Multi-head self-attention (Vaswani et al. 2017): every position takes from those that it may see."""

import math
from collections.abc import Callable, Collection
from copy import copy
from typing import Any, NamedTuple, Self

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.initialise import lecun_normal
from mpitrain.nn.layer import Call, Layer, Parameter
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.notes import notes_on
from mpitrain.nn.parts import bound_part, names_within, parameters_of_parts
from mpitrain.nn.positions import Heads, Positions, spans
from mpitrain.ops.attention import Variant, attention, attention_backward, band_of, pairs_seen
from mpitrain.ops.dropout import LEVELS, WeightDropout, drop_level, philox_key
from mpitrain.ops.rotary import Rotary, rotate

NORMS = ("q_norm", "k_norm")


class Prepared(NamedTuple):
    """What both halves of the backward need: for each part, what its own `prepare_backward` has returned."""

    parts: dict[str, tuple[Any, Array]]


class Attention(Layer):
    """Multi-head self-attention (Vaswani et al. 2017), from (batch, length, width) to the same shape.

    `qkv.weight` (width, 3 width) makes queries, keys and values, each stored head after head. `out.weight` (width,
    width) mixes the results of the heads. Both belong to `Linear` layers in `parts`. No position attends to one that
    `Call.mask` marks as padding.

    In grouped-query attention (Ainslie et al. 2023) there are fewer heads of keys and values, and query head h uses
    number h mod `key_heads` of them. `qkv.weight` is narrower then.

    For the backward it keeps its input, queries, keys, values, the heads' results, and one number for each head and
    position. That is 5 width + heads numbers a position, however long the sequence is.

    Args:
        width: Features at each position.
        heads: The number of heads. Each has width / heads features.
        causal: Let no position attend to later ones.
        rotary: The base of rotary position embeddings (10000 in their paper), a `Rotary`, or None for none.
        bias: Add the parameters `qkv.bias` and `out.bias`.
        initialise: Draws the initial weights; see `mpitrain.nn.initialise`.
        initialise_out: Draws `out.weight` instead, if given.
        key_heads: The number of heads of keys and values, a divisor of `heads`. Default: `heads`.
        head_width: The features of each head. Default: width / heads.
        out_bias: Add `out.bias`. Default: as `bias`.
        window: Let a position attend only to those that are fewer than so many positions away.
        scale: Multiplies the products of queries and keys. Default: 1 / sqrt(`head_width`).
        cap: Turn each scaled product s into cap tanh(s / cap), as Gemma 2 does.
        dropout: The probability that an attention weight becomes 0 in training. As with `Dropout`, the choice is the
            same for any ranks and microbatches.
        norm: Makes a norm from a width, such as `RMSNorm`. The parts `q_norm` and `k_norm` then normalise each head's
            queries and keys, before they are turned.
        norm_all_heads: Normalise over the features of all heads together.

    Raises:
        ValueError: If `heads` does not divide `width`, rotary heads have an odd width, or a number is out of range.
    """

    queries_a_key = 1  # heads of queries that share one head of keys and values
    _ranks = 1  # whose samples it computes

    def __init__(
        self,
        width: int,
        heads: int,
        causal: bool = False,
        rotary: float | Rotary | None = None,
        bias: bool = True,
        initialise: Callable[..., Array] = lecun_normal,
        initialise_out: Callable[..., Array] | None = None,
        key_heads: int | None = None,
        head_width: int | None = None,
        *,
        out_bias: bool | None = None,
        window: int | None = None,
        scale: float | None = None,
        cap: float | None = None,
        dropout: float = 0.0,
        norm: Callable[[int], Layer] | None = None,
        norm_all_heads: bool = False,
    ):
        if heads < 1 or (head_width is None and width % heads):
            raise ValueError(f"a width of {width} cannot be shared by {heads} heads: expected a divisor of {width}")
        each = head_width or width // heads
        _check_variant(each, rotary, window, scale, cap, dropout)
        if norm_all_heads and norm is None:
            raise ValueError("norm_all_heads is set without a norm: expected one such as norm=RMSNorm")
        if key_heads is not None and key_heads != heads:  # stored runs know a layer by its attributes
            if key_heads < 1 or heads % key_heads:
                raise ValueError(f"{key_heads} heads of keys cannot serve {heads} heads: expected a divisor of {heads}")
            self.queries_a_key = heads // key_heads
        self.width, self.heads, self.causal, self.rotary = width, heads, causal, rotary
        self.with_bias = bias
        self.each = each  # numbers of a head
        self.biased = ("qkv",) * bool(bias) + ("out",) * bool(bias if out_bias is None else out_bias)
        self.scale = 1 / math.sqrt(each) if scale is None else scale
        self.window, self.cap, self.dropout, self.norm_all_heads = window, cap, dropout, norm_all_heads
        queries, keys = heads * each, self.key_heads * each
        self.parts: dict[str, Any] = {"qkv": Linear(width, queries + 2 * keys, initialise, bias="qkv" in self.biased)}
        if norm is not None:
            self.parts |= zip(NORMS, map(norm, (queries, keys) if norm_all_heads else (each, each)), strict=True)
        self.parts["out"] = Linear(queries, width, initialise_out or initialise, bias="out" in self.biased)

    def __copy__(self) -> Self:
        twin = object.__new__(type(self))
        vars(twin).update(vars(self), parts={name: copy(part) for name, part in self.parts.items()})
        return twin

    @property
    def key_heads(self) -> int:
        """The number of heads of keys, and of values."""
        return self.heads // self.queries_a_key

    @property
    def adapter(self) -> Any:
        """The LoRA adapter that was given to both projections at once, or None; see lora.py."""
        return vars(self).get("adapter")

    @adapter.setter
    def adapter(self, adapter: Any) -> None:
        vars(self)["adapter"] = self.parts["qkv"].adapter = self.parts["out"].adapter = adapter

    def parameters(self) -> tuple[Parameter, ...]:
        every = parameters_of_parts(self.parts)
        return tuple(sorted(every, key=lambda one: "lora_" in one.name))  # stored runs have the adapters last

    def is_trainable(self) -> bool:
        return not notes_on(self).frozen or super().is_trainable()  # each backward asks, and listing takes long

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        projecting = sum(self.parts[name].flops(*shapes) for name, shapes in self._projected(x_shape).items())
        return projecting + self.attending_flops(x_shape)

    def backward_flops(
        self, x_shape: tuple[int, ...], y_shape: tuple[int, ...], frozen: Collection[str]
    ) -> tuple[float, float]:
        (qkv_input, qkv_weights), (out_input, out_weights) = (
            self.parts[name].backward_flops(*shapes, names_within(frozen, f"{name}."))
            for name, shapes in self._projected(x_shape).items()
        )
        return qkv_input + 2 * self.attending_flops(x_shape) + out_input, qkv_weights + out_weights

    def communicates(self, call: Call) -> bool:
        return call.positions is not None

    def attending_flops(self, x_shape: tuple[int, ...]) -> float:
        """Return the operations of a forward between the two projections, for an input of the shape `x_shape`."""
        batch, length, _ = x_shape
        pairs = pairs_seen(length, length, band_of(length, length, self.causal, Variant(self.window)))
        return 4.0 * self._ranks * batch * self.heads * self.each * pairs

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.ndim != 3 or x.shape[2] != self.width:
            raise ValueError(f"expected an input (batch, length, {self.width}), found {x.shape}")
        contexts, mask = {}, call.mask
        qkv, contexts["qkv"] = bound_part(self, "qkv").forward(x, call)
        q, k, v = self._split(qkv)
        for name, heads in self._normalised(qkv):
            y, contexts[name] = bound_part(self, name).forward(self._norm_rows(heads), call)
            heads[...] = y.reshape(heads.shape)
        self._rotate(qkv, call.positions, start=0 if call.cache is None else call.cache.length)
        variant = Variant(self.window, self.cap, self._weight_dropout(qkv, call))
        if call.cache is not None:
            k, v = call.cache.extended(self.path, self._repeated(k), self._repeated(v), self.window)
            mask = None if mask is None else mask[:, -k.shape[1] :]
        if call.positions is None:
            mixed, logsumexp = self.attend((q, k, v), mask, self.causal, variant)
        else:
            mixed, logsumexp = call.positions.attend(self, (q, k, v), mask, variant)
        y, contexts["out"] = bound_part(self, "out").forward(mixed.reshape(*q.shape[:2], self.heads * self.each), call)
        return y, (contexts, qkv, mixed, logsumexp, mask, variant, call.positions)

    def attend(self, heads: Heads, mask: Array | None, causal: bool, variant: Variant) -> tuple[Array, Array]:
        """Let some queries attend to some keys.

        Args:
            heads: Queries, keys and values, each (batch, positions, heads, width of a head).
            mask: (batch, keys): True for the keys that may be seen. None for all.
            causal: Let no query see a later key.
            variant: The window, the cap, the dropout, and where these queries and keys stand.

        Returns:
            The result for each query, and the logarithm of its softmax's denominator, (batch, heads, queries).
        """
        q, k, v = heads
        return attention(q, self._repeated(k), self._repeated(v), self.scale, causal, mask, variant)

    def attend_backward(
        self, heads: Heads, mask: Array | None, causal: bool, variant: Variant, result: Heads, gradients: Heads
    ) -> None:
        """Compute the gradients of what `attend` took.

        Args:
            heads: As for `attend`.
            mask: As for `attend`.
            causal: As for `attend`.
            variant: As for `attend`.
            result: The two arrays that it returned, and the gradient of the first.
            gradients: The arrays into which the gradients of queries, keys and values are written.
        """
        (q, k, v), (dq, *shared) = heads, gradients
        k, v = self._repeated(k), self._repeated(v)
        dk, dv = shared if self.queries_a_key == 1 else empty((2, *k.shape), k.dtype, namespace(k))
        attention_backward(q, k, v, *result, (dq, dk, dv), self.scale, causal, mask, variant)
        if self.queries_a_key > 1:
            for total, repeated in zip(shared, (dk, dv), strict=True):
                self._sum_repeats(repeated, total)

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Go back as far as the gradients of queries, keys and values."""
        if isinstance(context, Prepared):
            return context, dy
        contexts, qkv, mixed, logsumexp, mask, variant, positions = context
        prepared = {}

        def back_through(name: str, gradient: Array) -> Array:
            part = bound_part(self, name)
            prepared[name] = part.prepare_backward(contexts[name], gradient)
            return part.backward_input(*prepared[name])

        result = mixed, logsumexp, back_through("out", dy).reshape(mixed.shape)
        dqkv = empty(qkv.shape, dy.dtype, namespace(dy))
        if positions is None:
            self.attend_backward(self._split(qkv), mask, self.causal, variant, result, self._split(dqkv))
        else:
            positions.attend_backward(self, self._split(qkv), mask, variant, result, self._split(dqkv))
        self._rotate(dqkv, positions, back=True)
        for name, heads in self._normalised(dqkv):
            heads[...] = back_through(name, self._norm_rows(heads)).reshape(heads.shape)
        prepared["qkv"] = bound_part(self, "qkv").prepare_backward(contexts["qkv"], dqkv)
        return Prepared(prepared), dy

    def backward_input(self, context: Any, dy: Array) -> Array:
        prepared, _ = Attention.prepare_backward(self, context, dy)
        return bound_part(self, "qkv").backward_input(*prepared.parts["qkv"])

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        prepared, _ = Attention.prepare_backward(self, context, dy)
        for name in self.parts:
            own, gradient = prepared.parts[name]
            bound_part(self, name).backward_weights(own, gradient, accumulate)

    def _projected(self, x_shape: tuple[int, ...]) -> dict[str, tuple[tuple[int, ...], tuple[int, ...]]]:
        """Return the shapes of the input and the result of both projections."""
        qkv, mixed = ((*x_shape[:2], width) for width in (self.parts["qkv"].outputs, self.parts["out"].inputs))
        return {"qkv": (x_shape, qkv), "out": (mixed, x_shape)}

    def _head_numbers(self, xp: Any) -> Array:
        """Return the number that each head of the queries has in the whole layer."""
        return xp.arange(self.heads, dtype=np.int64)

    def _weight_dropout(self, qkv: Array, call: Call) -> WeightDropout | None:
        if not (call.training and drop_level(self.dropout)):
            return None
        xp, key = namespace(qkv), philox_key(call.seed, self.path)
        samples = xp.asarray(np.arange(len(qkv)) if call.samples is None else call.samples, np.int64)
        return WeightDropout(drop_level(self.dropout), key, call.step, samples, self._head_numbers(xp))

    def _normalised(self, qkv: Array) -> list[tuple[str, Array]]:
        """Return the name of each norm with a view of its heads."""
        return list(zip(NORMS, self._split(qkv), strict=False)) if NORMS[0] in self.parts else []

    def _norm_rows(self, heads: Array) -> Array:
        """Return a contiguous copy of queries or keys, whose last axis has what is normalised together."""
        rows = empty(heads.shape, heads.dtype, namespace(heads))
        rows[...] = heads
        return rows.reshape(*heads.shape[:2], heads.shape[2] * self.each) if self.norm_all_heads else rows

    def _heads(self, qkv: Array) -> Array:
        """Return a view of the heads of queries, keys and values: (batch, length, all heads, width of a head)."""
        return qkv.reshape(*qkv.shape[:2], self.heads + 2 * self.key_heads, self.each)

    def _split(self, qkv: Array) -> tuple[Array, Array, Array]:
        """Return views of queries, keys and values, (batch, length, heads, width of a head)."""
        parts, values = self._heads(qkv), self.heads + self.key_heads
        return parts[:, :, : self.heads], parts[:, :, self.heads : values], parts[:, :, values:]

    def _rotate(self, qkv: Array, positions: Positions | None, start: int = 0, back: bool = False) -> None:
        """Turn queries and keys by their positions, if these are rotary. `start` is the first of a whole sequence."""
        if self.rotary is None:
            return
        turned = self._heads(qkv)[:, :, : self.heads + self.key_heads]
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


def _check_variant(
    each: int, rotary: float | Rotary | None, window: int | None, scale: float | None, cap: float | None, dropout: float
) -> None:
    if rotary is not None and each % 2:
        raise ValueError(f"rotary positions need heads of even width, found {each}")
    if isinstance(rotary, Rotary) and (count := len(rotary.frequencies)) > each // 2:
        raise ValueError(f"{count} rotary frequencies for heads of width {each}: expected at most {each // 2}")
    if window is not None and not (isinstance(window, int | np.integer) and window >= 1):
        raise ValueError(f"window = {window}: expected a whole number of at least 1, or None")
    for name, number in (("scale", scale), ("cap", cap)):
        if number is not None and not 0 < number < math.inf:
            raise ValueError(f"{name} = {number}: expected a finite number above 0, or None")
    if not 0 <= dropout < 1 or drop_level(dropout) == LEVELS:
        raise ValueError(f"dropout = {dropout}: expected a probability of at least 0 and below 1")

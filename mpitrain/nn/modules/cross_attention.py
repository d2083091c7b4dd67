"""Cross-attention (Vaswani et al. 2017, section 3.2.3): the positions of one sequence take from those of another."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.initialise import lecun_normal
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.attention import attended
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.modules.module import Module
from mpitrain.ops.attention import attention, attention_backward
from mpitrain.ops.tape.refusals import refusal


class CrossAttention(Module):
    """Multi-head attention of a sequence to a memory of any length, such as the result of an encoder.

        y = self.cross(x, memory, mask=memory_mask)

    It takes x (batch, length, width) and the memory (batch, memory length, memory width) to the shape of x. `mask` is
    (batch, memory length): True at the memory's real positions, or None if all are real. If the batch has a padding
    mask, `mask` must be given, since that one may belong to either sequence. The heads give 0 for a memory that is all
    padding.

    Its layers are `query`, `key_value` (keys, then values, each head after head) and `out`. Its memory grows with the
    sum of the two lengths, not with their product.

    Args:
        width: Features at each position of x.
        heads: The number of heads. Each has width / heads features.
        memory_width: Features at each position of the memory. Default: `width`.
        bias: Give the three layers a bias.
        initialise: Draws the initial weights; see `mpitrain.nn.initialise`.

    Raises:
        ValueError: If `heads` does not divide `width`.
    """

    _fixed_arguments = ("width", "heads", "memory_width")
    static = True

    def __init__(
        self,
        width: int,
        heads: int,
        memory_width: int | None = None,
        bias: bool = True,
        initialise: Callable[..., Array] = lecun_normal,
    ):
        if heads < 1 or width % heads:
            raise ValueError(f"a width of {width} cannot be shared by {heads} heads: expected a divisor of {width}")
        self.width, self.heads = width, heads
        self.memory_width = width if memory_width is None else memory_width
        self.query = Linear(width, width, initialise, bias=bias)
        self.key_value = Linear(self.memory_width, 2 * width, initialise, bias=bias)
        self.attend = Attend(heads)
        self.out = Linear(width, width, initialise, bias=bias)

    def __call__(self, x: Array, memory: Array, mask: Any = ...) -> Array:  # type: ignore[override]
        """Return what each position of `x` takes from the positions of `memory` that `mask` marks as real."""
        if x.shape[2:] != (self.width,) or memory.shape[2:] != (self.memory_width,) or len(x) != len(memory):
            raise refusal(
                f"CrossAttention: found {x.shape} and a memory of {memory.shape}, expected (batch, length, "
                f"{self.width}) and (batch, memory length, {self.memory_width})"
            )
        if mask is ... and self.mask is not None:
            raise refusal(
                "CrossAttention: the batch is padded, expected the memory's mask: give mask=self.mask if that is the "
                "batch's, or mask=None if the memory has no padding"
            )
        mask = None if mask is ... else mask
        if mask is not None and (mask.shape != memory.shape[:2] or mask.dtype != bool):
            raise refusal(
                f"CrossAttention: found a mask of {mask.shape} {mask.dtype}, expected the memory's: "
                f"{memory.shape[:2]} bool, True at real positions"
            )
        return self.out(self.attend(self.query(x), self.key_value(memory), mask=mask))

    def _declare(self) -> Declaration:
        return Declaration(finish_torch=_join_projections)


def _join_projections(entries: dict[str, np.ndarray]) -> None:
    """Replace the entries of a `CrossAttention` by those of a `torch.nn.MultiheadAttention`."""
    for kind in ("weight", "bias"):
        if f"query.{kind}" not in entries:
            continue
        query, both, out = (entries.pop(f"{name}.{kind}") for name in ("query", "key_value", "out"))
        if query.shape[1:] == both.shape[1:]:
            entries[f"in_proj_{kind}"] = np.concatenate([query, both])
        else:
            entries["q_proj_weight"] = query
            entries["k_proj_weight"], entries["v_proj_weight"] = np.split(both, 2)
        entries[f"out_proj.{kind}"] = out


class Attend(Layer):
    """Attention without projections. It takes queries, and keys beside values: (batch, keys, 2 width)."""

    def __init__(self, heads: int):
        self.heads = heads

    def flops(self, x_shape: Any, y_shape: tuple[int, ...]) -> float:
        _, (_, keys, _) = x_shape
        return float(4 * math.prod(y_shape) * keys)

    def forward(self, x: Any, call: Call) -> tuple[Array, Any]:
        q, k, v = self._split(*x)
        y, logsumexp = attention(q, k, v, q.shape[3] ** -0.5, mask=call.mask)
        return y.reshape(x[0].shape), (x, y, logsumexp, call.mask)

    def backward_input(self, context: Any, dy: Array) -> Any:
        x, y, logsumexp, mask = context
        dx = tuple(empty(part.shape, part.dtype, namespace(part)) for part in x)
        gradients, scale = self._split(*dx), y.shape[3] ** -0.5
        attention_backward(*self._split(*x), y, logsumexp, dy.reshape(y.shape), gradients, scale, mask=mask)
        return dx

    def _split(self, queries: Array, keys_values: Array) -> tuple[Array, Array, Array]:
        """Return views of queries, keys and values: (batch, positions, heads, width of a head)."""
        head = (self.heads, queries.shape[2] // self.heads)
        both = keys_values.reshape(*keys_values.shape[:2], 2, *head)
        return queries.reshape(*queries.shape[:2], *head), both[:, :, 0], both[:, :, 1]

    def _declare(self) -> Declaration:
        return Declaration(self._define)

    def _define(self, x: Any, scope: Scope) -> Any:
        q, k, v = self._split(*x)
        return attended(q, k, v, q.shape[3] ** -0.5)

"""Dropout: in training each number is left out with a probability, so that no other can rely on it."""

import math
from contextlib import suppress
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.positions import spans
from mpitrain.ops.dropout import BLOCK, LEVELS, drop_level, dropout, dropout_backward, philox_key


class Dropout(Layer):
    """Dropout (Srivastava et al. 2014): in training, set random elements to 0 and divide the others by 1 - p.

    It takes any shape (batch, ...), and does nothing outside training. The choice depends only on the call's seed, step
    and samples, and on the layer's path (see ops/dropout.py). So it is the same for any number of ranks, any
    microbatches and any recomputation. If the call names no samples, the rows count as samples 0, 1, and so on. For the
    backward it keeps one bit for each element.

    Args:
        p: The probability that an element becomes 0.

    Raises:
        ValueError: Unless `p` is at least 0 and below 1.
    """

    _draws_by_path = True

    def __init__(self, p: float = 0.1):
        self.p, self.level = p, _level_of(p)

    def _set_argument(self, name: str, value: Any) -> None:
        if name == "p":
            may_be_any = () if type(self).forward is Dropout.forward else (TypeError, ValueError)  # in a subclass
            with suppress(*may_be_any):
                self.level = _level_of(value)
        super()._set_argument(name, value)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if not call.training or not self.level:
            return x, None
        samples = np.arange(len(x)) if call.samples is None else call.samples
        y, key = empty(x.shape, x.dtype, namespace(x)), philox_key(call.seed, self.path)
        if call.positions is None:
            return y, dropout(x, self.level, key, samples, call.step, y)
        if call.positions.origins is not None:
            return y, dropout(x, self.level, key, samples, call.step, y, origins=call.positions.origins)
        kept = []
        for number, (piece, span) in enumerate(spans(call.positions.pieces)):
            first, lead = divmod(piece.start * math.prod(x.shape[2:]), BLOCK)
            rows = _led(x[:, span], lead)
            out = empty(rows.shape, x.dtype, namespace(x))
            own = samples[call.positions.samples_of(number)]
            kept.append((span, lead, dropout(rows, self.level, key, own, call.step, out, first)))
            y[:, span] = out[:, lead:].reshape(y[:, span].shape)
        return y, kept

    def backward_input(self, context: Any, dy: Array) -> Array:
        if context is None:
            return dy
        dx = empty(dy.shape, dy.dtype, namespace(dy))
        if not isinstance(context, list):
            dropout_backward(context, dy, self.level, dx)
            return dx
        for span, lead, kept in context:
            rows = _led(dy[:, span], lead)
            out = empty(rows.shape, dy.dtype, namespace(dy))
            dropout_backward(kept, rows, self.level, out)
            dx[:, span] = out[:, lead:].reshape(dx[:, span].shape)
        return dx

    def _declare(self) -> Declaration:
        return Declaration(
            self._define, is_differentiable=True, mixes="nothing", counts_positions=True, packs=True, drops=bool(self.p)
        )

    def _define(self, x: Any, scope: Scope) -> Any:
        """Multiply by the layer's mask: what it makes of ones, which have no gradient."""
        return x * scope.run(self, np.ones_like(x)) if scope.call.training else x


def _level_of(p: float) -> int:
    """Return the level of a probability, or raise `ValueError`."""
    if not 0 <= p < 1 or drop_level(p) == LEVELS:
        raise ValueError(f"p = {p}: expected a probability of at least 0 and below 1")
    return drop_level(p)


def _led(piece: Array, lead: int) -> Array:
    """Return a piece of each sequence as one row, behind `lead` zeros: random numbers come in whole blocks."""
    width = math.prod(piece.shape[1:])
    rows = empty((len(piece), lead + width), piece.dtype, namespace(piece))
    rows[:, :lead] = 0
    rows[:, lead:] = piece.reshape(len(piece), width)
    return rows

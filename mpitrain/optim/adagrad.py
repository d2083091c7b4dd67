"""Adagrad: each element slows down with the size of its own gradients so far.

    slope  = scale * gradient + weight_decay * value
    total += slope^2
    value -= lr * slope / (sqrt(total) + eps)

Duchi, Hazan and Singer 2011, section 5.1 (the diagonal matrix); PyTorch computes the same.
"""

from collections.abc import Sequence

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.ops import flat
from mpitrain.ops.flat import Spans
from mpitrain.optim.optimiser import Optimiser, check_not_negative


class Adagrad(Optimiser):
    """It keeps one vector, the total of the squared gradients. Weight decay is part of the gradient (L2)."""

    def __init__(
        self,
        values: Array,
        eps: float = 1e-10,
        weight_decay: float = 0.0,
        initial: float = 0.0,
        weights: Sequence[slice] | None = None,
    ):
        check_not_negative(eps=eps, weight_decay=weight_decay, initial=initial)
        self.total = namespace(values).zeros_like(values)
        self.total += initial
        super().__init__(values, total=self.total)
        self.eps, self.weight_decay = eps, weight_decay
        self.decayed = Spans(weights, len(values))

    def step(self, gradients: Array, lr: float, scale: float | Array = 1.0, copy: Array | None = None) -> None:
        flat.check_vectors(self.values, gradients, copy)
        if namespace(self.values) is not np:
            vectors, numbers = (self.values, gradients, (self.total,), copy), (lr, self.eps, self.weight_decay)
            flat.launch_step("adagrad", *vectors, self.decayed, numbers, scale)
            return
        if step := flat.compiled_step(self.values, gradients, scale, copy, self.total):
            for part, decays in self.decayed.cover():
                step.run("adagrad", part, (self.weight_decay if decays else 0, lr, self.eps))
            return
        rate, floor, decay = flat.scalars(self.values.dtype, lr, self.eps, self.weight_decay)
        for tile, value, slope, (out, move) in flat.walk(self.values, gradients, scale, copy):
            total = self.total[tile]
            if self.weight_decay:
                slope = flat.add_decay(slope, value, decay, self.decayed, tile, out, move)
            np.multiply(slope, slope, out=move)
            np.add(total, move, out=total)
            np.sqrt(total, out=move)
            np.add(move, floor, out=move)
            np.divide(slope, move, out=move)
            np.multiply(move, rate, out=move)
            np.subtract(value, move, out=value)

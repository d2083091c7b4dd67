"""Longer steps for a gossip whose optimiser normalises them.

Such an optimiser divides by the noise of one rank's small batch. That noise cancels in the mean over k ranks, so the
mean step is up to sqrt(k) times too short. But a gradient that is steady, or that swings to and fro because the rate is
high, must get no longer step. So k is large only if successive gradients have little in common:

    signal = running mean of |cos(gradient, previous gradient)|;   k = min(1 / signal, ranks, 8)

Most optimisers get sqrt(k) times the rate. Adam divides each element by a moment of its own. It gets that of a running
mean of the rank's gradients, which is as noisy as a mean over k ranks. The first moment stays that of the gradients:

    smoothed += (gradient - smoothed) * 2 / (k + 1);   square = beta2 * square + (1 - beta2) * smoothed^2

Wang, Zhang, Wu and Johansson (From promise to practice, ICLR 2025) instead accumulate several gradients for Adam.
"""

import math
from collections.abc import Callable

from mpitrain.base.array import Array, namespace
from mpitrain.ops.flat import add_scaled

MOST_RANKS = 8
"""The most ranks for whose mean the steps are lengthened. With more, their models come too far apart."""


class LongerSteps:
    """The state and the formulas of the longer steps of one of so many `ranks`, whose vectors are `like` this one.

    Attributes:
        smoothed: The running mean of the gradients, if the optimiser `is_adam`; else None.
        previous: The direction of the last gradient.
        kept: The attribute for each of its entries in a checkpoint.
    """

    def __init__(self, like: Array, ranks: int, is_adam: bool):
        self._ranks = ranks
        self.previous = namespace(like).zeros_like(like)
        self.signal = 1.0
        self.smoothed = namespace(like).zeros_like(like) if is_adam else None
        self.kept = {name: name for name in ("previous", "signal", "smoothed") if getattr(self, name) is not None}

    @property
    def _ranks_in_mean(self) -> float:
        """The number of ranks over which the noise of this step counts as cancelled: k."""
        return min(1 / max(self.signal, 1 / MOST_RANKS), self._ranks)

    @property
    def newest_share(self) -> float:
        """The share of this step's gradient in `smoothed`."""
        return 2 / (1 + self._ranks_in_mean)

    def rate(self, lr: float) -> float:
        """Return the learning rate of this step for an optimiser other than Adam."""
        return lr * math.sqrt(self._ranks_in_mean)

    def decay(self, weight_decay: float) -> float:
        """Return the decoupled weight decay that is as strong at that rate as `weight_decay` was."""
        return weight_decay / math.sqrt(self._ranks_in_mean)

    @staticmethod
    def missed(beta: float) -> float:
        """Return the factor of (gradient - smoothed) that Adam's first moment misses in a step down `smoothed`."""
        return 1 / beta - 1

    def compare(self, gradients: Array, norm: float) -> None:
        """Subtract the direction of gradients with this `norm` from the previous one. `measure_signal` must follow."""
        if norm:
            add_scaled(self.previous, -1 / norm, gradients)

    def measure_signal(self, gradients: Array, norm: float, norm_of: Callable[[Array], float]) -> None:
        """Take the cosine from the difference that `compare` has left, and keep the new direction."""
        if norm:
            cosine = 1 - norm_of(self.previous) ** 2 / 2
            self.signal += (min(1.0, abs(cosine)) - self.signal) / 5
            add_scaled(self.previous, 1 / norm, gradients, 0.0)

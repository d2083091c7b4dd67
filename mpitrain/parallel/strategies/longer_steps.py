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
from functools import partial

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.ops.flat import POSTPONED, add_scaled
from mpitrain.ops.norm import sum_of_squares

MOST_RANKS = 8
"""The most ranks for whose mean the steps are lengthened. With more, their models come too far apart."""


class LongerSteps:
    """The state and the formulas of the longer steps of one of so many `ranks`, whose vectors are `like` this one.

    Attributes:
        smoothed: The running mean of the gradients, if the optimiser `is_adam`; else None.
        previous: The direction of the last gradient.
        squares: Where a graph leaves the squared distance of the last two directions, so that the host need not wait.
        kept: The attribute for each of its entries in a checkpoint.
    """

    def __init__(self, like: Array, ranks: int, is_adam: bool):
        self._ranks = ranks
        self.previous = namespace(like).zeros_like(like)
        self._signal = 1.0
        self.squares = namespace(like).zeros(1, np.float64)
        self._is_unread = False
        self.smoothed = namespace(like).zeros_like(like) if is_adam else None
        self.kept = {name: name for name in ("previous", "signal", "smoothed") if getattr(self, name) is not None}

    @property
    def signal(self) -> float:
        """The running mean of the cosines. If the last one is still on a device, this waits for it."""
        if self._is_unread:
            self.take_squares(float(self.squares[0]))
        return self._signal

    @signal.setter
    def signal(self, signal: float) -> None:
        self._signal = signal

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
        if not norm:
            return
        if (postponed := POSTPONED.get()) is None:
            self._take_distance(norm_of(self.previous))
        else:
            postponed.add(partial(self._write_squares))
            self._is_unread = True
        add_scaled(self.previous, 1 / norm, gradients, 0.0)

    def take_squares(self, squares: float) -> None:
        """Take the number that the host has read from `squares`, unless the signal has it already."""
        if self._is_unread:
            self._is_unread = False
            self._take_distance(math.sqrt(squares))

    def _write_squares(self, *_: Array) -> None:
        self.squares[...] = sum_of_squares(self.previous)

    def _take_distance(self, distance: float) -> None:
        cosine = 1 - distance**2 / 2
        self.signal += (min(1.0, abs(cosine)) - self.signal) / 5

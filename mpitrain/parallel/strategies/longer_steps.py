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
from collections.abc import Collection
from typing import Any

from mpitrain.base.array import Array, namespace
from mpitrain.ops.flat import add_scaled
from mpitrain.parallel.strategies.corrections import CorrectingGossip

MOST_RANKS = 8
"""The most ranks for whose mean the steps are lengthened. With more, their models come too far apart."""


class LongerSteps(CorrectingGossip):
    """The base class of a gossip that lengthens its optimiser's steps.

    Attributes:
        lengthens: Whether this optimiser gets longer steps.
        smoothed: The running mean of the gradients, if the optimiser is Adam; else None.
    """

    lengthens = False
    smoothed: Array | None = None
    signal = 1.0
    longer = True  # a mark in checkpoints, with any optimiser and ranks: a stored run without it has the earlier rule
    sums_of_both: Any = None  # as `running_sums`, of the messages of `mix_both`

    def lengthen_steps(self) -> None:
        """Make the state that longer steps of this optimiser need, if it needs any."""
        self.kept += ("longer",)
        if self.world.size == 1 or not self.update.normalises:
            return
        self.lengthens, self.previous = True, self.zeros()
        self.kept += ("previous", "signal")
        if self.update.is_adam:
            self.smoothed = self.zeros()
            self.kept += ("smoothed",)
        self._both = namespace(self.masters).empty(2 * len(self.masters), self.masters.dtype)
        self.sums_of_both = self.keep_running_sums(self._both)

    def _take_rule_of(self, saved: Collection[str]) -> None:
        if "was_negative" in saved and "longer" not in saved:  # a run of `gossip` up to format 17
            self.lengthens, self.smoothed = False, None
            self.kept = tuple(name for name in self.kept if name not in ("longer", "smoothed", "previous", "signal"))

    @property
    def _ranks_in_mean(self) -> float:
        """Over how many ranks the noise of this step counts as cancelled: k."""
        return min(1 / max(self.signal, 1 / MOST_RANKS), self.world.size)

    @property
    def newest_share(self) -> float:
        """The share of this step's gradient in `smoothed`."""
        return 2 / (1 + self._ranks_in_mean)

    @property
    def factor(self) -> float:
        """How many times as high the rate of this step is, unless the optimiser is Adam."""
        return math.sqrt(self._ranks_in_mean)

    def _apply(self, lr: float) -> bool:
        if not self.lengthens:
            return super()._apply(lr)
        if self.smoothed is None:
            moved = self.update.apply_longer(self.gradients, self.factor, lr)
        else:
            moved = self.update.apply_smoothed(self.gradients, self.smoothed, self.newest_share, lr)
        if moved:
            self.measure_signal()
        return moved

    def measure_signal(self) -> None:
        """Compare the direction of the gradients with the `previous` one. Collective for the ranks of a replica."""
        if norm := self.update.norm_of(self.gradients):
            add_scaled(self.previous, -1 / norm, self.gradients)
            cosine = 1 - self.update.norm_of(self.previous) ** 2 / 2
            self.signal += (min(1.0, abs(cosine)) - self.signal) / 5
            add_scaled(self.previous, 1 / norm, self.gradients, 0.0)

    def mix_both(self, round: int, gain: float) -> None:
        """Do `mix_models` and `mix_gradients` with one message of twice the length. Collective."""
        count = len(self.masters)
        self._both[:count], self._both[count:] = self.masters, self.gradient_sum
        self.world.gossip(self._both, round, algorithm=self.graph)
        self.masters[...] = self._both[:count]
        self.gradient_sum -= self._both[count:]
        add_scaled(self.offset, -gain, self.gradient_sum)
        self.gradient_sum[...] = 0

"""The corrections that keep gossiping models together on unequal data. Each has its own state and formula.

Where ranks have different data, each one's gradient pulls it away from the others, and the mixing pulls it back. The
pulls of a mixing add up to 0 over the ranks. So a correction that is made of them never moves the mean of all models.

They work on flat vectors, and know neither the trainer nor PyTorch: gossip.py and torch/loop/corrections.py call them.
`kept` gives the attribute for each of their entries in a checkpoint.
"""

import math
from collections.abc import Callable
from functools import lru_cache, partial
from typing import ClassVar

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.collectives import base
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import catalogued
from mpitrain.ops.flat import add_scaled
from mpitrain.parallel.strategies.mixing import Mixing, running_sums_of
from mpitrain.world import World

FORGET = 0.002
"""The share of a correction that each message drops. Else rounding errors in its sum over the ranks would pile up."""

MOST_HALVINGS = 12


class Drift:
    """A vector that is added to the model in each step, and grows until the rank's step equals its neighbours'.

        x += drift;   ...;   pull = mix(x) - x;   drift += gain * pull

    It costs no bytes. It is the correction of exact diffusion (d2.py) with a smaller gain, which is stable on directed
    and changing graphs, too.
    """

    kept: ClassVar = {"drift": "vector", "last_lr": "last_lr"}

    def __init__(self, like: Array, gain: float):
        self.vector = namespace(like).zeros_like(like)
        self.gain = gain
        self.last_lr = 0.0
        self._keep = 1.0  # the share that this step keeps

    def add_to(self, model: Array, lr: float) -> None:
        """Move the model by the drift, in a step with the rate `lr`."""
        # The drift shrinks with the rate, but never grows with it: a restart from a tiny rate would blow up its errors.
        self._keep = (1 - FORGET) * (lr / self.last_lr if 0 <= lr < self.last_lr else 1.0)
        self.last_lr = lr
        add_scaled(model, self._keep, self.vector)

    def before_mixing(self, model: Array) -> None:
        """Subtract the model as it is sent, so that `after_mixing` leaves the pull without a copy of the model."""
        add_scaled(self.vector, -self.gain, model, self._keep)

    def after_mixing(self, model: Array) -> None:
        """Add the mixed model."""
        add_scaled(self.vector, self.gain, model)

    def without_mixing(self) -> None:
        """End a step whose message has not carried the model."""
        self.vector *= self._keep


class Offset:
    """A vector that is added to the gradient, and grows until the rank's gradient equals its neighbours'.

        gradient += offset;   sum += gradient;   ...;   offset += gain * (mix(sum) - sum);   sum = 0

    That is the correction of gradient tracking (tracking.py). The `mixing` of the model gives the graph.
    """

    kept: ClassVar = {"offset": "vector", "gradient_sum": "gradient_sum"}

    def __init__(self, like: Array, world: World, mixing: Mixing):
        self.vector = namespace(like).zeros_like(like)
        self.gradient_sum = namespace(like).zeros_like(like)
        self._world = world
        self._mixing = mixing
        running_sums_of(world, self.gradient_sum)

    def add_to(self, gradients: Array, scale: float) -> None:
        """Correct gradients that are `scale` times too large."""
        with np.errstate(over="ignore", invalid="ignore"):  # the update skips such a step
            add_scaled(gradients, scale, self.vector)

    def count(self, gradients: Array, scale: float) -> None:
        """Add the corrected gradients of a step to their sum."""
        add_scaled(self.gradient_sum, 1 / scale, gradients)

    def mix(self, round: int, gain: float) -> None:
        """Mix the sum by a round of the graph, and learn from its change. Collective."""
        if self._mixing.has_rounds:
            add_scaled(self.vector, -gain, self.gradient_sum)
            self._world.gossip(self.gradient_sum, round, algorithm=self._mixing.graph)
            add_scaled(self.vector, gain, self.gradient_sum)
        self.gradient_sum[...] = 0

    def learn_from(self, mixed: Array, gain: float) -> None:
        """Learn from the `mixed` sum, which another message has carried."""
        self.gradient_sum -= mixed
        add_scaled(self.vector, -gain, self.gradient_sum)
        self.gradient_sum[...] = 0


class StepLimit:
    """Shortens a step of SGD until `lr * |gradient| ** 2 <= limit * loss`, as in Polyak's step size.

    A rate that suits the mean gradient can be far too large for one rank's, whose loss curves more steeply. On a
    parabola whose minimum is 0, a `limit` of 2 stops at that minimum. A loss that has been negative has no such
    minimum, and no limit.

        Loizou, Vaswani, Laradji and Lacoste-Julien, Stochastic Polyak step-size for SGD, AISTATS 2021

    Attributes:
        limit: 0 for none.
        loss: The loss that has this step's gradients.
    """

    kept: ClassVar = {"was_negative": "was_negative"}

    def __init__(self, limit: float):
        self.limit = limit
        self.loss = 0.0
        self.was_negative = False

    def share(self, promised: float, weight: float) -> float:
        """Return the factor for gradients whose step would lower `weight` times the loss by so much, to first order."""
        self.was_negative = self.was_negative or self.loss < 0
        most = self.limit * self.loss * weight
        return most / promised if 0 < most < promised and not self.was_negative else 1.0


@lru_cache(maxsize=64)
def stable_gain(graph: Algorithm, size: int) -> float:
    """Return the drift's gain for a graph. For a custom one, halve it until 1.5 times as much would be stable."""
    from mpitrain.analysis.consensus import is_stable, mixes_of, rounds_of

    gain = 1 / max(4, math.ceil(math.log2(size)))
    if catalogued(graph):  # base takes up to twice as many rounds to the mean, and the drift must be as much slower
        return min(gain, 1 / max(1, rounds_of(graph, size))) if graph.steps is base.gossip.steps else gain
    mixes = mixes_of(graph, size)
    for _ in range(MOST_HALVINGS):
        if is_stable(mixes, size, partial(_step_without_gradients, 1.5 * gain)):
            break
        gain /= 2
    return gain


def _step_without_gradients(gain: float, mix: Callable[..., Array], models: Array, drifts: Array) -> None:
    """Change one number of all ranks' `models` and `drifts`, as a step does."""
    drifts *= 1 - FORGET
    sent = models + drifts
    models[...] = mix(sent)
    drifts += gain * (models - sent)

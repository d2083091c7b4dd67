"""The strategy `gossip`: one message a step, and corrections that keep the models together on unequal data.

    x = optimiser(x + drift, gradient + offset)
    pull = mix(x) - x;   x += pull;   drift += gain * pull                  gain = 1 / log2(ranks), at most 1/4

`drift` grows until a rank's corrected step equals that of its neighbours. It costs no bytes, and is all that SGD needs.
Clipping, and other optimisers such as Adam, normalise each rank's gradient, and the mean of such steps points elsewhere
than the step of the mean gradient. So with them about every eighth message carries gradients:

    s = mean of (gradient + offset) over these steps;   offset += (mix(s) - s) / 2

With SGD they take the model's place. Other optimisers take longer steps (longer_steps.py), after which each missed
mixing would cost accuracy. So with them that message has both.

A rate that suits the mean gradient can be far too large for one rank's, whose loss curves more steeply. So SGD gets a
gradient that is shortened until `lr * |gradient| ** 2 <= limit * loss`, as in Polyak's step size. On a parabola whose
minimum is 0, a `limit` of 2 stops at that minimum. A loss that has been negative has no such minimum, and no limit.

Nothing overlaps the message. A gradient at a model that lacks the last mixing costs several points at a large rate.

`drift` is the correction of exact diffusion with a smaller gain, which is stable on directed and changing graphs, too.
`offset` is that of gradient tracking, taken once in several steps. See d2.py and tracking.py.

    Loizou, Vaswani, Laradji and Lacoste-Julien, Stochastic Polyak step-size for SGD, AISTATS 2021
"""

import itertools
import math
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.collectives import base
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import catalogued
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import add_scaled
from mpitrain.parallel.strategies.longer_steps import LongerSteps
from mpitrain.parallel.update import Update
from mpitrain.world import World

WINDOW = 8
"""One in so many messages carries gradients, if any does."""
FORGET = 0.002
"""The share of a correction that each message drops. Else rounding errors in its sum over the ranks would pile up."""
MOST_HALVINGS = 12


class CorrectedGossip(LongerSteps):
    """Gossip with one partner a step, in which each rank corrects the drift that its own data cause.

    A step of SGD promises, to first order, at most `limit` times the rank's loss. 0 switches that off.
    """

    name = "gossip"
    kept: tuple[str, ...] = ("drift", "last_lr", "was_negative")
    heard_sums: Array | None = None  # of batch norm; see training/trainer/gossiped_statistics.py
    _mixes_statistics = True
    _more_vectors = 3

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        graph: str = "one_peer_exponential",
        average: int = 0,
        limit: float = 3.0,
        **options: Any,
    ):
        super().__init__(world, layout, updating, graph, average, **options)
        self.gain = stable_gain(self.graph, world.size)
        if self.running_sums is not None:  # pulls that come late would make it unstable
            self.gain *= (1 - self.running_sums.lost_share) ** 2
        self.drift, self.last_lr = self.zeros(), 0.0
        self.limit, self.was_negative = limit, False
        if self.sgd is None or self.update.clip < math.inf:
            self.track_gradients()
        elif limit and world.size > 1:
            self._loss = 0.0
        self.lengthen_steps()
        # Messages that carry both must come to each round of the graph in turn.
        self._long_window = next(one for one in itertools.count(WINDOW) if math.gcd(one, len(self.plans) or 1) == 1)

    def carry_statistics(self, count: int) -> Array:
        """Return a vector of at least `count` zeros, which each step mixes and each checkpoint keeps."""
        count += count == len(self.masters)  # else it would be saved as parameters are
        self.heard_sums = namespace(self.masters).zeros(count, np.float64)
        self.kept += ("heard_sums",)
        self.weighs = "gradients"  # the sums of the backward must have the weights, or their terms would not cancel
        return self.heard_sums

    def share_of_step(self, promised: float) -> float:
        """Return the factor for gradients whose step would lower the loss by so much, to first order."""
        assert self._loss is not None
        self.was_negative = self.was_negative or self._loss < 0
        most = self.limit * self._loss * (self.replica_weight if self.weighs == "gradients" else 1.0)
        return most / promised if 0 < most < promised and not self.was_negative else 1.0

    def descend(self, lr: float) -> bool:
        update = self.update
        if self._loss is None or not self.offsets_gradients:
            return super().descend(lr)
        if (clipped := update.measure(self.gradients)) is None:
            return False
        norm = update.norm or 0.0
        update.move(self.gradients, lr, clipped.scale * self.share_of_step(lr * update.least_lr_scale * norm * norm))
        return True

    def learn(self, lr: float) -> bool:
        # The drift shrinks with the rate, but never grows with it: a restart from a tiny rate would blow up its errors.
        keep = (1 - FORGET) * (lr / self.last_lr if 0 <= lr < self.last_lr else 1.0)
        self.last_lr = lr
        add_scaled(self.masters, keep, self.drift)
        moved = self.descend(lr)
        with self.exchanging():
            work = None
            if self.heard_sums is not None:
                work = self.world.start_gossip(self.heard_sums, self.number, algorithm=self.graph)
            self._mix(keep)
            if work is not None:
                work.wait()
            self.average_all()
        return moved

    def _mix(self, keep: float) -> None:
        """Exchange the step's message, and learn the corrections from it. So much of the drift is kept. Collective."""
        window = self._long_window if self.lengthens else WINDOW
        windows, place = (0, 0) if self.offset is None else divmod(self.number, window)
        mix = partial(self.mix_models, self.number if self.lengthens else self.number - windows)
        if self.offset is not None and place == window - 1:
            self.offset *= 1 - FORGET
            if not self.lengthens:
                self.drift *= keep
                self.mix_gradients(windows, 0.5 / window)
                return
            mix = partial(self.mix_both, self.number, 0.5 / window)
        add_scaled(self.drift, -self.gain, self.masters, keep)
        mix()
        add_scaled(self.drift, self.gain, self.masters)

    def _forget_neighbours(self) -> None:
        """Learn the corrections anew: those of the ranks that are left do not add up to 0, and would move the mean."""
        self.drift[...] = 0
        if self.offset is not None:
            self.offset[...] = 0


@lru_cache(maxsize=64)
def stable_gain(graph: Algorithm, size: int) -> float:
    """Return the gain for a graph. For a custom one it is halved until 1.5 times as much would still be stable."""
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

"""The strategy `gossip`: each rank trains its own model, and in each step takes the mean with one other rank.

    x = optimiser(x + drift, gradient + offset)
    pull = mix(x) - x;   x += pull;   drift += gain * pull                  gain = 1 / log2(ranks), at most 1/4

Nobody waits for all others. Four corrections make it learn nearly as an allreduce does, also on unequal data:

    drift           always        makes a rank's step equal to its neighbours'            corrections.py
    limit           SGD           shortens a step that the rank's own loss cannot bear    corrections.py
    offset          the others    makes a rank's gradient equal to its neighbours'        corrections.py
    longer steps    Adam ...      makes up for the noise of one rank's batch              longer_steps.py

The drift is all that SGD needs. Clipping, and optimisers such as Adam, normalise each rank's gradient, and the mean of
such steps points elsewhere than the step of the mean gradient. So with them about every eighth message carries the sum
of the gradients, from which the offset learns. With SGD it takes the model's place. After longer steps each missed
mixing would cost accuracy, so then that message has both.

Nothing overlaps the message. A gradient at a model that lacks the last mixing costs several points at a large rate.

The published methods have files of their own: dpsgd.py, sgp.py, choco.py, tracking.py, d2.py, quasi_global.py,
relaysum.py and adpsgd.py. mixing.py runs the rounds of a graph.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, cast

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import OnePass, add_scaled
from mpitrain.optim import SGD, Adam, Clipped
from mpitrain.parallel.strategies.corrections import FORGET, Drift, Offset, StepLimit, stable_gain
from mpitrain.parallel.strategies.longer_steps import LongerSteps
from mpitrain.parallel.strategies.mixing import mixing_with_means, running_sums_of
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Measurable, Traits
from mpitrain.parallel.update import Update
from mpitrain.world import World

WINDOW = 8
"""One in so many messages carries gradients, if any does."""


class CorrectedGossip(OwnModels):
    """Gossip with one partner a step, in which each rank corrects the drift that its own data cause.

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.
        updating: Makes the update, which holds the optimiser.
        graph: The graph on which the ranks gossip.
        average: Unless this is 0, all ranks also take the mean of their models once in so many steps.
        limit: A step of SGD promises, to first order, at most so many times the rank's loss. 0 switches that off.
        **options: Those of `OwnModels`.
    """

    collectives = ("gossip",)
    outlives = ("lose", "crash", "cut")
    traits = Traits(more_vectors=3, mixes_statistics=True, corrects_steps=True)
    kept: tuple[str, ...] = ("longer",)
    longer = True  # marks the checkpoints whose runs may take longer steps; see training/upgrade/strategies.py
    offset: Offset | None = None
    longer_steps: LongerSteps | None = None
    heard_sums: Array | None = None  # of batch norm; see training/trainer/gossiped_statistics.py
    sums_of_both: Any = None  # as `Mixing.running_sums`, of the messages that carry model and gradients
    _measured: Clipped | None = None  # this and the next are set within `measured`
    _as_graph: AbstractContextManager[None] = nullcontext()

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
        super().__init__(world, layout, updating, **options)
        self.mixing = self.mix_by(mixing_with_means("gossip", world, self.masters, graph, average))
        self.drift = Drift(self.masters, stable_gain(self.mixing.graph, world.size))
        if self.mixing.running_sums is not None:  # pulls that come late would make it unstable
            self.drift.gain *= (1 - self.mixing.running_sums.lost_share) ** 2
        is_linear = type(self.update.plain) is SGD and self.update.clip == math.inf
        self.limit = StepLimit(limit if is_linear and world.size > 1 else 0)
        if not is_linear:
            self.track_gradients()
        if world.size > 1 and self.update.normalises:
            self.longer_steps = LongerSteps(self.masters, world.size, self.update.is_adam)
            self._both = namespace(self.masters).empty(2 * len(self.masters), self.masters.dtype)
            self.sums_of_both = running_sums_of(world, self._both)
        # Messages that carry both must come to each round of the graph in turn.
        self._long_window = next(one for one in itertools.count(WINDOW) if math.gcd(one, len(self.plans) or 1) == 1)

    def learn(self, lr: float) -> bool:
        """Take a corrected step of the optimiser, and mix the model with a neighbour's. Collective."""
        update = self.update
        window = WINDOW if self.longer_steps is None else self._long_window
        sends_gradients = self.offset is not None and self.number % window == window - 1
        sends_model = not sends_gradients or self.longer_steps is not None

        clipped = self._corrected_norm()
        smoothed = None if self.longer_steps is None else self.longer_steps.smoothed
        with self._as_graph:
            with OnePass(update.is_one_kernel, self.masters, self.gradients, smoothed):
                self.drift.add_to(self.masters, lr)
                moved = self._descend(lr, clipped)
                if sends_model:
                    self.drift.before_mixing(self.masters)
            if clipped is not None and self.longer_steps is not None:
                self.longer_steps.measure_signal(self.gradients, self._norm, update.norm_of)

        with self.exchanging():
            work = None
            if self.heard_sums is not None:
                work = self.world.start_gossip(self.heard_sums, self.number, algorithm=self.mixing.graph)
            if sends_gradients:
                self._mix_gradients(window)
            elif self.offset is None or self.longer_steps is not None:
                self.mixing.mix(self.number)
            else:
                self.mixing.mix(self.number - self.number // window)  # the messages without the model take no round
            if sends_model:
                self.drift.after_mixing(self.masters)
            if work is not None:
                work.wait()
            self.mixing.average_if_due(self.number, self.masters)
        return moved

    def _corrected_norm(self) -> Clipped | None:
        """Add the offset to the gradients, and measure them. Return None unless the optimiser is to step down them."""
        if self.update.is_taken:
            return None
        self._scale = self.update.scale  # to measure may change it
        if self.offset is not None and self._measured is None:
            self.offset.add_to(self.gradients, self._scale)
        clipped = self.update.measure(self.gradients, self._measured)
        self._norm = (self.update.norm or 0.0) * self._scale
        return clipped

    def _descend(self, lr: float, clipped: Clipped | None) -> bool:
        """Let the optimiser take its limited or longer step. Return False if the gradients are not finite."""
        update = self.update
        if clipped is None:
            return update.is_taken and update.apply(self.gradients, lr)
        if self.longer_steps is not None:
            self._step_longer(self.longer_steps, lr, clipped.scale)
            if not is_ours(type(update.plain)):  # it may have changed the gradients
                self._norm = update.norm_of(self.gradients)
            self.longer_steps.compare(self.gradients, self._norm)
        elif self.limit.limit:
            norm = update.norm or 0.0
            update.move(
                self.gradients, lr, clipped.scale * self.share_of_step(lr * update.least_lr_scale * norm * norm)
            )
        else:
            update.move(self.gradients, lr, clipped.scale)
        if self.offset is not None:
            self.offset.count(self.gradients, self._scale)
        return True

    def _step_longer(self, longer: LongerSteps, lr: float, scale: Any) -> None:
        """Step down `scale` times the gradients: Adam by their running mean, other optimisers at a higher rate."""
        if longer.smoothed is None:
            with ExitStack() as undo:
                for _, _, optimiser in self.update.segments:
                    if optimiser.decoupled and "weight_decay" in (settings := vars(optimiser)):
                        undo.callback(settings.update, weight_decay=settings["weight_decay"])
                        settings["weight_decay"] = longer.decay(settings["weight_decay"])
                self.update.move(self.gradients, longer.rate(lr), scale)
            return
        scale = scale if type(scale) is float else float(np.ravel(to_host(scale))[0])
        share = longer.newest_share
        add_scaled(longer.smoothed, share * scale, self.gradients, 1 - share)
        for span, _, adam in cast("list[tuple[slice, float, Adam]]", self.update.segments):
            add_scaled(adam.mean, longer.missed(adam.betas[0]) * scale, self.gradients[span])
            add_scaled(adam.mean, -longer.missed(adam.betas[0]), longer.smoothed[span])
        self.update.move(longer.smoothed, lr, 1.0)

    def _mix_gradients(self, window: int) -> None:
        """Exchange the sums of a window's gradients: with the models after longer steps, else in their place."""
        assert self.offset is not None
        self.offset.vector *= 1 - FORGET
        if self.longer_steps is None:
            self.drift.without_mixing()
            self.offset.mix(self.number // window, 0.5 / window)
            return
        count = len(self.masters)
        self._both[:count] = self.masters
        self._both[count:] = self.offset.gradient_sum
        self.world.gossip(self._both, self.number, algorithm=self.mixing.graph)
        self.masters[...] = self._both[:count]
        self.offset.learn_from(self._both[count:], 0.5 / window)

    def measurable(self) -> Measurable | None:
        return self if type(self) is CorrectedGossip else None  # a subclass may change the gradients before `learn`

    def measure(self) -> list[Array]:
        """Add the offset. Return the gradients' norm and factor, and what longer steps have left unread."""
        if self.offset is not None:
            self.offset.add_to(self.gradients, self.update.scale)
        unread = [] if self.longer_steps is None else [self.longer_steps.squares]
        return [*self.update.clipped(self.gradients), *unread]

    @contextmanager
    def measured(self, numbers: Sequence[float], as_graph: AbstractContextManager[None]) -> Iterator[None]:
        """Let the step in a `with` block go on from the `numbers` of `measure`, and update within `as_graph`."""
        if self.longer_steps is not None:
            self.longer_steps.take_squares(numbers[2])
        self._measured = Clipped(*numbers[:2])
        self._as_graph = as_graph
        try:
            yield
        finally:
            del self._measured, self._as_graph

    def take_loss(self, loss: Callable[[], float]) -> None:
        if self.limit.limit:
            self.limit.loss = loss()

    def share_of_step(self, promised: float) -> float:
        """Return the factor for gradients whose step would lower the loss by so much, to first order."""
        return self.limit.share(promised, self.replica_weight if self.weighs == "gradients" else 1.0)

    def track_gradients(self) -> None:
        """Correct the gradients by an offset from now on."""
        self.weighs = "gradients"  # all ranks follow their mean, whatever their rates are
        self.offset = Offset(self.masters, self.world, self.mixing)

    def carry_statistics(self, count: int) -> Array:
        """Return a vector of at least `count` zeros, which each step mixes and each checkpoint keeps."""
        count += count == len(self.masters)  # else it would be saved as parameters are
        self.heard_sums = namespace(self.masters).zeros(count, np.float64)
        self.kept += ("heard_sums",)
        self.weighs = "gradients"  # the sums of the backward must have the weights, or their terms would not cancel
        return self.heard_sums

    def _corrections(self) -> list[Any]:
        return [one for one in (self.drift, self.limit, self.offset, self.longer_steps) if one is not None]

    def forget_neighbours(self) -> None:
        """Learn the corrections anew: those of the ranks that are left do not add up to 0, and would move the mean."""
        self.drift.vector[...] = 0
        if self.offset is not None:
            self.offset.vector[...] = 0

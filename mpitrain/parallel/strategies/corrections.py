"""What the gossips for unequal data share: a rank remembers what the mixing did, and corrects its later steps by it.

Where ranks have different data, each one's gradient pulls it away from the others, and the mixing pulls it back. The
pulls of a mixing add up to 0 over the ranks. So a correction that is made of them never moves the mean of all models.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import add_scaled
from mpitrain.optim import SGD
from mpitrain.parallel.strategies.gossip import Gossip
from mpitrain.parallel.update import Update
from mpitrain.world import World


class CorrectingGossip(Gossip):
    """The base class of gossips that correct their steps. They mix in place, on a graph whose ranks take means.

    Attributes:
        offset: What `descend` adds to the gradients before the optimiser gets them. None until `track_gradients`.
        gradient_sum: The sum of the gradients that the optimiser has got, until a subclass clears it.
        offsets_gradients: False if a PyTorch loop adds the `offset`, and sums the `gradient_sum`.
    """

    name = ""  # as --strategy takes it
    outlives: tuple[str, ...] = ("lose", "crash", "cut")
    offset: Array | None = None
    gradient_sum: Array
    offsets_gradients = True

    def __init__(
        self, world: World, layout: Layout, updating: Callable[..., Update], graph: str, average: int, **options: Any
    ):
        super().__init__(world, layout, updating, **options)
        if not self.mix_by(self.masters, graph, average):
            raise self.wrong_graph("its ranks do not take means: expected a graph such as ring, or the strategy sgp")

    def wrong_graph(self, fault: str) -> UsageError:
        """Return the error for a graph on which this method cannot run."""
        return UsageError(f"{self.name}(graph={self.graph.name}): {fault}", agreed=True)

    @property
    def sgd(self) -> SGD | None:
        """The settings of the optimiser if that is SGD, whose steps are linear in the gradients; else None."""
        return self.update.plain if type(self.update.plain) is SGD else None

    def zeros(self) -> Array:
        """Return a new vector like the masters."""
        return namespace(self.masters).zeros_like(self.masters)

    def track_gradients(self) -> None:
        """Make the vectors `offset` and `gradient_sum`, and let checkpoints keep them."""
        self.weighs = "gradients"  # all ranks follow their mean, whatever their rates are
        self.offset, self.gradient_sum = self.zeros(), self.zeros()
        self.kept += ("offset", "gradient_sum")
        self.keep_running_sums(self.gradient_sum)

    def descend(self, lr: float) -> bool:
        """Take the optimiser's step down the gradients plus the `offset`. Return False if they are not finite."""
        if self.offset is None or not self.offsets_gradients:
            return self.update.apply(self.gradients, lr)
        scale = self.update.scale
        with np.errstate(over="ignore", invalid="ignore"):  # the update skips such a step
            add_scaled(self.gradients, scale, self.offset)
        if moved := self._apply(lr):
            add_scaled(self.gradient_sum, 1 / scale, self.gradients)
        return moved

    def _apply(self, lr: float) -> bool:
        """Give the optimiser the gradients, which have their `offset`. Return False if they are not finite."""
        return self.update.apply(self.gradients, lr)

    def mix_models(self, round: int) -> None:
        """Mix the masters with the neighbours', by one round of the graph. Collective."""
        if (plan := self.plan_of(round)) is not None:
            plan.run()

    def mix_gradients(self, round: int, gain: float) -> None:
        """Mix the `gradient_sum` by a round, add `gain` times its change to the `offset`, and clear it. Collective."""
        if self.plan_of(round) is not None:
            add_scaled(self.offset, -gain, self.gradient_sum)
            self.world.gossip(self.gradient_sum, round, algorithm=self.graph)
            add_scaled(self.offset, gain, self.gradient_sum)
        self.gradient_sum[...] = 0

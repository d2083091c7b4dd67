"""Data parallel training that one rank's garbage does not spoil: of each number in the gradients all ranks' values are
compared, and the ones far off are left out.

    Yin, Chen, Ramchandran and Bartlett, Byzantine-robust distributed learning: towards optimal statistical rates,
    ICML 2018
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.engines.agreement import rows
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy, Traits, wide
from mpitrain.parallel.update import Update
from mpitrain.world import World


class TrimmedMean(Strategy):
    """Byzantine-robust aggregation by the coordinate-wise trimmed mean of the ranks' gradients.

    For each element, the `cut` largest and the `cut` smallest values are left out. NaN counts as the largest.
    Running statistics, as of batch norm, are combined in the same way.
    """

    of_own_samples = True
    weighs = "never"  # a faulty replica could claim any number of samples
    traits = Traits(is_robust=True)
    algorithms = "alltoall + allgather"
    why = "each rank compares a part"

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        cut: int = 1,
        seed: int = 0,
        dtype: Any = np.float32,
    ):
        super().__init__(world, layout)
        self.cut = min(cut, (world.size - 1) // 2)
        length = -(-layout.count // world.size)
        self.message = world.empty(length * world.size, dtype)  # a block for each rank
        self.message[...] = 0
        self.gradients = self.message[: layout.count]
        self.own = self.message[length * world.rank :][:length]
        self.hold(updating, seed, dtype)

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        world = self.world
        arrived = self.world.now()
        table = rows(world, np.array([*map(float, self.sums), *self.asked]))
        scored = table[table[:, 0] != 0, :2]  # without the replicas that have no targets, and so no loss
        loss_sum, score_sum = len(scored) * self.trimmed(scored) if len(scored) else table[:, :2].sum(axis=0)
        every = world.alltoall(self.message).reshape(world.size, -1)
        self.own[...] = self.trimmed(every)
        world.compute(flops=every.size * world.size)
        world.allgather(self.message)
        asked = tuple(map(float, table[:, 2:].sum(axis=0)))
        exchanged = Exchanged(float(loss_sum), float(score_sum), 0.0, arrived, world.now(), asked)
        return exchanged, self.update.apply(self.gradients, lr)

    def robust_mean(self, own: Array) -> Array:
        """Return the trimmed mean of the replicas' vectors. Where the values that count are equal, it has their bits.

        Each rank compares one block, as in a step. Collective.
        """
        world = self.world
        xp = namespace(own)
        blocks = xp.zeros((world.size, -(-len(own) // world.size)), own.dtype)
        blocks.reshape(-1)[: len(own)] = own
        kept = self._kept(world.alltoall(blocks.reshape(-1)).reshape(blocks.shape))
        blocks[world.rank] = xp.where(kept[0] == kept[-1], kept[0], kept.mean(axis=0))
        return world.allgather(blocks).reshape(-1)[: len(own)]

    def trimmed(self, values: Array) -> Array:
        """Return the trimmed mean of each column."""
        return self._kept(values).mean(axis=0)

    def _kept(self, values: Array) -> Array:
        """Return each column in ascending order, without its outer values."""
        ordered = np.sort(values.astype(wide(values.dtype), copy=False), axis=0)  # CuPy sorts no bfloat16
        cut = min(self.cut, (len(values) - 1) // 2)
        return ordered[cut : len(values) - cut]


class Median(TrimmedMean):
    """Byzantine-robust aggregation by the coordinate-wise median of the ranks' gradients."""

    def __init__(self, world: World, layout: Layout, updating: Callable[..., Update], **options: Any):
        super().__init__(world, layout, updating, cut=world.size, **options)

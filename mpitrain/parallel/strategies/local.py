"""Local SGD: each rank trains by itself for some steps, then all take the mean of their models.

With plain SGD and `every=1` this is data parallel training. The fewer exchanges, the fewer bytes and waits, and the
further the models drift apart in between.

With a `share` below 1, only some replicas train in each round (FedAvg). A mean of those by their samples would favour
small replicas: with one in a round, all would count equally. So large ones are drawn more often instead, and each
counts by its samples divided by its chance. These weights add up to 1, and the expected mean is that of all replicas.

    Stich, Local SGD converges fast and communicates little, ICLR 2019
    McMahan et al., Communication-efficient learning of deep networks from decentralized data, AISTATS 2017
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.scalars import generator_of
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import tiles_of
from mpitrain.parallel.compressors import Compressor, compressor_for
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.strategies.from_start import FromStart
from mpitrain.parallel.update import Update
from mpitrain.world import World


class LocalSGD(FromStart):
    """Local SGD: each rank trains alone, and all average their models once in `every` steps.

    With `compress`, they average the compressed change of each model since the last exchange. Only a drawn `share`
    of the replicas trains between two exchanges, and at least one.
    """

    collectives = ("allreduce",)
    weighs = "exchange"

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        every: int = 8,
        share: float = 1.0,
        seed: int = 0,
        algorithm: str = "auto",
        compress: Callable[[Layout, int], Compressor] | None = None,
        **options: Any,
    ):
        if not 0 < share <= 1:
            raise UsageError(f"local(share={share}): expected more than 0, and at most 1", agreed=True)
        super().__init__(world, layout, updating, seed=seed, **options)
        self.every = every
        self._seed = seed
        self._taking_part = max(1, round(share * world.size))
        self._round = 0
        self._drawn = -1, np.empty(0)  # a round, and the replicas' weights in it
        if compress is None:
            self.plans = [world.plan("allreduce", self.masters, op="mean", algorithm=algorithm)]
        else:  # the compressor makes its own calls
            self.feedback = ErrorFeedback(world, compressor_for(compress, layout, world.rank), self.masters)
            self.kept = ("start",)
            self._keep_start()
        if self._draws:
            self.kept += ("_round",)

    @property
    def _draws(self) -> bool:
        """Whether some replicas sit out each round."""
        return self._taking_part < self.world.size

    @property
    def weights_of_replicas(self) -> np.ndarray | None:
        if not self._draws:
            return self._sample_weights
        if self._drawn[0] != self._round:
            weights = np.ones(self.world.size) if self._sample_weights is None else self._sample_weights
            self._drawn = self._round, draw_round(weights, self._taking_part, generator_of(self._seed, self._round))
        return self._drawn[1]

    def count_by(self, weights: np.ndarray | None) -> None:
        super().count_by(weights)
        self._drawn = -1, np.empty(0)

    def begin(self, step: int) -> None:
        super().begin(step)
        if self._draws:
            self._round = step // self.every
            self.sits_out = not self.replica_weight

    @property
    def wants_mean_statistics(self) -> bool:
        return self._draws and self.has_exchanged  # else those of the next round would be old

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        if self.has_exchanged:
            with self.exchanging():
                if self.feedback is None:
                    self._weigh(self.masters)
                    self.plans[0].run()
                else:
                    self.masters -= self.start
                    self._weigh(self.masters)
                    self._join_starts()
                    self.feedback.average(self.masters)
                    for tile in tiles_of(self.masters):
                        self.masters[tile] += self.start[tile]
                        self.start[tile] = self.masters[tile]
        return moved


def draw_round(weights: np.ndarray, count: int, random: np.random.Generator) -> np.ndarray:
    """Draw `count` different replicas. Return new weights with a mean of 1, which are 0 for the others.

    A replica's chance is in proportion to its weight, but at most 1. So its expected new weight is the old one.
    """
    rests = np.cumsum(np.sort(weights))[::-1][:count]  # without the 0, 1, 2, ... largest, which may be certain
    chances = np.minimum(1, weights * np.max(np.arange(count, 0, -1) / rests))
    order = random.permutation(len(weights))
    is_drawn = np.zeros(len(weights), bool)
    is_drawn[order] = np.diff(np.floor(random.random() + np.cumsum(chances[order])), prepend=0) > 0
    return np.asarray(is_drawn * weights / chances)

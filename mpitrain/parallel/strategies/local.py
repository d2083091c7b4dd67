"""Local SGD: each rank trains by itself for some steps, then all take the mean of their models.

With plain SGD and `every=1` this is data parallel training. The fewer exchanges, the fewer bytes and waits, and the
further the models drift apart in between.

    Stich, Local SGD converges fast and communicates little, ICLR 2019
"""

from collections.abc import Callable
from typing import Any

from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import tiles_of
from mpitrain.parallel.compressors import Compressor, compressor_for
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.strategies.from_start import FromStart
from mpitrain.parallel.update import Update
from mpitrain.world import World


class LocalSGD(FromStart):
    """Local SGD: each rank trains alone, and all average their models once in `every` steps.

    With `compress`, they average the compressed change of each model since the last exchange.
    """

    collectives = ("allreduce",)

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        every: int = 8,
        algorithm: str = "auto",
        compress: Callable[[Layout, int], Compressor] | None = None,
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        self.every = every
        if compress is None:
            self.plans = [world.plan("allreduce", self.masters, op="mean", algorithm=algorithm)]
        else:  # the compressor makes its own calls
            self.feedback = ErrorFeedback(world, compressor_for(compress, layout, world.rank), self.masters)
            self.kept = ("start",)
            self._keep_start()

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        self._has_mixed = (self.number + 1) % self.every == 0
        if self._has_mixed:
            with self.exchanging():
                if self.feedback is None:
                    self.plans[0].run()
                else:
                    self.masters -= self.start
                    self._join_starts()
                    self.feedback.average(self.masters)
                    for tile in tiles_of(self.masters):
                        self.masters[tile] += self.start[tile]
                        self.start[tile] = self.masters[tile]
        return moved

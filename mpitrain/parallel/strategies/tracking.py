"""Gradient tracking: each rank steps down y, its estimate of the mean of all ranks' gradients. Two messages a step.

y = mix(y) + gradient - last gradient           `offset` is mix(y) - last gradient
x = mix(x - lr * y)                             with any optimiser, which gets y for the gradient

Pu and Nedic, Distributed stochastic gradient tracking methods, Mathematical Programming 187, 2021
"""

from collections.abc import Callable
from typing import Any

from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.corrections import Offset
from mpitrain.parallel.strategies.mixing import mixing_with_means
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import World


class GradientTracking(OwnModels):
    """Gradient tracking: a gossip of the models, and a second one of the estimates of the mean gradient."""

    collectives = ("gossip",)
    weighs = "gradients"  # all ranks follow their mean, whatever their rates are
    outlives = ("lose",)  # after a crash or a cut, the offsets would never again add up to 0
    traits = Traits(more_vectors=2, most_lost=0.1, corrects_steps=True)

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        graph: str = "one_peer_exponential",
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        self.mixing = self.mix_by(mixing_with_means("tracking", world, self.masters, graph))
        self.offset = Offset(self.masters, world, self.mixing)

    def _corrections(self) -> list[Any]:
        return [self.offset]

    def learn(self, lr: float) -> bool:
        if self.update.is_taken:
            moved = self.update.apply(self.gradients, lr)
        else:
            scale = self.update.scale
            self.offset.add_to(self.gradients, scale)
            if moved := self.update.apply(self.gradients, lr):
                self.offset.count(self.gradients, scale)
        with self.exchanging():
            self.mixing.mix(self.number)
            self.offset.mix(self.number, 1.0)
        return moved

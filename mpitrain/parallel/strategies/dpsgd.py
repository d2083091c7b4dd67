"""D-PSGD: plain gossip, whose message travels while the gradient is computed.

x = mix(x) - lr * gradient(x)                   both x are those before the step

Lian, Zhang, Zhang, Hsieh, Zhang and Liu, Can decentralized algorithms outperform centralized algorithms?, NIPS 2017
"""

from collections.abc import Callable
from typing import Any

from mpitrain.collectives.catalogue import GraphLike
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.mixing import Mixing, no_means
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import Work, World


class DPSGD(OwnModels):
    """Decentralised parallel SGD (D-PSGD): each rank averages its model with its neighbours' in every step.

    The models are exchanged while the gradients are computed. In shared memory, where only the cores move bytes, they
    are mixed afterwards and in place. Unless `average` is 0, all ranks also take their mean once in so many steps.
    """

    collectives = ("gossip",)
    outlives = ("lose", "crash", "cut")
    traits = Traits(more_vectors=1)

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        graph: GraphLike = "ring",
        average: int = 0,
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        can_overlap = world.size > 1 and world.engine != "shared"
        self.mixed = world.empty(layout.count, self.masters.dtype) if can_overlap else self.masters
        self.mixing = self.mix_by(Mixing(world, self.mixed, graph, average))
        if not self.mixing.takes_means:
            raise no_means(graph)
        self._work: Work | None = None

    def begin(self, step: int) -> None:
        super().begin(step)
        if self.mixed is not self.masters and self.mixing.has_rounds:
            with self.exchanging():
                self.mixed[...] = self.masters
                self._work = self.mixing.start(step)

    def learn(self, lr: float) -> bool:
        with self.exchanging():
            if self._work is not None:
                self._work.wait()
                self.masters[...] = self.mixed
            else:
                self.mixing.mix(self.number)
            self.mixing.average_if_due(self.number, self.masters)
        return super().learn(lr)

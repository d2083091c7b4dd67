"""Quasi-global momentum: the momentum follows the model's whole move, mixing included, and not the rank's gradients.

    m   = beta * quasi + gradient                   beta is the momentum of SGD
    new = mix(x - lr * m)                           with Nesterov's momentum, x - lr * (gradient + beta * m)
    quasi = mu * quasi + (1 - mu) * (x - new) / lr

SGD takes its step as ever, with its rates, decay and clipping. Then the share of its own `velocity` in that step is
replaced by that of `quasi`.

    Lin, Karimireddy, Stich and Jaggi, Quasi-global momentum: accelerating decentralized deep learning on heterogeneous
    data, ICML 2021
"""

from collections.abc import Callable
from typing import Any

from mpitrain.base.array import namespace
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import add_scaled, tiles_of
from mpitrain.optim import SGD
from mpitrain.parallel.strategies.mixing import mixing_with_means
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import World


class QuasiGlobalMomentum(OwnModels):
    """Gossip with SGD whose momentum is estimated from the moves of the model, of which it keeps the share `mu`."""

    collectives = ("gossip",)
    outlives = ("lose", "crash", "cut")
    kept = ("quasi", "velocity")
    traits = Traits(more_vectors=3, corrects_steps=True)

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        graph: str = "one_peer_exponential",
        mu: float = 0.9,
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        self.mixing = self.mix_by(mixing_with_means("quasi_global", world, self.masters, graph))
        if type(self.update.plain) is not SGD:
            raise UsageError(
                "strategy quasi_global: expected the optimiser SGD with one momentum, which it replaces; use that, or "
                "the strategy gossip",
                agreed=True,
            )
        self.mu = mu
        self.quasi = namespace(self.masters).zeros_like(self.masters)
        self.velocity = self.quasi.copy()

    def learn(self, lr: float) -> bool:
        before = self.masters.copy()
        moved = self.update.apply(self.gradients, lr)
        if moved and lr and type(sgd := self.update.plain) is SGD:
            beta = sgd.momentum
            ahead = sgd.momentum * sgd.nesterov
            for tile in tiles_of(before):
                own = self.velocity[tile]
                step = (before[tile] - self.masters[tile]) / lr
                self.masters[tile] += lr * beta * (ahead or 1) * (own - self.quasi[tile])
                own[...] = (step + ahead * own) / (1 + ahead)
        with self.exchanging():
            self.mixing.mix(self.number)
        if moved and lr:
            before -= self.masters
            add_scaled(self.quasi, (1 - self.mu) / lr, before, self.mu)
        return moved

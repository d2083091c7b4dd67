"""D2, or exact diffusion: what the last mixing did to the model is added again before the next one.

    psi = x - lr * gradient                         with any optimiser
    phi = psi + x - last psi                        `correction` is x - last psi
    x   = (phi + mix(phi)) / 2

It needs a graph that never changes, and in which two ranks give each other the same weight.

    Yuan, Ying, Zhao and Sayed, Exact diffusion for distributed optimization and learning, IEEE TSP 67(3), 2019
    Tang, Lian, Yan, Zhang and Liu, D2: Decentralized training over decentralized data, ICML 2018
"""

from collections.abc import Callable
from typing import Any

from mpitrain.analysis.consensus import neighbours_of, rounds_of, rows_of
from mpitrain.base.array import namespace
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import catalogued
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import tiles_of
from mpitrain.parallel.strategies.mixing import mixing_with_means
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import World


class ExactDiffusion(OwnModels):
    """D2, or exact diffusion: gossip on a fixed, symmetric graph, without the bias that unequal data cause."""

    collectives = ("gossip",)
    kept = ("correction",)
    outlives = ("lose",)  # after a crash or a cut, the corrections would never again add up to 0
    traits = Traits(more_vectors=2, most_lost=0.1, corrects_steps=True)

    def __init__(
        self, world: World, layout: Layout, updating: Callable[..., Update], *, graph: str = "ring", **options: Any
    ):
        super().__init__(world, layout, updating, **options)
        self.mixing = self.mix_by(mixing_with_means("d2", world, self.masters, graph))
        if rounds_of(self.mixing.graph, world.size) > 1 or not is_symmetric(self.mixing.graph, world.size):
            raise UsageError(
                f"d2(graph={self.graph_name}): on {world.size} ranks it changes or is directed: expected one symmetric "
                f"round, such as ring or torus",
                agreed=True,
            )
        self.correction = namespace(self.masters).zeros_like(self.masters)

    def learn(self, lr: float) -> bool:
        moved = self.update.apply(self.gradients, lr)
        with self.exchanging():
            self.masters += self.correction
            phi = self.masters.copy()
            self.mixing.mix(0)
            for tile in tiles_of(phi):
                pull = (self.masters[tile] - phi[tile]) / 2
                self.masters[tile] -= pull
                self.correction[tile] += pull
        return moved


def is_symmetric(graph: Algorithm, size: int) -> bool:
    """Return whether any two ranks give each other the same weight in a gossip."""
    if catalogued(graph):  # each is symmetric, or has no rank that hears just those that hear it
        heard, hearing = neighbours_of(graph, 0, size)
        return heard.keys() == {0, *hearing}
    rows = rows_of(graph.schedule(size))
    return all(abs(row[peer] - rows[peer].get(rank, 0)) < 1e-8 for rank, row in enumerate(rows) for peer in row)

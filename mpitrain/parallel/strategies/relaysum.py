"""RelaySGD: the models are relayed along a tree, so that each reaches every rank with its full weight, only late.

    x = x - lr * gradient                                       with any optimiser
    to each neighbour: x + the last sums from the others, and how many models that is
    x = (x + the new sums from all neighbours) / their number

Each half of the model has one of the two trees of collectives/double_tree.py. A rank that is inside one is a leaf of
the other, so it sends two models a step at most.

Sums travel as means, and are kept as differences from the rank's own model. Then 0 is a sound state for any model.

    Vogels, He, Koloskova, Lin, Karimireddy, Stich and Jaggi, RelaySum for decentralized deep learning on heterogeneous
    data, NeurIPS 2021
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.collectives.catalogue import GraphLike
from mpitrain.collectives.double_tree import two_trees
from mpitrain.collectives.graph_weights import both_ways, tree_from
from mpitrain.nn.layout import Layout
from mpitrain.parallel.pieces import fragments_of
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import World


class RelaySum(OwnModels):
    """RelaySGD on double binary trees: each rank takes the mean of all models, each as old as its rank is far away."""

    kept: tuple[str, ...] = ("first", "second", "third", "counts")
    traits = Traits(more_vectors=8)

    def __init__(
        self, world: World, layout: Layout, updating: Callable[..., Update], *, graph: GraphLike = "", **options: Any
    ):
        super().__init__(world, layout, updating, **options)
        xp = namespace(self.masters)
        rank = world.rank
        self.sums_heard = self.first, self.second, self.third = [xp.zeros_like(self.masters) for _ in range(3)]
        self.counts = np.zeros((2, 3))  # by tree and neighbour
        self.halves = fragments_of(layout, 2)  # the same on any mesh
        self.neighbours = [tree.children[rank] + [tree.parents[rank]] * (rank > 0) for tree in two_trees(world.size)]
        if graph:
            self._take_graph(graph)

    def _take_graph(self, graph: GraphLike) -> None:
        """Relay both halves along a graph's shortest paths from rank 0. All ranks keep as many sums as the busiest."""
        from mpitrain.analysis.consensus import checked_graph, links_of

        found = checked_graph(graph, self.world.size, means=False)
        branches = [*tree_from(0, links_of(found, self.world.size, "relaysum")).items()][1:]
        tree = both_ways([*branches, *(edge[::-1] for edge in branches)])[0]
        self.graph_name = found.name
        self.neighbours = [tree[self.world.rank]] * 2
        for place in range(3, max(map(len, tree.values()))):
            self.sums_heard.append(namespace(self.masters).zeros_like(self.masters))
            setattr(self, f"sum{place}", self.sums_heard[-1])
            self.kept += (f"sum{place}",)
        self.counts = np.zeros((2, len(self.sums_heard)))

    def learn(self, lr: float) -> bool:
        before = self.masters.copy()
        moved = super().learn(lr)
        with self.exchanging():
            works = []
            messages = []
            counted = self.counts.copy()
            for tree, (half, peers) in enumerate(zip(self.halves, self.neighbours, strict=True)):
                numbers = 1 + counted[tree, : len(peers)].sum() - counted[tree]
                for place, peer in enumerate(peers):
                    messages.append(count := numbers[place : place + 1])
                    works += [self.world.start_send(count, peer)]
                    works += [self.world.start_recv(self.counts[tree, place : place + 1], peer)]
                for span in half:
                    sums = [heard[span] for heard in self.sums_heard[: len(peers)]]
                    total = sum(sums, self.masters[span] - before[span])
                    for place, peer in enumerate(peers):
                        messages.append(mean := before[span] + (total - sums[place]) / numbers[place].item())
                        works += [self.world.start_send(mean, peer), self.world.start_recv(sums[place], peer)]
            for work in works:
                work.wait()
            for half, peers, counts in zip(self.halves, self.neighbours, self.counts, strict=True):
                for span in half:
                    self._take_mean(span, counts[: len(peers)].tolist())
        return moved

    def _take_mean(self, span: slice, counts: list[float]) -> None:
        """Replace a range of the model by its mean with those that have come, each of which stands for `counts`."""
        model = self.masters[span]
        heard = [(vector[span], count) for vector, count in zip(self.sums_heard, counts, strict=False)]
        model += sum(count * (mean - model) for mean, count in heard) / (1 + sum(counts))
        for mean, count in heard:
            mean[...] = count * (mean - model)

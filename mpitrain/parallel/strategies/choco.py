"""CHOCO-SGD: what `gossip` and `dpsgd` are with --compress.

x = x - lr * gradient(x);   shown += compress(x - shown);   x += gamma * (mix(shown) - shown)

Koloskova, Stich and Jaggi, Decentralized stochastic optimization and gossip algorithms with compressed
communication, ICML 2019
"""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from mpitrain.base.array import Array, assign
from mpitrain.collectives.catalogue import GraphLike
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.parallel.compressors import Compressor, compressor_for, without_later_copies
from mpitrain.parallel.strategies.mixing import no_means
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import World


class ChocoSGD(OwnModels):
    """CHOCO-SGD: decentralised SGD that sends compressed differences.

    All neighbours of a rank have the same copy of its model, `shown`. Each message is what that copy lacks, which gives
    error feedback. `heard` is the weighted sum of the neighbours' copies and the rank's own. Each step goes `gamma` of
    the way to it. Unless `average` is 0, all ranks also take their mean once in so many steps.
    """

    kept = ("shown", "heard")
    collectives = ("gossip",)
    traits = Traits(more_vectors=1)  # `shown` stands for the error of compression

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        compress: Callable[[Layout, int], Compressor],
        graph: GraphLike = "ring",
        gamma: float = 0.1,
        average: int = 0,
        **options: Any,
    ):
        from mpitrain.analysis.consensus import checked_graph, neighbours_of, rounds_of, takes_means

        super().__init__(world, layout, updating, **options)
        found = checked_graph(graph, world.size, average, means=True)
        self.graph_name = found.name
        self.gamma = gamma
        self.average = average
        if rounds_of(found, world.size) > 1:
            name = graph if isinstance(graph, str) else found.name
            raise UsageError(f"dpsgd(graph={name}): expected one round with --compress, such as ring", agreed=True)
        if not takes_means(found, world.size):
            raise no_means(graph)
        self.compressor = compressor_for(compress, layout, world.rank)
        self._weights, self._hearing = neighbours_of(found, world.rank, world.size)
        self.shown = np.zeros_like(self.masters)
        self.heard = np.zeros_like(self.masters)

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        if not self.layout.size:  # a stage on which nothing learns
            return moved
        with self.exchanging():
            world = self.world
            own = self._weights
            packed = self.compressor.pack(without_later_copies(self.masters - self.shown, self.layout))
            coming = {peer: np.empty_like(packed) for peer in own if peer != world.rank}
            works = [world.start_recv(buffer, peer) for peer, buffer in coming.items()]
            works += [world.start_send(packed, peer) for peer in self._hearing]
            self.compressor.add(packed, self.shown, 1.0)
            self.compressor.add(packed, self.heard, own.get(world.rank, 0.0))
            for work in works:
                work.wait()
            for peer, buffer in coming.items():
                self.compressor.add(buffer, self.heard, own[peer])
            self.masters += np.float32(self.gamma) * (self.heard - self.shown)
            if self.average and (self.number + 1) % self.average == 0:
                world.allreduce(self.masters, "mean")
        return moved

    def own_state(self) -> dict[str, Array]:
        return super().own_state() | self.compressor.state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        super().load_state(state)
        for name, array in self.compressor.state().items():
            assign(array, state[name])

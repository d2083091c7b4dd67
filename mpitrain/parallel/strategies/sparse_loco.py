"""SparseLoCo: DiLoCo that sends few numbers, in 2 bits each. What a rank has not sent yet is its outer momentum.

    error = momentum * error + start - model
    sent  = the largest of each 4,096 numbers of the error, rounded
    error = error - sent
    start = start - outer_lr * mean of what all ranks have sent

On a graph, the mean is over a rank's neighbours, and a rank keeps at least half of the weight. Then `start` is the mean
of the models that they have shown, each of which has moved by what its rank has sent. `lead` is how far this rank's is
from `start`. The error also gets `gamma * lead / outer_lr`, which pulls these models together, as in CHOCO. That pull
piles up in the error until it is sent, so a `gamma` above 0.2 can diverge. Every neighbour must hear every message: so
the rounds of a graph are merged into one, and its messages are so much shorter that a rank sends no more than in one.

    Sarfi, Thérien, Lidin and Belilovsky, Communication efficient LLM pre-training with SparseLoCo, 2025
    Koloskova, Stich and Jaggi, Decentralized stochastic optimization and gossip algorithms with compressed
    communication, ICML 2019
"""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import GraphLike
from mpitrain.collectives.graphs import is_endless
from mpitrain.engines.agreement import first_rank
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import drop_tiny
from mpitrain.parallel.compressors import SPARSE_SHARE, ChunkedTopK, Compressor, compressor_for, without_later_copies
from mpitrain.parallel.strategies.diloco import DiLoCo, outer_graph
from mpitrain.parallel.strategies.from_start import FromStart
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.parallel.update import Update
from mpitrain.world import World


class SparseLoCo(FromStart):
    """SparseLoCo, which is `diloco` with the compressor `topk`: local steps, and a sparse outer step once in `every`.

    Of `compress`, only its `share` counts. As with any compressor, the model travels at once, whatever `fragments` is.
    """

    collectives = DiLoCo.collectives
    recipe = DiLoCo.recipe
    kept: tuple[str, ...] = ("start", "error")
    traits = Traits(more_vectors=1)

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        every: int = 20,
        fragments: int = 1,
        outer_lr: float = 1.0,
        momentum: float = 0.95,
        graph: GraphLike = "",
        gamma: float = 0.1,
        algorithm: str = "auto",
        compress: Callable[[Layout, int], Compressor] | None = None,
        **options: Any,
    ):
        super().__init__(world, layout, updating, **options)
        self.every = every
        self.outer_lr = outer_lr
        self.momentum = momentum
        self.gamma = gamma
        self._keep_start()
        self.error = np.zeros_like(self.masters)
        share = getattr(compress, "keywords", {}).get("share", SPARSE_SHARE)
        if graph:
            found = outer_graph(graph, world.size, algorithm)
            self.graph_name = found.name
            self.collectives = ("gossip",)
            self.lead = np.zeros_like(self.masters)
            self.kept = (*self.kept, "lead", "has_moved")
            share /= self._merge_rounds(found)
        else:
            self.weighs = "exchange"
        self.compressor = compressor_for(partial(ChunkedTopK, share=share), layout, world.rank)

    def _merge_rounds(self, graph: Algorithm) -> float:
        """Find this rank's neighbours in all rounds. Return how many times as many they are as in one. Collective."""
        from mpitrain.analysis.consensus import neighbours_of, rounds_of

        if is_endless(graph):
            expected = "expected a list of graphs with a compressor, and no function: all rounds are merged into one"
            raise UsageError(f"diloco(graph={graph.name}): {expected}", agreed=True)
        world = self.world
        rounds = max(1, rounds_of(graph, self.world.size))
        self._weights = defaultdict[int, float](float)
        self._hearing = set[int]()
        messages = 0
        for number in range(rounds):
            heard, hearing = neighbours_of(graph.with_given(round=number), world.rank, world.size)
            for peer, weight in heard.items():
                self._weights[peer] += weight / rounds
            self._hearing.update(hearing)
            messages += len(hearing)
        # With less at home, the mixing has negative eigenvalues, along which a rank's step moves its start uphill.
        most_given = float(world.allreduce(np.array([1 - self._weights[world.rank]]), "max")[0])
        for peer in self._weights.keys() - {world.rank}:
            given = self._weights[peer] * max(0, 1 - 0.5 / most_given)
            self._weights[peer] -= given
            self._weights[world.rank] += given
        merged, messages = world.allreduce(np.array([len(self._hearing), messages])).tolist()
        return float(merged * rounds / messages) if messages else 1.0

    def learn(self, lr: float) -> bool:
        moved = super().learn(lr)
        if self.has_exchanged and self.layout.size:  # on some stages nothing learns
            with self.exchanging():
                self.error *= self.momentum
                self.masters -= self.start
                self._weigh(self.masters)
                self.error -= self.masters
                if self.graph_name:
                    self._mix_starts()
                else:
                    self._join_starts()
                if self.graph_name and self.outer_lr:
                    self.error += self.gamma / self.outer_lr * self.lead
                drop_tiny(self.error)
                without_later_copies(self.error, self.layout)
                if self.graph_name:
                    self._tell_neighbours(self.compressor.pack(self.error))
                else:
                    self.compressor.mean(self.world, self.error, self.masters, self.outer_lr)
                    self.start -= self.masters
                self.masters[...] = self.start
        return moved

    def _mix_starts(self) -> None:
        """Make `start` the mean of the shown models again, if a program has moved it on any rank. Collective."""
        if self._may_differ and first_rank(self.world, bool(self.has_moved)) is not None:
            self.lead += self.start
            self.start[...] = sum(weight * shown for weight, shown in self._exchanged(self.lead))
            self.lead -= self.start
        self._may_differ = False
        self.has_moved = 0

    def _exchanged(self, own: Array) -> list[tuple[float, Array]]:
        """Send an array to the neighbours. Return theirs and this one, each with its weight."""
        world = self.world
        coming = {peer: np.empty_like(own) for peer in self._weights if peer != world.rank}
        works = [world.start_recv(buffer, peer) for peer, buffer in coming.items()]
        works += [world.start_send(own, peer) for peer in sorted(self._hearing)]
        for work in works:
            work.wait()
        return [(weight, coming.get(peer, own)) for peer, weight in sorted(self._weights.items())]

    def _tell_neighbours(self, packed: Array) -> None:
        """Send the `packed` part of the error, and move `start` by it and by what the neighbours send."""
        self.compressor.add(packed, self.error, -1.0)
        self.compressor.add(packed, self.lead, -self.outer_lr)
        for weight, heard in self._exchanged(packed):
            self.compressor.add(heard, self.start, -self.outer_lr * weight)
            self.compressor.add(heard, self.lead, self.outer_lr * weight)

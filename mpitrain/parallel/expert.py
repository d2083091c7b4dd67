"""Expert parallelism: each rank holds some experts of every mixture, and tokens travel to their experts.

Outside of the experts every rank has samples of its own, as in data parallelism. A mixture of experts becomes

    own tokens, sorted by expert     route
    the number for each expert       alltoall
    all tokens of the own experts    alltoall with these counts: dispatch
    their results                    the experts
    the results of the own tokens    alltoall: combine

The counts are exact, so nothing is padded and no token is dropped. The backward pass makes the same two exchanges of
rows. An expert's gradient is then complete on its rank; those of all other parameters are summed over the ranks.

With T tokens on a rank, k experts for each and an even load, a rank sends 4 k T (p - 1) / p rows for each layer.

    Lepikhin et al., GShard: scaling giant models with conditional computation and automatic sharding, ICLR 2021
"""

from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.data import share
from mpitrain.errors import UsageError
from mpitrain.nn.container import Container, with_layers
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Call, Layer, Transfer
from mpitrain.nn.layers.experts import Dispatch, MixtureOfExperts
from mpitrain.nn.selection import experts_in, mixtures
from mpitrain.ops.embedding import gather
from mpitrain.world import World


class AlltoallDispatch(Dispatch):
    """The way of one batch's rows to experts on all ranks of `world`. This rank has `wanted[e]` rows for expert e.

    Collective to make, as are its methods.
    """

    def __init__(self, world: World, wanted: np.ndarray):
        held = [share(len(wanted), rank, world.size) for rank in range(world.size)]
        own = len(held[world.rank])
        coming = np.empty(world.size * own, wanted.dtype)
        world.alltoall(wanted, coming, [*map(len, held)], [own] * world.size)
        by_rank = coming.reshape(world.size, own)
        super().__init__(by_rank.sum(axis=0))
        self._world = world
        self._sent = [int(wanted[experts.start : experts.stop].sum()) for experts in held]
        self._received = by_rank.sum(axis=1).tolist()
        # Rows arrive rank by rank, and each expert wants its own together.
        self._by_expert = np.argsort(np.repeat(np.tile(np.arange(own), world.size), coming), kind="stable")

    def to_experts(self, rows: Array) -> Array:
        return gather(self._exchange(rows, self._sent, self._received), namespace(rows).asarray(self._by_expert))

    def from_experts(self, rows: Array) -> Array:
        by_rank = gather(rows, namespace(rows).asarray(np.argsort(self._by_expert)))
        return self._exchange(by_rank, self._received, self._sent)

    def _exchange(self, rows: Array, sent: list[int], received: list[int]) -> Array:
        """Send so many rows to each rank, and return those that come."""
        width = rows.shape[1]
        arrived = empty((sum(received), width), rows.dtype, namespace(rows))
        counts = ([count * width for count in some] for some in (sent, received))
        self._world.alltoall(rows.reshape(-1), arrived.reshape(-1), *counts)
        return arrived


class ExpertParallel(MixtureOfExperts):
    """A mixture of experts of which each rank of `world` holds the router and some of the experts."""

    def __init__(self, layer: MixtureOfExperts, world: World):
        if layer.experts < world.size:
            raise UsageError(f"expert: {world.size} ranks cannot share {layer.experts} experts", agreed=True)
        vars(self).update(vars(layer))
        self._held, self._world = share(layer.experts, world.rank, world.size), world

    def transfers(self, taken: float, given: float) -> tuple[Transfer, ...]:
        counts = Transfer("forward", "alltoall", ("expert",), fixed=8 * self.experts)
        rows = (
            Transfer(when, "alltoall", ("expert",), self.per_token * taken)
            for when in ("forward", "forward", "backward", "input")
        )
        return (*super().transfers(taken, given), counts, *rows)

    def communicates(self, call: Call) -> bool:
        return True

    def _dispatch(self, loads: np.ndarray) -> Dispatch:
        return AlltoallDispatch(self._world, loads)


def expert(model: Layer, world: World) -> Layer:
    """Return the network with its experts dealt to the ranks of `world`. Raise `UsageError` if it has none."""
    if not mixtures(model):
        raise UsageError(
            "expert: this model has no mixture of experts, expected gpt with --experts, or a model such as Mixtral",
            agreed=True,
        )
    return _dealt(model, world)


def _dealt(layer: Any, world: World) -> Layer:
    if declaration_of(layer).cut == "experts":
        return ExpertParallel(layer, world)
    if not isinstance(layer, Container):
        return layer
    if tied := sorted(experts_in(layer) & {*layer.ties, *layer.ties.values()}):
        raise UsageError(f"expert: {tied[0]} is tied, expected experts that are used at one place", agreed=True)
    return with_layers(layer, {name: _dealt(child, world) for name, child in layer.children().items()})

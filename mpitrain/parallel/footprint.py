"""ZeRO's formula: the memory of a rank's vectors, by strategy. Activations come on top.

    strategy             parameters       gradients        optimiser's state, k numbers for each of n parameters
    DataParallel         n                n                k n
    ShardedOptimiser     n + n / p        n                k n / p
    ShardedGradients     n + n / p        b + n / p        k n / p
    ShardedParameters    b + n / p        b + n / p        k n / p

p: the data parallel ranks. b: the buckets that have memory at one time. n / p of the parameters are the masters.
In a `Hybrid`, p is the ranks of one replica, and the outer strategy's vectors count as state.
"""

import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.process.ownership import is_ours
from mpitrain.nn.layout import Layout
from mpitrain.optim import Optimiser
from mpitrain.parallel.strategies.buckets import cut_buckets, rooms, staying
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.hybrid import Hybrid, halves_of
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.sharded import ShardedOptimiser
from mpitrain.parallel.strategies.shared_weights import SharedInGroup, SharedWeights
from mpitrain.parallel.strategies.strategy import Strategy, Traits, wide
from mpitrain.parallel.wide_sums import sum_type


class Footprint(NamedTuple):
    """The bytes that a rank holds on the host. Of their `total`, `exchanged` come from `World.empty`."""

    parameters: int
    gradients: int
    state: int
    exchanged: int

    @property
    def total(self) -> int:
        return self.parameters + self.gradients + self.state


def footprint(layout: Layout, ranks: int, strategy: Maker, state: int, dtype: Any = np.float32) -> Footprint:
    """Return what a rank holds of a `layout` that so many data parallel `ranks` have.

    The optimiser keeps `state` numbers for each parameter, and the network computes in `dtype`. For strategies that are
    not in the table above, this is a lower bound.
    """
    inner, outer = halves_of(strategy)
    kind, options, is_hybrid = inner.kind, inner.arguments, strategy.kind is Hybrid
    state += strategy_numbers(outer)
    count, own, size, master = layout.count, layout.count // ranks, np.dtype(dtype).itemsize, wide(dtype).itemsize
    whole, half = count * size, size < master
    if _is(kind, SharedWeights):  # one rank of the node has the parameters of all
        return Footprint(own * (size + half * master), whole, state * own * master, whole + own * size)
    parameters = whole + half * count * master
    if not (_is(kind, ShardedOptimiser) or _is(kind, DataParallel)):
        is_known = _is(kind, Strategy) and is_ours(kind) and not kind.own_pace
        return Footprint(parameters, whole, is_known * state * count * master, parameters + whole)
    bucket_bytes = options.get("bucket_bytes", inspect.signature(DataParallel).parameters["bucket_bytes"].default)
    buckets = cut_buckets(layout.units if kind.keeps_gradients else layout.blocks, bucket_bytes, size)
    is_widened = sum_type(dtype, ranks, options.get("algorithm", "auto")).itemsize > size
    buffers = sum(rooms(buckets, set())[1].values()) * master if is_widened else 0
    if _is(kind, DataParallel):
        return Footprint(parameters, whole + buffers, state * count * master, parameters + whole + buffers)
    gradients = whole if kind.keeps_gradients else sum(rooms(buckets, staying(layout, buckets))[1].values()) * size
    values = own * size if kind is SharedInGroup else whole if kind.keeps_values else gradients
    masters = own * (master + half * size - (size if kind.keeps_values and ranks == 1 else 0))
    sums = 0 if kind.keeps_gradients and not is_hybrid else own * master
    return Footprint(values + masters, gradients + buffers + sums, state * own * master, values + gradients + buffers)


def strategy_numbers(strategy: Maker) -> int:
    """Return how many numbers a strategy keeps at least for each parameter, besides those of the optimiser."""
    return getattr(strategy.kind, "traits", Traits()).more_vectors + (strategy.arguments.get("compress") is not None)


def snapshots_on_a_node(several_nodes: bool) -> int:
    """Return how many snapshots a node keeps: two of its own, and on `several_nodes` also two of another node."""
    return 4 if several_nodes else 2


def snapshot_bytes(layout: Layout, ranks: int, state: int, dtype: Any, several_nodes: bool) -> int:
    """Return the memory that the snapshots of `run --survive` take on a node for each of its ranks.

    A snapshot has each master weight and its `state` once for all `ranks`, which may be on `several_nodes`. The other
    arguments are as for `footprint`.
    """
    return snapshots_on_a_node(several_nodes) * (1 + state) * (layout.count // ranks) * wide(dtype).itemsize


def state_numbers(optimiser: Callable[..., Optimiser]) -> int:
    """Return how many numbers an optimiser keeps for each parameter; 0 for a program's own, which is not tried out."""
    kind = Maker.of(optimiser).kind
    if not is_ours(kind):
        return 0
    if "matrices" in inspect.signature(kind).parameters:  # Muon has one vector for these, and two for the rest
        return 1
    made = optimiser(np.zeros(1, np.float32))
    return sum(array.shape == (1,) for array in made.own.values()) + getattr(made, "_working_vectors", 0)


def _is(kind: Any, base: type[Strategy]) -> bool:
    return isinstance(kind, type) and issubclass(kind, base)

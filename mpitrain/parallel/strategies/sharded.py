"""Sharded data parallelism: every rank updates a part of the parameters, and keeps what belongs to that part alone.

    each rank has:       | gradients of its samples ........................ |
    reduce-scatter       | sum of rank 0's part | of rank 1's part | ...      |    while backward runs
    update               | rank 0 moves its own | rank 1 its own   | ...      |    with a state of its own part only
    allgather            | new parameters .................................. |

Both together send what an allreduce sends. Each bucket has a part of every rank, so that all are busy at any time.

    stage                        a rank has alone its part of the        and sends, for n parameters
    ZeRO-1  ShardedOptimiser     optimiser's state                       2 n
    ZeRO-2  ShardedGradients     state, gradients                        2 n; n more for each further microbatch
    ZeRO-3  ShardedParameters    state, gradients, parameters            3 n; 3 n more for each further microbatch

    Rajbhandari, Rasley, Ruwase and He, ZeRO: memory optimizations toward training trillion parameter models, SC 2020
    (sections 5 and 7)
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.data import share
from mpitrain.nn.container import Sequential, Wrapper, leaves, with_layers
from mpitrain.nn.layer import Call, Guarded, Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.modules.outline import Inlined, divided_modules, with_conditions
from mpitrain.ops.cast import add_up, cast
from mpitrain.parallel.pieces import Shard, drawn
from mpitrain.parallel.strategies.buckets import Bucket, BucketBuffers, BucketedStrategy, Place, cut_buckets, staying
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy, wide
from mpitrain.parallel.update import Update
from mpitrain.world import Work, World

if TYPE_CHECKING:
    from mpitrain.parallel.fixed_tree import TreeSum


class ShardedOptimiser(BucketedStrategy):
    """ZeRO-1: data parallelism in which each rank keeps the optimiser's state only for its shard of the parameters.

    A reduce-scatter sums the gradients, each rank updates its shard, and an allgather shares the new parameters.
    `masters`, and all that the update keeps, are this rank's `part`: a piece of each bucket. `Trainer` makes it on all
    ranks together (collective).

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.
        updating: Makes the update, which holds the optimiser. It is called with `values=masters, copy=copy`, and more.
        seed: Seeds the initial parameters.
        algorithm: The algorithm of the collectives, or "auto".
        bucket_bytes: The size of the buckets in which gradients are exchanged while the backward runs.
        dtype: The type in which the model computes.
        gather_algorithm: The algorithm of the allgather, if it is another one.
    """

    collectives = ("reduce_scatter", "allgather")
    part: Shard
    keeps_values = True
    """Each rank holds all parameters all the time."""
    _taken = 0  # buckets of this pass whose sums are in the own gradients

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update] | None,
        *,
        seed: int = 0,
        algorithm: str = "auto",
        bucket_bytes: int = 1 << 20,
        dtype: Any = np.float32,
        gather_algorithm: str | None = None,
    ):
        super().__init__(world, layout)
        dtype = np.dtype(dtype)
        buckets = cut_buckets(layout.units if self.keeps_gradients else layout.blocks, bucket_bytes, dtype.itemsize)
        self.exchange_by(buckets, algorithm, dtype, self._vector(buckets, dtype, self.keeps_gradients))
        self.divided_ranges = [bucket.span for bucket in buckets]
        self.part = Shard(tuple(own_piece(span, world.rank, world.size) for span in self.divided_ranges))
        self._padding = [span for span in map(self.part.of, layout.padding) if span.start < span.stop]
        self._make_values(dtype, gather_algorithm or algorithm)
        if updating is not None:  # else a `Hybrid` brings the shard's vectors
            self._hold_part(updating, seed, dtype)

    def _vector(self, buckets: Sequence[Bucket], dtype: np.dtype, is_whole: bool) -> Any:
        """Return memory for all buckets, or for those that are in use at one time."""
        if is_whole:
            return self.world.empty(self.layout.count, dtype)
        return BucketBuffers(self.world.empty, buckets, staying(self.layout, buckets), dtype)

    def _make_values(self, dtype: np.dtype, algorithm: str) -> None:
        """Make the vector that the model reads, and the plans that fill it."""
        self.values = self._vector(self.buckets, dtype, self.keeps_values)
        self.gathers = [
            self.world.plan("allgather", self.values[span], algorithm=algorithm) for span in self.divided_ranges
        ]

    def _hold_part(self, updating: Callable[..., Update], seed: int, dtype: np.dtype) -> None:
        """Allocate and initialise this rank's masters, and make their update."""
        empty = namespace(self.header).empty
        alone = self.keeps_values and self.world.size == 1  # then its part is the whole vector
        half = dtype.itemsize < 4
        self.masters = self.values if alone and not half else empty(self.part.size, wide(dtype))
        drawn(self.layout, self.part, seed, self.masters)
        if half:
            self.copy = self.values if alone else empty(self.part.size, dtype)
        if self.keeps_gradients and empty is np.empty:  # after the exchange, the other ranks' pieces are free
            self.own_gradients = self.gradients[: self.part.size]
        else:  # a wide type where many microbatches are added up
            self.own_gradients = empty(self.part.size, dtype if self.keeps_gradients else wide(dtype))
        self.update = updating(values=self.masters, copy=self.copy, part=self.part, gathered=self.whole)
        self.publish()

    def _work_on(self, values: Array, gradients: Array) -> None:
        """Publish another strategy's `values` of the shard from now on, and sum into its `gradients`. Collective."""
        self.masters = values
        self.own_gradients = gradients
        if values.dtype != self.values.dtype:
            self.copy = namespace(values).empty(self.part.size, self.values.dtype)
        self.publish()

    def exchange_gradients(self) -> Exchanged:
        exchanged = self.finish()
        self._take(len(self.buckets))
        self._taken = 0
        return exchanged

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        exchanged = self.exchange_gradients()
        moved = math.isfinite(exchanged.loss_sum) and self.update.apply(self.own_gradients, lr)
        if not moved:
            return exchanged, False
        self.world.wait_for_compute()
        began = self.world.now()
        self._gather()
        self.world.wait_for_compute()
        seconds = self.world.now() - began
        return exchanged._replace(overlapped=exchanged.overlapped + seconds), True

    def _take(self, stop: int) -> None:
        """Wait for the buckets before the number `stop`, and bring this rank's sums into `own_gradients`."""
        for number in range(self._taken, stop):
            self._under_way[number].wait()
            piece = self.part.pieces[number]
            span = self.part.of(piece)
            self._keep(self.gradients[piece], span)
            for gap in (gap for gap in self._padding if span.start <= gap.start < span.stop):
                self.own_gradients[gap] = 0  # in a buffer, another bucket's gradients were there
            self._taken = number + 1

    def _keep(self, summed: Array, span: slice) -> None:
        cast(summed, self.own_gradients[span])

    def _take_earlier_buckets(self) -> int:
        """Take the header and all but the newest bucket of the last backward. Return the elements summed so far."""
        if (stop := len(self._under_way) - 1) < 1 or self._header_work is None:
            return 0
        entered = self.world.now()
        self._header_work.wait()
        self._take(stop)
        self.overlapped += self.world.now() - entered
        return self.part.before(self.buckets[stop].span.start)

    def _gather(self) -> None:
        """Everybody's new parameters to all."""
        self.part.put(self.masters if self.copy is None else self.copy, self.values)
        for work in [plan.start() for plan in self.gathers]:
            work.wait()

    def publish(self) -> None:
        super().publish()
        self._gather()

    def summed(self) -> Array:
        return self.own_gradients

    def whole(self, own: Array, span: slice) -> Array:
        return allgather_range(self.world, own, self.part, self.divided_ranges, span)

    def close(self) -> None:
        super().close()
        for plan in self.gathers:
            plan.free()


def allgather_range(world: World, own: Array, part: Shard, buckets: Sequence[slice], span: slice) -> Array:
    """Return a range of a sharded vector. A rank's `own` part is its even piece of each bucket. Collective."""
    vector = world.empty(span.stop - span.start, own.dtype)
    for bucket in buckets:
        inside = _overlap(bucket, span)
        if inside.start < inside.stop:
            found = vector[inside.start - span.start : inside.stop - span.start]
            mine = _overlap(own_piece(bucket, world.rank, world.size), inside)
            found[mine.start - inside.start : mine.stop - inside.start] = own[part.of(mine)]
            world.allgather(found, _counts_within(bucket, inside, world.size))
    return vector


def gather_range(strategy: Strategy, own: Array, span: slice) -> Array | None:
    """Return a range within one parameter of a sharded vector on the strategy's rank 0; else None. Collective."""
    world = strategy.world
    if strategy.part is None or not strategy.divided_ranges:  # it is whole, or a custom strategy has divided it
        return strategy.whole(own, span)
    bucket = next(one for one in strategy.divided_ranges if one.stop > span.start)
    return world.gather(own[strategy.part.of(span)], counts=_counts_within(bucket, span, world.size))


def _counts_within(bucket: slice, span: slice, ranks: int) -> list[int]:
    """Return how many elements of a range within a `bucket` each rank has."""
    borders = bucket.start + np.arange(ranks + 1) * (bucket.stop - bucket.start) // ranks
    return np.diff(borders.clip(span.start, span.stop)).tolist()


def own_piece(span: slice, rank: int, size: int) -> slice:
    """What a reduce-scatter leaves with a rank of that range, and an allgather takes from it."""
    own = share(span.stop - span.start, rank, size)
    return slice(span.start + own.start, span.start + own.stop)


def _overlap(span: slice, other: slice) -> slice:
    """An empty one within `other`, where they have nothing in common."""
    start = min(max(span.start, other.start), other.stop)
    return slice(start, max(start, min(span.stop, other.stop)))


class ShardedGradients(ShardedOptimiser):
    """ZeRO-2: data parallelism in which each rank keeps only its shard of the optimiser's state and of the gradients.

    The gradients are exchanged after each microbatch. `Trainer` makes it on all ranks together (collective).

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.
        updating: Makes the update, which holds the optimiser. It is called with `values=masters, copy=copy`, and more.
        seed: Seeds the initial parameters.
        algorithm: The algorithm of the collectives, or "auto".
        bucket_bytes: The size of the buckets in which gradients are exchanged while the backward runs.
        dtype: The type in which the model computes.
        gather_algorithm: The algorithm of the allgather, if it is another one.
    """

    keeps_gradients = False
    _passes = 0  # of this step that have been exchanged
    tree: "TreeSum | None" = None  # adds the sums of the passes, if they must have one order

    @cached_property
    def bucket_of(self) -> dict[str, int]:
        """The number of the bucket of each unit."""
        starts = [bucket.span.start for bucket in self.buckets]
        return {unit: bisect_right(starts, span.start) - 1 for unit, span in self.layout.units.items()}

    def asking(self, network: Layer) -> Layer:
        modules = {name: self._told(module) for name, module in divided_modules(network).items()}
        if "" in modules or not modules:
            return modules.get("", network)
        assert isinstance(network, Sequential)
        return with_layers(network, network.layers | modules)

    def _told(self, module: Inlined) -> Layer:
        """Return a module that spans several buckets, and knows that only one of them has memory at a time."""
        return with_conditions(module, bucket_of=self.bucket_of.get)

    def finished(self, unit: str) -> None:
        """Start a bucket if it is complete, and wait for the one before it, whose buffer the next one needs."""
        super().finished(unit)
        entered = self.world.now()
        last = self._header_work is not None
        if len(self._under_way) < len(self.buckets) or last:
            self._take(len(self._under_way) - 1)
        else:
            self._take(len(self._under_way))
            self._under_way = []
            self._taken = 0
            self._passes = self._passes + 1
        self.overlapped += self.world.now() - entered

    def _keep(self, summed: Array, span: slice) -> None:
        if self.tree is None:
            add_up(summed, self.own_gradients[span], first=self._passes == 0)
            return
        self.tree.fold(self._passes, summed, span)
        if self._passes == len(self.tree.folds) - 1:
            cast(summed, self.own_gradients[span])

    def exchange_gradients(self) -> Exchanged:
        exchanged = super().exchange_gradients()
        self._under_way = []
        self._passes = 0
        return exchanged


class ShardedParameters(ShardedGradients):
    """ZeRO-3, or FSDP: each rank keeps only its shard of the optimiser's state, the gradients and the parameters.

    The parameters of a bucket are gathered before its layers run, while the layers before them still compute. `Trainer`
    makes it on all ranks together (collective).

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.
        updating: Makes the update, which holds the optimiser. It is called with `values=masters, copy=copy`, and more.
        algorithm: The algorithm of the collectives, or "auto".
        bucket_bytes: The size of the buckets in which parameters and gradients are exchanged.
        **options: `seed` and `dtype`, as for `ShardedOptimiser`.
    """

    keeps_values = False

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update] | None,
        *,
        algorithm: str = "auto",
        bucket_bytes: int = 1 << 20,
        **options: Any,
    ):
        self._prefetcher = Prefetcher((), set(), self._start)  # for the first `publish`
        super().__init__(world, layout, updating, algorithm=algorithm, bucket_bytes=bucket_bytes, **options)
        self._staying = staying(layout, self.buckets)
        self._prefetcher = Prefetcher(self.values.places, self._staying, self._start)

    def asking(self, network: Layer) -> Layer:
        divided = divided_modules(network)
        if "" in divided:
            return self._told(divided[""])
        if not self.layout.in_turn:
            return self._gathering(network, 0)
        assert isinstance(network, Sequential)
        layers = dict(network.layers)
        number = 0
        for name, layer in reversed(list(network.children().items())):
            if layer.is_trainable():
                layers[name] = self._told(divided[name]) if name in divided else self._gathering(layer, number)
                number += sum(name == bucket.last_unit.partition(".")[0] for bucket in self.buckets)
        return with_layers(network, layers)

    def _gathering(self, layer: Layer, number: int) -> Layer:
        """Return a layer that gathers the bucket with this `number`."""
        return GatherOnUse(layer, partial(self._holding, number, present=_guard(layer)))

    def _told(self, module: Inlined) -> Layer:
        """Return a module that gathers the parameters of each layer that its code calls."""
        present = _guard(module)
        buckets = {path: number for unit, number in self.bucket_of.items() for path in _outer_paths(unit)}

        def gather(path: str, onwards: int) -> AbstractContextManager[None]:
            if path in buckets:
                return self._holding(buckets[path], onwards, present)
            return self._holding(min(self._staying), 0, present)  # all its parameters are tied to those of others

        return with_conditions(module, bucket_of=self.bucket_of.get, gather=gather)

    @contextmanager
    def _holding(self, number: int, onwards: int, present: list[int]) -> Iterator[None]:
        """Have the parameters of a bucket while this lasts, and say so in `present`. The rest is as for `need`."""
        self.need(number, onwards)
        present.append(number)
        try:
            yield
        finally:
            present.clear()

    def need(self, number: int, onwards: int) -> None:
        """Wait for the parameters of a bucket, and start to gather those of the next one (prefetching).

        Args:
            number: The bucket.
            onwards: The step to the next bucket: -1 in the forward, 1 in the backward.
        """
        entered = self.world.now()
        self._prefetcher.need(number, onwards)
        self.overlapped += self.world.now() - entered

    def _start(self, number: int) -> list[Work]:
        piece = self.part.pieces[number]
        own = self.masters if self.copy is None else self.copy
        self.values[piece][...] = own[self.part.of(piece)]
        return [self.gathers[number].start()]

    def _gather(self) -> None:
        """Forget the gathered parameters, which have changed: each is to be gathered again."""
        self._prefetcher.forget()


class Prefetcher:
    """Knows which buckets are in their buffers, and gathers the others in time.

    Args:
        places: The place of each bucket.
        stay: The buckets that every layer may need.
        start: Starts to gather a bucket into its place.
        meet: If ranks share the buffers: waits for all of them.
    """

    def __init__(
        self,
        places: Sequence[Place],
        stay: set[int],
        start: Callable[[int], list[Work]],
        meet: Callable[[], Any] = lambda: None,
    ):
        self._places = places
        self._stay = stay
        self._start = start
        self._meet = meet
        self._there = set[int]()  # the buckets that have memory
        self._coming = dict[int, list[Work]]()  # their gathers

    def need(self, number: int, onwards: int) -> None:
        """Wait for a bucket, and start to gather the one that lies `onwards` from it. A repeated call does nothing."""
        wanted = dict.fromkeys((*self._stay, number, number + onwards))
        if missing := [near for near in wanted if 0 <= near < len(self._places) and near not in self._there]:
            self._meet()  # nobody reads what is about to be overwritten
            for near in missing:
                self._ask(near)
        if awaited := [near for near in dict.fromkeys((*self._stay, number)) if near in self._coming]:
            for near in awaited:
                self._wait(near)
            self._meet()

    def _ask(self, number: int) -> None:
        for before in sorted(other for other in self._there if self._places[other].overlaps(self._places[number])):
            self._there.remove(before)
            self._wait(before)  # if nobody wanted it
        self._there.add(number)
        self._coming[number] = self._start(number)

    def _wait(self, number: int) -> None:
        for work in self._coming.pop(number, ()):
            work.wait()

    def forget(self) -> None:
        """Wait for the gathers that are under way, and count no bucket as present."""
        for number in list(self._coming):
            self._wait(number)
        self._there.clear()


class GatherOnUse(Wrapper):
    """FSDP's wrapper of a layer: it gathers the layer's sharded parameters before each forward and backward.

    They are there within `holding(direction)`, with -1 in the forward and 1 in the backward. If the layer is called in
    any other way, reading them raises `UsageError`.
    """

    def __init__(self, layer: Layer, holding: Callable[[int], AbstractContextManager[None]]):
        super().__init__(layer)
        self._holding = holding

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        with self._holding(-1):
            return self.layer.forward(x, call)

    def backward(self, context: Any, dy: Array, *how: Any, **options: Any) -> Array | None:
        with self._holding(1):
            return self.layer.backward(context, dy, *how, **options)


def _guard(layer: Layer) -> list[int]:
    """Return a list that must have an entry whenever the parameters of this layer are read."""
    present: list[int] = []
    for leaf in _working_layers(layer):
        leaf.values = Guarded(leaf.values, present, "the parameters of this model are sharded")
    return present


def _outer_paths(path: str) -> Iterator[str]:
    """Yield a path, and those of the layers around it."""
    while path:
        yield path
        path = path.rpartition(".")[0]
    yield path


def _working_layers(layer: Layer) -> Iterator[Layer]:
    """Yield the layers that learn, also those inside a `Wrapper`."""
    for _, leaf in leaves(layer):
        if isinstance(leaf, Wrapper):
            yield from _working_layers(leaf.layer)
        elif leaf.is_trainable():
            yield leaf

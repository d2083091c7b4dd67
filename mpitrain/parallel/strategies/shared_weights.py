"""Shared weights: the ranks of one node have one copy of the parameters, in memory that all of them reach.

    rank                 0                    1
    gradients       | .... | .... |      | .... | .... |      each of its own samples
    sum                 |      \\___________/      |
                        v  each reads the others'  v           one part each
    parameters      | rank 0 moves | rank 1 moves  |           read by all in the next step

No message carries gradients or parameters. The ranks wait for each other twice a step: until all gradients are there,
and until all parts are moved. Masters and the optimiser's state are divided by the ranks, as in `sharded.py`.

    Recht, Re, Wright and Niu, Hogwild!, NIPS 2011, share weights in the same way, but do not wait
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.memory import empty
from mpitrain.engines.shared.forks import stop_copying
from mpitrain.nn.layout import Layout
from mpitrain.ops import flat
from mpitrain.ops.cast import converted
from mpitrain.parallel.pieces import Shard, drawn
from mpitrain.parallel.strategies.buckets import HEADER
from mpitrain.parallel.strategies.sharded import ShardedOptimiser, allgather_range, own_piece
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy, wide
from mpitrain.parallel.update import Update
from mpitrain.parallel.wide_sums import sum_type
from mpitrain.world import World


class SharedWeights(Strategy):
    """Synchronous data parallelism on one node, with one copy of the parameters in shared memory.

    Each rank sums and updates its shard, and reads the others' gradients directly. `Trainer` makes it on all ranks
    together (collective).

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.
        updating: Makes the update, which holds the optimiser. It is called with `values=masters, copy=copy`, and more.
        seed: Seeds the initial parameters.
        dtype: The type in which the model computes.

    Raises:
        UsageError: Unless all ranks are on one node.
    """

    part: Shard
    algorithms = "memory of all ranks"
    why = "--weights shared"

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        seed: int = 0,
        dtype: Any = np.float32,
    ):
        super().__init__(world, layout)
        dtype = np.dtype(dtype)
        self.header = world.empty(HEADER, wide(dtype))
        self.gradients = world.empty(layout.count, dtype)
        self.header[...] = 0
        self._memory = world.empty(layout.count if world.rank == 0 else 0, dtype)  # rank 0's, as long as it lives
        self.values = world.reach(self._memory)[0]
        self._everyones = world.reach(self.gradients)
        for rank in set(range(world.size)) - {world.rank}:
            stop_copying(self._everyones[rank])
        self.divided_ranges = [slice(0, layout.count)]
        self._own = own_piece(self.divided_ranges[0], world.rank, world.size)
        self.part = Shard((self._own,))
        self.masters = own = self.values[self._own]
        if dtype.itemsize < 4:
            self.masters = np.empty(own.size, np.float32)
            self.copy = own
        drawn(layout, self.part, seed, self.masters)
        self.update = updating(values=self.masters, copy=self.copy, part=self.part, gathered=self.whole)
        self._header_plan = world.plan("allreduce", self.header, op="sum")
        self.publish()

    def scored(self, loss_sum: Any, score_sum: Any) -> None:
        self.header[: 2 + len(self.asked)] = loss_sum, score_sum, *self.asked

    def exchange_gradients(self) -> Exchanged:
        world = self.world
        arrived = self.world.now()
        sums = self._header_plan.run()  # all are past their backward
        loss_sum, score_sum, *asked = map(float, sums[: 2 + len(self.asked)])
        ended = world.now()
        self._sum()
        return Exchanged(loss_sum, score_sum, 0.0, arrived, ended, tuple(asked))

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        exchanged = self.exchange_gradients()
        moved = math.isfinite(exchanged.loss_sum) and self.update.apply(self.summed(), lr)
        if moved:
            _note_read_by_all(self.world, self.values[self._own].nbytes)
        self.world.barrier()
        return exchanged, moved

    def _sum(self) -> None:
        """The own part of everybody's gradients, in the order of ranks, into the own ones."""
        first, *others = (gradients[self._own] for gradients in self._everyones)
        own = self.summed()
        scratch = empty((flat.tile_of(len(own)),), sum_type(own.dtype, self.world.size))
        for tile in flat.tiles(len(own)) if others else ():
            total = converted(first[tile], scratch.dtype)
            for other in others:
                total = np.add(total, other[tile], out=own[tile] if other is others[-1] else scratch[: len(total)])
        self.world.compute(flops=len(others) * len(own))
        for peer in range(self.world.size):
            self.world.note_transfer(own.nbytes, peer, self.world.rank)

    def summed(self) -> Array:
        return self.gradients[self._own]

    def whole(self, own: Array, span: slice) -> Array:
        return allgather_range(self.world, own, self.part, self.divided_ranges, span)

    def publish(self) -> None:
        super().publish()
        self.world.barrier()

    @contextmanager
    def consensus(self) -> Iterator[None]:
        self.world.barrier()  # all are done with the parameters as they were
        with super().consensus():
            yield
            self.world.barrier()

    def close(self) -> None:
        self._header_plan.free()


class SharedInGroup(ShardedOptimiser):
    """Shared weights within the replica of a `Hybrid`. It sums in buckets, which can go on to other nodes early."""

    def _make_values(self, dtype: np.dtype, algorithm: str) -> None:
        self._memory = self.world.empty(self.layout.count if self.world.rank == 0 else 0, dtype)
        self.values = self.world.reach(self._memory)[0]
        self.gathers = []

    def _gather(self) -> None:
        self.world.barrier()  # all are done with the parameters as they were
        super()._gather()
        _note_read_by_all(self.world, self.part.size * self.values.itemsize)
        self.world.barrier()


def _note_read_by_all(world: World, nbytes: int) -> None:
    """Count the new parameters of this rank as sent to each other one, which reads them in its next step."""
    for peer in range(world.size):
        world.note_transfer(nbytes, world.rank, peer)

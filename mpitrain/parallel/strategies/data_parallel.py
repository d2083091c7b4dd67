"""Data parallelism: every rank holds the whole model and its share of each global batch.

Gradients are scaled by samples of the global batch and summed over ranks, so that uneven shares weigh rightly and a
rank without samples adds zeros.
"""

import math
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import namespace
from mpitrain.engines.solo import SoloWorld
from mpitrain.nn.layout import Layout
from mpitrain.parallel.strategies.buckets import BucketedStrategy, cut_buckets
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.parallel.update import Update
from mpitrain.world import World


class DataParallel(BucketedStrategy):
    """Synchronous data parallelism: an allreduce sums the gradients, then all ranks apply the same update.

    This is the default strategy. `Trainer` makes it on all ranks together (collective).

    Args:
        world: The ranks that hold the same part of the model, one of each replica.
        layout: The places of the parameters in the flat vectors.
        updating: Makes the update, which holds the optimiser. It is called with `values=masters, copy=copy`, and more.
        seed: Seeds the initial parameters.
        algorithm: The algorithm of the collectives, or "auto".
        bucket_bytes: The size of the buckets in which gradients are exchanged while the backward runs.
        dtype: The type in which the model computes.
    """

    collectives = ("allreduce",)
    _is_summed = False  # the header has all sums of this step

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        seed: int = 0,
        algorithm: str = "auto",
        bucket_bytes: int = 1 << 20,
        dtype: Any = np.float32,
    ):
        super().__init__(world, layout)
        dtype = np.dtype(dtype)
        if world.size == 1 and namespace(world.empty(0, dtype)) is not np:
            self._is_alone = True
            bucket_bytes = sys.maxsize
        self.exchange_by(cut_buckets(layout.units, bucket_bytes, dtype.itemsize), algorithm, dtype)
        if type(self) is DataParallel and type(world) is SoloWorld:
            self._solo = world
        self.hold(updating, seed, dtype)

    def passed(self, loss_sum: Any, score_sum: Any) -> None:
        """Keep the sums for `step`, if there is no other rank and nobody observes the collectives."""
        if self._solo is None or self._solo.progress.observers:
            super().passed(loss_sum, score_sum)
        else:
            self.header[0] = loss_sum  # which rounds them as on several ranks
            self.header[1] = score_sum
            self._is_summed = True

    def begin(self, step: int) -> None:
        self._is_summed = False  # an error may have ended the last step

    def exchange_gradients(self) -> Exchanged:
        if not self._is_summed:
            return self.finish()
        now = self.world.now()
        return Exchanged(self.header.item(0), self.header.item(1), 0.0, now, now, self.asked)

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        exchanged = self.exchange_gradients()
        return exchanged, math.isfinite(exchanged.loss_sum) and self.update.apply(self.gradients, lr)

    def recordable(self) -> BucketedStrategy | None:
        return self if type(self) is DataParallel else None

"""--balance: replicas take shares of the same global batch by their measured speed.

Each rank times its part of every step, without the time in which it exchanges or waits. After some steps the replicas
compare their seconds for a sample, and deal the next batches so that all are done at the same time. Time that does
not grow with the samples makes one round fall short, and the next rounds make up for it.

Gradients are sums over the samples, divided by the size of the global batch. So the shares change only the rounding.
"""

import math
from statistics import median_low
from typing import Any

import numpy as np

from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.training.batches import Batches, Dealing
from mpitrain.training.trainer.passes import Passes

FIRST_ROUND = 2
"""Steps before the first comparison. The faster one counts, so the warm-up of the first does not."""

LONGEST_ROUND = 8, 0.05
"""Rounds grow until they have so many steps and seconds. Then a comparison costs next to nothing."""

WORTH = 1.04
"""Shares change only if that promises so much more speed. Else noise would move them all the time."""


def apportioned(count: int, speeds: np.ndarray) -> np.ndarray:
    """Divide `count` samples in proportion to the `speeds`. If there are enough, each gets one, and so is measured."""
    least = int(count >= len(speeds))
    wishes = np.maximum(count * speeds / speeds.sum() - least, 0)
    counts = least + np.floor(wishes * (count - least * len(speeds)) / (wishes.sum() or 1)).astype(np.int64)
    done_first = np.argsort((counts + 1) / speeds, kind="stable")
    counts[done_first[: count - counts.sum()]] += 1
    return np.asarray(counts)


class BySpeed(Dealing):
    """Deals to replicas by their `speeds`, and evenly to the places within each."""

    def __init__(self, places: int, speeds: np.ndarray):
        super().__init__(places)
        self._speeds = speeds

    def _borders(self, count: int) -> np.ndarray:
        counts = apportioned(count, self._speeds)[:, None]
        within = self.places // len(self._speeds)
        starts = np.cumsum(counts, axis=0) - counts + np.arange(within) * counts // within
        return np.append(starts, count)


class BalancedPasses(Passes):
    """Passes that measure how fast each replica is, and change how the samples are dealt."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._dealing: Dealing | None = None
        self._round = FIRST_ROUND  # its length in steps
        self._steps = 0  # of this round so far
        self._seconds: list[float] = []  # for a sample, in each step of this round

    def deal(self, samples: Any, ignored: int | None) -> Batches:
        self._batches = super().deal(samples, ignored)
        if self._dealing is not None:
            self._batches.deal_by(self._dealing)
        return self._batches

    def weight(self) -> float:
        counts = self._batches.of_replicas()
        return float(counts[self.mesh.at["data"]] / counts.mean())

    def next_step(self, done: int, asked: tuple[float, ...]) -> int:
        self._step = done
        return done

    def summed(self, exchanged: Exchanged) -> Exchanged:
        busy = self.world.now() - self.clock.begun - exchanged.seconds - self.clock.summing
        # The small last batch of an epoch says little about the others.
        if self._batches.count(self._step) == self._batches.global_batch:
            self._steps += 1
            if busy > 0 and (samples := self._batches.own(self._step)):
                self._seconds.append(busy / samples)
        if self._steps == self._round:
            self._compare()
        return super().summed(exchanged)

    def _compare(self) -> None:
        """Learn the speed of all replicas, and deal by it if that is worth it. Collective, with one result on all."""
        seconds = np.zeros(self.mesh.sides["data"])
        seconds[self.mesh.at["data"]] = median_low(self._seconds or [0.0])
        seconds = np.asarray(self.world.allreduce(seconds, "max"))  # a replica is as fast as its slowest rank
        self._steps = 0
        self._seconds = []
        if not seconds.any():
            return
        seconds[seconds == 0] = seconds.max()  # there are fewer samples than replicas
        dealing = BySpeed(self._batches.ranks, 1 / seconds)
        now, then = ((self._batches.of_replicas(dealing=one) * seconds).max() for one in (None, dealing))
        if now > WORTH * then:
            self._dealing = dealing
            self._batches.deal_by(dealing)
        steps, least = LONGEST_ROUND
        self._round = min(2 * self._round, max(steps, math.ceil(least / then)))

"""--non-iid: each replica draws its batches from a separate subset of the samples (data/non_iid.py chooses it).

    replica 0    7 2 9 | 2 9 7 | 9 ...       its samples, in one shuffled pass after another
    replica 1    4 0 8 1 5 3 6 | 1 8 ...
    steps        [ 0 ] [ 1 ] [ 2 ] ...       each takes the replica's usual share of the global batch

An epoch keeps its number of steps. Rank 0 deals once, and every other rank holds only the samples of its replica.
"""

import sys
import zlib
from typing import Any

import numpy as np

from mpitrain.base.messages.spelling import named
from mpitrain.data import share
from mpitrain.data.non_iid import NonIID
from mpitrain.data.samples.shuffle import ComputedOrder, hashed, permuted
from mpitrain.engines.agreement import TREE, agreed
from mpitrain.parallel.mesh import INSIDE
from mpitrain.training.batches import Batches, Dealt


class NonIIDBatches(Batches):
    """The batches of replicas that have different samples, by the rule `non_iid`. The constructor is collective."""

    def __init__(self, *arguments: Any, non_iid: str, **options: Any):
        super().__init__(*arguments, **options)
        self._replicas, replica = self.mesh.sides["data"], self.mesh.at["data"]
        self._places = self.ranks // self._replicas  # of one replica
        own = self._own_samples(NonIID.parse(non_iid))

        def at(places: np.ndarray) -> np.ndarray:
            passes, within = np.divmod(places, len(own))
            return own[permuted(within, len(own), hashed(self.seed, replica, passes))]

        self._drawn = ComputedOrder(sys.maxsize, at)
        self._has_own_pace = False
        self._ticket: range | None = None  # at its own pace: the places in `_drawn` of this rank's last batch

    def _own_samples(self, rule: NonIID) -> np.ndarray:
        """Assign all samples to replicas, set `deal`, and return this replica's sample indices. Collective."""
        world, count, replicas = self.mesh.world, int(self.samples.count), self._replicas

        def read_labels() -> np.ndarray:
            if self.global_batch < replicas:
                raise rule.refusal(
                    f"{self.global_batch} samples in a step, expected one for each of {replicas} replicas; use fewer "
                    f"ranks, or a larger {named('global_batch')}"
                )
            part = range(0) if rule.kind == "by" else share(count, world.rank, world.size)
            return rule.labels(self.samples, self.name, part)

        labels: Any = agreed(world, read_labels)
        if rule.kind != "by":
            counts = np.diff(np.arange(world.size + 1) * count // world.size).tolist()
            labels = world.gather(labels, counts=counts, algorithm=TREE)

        def deal() -> np.ndarray:
            groups = rule.column(self.samples, self.name)[0] if rule.kind == "by" else labels
            return rule.owners(groups, replicas, self.seed)

        owners = agreed(world, lambda: deal() if world.rank == 0 else np.empty(0, np.int32))
        facts = np.append(np.bincount(owners, minlength=replicas), zlib.crc32(owners.astype("<i4").tobytes()))
        *sizes, checksum = world.bcast(facts, algorithm=TREE).tolist()
        self.deal = replicas, checksum
        own, inside = np.empty(sizes[self.mesh.at["data"]], np.int64), self.mesh[INSIDE]
        peers = self.mesh["data"]
        if inside.rank == 0:
            every = np.argsort(owners, kind="stable") if world.rank == 0 else None
            peers.scatter(every, own, counts=sizes, algorithm=TREE)
        return np.asarray(inside.bcast(own, algorithm=TREE))

    def own(self, step: int) -> int:
        return len(share(self.count(step), self._trains_as[0] // self._places, self._replicas))

    def _first(self, step: int) -> int:
        """Return how many samples this replica draws before a step, if it takes every step."""
        epoch, position = divmod(step, self.steps_an_epoch)
        whole, last = self.own(0), self.own(self.steps_an_epoch - 1)
        return epoch * (whole * (self.steps_an_epoch - 1) + last) + position * whole

    def stand_in(self, place: int) -> None:
        """Take as many samples as `place` gets from now on, but still the next samples of this rank's replica."""
        super().stand_in(place)
        self._has_own_pace = True

    def begin(self, step: int) -> None:
        if self._has_own_pace:
            first = self._first(step) if self._ticket is None else self._ticket.stop
            self._ticket = range(first, first + self.own(step))
        super().begin(step)

    def _deal(self, step: int, number: int) -> Dealt:
        """Cut the replica's samples of a step, which are the same on any mesh, into microbatches and ranks."""
        first = self._first(step) if self._ticket is None else self._ticket.start
        batch = share(self.own(step), number, self.microbatches)
        place, group = self._trains_as
        own, *others = (share(len(batch), one % self._places, self._places) for one in (place, *group))
        first += batch.start + own.start
        return Dealt(np.array(self._drawn[first : first + len(own)]), tuple(map(len, others)))

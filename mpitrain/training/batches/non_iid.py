"""--non-iid: each replica draws its batches from a separate subset of the samples (data/non_iid.py chooses it).

    replica 0    7 2 9 | 2 9 7 | 9 ...       its samples, in one shuffled pass after another
    replica 1    4 0 8 1 5 3 6 | 1 8 ...
    steps        [ 0 ] [ 1 ] [ 2 ] ...       each takes the replica's usual share of the global batch

An epoch keeps its number of steps. Rank 0 deals once, and every other rank holds only the samples of its replica.

So a replica with few samples repeats them more often. Its weight makes up for that: the expected loss is that of the
pooled data.
"""

import sys
import zlib
from typing import Any

import numpy as np

from mpitrain.base.messages.spelling import named, spelled
from mpitrain.data import share
from mpitrain.data.non_iid import NonIID
from mpitrain.data.samples.shuffle import ComputedOrder, hashed, permuted
from mpitrain.engines.agreement import TREE, agreed, combined, rows, text_of
from mpitrain.errors import UsageError
from mpitrain.parallel.mesh import INSIDE, Mesh
from mpitrain.training.batches import Batches, Dealt
from mpitrain.world import World


class NonIIDBatches(Batches):
    """The batches of replicas that have different samples, by the rule `non_iid`. The constructor is collective.

    The replicas count equally, unless they count `by_samples`.
    """

    has_common_order = False

    def __init__(self, *arguments: Any, non_iid: str, by_samples: bool, **options: Any):
        super().__init__(*arguments, **options)
        self._replicas, replica = self.mesh.sides["data"], self.mesh.at["data"]
        self._places = self.ranks // self._replicas  # of one replica
        if self.global_batch < self._replicas:
            raise UsageError(
                f"{spelled('non_iid', non_iid)}: {self.global_batch} samples in a step, expected one for each of "
                f"{self._replicas} replicas; use fewer ranks, or a larger {named('global_batch')}",
                agreed=True,
            )
        own, sizes = self._own_samples(non_iid)
        if by_samples and self._replicas > 1:
            self.replica_weights = sizes * self._replicas / sizes.sum()

        def at(places: np.ndarray) -> np.ndarray:
            passes, within = np.divmod(places, len(own))
            return own[permuted(within, len(own), hashed(self.seed, replica, passes))]

        self._drawn = ComputedOrder(sys.maxsize, at)
        self._has_own_pace = False
        self._ticket: range | None = None  # at its own pace: the places in `_drawn` of this rank's last batch

    def _own_samples(self, non_iid: str) -> tuple[np.ndarray, np.ndarray]:
        """Deal the samples, and set `deal`. Return this replica's indices, and how many each has. Collective."""
        world, count, replicas = self.mesh.world, int(self.samples.count), self._replicas
        rule = NonIID.parse(non_iid)

        def read_labels() -> np.ndarray:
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
        return np.asarray(inside.bcast(own, algorithm=TREE)), np.array(sizes)

    def count(self, step: int) -> int:
        """Return the samples of a step. With weights, each replica has one also in the last step of an epoch."""
        return max(super().count(step), 0 if self.replica_weights is None else self._replicas)

    def sample_weight(self, step: int) -> float:
        if self.replica_weights is None:
            return 1
        return float(self.replica_weights[self.mesh.at["data"]]) * self.count(step) / (self._replicas * self.own(step))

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


class OwnBatches(NonIIDBatches):
    """The batches of replicas to which a program has given their samples. Each knows its own by a `checksum`."""

    def __init__(self, world: World, samples: Any, *arguments: Any, mesh: Mesh, checksum: str, **options: Any):
        self._counts = rows(mesh["data"], np.array([samples.count], np.int64))[:, 0]
        self._total = int(self._counts.sum())
        super().__init__(world, samples, *arguments, mesh=mesh, **options)
        self.common_name = text_of(world, self.name)
        self.deal = self._replicas, combined(mesh["data"], zlib.crc32(f"{mesh.at['data']} {checksum}".encode()))

    @property
    def total(self) -> int:
        return self._total

    def _own_samples(self, non_iid: str) -> tuple[np.ndarray, np.ndarray]:
        return np.arange(self.samples.count), self._counts

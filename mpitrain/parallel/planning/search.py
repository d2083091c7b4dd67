"""The fastest arrangements that fit into memory.

There are thousands for a large job. Each has a time that it cannot beat, which is quick to compute. They are tried in
the order of that bound, until none of the rest could enter the list (branch and bound).
"""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import product
from typing import NamedTuple

from mpitrain.parallel import SHARDED
from mpitrain.parallel.mesh import OWN_SAMPLES, REPLICAS, SIDES, meshes
from mpitrain.parallel.pipeline_schedules import named
from mpitrain.parallel.planning.job import Arrangement, Job, Sides
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.memory import Gauge, Memory
from mpitrain.parallel.planning.stages import Cuts
from mpitrain.parallel.planning.timing import Timer, Timing


@dataclass(frozen=True, kw_only=True)
class Freedom:
    """What the planner may choose among.

    Attributes:
        allows: Says whether a mesh may be taken.
        shards: The values of --shard.
        shards_replicas: Whether these may go across replicas, on a mesh without `shard`.
        recompute: The values of --recompute.
        pipelines: The schedules. GPipe is as slow as 1F1B and needs more memory, so it is tried only if asked for.
        microbatches: Returns the number of microbatches on a mesh; None if that is open.
    """

    allows: Callable[[Sides], bool] = lambda sides: True
    shards: tuple[str | None, ...] = tuple(SHARDED)
    shards_replicas: bool = True
    recompute: tuple[bool, ...] = (False, True)
    pipelines: tuple[str, ...] = ("1f1b", "zero_bubble", "interleaved")
    microbatches: Callable[[Sides], int | None] = lambda sides: None

    def shards_on(self, sides: Sides) -> list[str | None]:
        """Return the values of --shard that go with a mesh."""
        shards = [one for one in self.shards if sides.pipeline == 1 or SHARDED[one].keeps_gradients]
        return [one for one in shards if (one if sides.shard > 1 else one is None or self.shards_replicas)]


class Forecast(NamedTuple):
    """An arrangement, its memory and its time."""

    arrangement: Arrangement
    memory: Memory
    timing: Timing


class Planner:
    """Forecasts the steps of a `job` on a `machine`, and searches the arrangements that its `freedom` leaves.

    Raises:
        InputMismatch: The network does not take the job's inputs.
    """

    def __init__(self, job: Job, machine: Machine, freedom: Freedom | None = None):
        self.job, self.machine, self.freedom = job, machine, freedom or Freedom()
        self.cuts = Cuts(job, real=machine.processor is not None)
        self._timer, self._gauge = Timer(self.cuts, machine), Gauge(self.cuts, machine)

    def forecast(self, arrangement: Arrangement) -> Forecast:
        """Return the memory and the time of an arrangement that suits the network."""
        return Forecast(arrangement, self._gauge.memory(arrangement), self._timer.time(arrangement))

    def fastest(
        self, ranks: int, limit: float = math.inf, count: int = 1, freedom: Freedom | None = None
    ) -> list[Forecast]:
        """Return up to `count` forecasts that need at most `limit` bytes on a rank, the fastest first.

        Each has another mesh or sharding. Of equally fast ones, the simplest comes first. A `freedom` replaces the
        planner's own.
        """
        best: dict[tuple[Sides, str | None], Forecast] = {}
        cutoff = math.inf
        for least, arrangement in self._by_bound(self.arrangements(ranks, freedom)):
            if least > cutoff:
                break
            rival = best.get(arrangement[:2])
            if rival is not None and least >= _rounded(rival.timing.seconds):
                continue
            if (needed := self._gauge.memory(arrangement)).total > limit:
                continue
            found = Forecast(arrangement, needed, self._timer.time(arrangement))
            best[arrangement[:2]] = min(found, rival or found, key=_order)
            if len(best) >= count:
                cutoff = sorted(_rounded(one.timing.seconds) for one in best.values())[count - 1]
        return sorted(best.values(), key=_order)[:count]

    def smallest(self, ranks: int) -> tuple[Arrangement, Memory] | None:
        """Return the arrangement that needs least memory, and that memory. None if no mesh suits."""
        found = ((one, self._gauge.memory(one)) for one in self._finest(ranks))
        return min(found, key=lambda pair: pair[1].total, default=None)

    def any_fits(self, ranks: int, limit: float) -> bool:
        """Return whether some arrangement needs at most `limit` bytes on each of so many ranks."""
        return any(self._gauge.memory(one).total <= limit for one in self._finest(ranks))

    def permits(self, arrangement: Arrangement) -> bool:
        """Return whether an arrangement suits the network, and differs from nothing that is fixed."""
        (sides, shard, microbatches, recompute, pipeline), freedom = arrangement, self.freedom
        return (
            freedom.allows(sides)
            and shard in freedom.shards_on(sides)
            and freedom.microbatches(sides) in (None, microbatches)
            and recompute in freedom.recompute
            and (sides.pipeline == 1 or pipeline in freedom.pipelines)
            and self.cuts.suits(sides, named(pipeline).parts)
        )

    def _finest(self, ranks: int) -> Iterable[Arrangement]:
        """Return those that may need least memory: the smallest microbatches, with recomputation, and 1F1B."""
        free = self.freedom
        recompute = free.recompute[-1:] if self.cuts.nested else free.recompute
        found = self.arrangements(ranks, replace(free, recompute=recompute, pipelines=free.pipelines[:1]))
        return {one._replace(microbatches=0): one for one in found}.values()

    def arrangements(self, ranks: int, freedom: Freedom | None = None) -> Iterator[Arrangement]:
        """Yield all that suit the network. Meshes with ranks that get no sample are left out, if others suit."""
        freedom = freedom or self.freedom

        def suits(sides: Sides) -> bool:
            return bool(freedom.shards_on(sides)) and freedom.allows(sides) and self.cuts.suits(sides)

        every = [Sides(**mesh) for mesh in meshes(ranks)]
        promising = filter(self._is_promising, every) if freedom.shards_replicas else ()
        suiting = list(filter(suits, promising)) or list(filter(suits, every))
        busy = [sides for sides in suiting if sides.size(OWN_SAMPLES) <= self.job.global_batch]
        recompute = freedom.recompute if self.cuts.nested else freedom.recompute[:1]
        for sides in busy or suiting:
            shards = freedom.shards_on(sides)
            for pipeline in freedom.pipelines if sides.pipeline > 1 else ("1f1b",):
                parts = named(pipeline).parts
                counts = [one for one in self._microbatches(sides, freedom) if parts == 1 or one % sides.pipeline == 0]
                if counts and self.cuts.suits(sides, parts):
                    for shard, again, count in product(
                        shards if sides.size(REPLICAS) > 1 else shards[:1], recompute, counts
                    ):
                        yield Arrangement(sides, shard, count, again, pipeline)

    def _is_promising(self, sides: Sides) -> bool:
        """Return False for a mesh with `shard`, unless it has several replicas whose groups each fill a node."""
        return sides.shard == 1 or (sides.data > 1 and sides.size(SIDES[2:]) == self.machine.ranks_per_node)

    def _microbatches(self, sides: Sides, freedom: Freedom) -> list[int]:
        """Return the numbers of microbatches to try, ascending: for 1, 2, 4, ... samples in each, and all divisors."""
        if (fixed := freedom.microbatches(sides)) is not None:
            return [fixed]
        samples = min(math.ceil(self.job.global_batch / sides.size(OWN_SAMPLES)), self.job.global_batch)
        halved = {math.ceil(samples / 2**power) for power in range(samples.bit_length() + 1)}
        return sorted(halved | {count for count in range(1, min(samples, 8) + 1) if samples % count == 0})

    def _by_bound(self, arrangements: Iterable[Arrangement]) -> list[tuple[float, Arrangement]]:
        least = cache(self._timer.least)  # the bound does not depend on the sharding
        found = [(_rounded(least(one._replace(shard=None))), one) for one in arrangements]
        return sorted(found, key=lambda pair: (pair[0], _intricacy(pair[1])))


def _rounded(seconds: float) -> float:
    """Round a time, so that sums in another order are equal."""
    return float(f"{seconds:.6g}")


def _intricacy(arrangement: Arrangement) -> tuple[int, ...]:
    sides, shard, microbatches, recompute, pipeline = arrangement
    return (
        recompute,
        -sides.data * sides.shard,
        sides.shard,
        list(SHARDED).index(shard),
        microbatches,
        pipeline != "1f1b",
    )


def _order(forecast: Forecast) -> tuple[float, ...]:
    return _rounded(forecast.timing.seconds), *_intricacy(forecast.arrangement)

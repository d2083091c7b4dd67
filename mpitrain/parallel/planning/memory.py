"""The most memory that a rank needs in a step.

    vectors       parameters, gradients and the optimiser's state: `parallel/footprint.py`
    frozen        a rank's share of what its node holds of the frozen weights: `parallel/frozen.py`
    activations   what the layers keep of each microbatch that is in flight; of a recomputed block only its input
    scratch       the gradients and temporary arrays of the layer at work

The peak lies in a backward. So each layer is tried: with what the layers before it still keep, and its own scratch.
"""

import math
from collections.abc import Sequence
from functools import cache, lru_cache
from typing import NamedTuple

from mpitrain.nn.logits import chunk_bytes, final_layers, has_large_head
from mpitrain.parallel import SHARDED
from mpitrain.parallel.footprint import footprint, snapshot_bytes
from mpitrain.parallel.frozen import needs_copy
from mpitrain.parallel.mesh import REPLICAS
from mpitrain.parallel.pipeline_schedules import Backward, BackwardInput, BackwardWeights, Forward, named
from mpitrain.parallel.planning.job import Arrangement, Sides
from mpitrain.parallel.planning.machine import Machine
from mpitrain.parallel.planning.stages import Cuts, Row
from mpitrain.parallel.strategies.hybrid import Hybrid
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.strategy import wide

GAPS = 1.05
"""The memory that the pool takes, for each byte that it lends: free ranges are left between the arrays."""


class Memory(NamedTuple):
    """The bytes that a rank holds at its peak. `activations` include the scratch; `snapshots` are its share."""

    parameters: int
    gradients: int
    state: int
    activations: int
    snapshots: int = 0

    @property
    def total(self) -> int:
        return sum(self)


class Held(NamedTuple):
    """The bytes of one microbatch in some layers: `kept` after the forward, `deferred` after the input's gradient, and
    at the `peak` of the backward."""

    kept: float
    deferred: float
    peak: float


class Keeping(NamedTuple):
    """What a row's memory depends on: the `samples` of a microbatch, and whether a rank recomputes, and `gathers`."""

    samples: int
    recompute: bool
    gathers: bool


class Gauge:
    """Finds the memory of the arrangements of one job."""

    def __init__(self, cuts: Cuts, machine: Machine):
        self.cuts, self._machine = cuts, machine
        self._all_rows, self._all_vectors = cache(self._rows), cache(self._vectors)
        self._all_activations, self._all_frozen = cache(self._activations), cache(self._frozen)

    def memory(self, arrangement: Arrangement) -> Memory:
        """Return the peak of the rank that needs most."""
        sides, shard, microbatches, recompute, pipeline = arrangement
        samples = self.cuts.job.most_samples(arrangement)
        keeping = Keeping(samples, recompute, gathers=shard == "parameters")
        activations = self._all_activations(sides._replace(data=1, shard=1), pipeline, microbatches, keeping)
        sums = microbatches if self.cuts.job.parts else min(2, microbatches)
        merged = sides._replace(**{sides.sharding[0]: sides.size(sides.sharding)}, sequence=1, space=1)
        vectors = self._all_vectors(merged, named(pipeline).parts, shard, sums)
        frozen = self._all_frozen(sides, named(pipeline).parts, keeping.gathers)
        stages = zip(vectors, frozen, activations, strict=True)
        return max((Memory(own[0] + more, own[1], own[2], peak, own[3]) for own, more, peak in stages), key=sum)

    def _frozen(self, sides: Sides, parts: int, gathers: bool) -> list[int]:
        """Return the bytes of each stage's frozen weights. What ranks of a node share counts for each by its share."""
        cuts, job = self.cuts, self.cuts.job

        def sharing(inner: tuple[str, ...]) -> int:
            return min(self._machine.group(sides, REPLICAS + inner).node_sizes) if cuts.nodes_share else 1

        nodes = len(self._machine.group(sides, sides.sharding).node_sizes) if gathers and cuts.nodes_share else 1
        division = cuts.division(sides, nodes)
        divided, buffer = ((), 0) if division is None else (division.divided, division.buffer)
        found = []
        for stage in cuts.stages(sides, parts):
            nbytes = buffer / sharing(())
            for slot in stage.frozen.slots:
                count, kept = math.prod(slot.shape), cuts.types[slot.name]
                nbytes += count * job.dtype.itemsize * needs_copy(kept, job.dtype, job.on_host)
                if job.on_host:
                    nbytes += (
                        count * kept.itemsize / sharing(cuts.holders(slot)) / (nodes if slot.name in divided else 1)
                    )
            found.append(round(nbytes))
        return found

    def _vectors(self, sides: Sides, parts: int, shard: str | None, microbatches: int) -> list[tuple[int, ...]]:
        """Return the bytes of each stage's parameters, gradients, optimiser's state and snapshots."""
        job, keeps_gradients = self.cuts.job, SHARDED[shard].keeps_gradients
        size, master = job.dtype.itemsize, wide(job.dtype).itemsize
        strategy = Maker(SHARDED[shard], {"bucket_bytes": job.bucket_bytes, "algorithm": job.algorithm_on(sides)})
        if sides.shard > 1:
            strategy = Maker(Hybrid, {"inner": strategy, "outer": Maker(SHARDED[None])})
        ranks = sides.size(sides.sharding)
        saving = sides.size(REPLICAS) if job.one_model else sides.shard
        # Vectors of sums: one on each level of a reproducible run's tree, or one in float32 beside a half type.
        sums: float = (microbatches - 1).bit_length() if job.parts or (size < master and keeps_gradients) else 0
        sums /= 1 if keeps_gradients else ranks
        found: list[tuple[int, ...]] = []
        for stage in self.cuts.stages(sides, parts):
            own = footprint(stage.layout, ranks, strategy, job.state, job.dtype)
            kept = snapshot_bytes(stage.layout, saving, job.state, job.dtype, job.survives == "hosts")
            gradients = own.gradients + round(sums * stage.layout.count) * master
            found.append((own.parameters, gradients, own.state, kept if job.survives and job.on_host else 0))
        return found

    def _activations(self, sides: Sides, schedule: str, microbatches: int, keeping: Keeping) -> list[int]:
        """Return the bytes of each stage's activations and scratch."""
        rows, held = self.cuts.rows(sides), self._all_rows(sides._replace(pipeline=1), keeping)
        samples, found = keeping.samples, []
        for number, stage in enumerate(self.cuts.stages(sides, named(schedule).parts)):
            at_a_time = self._samples_at_a_time(sides, samples)[-1]
            parts = [_in_part(held, rows, part, at_a_time, schedule == "zero_bubble") for part in stage.parts]
            peak = max(
                sum(count * part.kept for count, part in zip(flying, parts, strict=True))
                + deferred * parts[0].deferred
                + parts[working].peak
                for flying, working, deferred in _states(schedule, number, sides.pipeline, microbatches)
            )
            if sides.pipeline > 1:  # a message that arrives for the next action, and one that leaves
                peak += 2 * samples * rows[stage.parts[0][-1] if number == 0 else stage.parts[0][0] - 1].given
            found.append(round(GAPS * peak))
        return found

    def _rows(self, sides: Sides, keeping: Keeping) -> list[Held]:
        """Return what each row holds of a microbatch. A recomputed one keeps its input alone."""
        rows, found = self.cuts.rows(sides), []
        samples, recompute, gathers = keeping
        for row, at_a_time in zip(rows, self._samples_at_a_time(sides, samples), strict=True):
            held = _in_row(row, at_a_time, gathers)
            found.append(held._replace(kept=samples * row.taken) if recompute and row.nested and row.reached else held)
        return found

    def _samples_at_a_time(self, sides: Sides, samples: int) -> list[float]:
        """Return for each row how many of a microbatch's samples it holds: a large head takes them in chunks."""
        job, rows = self.cuts.job, self.cuts.rows(sides)
        final, found = final_layers(job.network), [float(samples)] * len(rows)
        if has_large_head(job.network, job.on_host):
            copies = 3 if sides.tensor > 1 else 1  # of a chunk's logits, while tensor ranks exchange them
            chunks = max(1, math.ceil(copies * samples * rows[-1].given / chunk_bytes(job.on_host, job.dtype.itemsize)))
            caps = len(final) - 1 if chunks > 1 else 0  # which work in the same memory
            found[-len(final) :] = [samples / chunks * copies / (copies + caps)] * len(final)
        return found


def _in_row(row: Row, samples: float, gathers: bool) -> Held:
    """Follow one row. While the layers of a block work, it holds its own gradient and that of a residual branch."""
    kept = peak = float(row.copied * gathers)
    for work in row.works:
        kept += samples * work.kept + work.fixed_kept
        peak = max(peak, kept + samples * (work.scratch + row.nested * row.given) + work.widened)
    return Held(kept, samples * sum(work.deferred for work in row.works), peak)


def _in_part(held: Sequence[Held], rows: Sequence[Row], part: range, samples: float, splits: bool) -> Held:
    """Follow some rows. The network's last part also holds the gradient of the loss, to the end of its backward."""
    kept = peak = 0.0
    of_loss = samples * rows[-1].given if part[-1] == len(rows) - 1 else 0.0
    deferred = later = sum(held[number].deferred for number in part) if splits else 0.0
    for number in part:
        own = held[number]
        later -= own.deferred * splits
        peak = max(peak, kept + max(own.peak, own.deferred * splits) + later + of_loss * (number < part[-1]))
        kept += own.kept
    return Held(kept + of_loss, deferred, peak)


@lru_cache(maxsize=4096)
def _states(schedule: str, stage: int, stages: int, microbatches: int) -> set[tuple[tuple[int, ...], int, int]]:
    """Return what a stage holds during its backwards: the other microbatches in flight in each part, the part at work,
    and the microbatches whose weights' gradients are put off. Beyond three rounds, only GPipe comes to new states."""
    entry = named(schedule)
    count = microbatches if schedule == "gpipe" else min(microbatches, 3 * stages)
    flying, deferred, found = [0] * entry.parts, 0, set()
    for action in entry.schedule(stage, stages, count):
        flying[action.part] += isinstance(action, Forward) - isinstance(action, Backward | BackwardInput)
        if isinstance(action, Backward | BackwardInput):
            found.add((tuple(flying), action.part, deferred))
        deferred += isinstance(action, BackwardInput) - isinstance(action, BackwardWeights)
    return found

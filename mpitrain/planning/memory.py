"""The most memory that a rank needs in a step.

    vectors       parameters, gradients and the optimiser's state: `parallel/footprint.py`
    activations   what the layers keep of each microbatch that is in flight; of a recomputed block only its input
    scratch       the gradients and temporary arrays of the layer at work

The peak lies in a backward. So each layer is tried: with what the layers before it still keep, and its own scratch.
"""

from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from typing import NamedTuple

from mpitrain.parallel import SHARDED
from mpitrain.parallel.footprint import footprint
from mpitrain.parallel.mesh import REPLICAS
from mpitrain.parallel.pipeline_schedules import Backward, BackwardInput, BackwardWeights, Forward, named
from mpitrain.parallel.strategies.strategy import Strategy, wide
from mpitrain.planning.job import Arrangement, Job
from mpitrain.planning.stages import Cuts, Row, Stage


class Memory(NamedTuple):
    """The bytes that a rank holds at its peak. `activations` include the scratch."""

    parameters: int
    gradients: int
    state: int
    activations: int

    @property
    def total(self) -> int:
        return sum(self)


class Held(NamedTuple):
    """The bytes of one microbatch in some layers: `kept` after the forward, `deferred` after the input's gradient, and
    at the `peak` of the backward."""

    kept: float
    deferred: float
    peak: float


def memory(cuts: Cuts, arrangement: Arrangement) -> Memory:
    """Return the peak of the rank that needs most."""
    job, sides, entry = cuts.job, arrangement.sides, named(arrangement.pipeline)
    samples, rows = job.most_samples(arrangement), cuts.rows(sides)
    of_row = cache(partial(_in_row, samples=samples))
    held = [_recomputed(of_row(row._replace(name="", paths=())), row, samples, arrangement.recompute) for row in rows]
    if not job.on_host:  # there the loss does not overwrite the logits
        held[-1] = held[-1]._replace(peak=held[-1].peak + samples * rows[-1].given)
    found = []
    for number, stage in enumerate(cuts.stages(sides, entry.parts)):
        states = _states(arrangement.pipeline, number, sides.pipeline, arrangement.microbatches)
        splits = any(deferred for *_, deferred in states) or arrangement.pipeline == "zero_bubble"
        parts = [_in_part(held, rows, part, samples, splits) for part in stage.parts]
        peak = max(
            sum(count * part.kept for count, part in zip(flying, parts, strict=True))
            + deferred * parts[0].deferred
            + parts[working].peak
            for flying, working, deferred in states
        )
        if sides.pipeline > 1:  # a message that arrives for the next action, and one that leaves
            peak += 2 * samples * rows[stage.parts[0][-1] if number == 0 else stage.parts[0][0] - 1].given
        found.append(_vectors(job, stage, arrangement)._replace(activations=round(peak)))
    return max(found, key=lambda one: one.total)


def _vectors(job: Job, stage: Stage, arrangement: Arrangement) -> Memory:
    size, master, strategy = job.dtype.itemsize, wide(job.dtype).itemsize, SHARDED[arrangement.shard]
    replicas = arrangement.sides.size(REPLICAS)
    making: Callable[..., Strategy] = strategy
    found = footprint(stage.layout, replicas, partial(making, bucket_bytes=job.bucket_bytes), job.state, job.dtype)
    frozen = stage.frozen * (size + master if job.on_host and size < master else size)
    adds_up = size < master and arrangement.microbatches > 1 and strategy.keeps_gradients
    sums = int(adds_up) * stage.layout.count
    if job.parts is not None:  # a sum waits on each level of the fixed tree
        sums = (
            (arrangement.microbatches - 1).bit_length()
            * stage.layout.count
            // (1 if strategy.keeps_gradients else replicas)
        )
    return Memory(found.parameters + frozen, found.gradients + sums * master, found.state, 0)


def _in_row(row: Row, samples: int) -> Held:
    """Follow one row. While the layers of a block work, it holds its own gradient and that of a residual branch."""
    kept = peak = 0.0
    for work in row.works:
        kept += samples * work.kept
        peak = max(peak, kept + samples * (work.scratch + row.nested * row.given) + work.widened)
    return Held(kept, samples * sum(work.deferred for work in row.works), peak)


def _recomputed(held: Held, row: Row, samples: int, recompute: bool) -> Held:
    return held._replace(kept=samples * row.taken) if recompute and row.nested and row.reached else held


def _in_part(held: Sequence[Held], rows: Sequence[Row], part: range, samples: int, splits: bool) -> Held:
    """Follow some rows. The last part of the network also keeps the gradient of the loss."""
    kept = peak = 0.0
    deferred = later = sum(held[number].deferred for number in part) if splits else 0.0
    for number in part:
        own = held[number]
        later -= own.deferred * splits
        peak = max(peak, kept + max(own.peak, own.deferred * splits) + later)
        kept += own.kept
    return Held(kept + (part[-1] == len(rows) - 1) * samples * rows[-1].given, deferred, peak)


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

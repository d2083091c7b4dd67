"""The executor for steps on a CPU whose one microbatch is replayed: all that is the same in each of them is done once.

Plain passes build their microbatch, look for its record (replay.py), and ask each part of the model what to do. For a
tiny model that takes as long as the arithmetic. Once they have replayed a record, later steps with the same kind of
batch go straight to it. A step that is not ordinary, such as one with a check or after a changed setting, is plain
again. Each rank decides that alone: both ways make the same collectives.
"""

from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.data.samples.batch import Batch
from mpitrain.nn.loss import Scored
from mpitrain.ops.tape.traced import flattened
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.training.batches import Batches
from mpitrain.training.replica import Replica
from mpitrain.training.trainer.executor import Executor, Step
from mpitrain.training.trainer.passes import Passes
from mpitrain.training.trainer.replay import Kept, forms_of

if TYPE_CHECKING:
    from mpitrain.training.trainer.unused import UnusedParameters


class ReplayedSteps(Executor):
    """Replays the passes of ordinary steps, if it `suits` them.

    If the layers `compute_with_masters`, the guard of the records sees all that the watch of writes looks for.
    """

    def __init__(self, passes: Passes, batches: Batches, unused: "UnusedParameters | None", compute_with_masters: bool):
        super().__init__(passes, batches, unused)
        assert passes.replay is not None
        self._replay = passes.replay
        self._compute_with_masters = compute_with_masters
        self._kept: Kept | None = None

    @staticmethod
    def suits(passes: Passes, batches: Batches) -> bool:
        """Return whether each step has one microbatch of the same form, on a real rank that has the whole model."""
        is_simple = type(passes) is Passes and type(batches) is Batches and batches.fixed and batches.microbatches == 1
        is_whole = passes.partition.complete and passes.strategy.part is None and passes.statistics is None
        return is_simple and is_whole and passes.replay is not None and passes.world.engine != "virtual"

    def note_step(self, step: Step) -> None:
        """Prepare for further steps like this one, if it had a whole batch and has replayed a record."""
        passes = self.passes
        replica = passes.replica
        latest = self._replay.take_latest()
        if latest is None or self.between.sits_out or self.batches.count(step.number) != self.batches.global_batch:
            return
        self._kept, self._forms, self._scale = latest
        self._unchecked = self._kept.unchecked
        self._settings = self._replay.guard.settings
        self._places = self.batches.places_of(self.batches.global_batch)
        self._counted = step.counted
        size = len(self._places)
        self._flops = (replica.flops(0, back=False) + sum(replica.unit_flops.values())) * size
        self._batch = list[Batch]()
        loss = partial(_loss, replica, self._batch, self._scale, self.batches.predictions)
        # Only a strategy with buckets and other ranks has anything to do before the backward has ended.
        overlaps = passes.world.size > 1 and self.strategy.hears_each_unit
        finished = partial(passes.gradients.add_unit, 0) if overlaps else None
        self._microbatch = Microbatch(size, None, None, loss, _nothing, finished)  # type: ignore[arg-type]
        reached = self._settings.reached if self._settings else {}
        self.sees_all_changes = self._compute_with_masters and all(id(layer) in reached for layer in replica.layers)

    def takes(self, number: int, under_way: int) -> bool:
        passes = self.passes
        guard = self._replay.guard
        if under_way or self._kept is None or number >= self._kept.due or guard.settings is not self._settings:
            return False
        if passes.is_plain or passes.probe.is_due or passes.clock.slowdown > 1 or number + 1 >= self.batches.last:
            return False
        return passes.is_undisturbed or not (self.sees_all_changes and guard.changed())

    def run_passes(self, step: Step) -> None:
        is_full = step.counted == self._counted and (
            not self.strategy.of_own_samples or self.batches.count(step.number) == self.batches.global_batch
        )
        if not is_full or self.passes.scale(step.counted) != self._scale or not self._replays(step):
            super().run_passes(step)
            self.note_step(step)

    def _replays(self, step: Step) -> bool:
        """Replay the passes, and return True; unless the batch has another form, or the program has changed a layer."""
        passes = self.passes
        replica = passes.replica
        samples, batch = self.batches.take_only(step.number, self._places)
        x = replica.place(batch.inputs)
        arrays = [x] if type(x) is np.ndarray else flattened(x)[0]
        if replica.objective.is_taped:
            arrays.append(batch.targets)
        # If `takes` has looked at the layers, only a program's samples can have changed them since.
        is_guarded = passes.is_undisturbed or (self.sees_all_changes and not self.batches.runs_program)
        if forms_of(arrays) != self._forms or (not is_guarded and self._replay.guard.changed()):
            return False

        assert self._kept is not None
        self._kept.unchecked = self._unchecked
        self._batch[:] = (batch,)
        replica.terms.begin()
        overlaps = self._microbatch.finished is not None
        inputs = [*arrays, step.number, samples]
        sums = self._replay.run_one(self._kept, self._microbatch, inputs, self.strategy.scored if overlaps else None)
        passes.note_replay(sums, self._flops)
        if not overlaps:
            self.strategy.passed(*sums)
        if self.unused is not None:
            self.unused.find()
        return True


def _loss(replica: Replica, batch: list[Batch], scale: float, predictions: int | None, output: Any) -> Scored:
    """Return the loss of the one `batch` in a list."""
    return replica.loss(output, batch[0], scale, predictions=predictions)


def _nothing(part: int, back: bool) -> None:
    pass

"""Test whether a change to a model's attributes changes any bit of its outputs, as weights/exported_state.py asks."""

import math
import zlib
from itertools import zip_longest

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.data.samples.batch import Batch
from mpitrain.engines.agreement import first_rank
from mpitrain.ops.tape.traced import flattened, is_array
from mpitrain.training.checks.readings import seeded_inputs
from mpitrain.training.checks.trial import Trial
from mpitrain.training.weights.exported_state import Change
from mpitrain.training.weights.learner_state import LearnerState
from mpitrain.world import World

EXTREMES = (1000, 0, math.nan)
"""Factors for the seeded inputs, which reach the code for outliers and missing values."""

FAILED = [-1]
"""What stands for the checksums of a batch that the model has refused."""


class UsualOutputs:
    """The outputs of a `trial`'s model for some samples and for seeded inputs, after a `change`. Collective in `world`.

    Attributes:
        usual: For each batch, a checksum of each row of the outputs that this rank has.
    """

    def __init__(self, trial: Trial, world: World, change: Change):
        self._trial = trial
        self._world = world
        seeded = (seeded_inputs(trial.form, factor - 1) for factor in (1, *EXTREMES))
        self._batches = trial.sample_batches()
        self._batches += [Batch(inputs, np.empty(trial.form["rows"]), mask) for inputs, mask in seeded]
        with trial.evaluating() as (evaluate, state):
            change(set(map(id, state.objects)))
            self.usual = [_checksums(evaluate(batch)) for batch in self._batches]

    def differ(self, change: Change) -> bool:
        """Return whether any output differs after another change."""
        return self._count(change, self._batches, enough=1) > 0

    def count_changed(self, change: Change) -> int:
        """Return how many rows of the outputs differ after another change, for ordinary inputs."""
        return self._count(change, self._batches[: -len(EXTREMES)], enough=math.inf)

    def _count(self, change: Change, batches: list[Batch], enough: float) -> int:
        total = 0
        with self._trial.evaluating() as (evaluate, state):
            change(set(map(id, state.objects)))
            for batch, usual in zip(batches, self.usual, strict=False):
                own = sum(one != other for one, other in zip_longest(usual, _checksums(evaluate(batch))))
                total += int(self._world.allreduce(np.array([own]))[0])
                if total >= enough:
                    break
        return total


def take_outputs(learner: LearnerState, world: World, change: Change) -> UsualOutputs | None:
    """Take a model's outputs after a change. Return None if it communicates, fails, or does not repeat them."""
    if not (trial := Trial(learner, world)).can_repeat():
        return None
    outputs = UsualOutputs(trial, world, change)
    has_any = any(first_rank(world, one == FAILED) is None for one in outputs.usual)
    return outputs if has_any and not outputs.differ(change) else None


def _checksums(outputs: list[object] | None) -> list[int]:
    if outputs is None:
        return FAILED
    arrays = (np.atleast_1d(to_host(one)) for one in flattened(outputs)[0] if is_array(one))
    return [zlib.crc32(row.tobytes()) for array in arrays for row in array]

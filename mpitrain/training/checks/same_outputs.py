"""Test whether a change to a model's attributes changes any bit of its outputs, as weights/exported_state.py asks."""

import math
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.base.process.ownership import is_ours
from mpitrain.data.samples.batch import Batch
from mpitrain.data.samples.protocols import in_files
from mpitrain.engines.agreement import first_rank
from mpitrain.ops.tape.traced import flattened, is_array
from mpitrain.training.checks.readings import seeded_inputs
from mpitrain.training.checks.trial import Trial
from mpitrain.training.weights.exported_state import Change
from mpitrain.training.weights.learner_state import LearnerState
from mpitrain.world import World

EXTREMES = (1000, 0, math.nan)
"""Factors for the seeded inputs, which reach the code for outliers and missing values."""

FIRST_BATCHES = 4
"""The batches of the data with which a trial begins."""

MOST_BATCHES = 100
"""The most batches that scans may bring a trial to."""

SHORTEST_SCAN = 128
LONGEST_SCAN = 512
"""The batches of each replica in a scan. In between, and for large samples also below, the training so far decides."""

FAILED = -1
"""What stands for the checksum of a batch that the model has refused."""

_LINES_LEFT: ContextVar[list[float] | None] = ContextVar("lines left", default=None)


class UsualOutputs:
    """The outputs of a `trial`'s model for some samples and for seeded inputs, after a `change`. Collective in `world`.

    Attributes:
        usual: For each batch, a checksum of the outputs that this rank has.
        scan_length: The number of batches that this replica reads in `scan`.
    """

    def __init__(self, trial: Trial, world: World, change: Change, scanned: range):
        self._trial = trial
        self._world = world
        self._change = change
        self._scanned = scanned
        self._of_scan: dict[int, int] = {}  # as `usual`, for the batches that have not yet shown a difference
        self.scan_length = len(scanned)
        self._most_lines = 1e15
        self._lines = 0.0  # the most that the program has run for one batch
        seeded = (seeded_inputs(trial.form, factor - 1) for factor in (1, *EXTREMES))
        self._batches = [Batch(inputs, np.empty(trial.form["rows"]), mask) for inputs, mask in seeded]
        with self._evaluating(change) as checksum:
            if scanned:
                self._batches[:0] = [trial.read_samples(number, FIRST_BATCHES) for number in range(FIRST_BATCHES)]
            self.usual = list(map(checksum, self._batches[: -len(EXTREMES)]))
            self._most_lines = 20 * self._lines + 10_000  # with NaN, or a step of 0, a loop may never end
            self.usual += map(checksum, self._batches[-len(EXTREMES) :])

    def differ(self, change: Change) -> bool:
        """Return whether any output differs after another change."""
        return self._first_difference(change, enumerate(self._batches), dict(enumerate(self.usual))) is not None

    def scan(self, change: Change) -> bool:
        """Look through many more samples for one whose outputs differ. If there is one, use its batch from now on."""
        count = self._scanned.stop
        if not self._of_scan:
            with self._evaluating(self._change) as checksum:
                self._of_scan = {number: checksum(self._trial.read_samples(number, count)) for number in self._scanned}
        batches = ((number, self._trial.read_samples(number, count)) for number in self._of_scan)
        if (found := self._first_difference(change, batches, self._of_scan)) is None:
            return False
        del self._of_scan[found[0]]
        self._batches.insert(0, found[1])
        with self._evaluating(self._change) as checksum:
            self.usual = list(map(checksum, self._batches))
        return len(self._batches) < MOST_BATCHES and bool(self._of_scan)

    def _first_difference(
        self, change: Change, batches: Iterable[tuple[int, Batch]], usual: dict[int, int]
    ) -> tuple[int, Batch] | None:
        with self._evaluating(change) as checksum:
            differing = (
                one for one in batches if first_rank(self._world, checksum(one[1]) != usual[one[0]]) is not None
            )
            return next(differing, None)

    @contextmanager
    def _evaluating(self, change: Change) -> Iterator[Callable[[Batch], int]]:
        """Make a change for a `with` block. Yield a function that returns a checksum of a batch's outputs."""

        def checksum(batch: Batch) -> int:
            with _lines_limited(self._most_lines) as left:
                outputs = evaluate(batch)
            self._lines = max(self._lines, self._most_lines - left[0])
            arrays = [np.ascontiguousarray(to_host(one)) for one in flattened(outputs)[0] if is_array(one)]
            return (
                FAILED if outputs is None else zlib.crc32(repr([zlib.crc32(one.tobytes()) for one in arrays]).encode())
            )

        with self._trial.evaluating() as (evaluate, state):
            change({id(one) for one in state.objects if not (isinstance(one, np.ndarray) and in_files(one))})
            yield checksum


def take_outputs(learner: LearnerState, done: int, world: World, change: Change) -> UsualOutputs | None:
    """Take a model's outputs after a change. Return None if it communicates, fails, or does not repeat them.

    A scan takes no more samples than the `done` steps have, unless they are few and small. The replicas share it.
    """
    if not (trial := Trial(learner, world)).can_repeat():
        return None
    replicas = learner.mesh.sides["data"] if world is learner.world else 1
    trained = done * learner.batches.global_batch // (trial.batch_size * learner.mesh.sides["data"])
    length = min(max(trained, SHORTEST_SCAN if trial.batch_size > 1 else 2), LONGEST_SCAN)
    length = min(length, 2 * math.ceil(trial.sample_count / (trial.batch_size * replicas)))
    length = int(world.allreduce(np.array([length + length % 2]), "max")[0])
    outputs = UsualOutputs(trial, world, change, range(learner.mesh.at["data"] % replicas, length * replicas, replicas))
    has_any = any(first_rank(world, one == FAILED) is None for one in outputs.usual)
    return outputs if has_any and not outputs.differ(change) else None


@contextmanager
def _lines_limited(most: float) -> Iterator[list[float]]:
    """End the program's code in a `with` block by an error after so many lines. Yield a list with the number left."""
    before = sys.gettrace()
    token = _LINES_LEFT.set(left := [most])
    sys.settrace(_count_line)  # noqa: TID251 - no hook sees a loop of plain numbers; a debugger gets its turn back
    try:
        yield left
    finally:
        _LINES_LEFT.reset(token)
        # Another virtual rank may have set it.
        sys.settrace(None if before is _count_line else before)  # noqa: TID251


def _count_line(frame: FrameType, event: str, _: Any) -> Any:
    if (left := _LINES_LEFT.get()) is None or (event == "call" and is_ours(frame)):
        return None
    left[0] -= 1
    if left[0] < 0:
        raise SystemExit("a loop does not end")  # which a program rarely catches
    return _count_line

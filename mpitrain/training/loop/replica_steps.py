"""The loss and the score of each step over all replicas, where these have models of their own.

No step of theirs brings all ranks together, and none may wait for these numbers. So they are summed later: with the
`Questions` that travel anyway, or when the ranks meet to evaluate or to save. Then rank 0 reports the step.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from mpitrain.models.task import Score
from mpitrain.parallel.strategies.strategy import Exchanged
from mpitrain.training.loop.signals import Cargo, Questions
from mpitrain.training.trainer.base import StepDone
from mpitrain.world import World

COLUMNS = 9
"""The numbers that are summed of each step."""


class ReplicaSteps:
    """Sums the steps of all replicas. Ranks at their own pace may each take several shares of a step, or none.

    Args:
        world: All ranks.
        ranks: The ranks of one replica, which all have the same numbers.
        done: The steps that are done already.
        steps_an_epoch: The length of an epoch.
        score: The task's score.
        report: Called on rank 0 for each step in turn: with the step of all replicas, and the `notes` that this rank
            has added to it, or None.
    """

    def __init__(
        self,
        world: World,
        ranks: int,
        done: int,
        steps_an_epoch: int,
        score: Score,
        report: Callable[[StepDone, Any], None],
    ):
        self._world, self._ranks, self._score, self._report = world, ranks, score, report
        self._steps_an_epoch = steps_an_epoch
        self._reported = self._latest = done
        self._own: list[tuple[float, ...]] = []  # the step and its numbers, until it is reported
        self._notes: dict[int, Any] = {}

    def add(self, done: StepDone, notes: Any) -> None:
        """Note a step of this replica. Nothing is sent."""
        targets, exchanged = done.targets, done.exchanged
        sums = exchanged.loss_sum, exchanged.score_sum, sum(done.terms.values()) * targets, targets
        weighted = (done.weight * one for one in sums)
        self._own.append((done.step, *weighted, done.samples, done.ended - done.begun, exchanged.seconds, done.lr, 1))
        self._latest = done.step
        if self._world.rank == 0:
            self._notes[done.step] = notes

    def cargo(self) -> Cargo:
        """Return the steps that are not yet reported, for a question. All questions have one size, and so one plan."""
        before, most = self._reported, Questions.MOST
        return Cargo(self._table(before, most).ravel(), partial(self._take, before, min(self._latest, before + most)))

    def resolve(self, step: int) -> None:
        """Report all steps up to this one. Collective."""
        if step > (before := self._reported):
            self._take(before, step, self._world.allreduce(self._table(before, step - before)))

    def _table(self, before: int, count: int) -> np.ndarray:
        """Return a row of this rank's sums for each of `count` steps after the step `before`."""
        table, own = np.zeros((count, COLUMNS)), np.array(self._own).reshape(-1, 1 + COLUMNS)
        rows = own[:, 0].astype(int) - before - 1
        wanted = (rows >= 0) & (rows < count)
        np.add.at(table, rows[wanted], own[wanted, 1:])
        return table

    def _take(self, before: int, last: int, table: np.ndarray) -> None:
        """Report the steps up to `last` that are not yet reported, given all ranks' sums of those after `before`."""
        if self._world.rank == 0:
            for step in range(self._reported + 1, last + 1):
                row = table.reshape(-1, COLUMNS)[step - before - 1]
                self._report(self._of_all(step, (row / self._ranks).tolist()), self._notes.pop(step, None))
        self._reported = max(self._reported, last)
        self._own = [row for row in self._own if row[0] > last]

    def _of_all(self, step: int, sums: list[float]) -> StepDone:
        """Return a step of all replicas, given their `sums`. Its times are the means over the ranks."""
        loss_sum, score_sum, terms_sum, targets, samples, seconds, exchanging, lr, shares = sums
        loss, score, terms = (total / (targets or 1) for total in (loss_sum, score_sum, terms_sum))
        return StepDone(
            step=step,
            epoch=(step - 1) // self._steps_an_epoch + 1,
            loss=loss + terms,
            score=self._score.beside_terms(loss, score, terms),
            samples=round(samples),
            lr=lr / shares,
            begun=0.0,
            ended=seconds / shares,
            exchanged=Exchanged(loss_sum, score_sum, exchanging / shares, 0.0, 0.0),
            targets=targets,
        )

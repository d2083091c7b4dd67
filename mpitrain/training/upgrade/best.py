"""The best evaluation as the callbacks of 0.3.0 stored it: without its loss, and with a score of whole predictions."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpitrain.base.files import FAULTS
from mpitrain.data.samples.batch import numbers_in_prediction
from mpitrain.engines.agreement import text_of
from mpitrain.training.trainer.assembly import task_for
from mpitrain.training.trainer.base import BaseTrainer


def best_without_loss(
    trainer: BaseTrainer, metrics: Path, metric: str, saved: Mapping[str, Any], value: float
) -> tuple[float, float | None]:
    """Return today's value of the `metric` that a callback has `saved` with this `value`, and the loss. Collective.

    0.3.0 kept the first of equal results. The run's `metrics` have the loss of that one.
    """
    own = _first_loss_at(metrics, metric, value) if trainer.world.rank == 0 else None
    loss = json.loads(text_of(trainer.world, json.dumps(own)))
    is_old_score = "loss" not in saved and metric == trainer.task.score.key
    return _per_number(trainer, value) if is_old_score else value, loss


def _per_number(trainer: BaseTrainer, score: float) -> float:
    """Return today's value of a score of 0.3.0, which did not divide by the numbers in a prediction."""
    samples, batches = trainer.samples, trainer.batches
    numbers = numbers_in_prediction(batches.checked(samples.test_batch(slice(0, 1))), batches.predictions)
    old = task_for(trainer.main_learner.given.task, samples)
    new = old.per_number(lambda: numbers)
    return score if new is old else score * new.score.of(0.0, 1.0) / old.score.of(0.0, 1.0)


def _first_loss_at(metrics: Path, metric: str, value: float) -> float | None:
    """Return the held-out loss of the first evaluation in a file of metrics at which `metric` had this `value`."""
    with suppress(OSError), metrics.open(errors="replace") as lines:
        for text in lines:
            with suppress(*FAULTS, KeyError):  # a line that is damaged, or not of an evaluation
                line = dict(json.loads(text))
                if line.get(f"test_{metric}", line.get(metric)) == value:
                    return float(line["test_loss"])
    return None

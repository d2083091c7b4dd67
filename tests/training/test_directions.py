"""A custom result has no direction until the program gives it one."""

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, fit, nn
from mpitrain.callbacks import EarlyStopping, KeepBest
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS, Metric, Task

X = np.random.default_rng(0).standard_normal((24, 2)).astype(np.float32)
SAMPLES = Features("line", None, X, X[:, :1], X, X[:, :1])


def error(outputs, targets):
    return ((outputs - targets) ** 2).sum(axis=1)


def with_score(**direction):
    return Task.from_function(error, score=error, **direction)


def with_metric(**direction):
    return NUMBERS.with_metrics(Metric("error", lambda *both: error(*both).sum(), float, **direction))


def trainer_of(task):
    return Trainer(SoloWorld(), nn.Sequential(nn.Linear(2, 1)), task, SAMPLES, lr=0.01, global_batch=24, epochs=3)


@pytest.mark.thorough(except_for=["with_score-KeepBest"])
@pytest.mark.parametrize("callback", [KeepBest, EarlyStopping])
@pytest.mark.parametrize("task", [with_score, with_metric])
def test_a_result_without_a_direction_is_refused_before_the_first_step(tmp_path, task, callback):
    trainer = trainer_of(task())
    with pytest.raises(UsageError, match=r"\('error'\): error has no direction, expected higher_is_better=True or F"):
        fit(trainer, tmp_path, callbacks=[callback("error")])
    assert trainer.done == 0
    assert fit(trainer_of(task(higher_is_better=False)), tmp_path, callbacks=[KeepBest("error")])["best"]["step"] == 3


@pytest.mark.parametrize(("mode", "step"), [("min", 3), ("max", 1)])
def test_a_callback_may_give_the_direction(tmp_path, mode, step):
    summary = fit(trainer_of(with_score()), tmp_path, callbacks=[KeepBest("error", mode=mode)])
    assert summary["best"]["step"] == step
    assert summary["judged_by"]["higher_is_better"] is None


@pytest.mark.parametrize(
    ("sums", "value", "fault"),
    [
        (lambda *_: [1, 2], lambda total: total, r"value returns numbers of shape \(2,\), expected one number"),
        (lambda *_: 1, lambda total: None, "value returns NoneType, expected one number"),
        (lambda *_: 1, lambda total: {"a": total}, "value returns dict, expected one number"),
        (lambda *_: {"a": 1}, float, "sums are dict, expected a number"),
    ],
)
def test_a_metric_must_return_one_number(sums, value, fault):
    with pytest.raises(UsageError, match=f"^metric odd: its {fault}"):
        trainer_of(NUMBERS.with_metrics(Metric("odd", sums, value))).evaluate()

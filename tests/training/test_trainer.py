"""What stops a training, and what does not."""

import math
import threading
import time

import numpy as np
import pytest

from mpitrain.data import Batch, Features, load
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged, UsageError
from mpitrain.models import CLASSES
from mpitrain.nn import Flatten, Linear, Sequential
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training
from mpitrain.training.trainer import Trainer


@pytest.fixture
def step_with():
    """A step whose last gradient is this number; gives the trainer."""

    def step(number):
        trainer = build(SoloWorld(), Config(hidden=(4,)).completed(), load("fashion"))
        finish = trainer.strategy.finish

        def with_that_gradient():
            trainer.strategy.gradients[-1] = number
            return finish()

        trainer.strategy.finish = with_that_gradient
        trainer.step()
        return trainer

    return step


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_a_gradient_that_is_no_number_stops_the_training(step_with, number):
    with pytest.raises(Diverged) as failure:
        step_with(number)
    assert str(failure.value).startswith("step 1: the gradient is not finite, but the repeated passes showed no")


@pytest.mark.parametrize("number", [1e25, -1e38])
def test_a_gradient_whose_square_is_none_does_not(step_with, number):
    """The largest float32 is 3.4e38; one step down it, at the first learning rate, is a number still."""
    trainer = step_with(number)
    assert trainer.done == 1
    assert trainer.values[-1] == pytest.approx(-number * trainer.lr(0), rel=1e-5)
    assert np.isfinite(trainer.values).all()


class Slow:
    """Streamed data that take their time; from the third batch on they fail, or are no numbers."""

    streamed = True

    def __init__(self, dataset, failing):
        self.dataset, self.failing, self.reads = dataset, failing, 0

    def __getattr__(self, name):
        return getattr(self.dataset, name)

    def batch(self, indices):
        if len(indices) < 32:  # no batch, but a look at the data
            return self.dataset.batch(indices)
        self.reads += 1
        time.sleep(0.1)
        images, labels = self.dataset.batch(indices)
        if self.reads >= 3 and self.failing:
            raise UsageError("file x: it has become shorter")
        return images * (math.nan if self.reads >= 3 else 1), labels


@pytest.mark.parametrize(
    ("failing", "reads", "error"),
    [(True, 3, "^file x: it has become shorter$"), (False, 4, "^step 3: NaN first in the data")],
)
def test_nothing_is_being_read_after_a_run_that_fails(monkeypatch, tmp_path, failing, reads, error):
    data, before = Slow(load("fashion"), failing), threading.active_count()
    monkeypatch.setattr("mpitrain.training.command.config.read", lambda *arguments, **options: data)
    with pytest.raises((UsageError, Diverged), match=error):
        run_training(SoloWorld(), Config(hidden=(4,), progress="plain", run_dir=tmp_path).completed())
    assert data.reads == reads and threading.active_count() == before


@pytest.mark.gate
@pytest.mark.thorough
def test_gradients_of_many_microbatches_are_summed_in_float32():
    """In bfloat16 a sum of 512 loses what is less than 1/256 of it: the gradients were 3.8 % off."""

    def gradients(**options):
        config = Config(global_batch=512, epochs=1, **options).completed()
        trainer = build(SoloWorld(), config, load("fashion"))
        trainer.step()
        return trainer.strategy.gradients.astype(np.float32)

    exact, once = gradients(), gradients(precision="bf16")
    summed = gradients(precision="bf16", microbatches=512)
    assert np.linalg.norm(summed - exact) < 1.5 * np.linalg.norm(once - exact)


@pytest.mark.parametrize(("optimiser", "trust"), [("lars", 0.001), ("lamb", 1)])
def test_each_layer_has_a_rate_of_its_own(optimiser, trust):
    """You et al. 2017 and 2020: without decay a first move is `lr * trust` times as long as the layer's weights."""
    config = Config(hidden=(8,), optimiser=optimiser, weight_decay=0.0, schedule="constant").completed()
    trainer = build(SoloWorld(), config, load("fashion"))
    before = trainer.values.copy()
    lr = trainer.step().lr
    weights, moves = trainer.layout.named(before), trainer.layout.named(trainer.values - before)
    for name in ("fc1.weight", "fc2.weight"):
        expected = lr * trust * np.linalg.norm(weights[name])
        assert np.linalg.norm(moves[name]) == pytest.approx(expected, rel=1e-3)


@pytest.mark.thorough
def test_a_model_for_classes_learns_numbers_where_the_data_have_them():
    points = np.random.default_rng(0).standard_normal((400, 3)).astype(np.float32)
    targets = points[:, :2] - points[:, 1:]
    samples = Features("differences", None, points, targets, points, targets)
    trainer = build(SoloWorld(), Config(model="mlp", epochs=20).completed(), samples)
    first = trainer.evaluate()
    while trainer.done < trainer.batches.last:
        trainer.step()
    assert trainer.evaluate().score < first.score / 5


@pytest.mark.parametrize(("last", "overwritten"), [("identity", True), ("tanh", False)])
def test_the_gradient_overwrites_logits_that_no_layer_keeps(last, overwritten):
    model = Sequential(Flatten(), Sequential(Linear(784, 10, activation=last)))
    trainer = Trainer(SoloWorld(), model, CLASSES, load("fashion"), lr=0.1, global_batch=4)
    logits = np.zeros((4, 10), np.float32)
    gradient = trainer.replica.loss(logits, Batch(None, np.arange(4)), 1.0).gradient
    np.testing.assert_allclose(gradient, 0.1 - np.eye(4, 10), atol=1e-7)
    assert np.shares_memory(gradient, logits) == overwritten

"""`Trainer.step` is the same step with each executor, and can be given its batch and its rate."""

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, nn, virtual
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, mlp
from mpitrain.training.trainer.replayed_steps import ReplayedSteps

POINTS = np.random.default_rng(0).standard_normal((50, 6)).astype(np.float32)
LABELS = POINTS[:, :3].argmax(axis=1)
SAMPLES = Features("points", 3, POINTS, LABELS, POINTS[:5], LABELS[:5])


def trainer_of(world, model=None, **options):
    options = {"lr": 0.05, "global_batch": 8, "epochs": 9, "schedule": "constant"} | options
    return Trainer(world, model or mlp(6, 3, (10,)), CLASSES, SAMPLES, **options)


@pytest.fixture
def replays(monkeypatch):
    """For each step that the executor of replays has got: whether it has replayed the passes."""
    found, replay = [], ReplayedSteps._replays
    monkeypatch.setattr(ReplayedSteps, "_replays", lambda *given: found.append(replay(*given)) or found[-1])
    return found


@pytest.mark.parametrize(
    "options",
    [
        {"strategy": "gossip"},
        {"strategy": "gossip", "optimiser": "adamw", "precision": "bf16"},
        {"strategy": "diloco(every=4)"},
        {"strategy": "sync", "precision": "fp16"},
    ],
    ids=str,
)
def test_replayed_steps_of_any_strategy_have_the_bits_of_plain_ones(replays, options):
    def train(graphs):
        trainer = trainer_of(SoloWorld(), graphs=graphs, **options)
        losses = []
        for step in range(40):
            losses.append(trainer.step().loss)
            if step == 30:
                next(layer for layer in trainer.model.children().values() if layer.parameters()).values["weight"][0] = 0
        return losses, trainer.values.tolist()

    plain = train(False)
    assert not replays
    assert train(None) == plain
    assert sum(replays) >= 15


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_step_takes_the_batch_and_the_rate_that_it_is_given(ranks):
    def main(world):
        trainer = trainer_of(world, nn.Linear(6, 3), momentum=0.0)
        losses = [trainer.step(lr=0.0).loss for _ in range(9)]
        before = trainer.values
        again = [trainer.step(batches=[number, 4] if number else 0, lr=0.0).loss for number in (8, 4, 6, 0)]
        assert again == [losses[number] for number in (8, 4, 6, 0)]
        done = trainer.step(batches=[6], lr=lambda: 0.25)
        gradient = np.concatenate([trainer.gradients()[name].ravel() for name, _ in trainer.parameters()])
        np.testing.assert_allclose(trainer.values, before - 0.25 * gradient, atol=1e-6)
        return done.lr, done.samples, trainer.step().lr

    assert virtual.run(main, ranks=ranks).results[0] == (0.25, 2, 0.05)


def test_replicas_with_their_own_samples_have_no_numbered_batches():
    with pytest.raises(UsageError, match=r"batches=\[3\]: expected numbers from 0, and samples that all"):
        virtual.run(lambda world: trainer_of(world, non_iid="classes(2)").step(batches=[3]), ranks=2)

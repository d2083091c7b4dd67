"""A step in which no target counts has no loss. The loss 0 would mean a perfect model."""

import json
import math

import numpy as np
import pytest

import mpitrain
from mpitrain import data, models, nn, virtual

POINTS, LABELS = np.random.default_rng(0).normal(size=(21, 6)).astype(np.float32), np.arange(21) % 4


class Samples:
    count = test_count = len(POINTS)

    def __init__(self, targets):
        self.targets = targets

    def batch(self, indices):
        return POINTS[indices], self.targets[indices]

    def test_batch(self, indices):
        return POINTS[indices], LABELS[indices]


def train(folder, ranks, targets, **options):
    """Train a model that stays at zero, whose loss is log 4. Return the summary, and the lines of steps."""

    def main(world):
        model = nn.Sequential(nn.Linear(6, 4, initialise=nn.initialise.zeros))
        with mpitrain.Trainer(world, model, models.CLASSES, Samples(targets), lr=1e-12, **options) as trainer:
            return mpitrain.fit(trainer, folder, progress="plain")

    summary = virtual.run(main, ranks).results[0]
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return summary, [line for line in lines if line["kind"] == "step"]


@pytest.mark.parametrize(("ranks", "strategy"), [(1, "sync"), (2, "sync"), (3, "gossip")])
def test_only_the_step_with_the_one_label_has_a_loss(tmp_path, ranks, strategy):
    targets = np.where(np.arange(21) == 5, LABELS, data.IGNORED)
    summary, steps = train(tmp_path, ranks, targets, global_batch=3, epochs=1, strategy=strategy)
    scored = [line for line in steps if "loss" in line or "accuracy" in line]
    assert len(steps) == 7 and [line["loss"] for line in scored] == [pytest.approx(math.log(4))]
    assert summary["train_loss"] == pytest.approx(math.log(4))


def test_an_epoch_without_targets_has_no_loss(tmp_path):
    summary, _ = train(tmp_path, 1, np.full(21, data.IGNORED), global_batch=7, epochs=1)
    assert summary["train_loss"] is None and "train_loss" not in (tmp_path / "metrics.jsonl").read_text()


@pytest.mark.thorough(except_for=["trimmed_mean"])
@pytest.mark.parametrize("strategy", ["median", "trimmed_mean"])
def test_a_robust_loss_is_that_of_the_replicas_with_samples(tmp_path, strategy):
    """The last batch has one sample, for five replicas."""
    _, steps = train(tmp_path, 5, LABELS, global_batch=10, epochs=1, strategy=strategy)
    assert [line["loss"] for line in steps] == pytest.approx([math.log(4)] * 3)

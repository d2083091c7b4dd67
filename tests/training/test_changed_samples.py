"""A resume has the arrays of the samples as the callbacks had left them."""

import numpy as np
import pytest

from mpitrain import Trainer, fit, nn, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import from_dataset
from mpitrain.models import NUMBERS

POINTS = np.random.default_rng(0).standard_normal((400, 3)).astype(np.float32)


class Items:
    """Its cache is a list, which no checkpoint has; so the array of flags must not come back, either."""

    def __init__(self, points):
        self.points, self.gains = points, np.ones(len(points), np.float32)
        self.cache, self.is_cached = [None] * len(points), np.zeros(len(points), bool)

    def __len__(self):
        return len(self.points)

    def __getitem__(self, index):
        if not self.is_cached[index]:
            self.cache[index], self.is_cached[index] = self.points[index, :2] ** 2, True
        return self.points[index] * self.gains[index], self.cache[index]


def scale(items):
    items.gains[100:] *= 1.5


def replace(items):
    items.gains = items.gains * 1.5


def replace_and_scale(items):
    items.gains = items.gains.copy()
    scale(items)


@pytest.mark.thorough(except_for=["replace_and_scale-1"])
@pytest.mark.parametrize(("change", "ranks"), [(scale, 1), (replace, 2), (replace_and_scale, 1)])
def test_a_run_with_two_resumes_equals_one_without(tmp_path, change, ranks):
    class Curriculum(Callback):
        def after_step(self, run, done):
            if done.step in (1, 2):
                change(run.trainer.samples.train.dataset)
                run.trainer.samples.test.dataset.gains *= 1.1

        def after_evaluation(self, run, results):
            run.log(seen=run.step)

    def train(world, folder, steps):
        samples = from_dataset(Items(POINTS[40:]), Items(POINTS[:40]))
        options = {"lr": 0.05, "global_batch": 20, "steps": steps, "schedule": "constant"}
        trainer = Trainer(world, nn.Sequential(nn.Linear(3, 2)), NUMBERS, samples, **options)
        return fit(trainer, tmp_path / folder, callbacks=[Curriculum()], progress="none")["test_loss"]

    def loss(*arguments):
        return virtual.run(lambda world: train(world, *arguments), ranks=ranks).results[0]

    assert [loss("cut", steps) for steps in (4, 8, 12)][-1] == loss("whole", 12)

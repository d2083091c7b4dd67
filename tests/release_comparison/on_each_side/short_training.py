"""The data and the training that the short programs share."""

import numpy as np

import mpitrain
from mpitrain import data, models


class Arrays:
    """Samples of the given inputs, targets and mask. The last 8 are held out."""

    test_count = 8

    def __init__(self, *arrays):
        self.all = data.Batch(*arrays)
        self.count = len(arrays[0]) - self.test_count

    def batch(self, indices):
        return self.all.rows(np.arange(self.count)[indices])

    def test_batch(self, indices):
        return self.all.rows(self.count + np.arange(self.test_count)[indices])


def points():
    """Return 24 samples of 4 inputs and 2 regression targets."""
    inputs = np.random.default_rng(0).standard_normal((24, 4), np.float32)
    return Arrays(inputs, np.tanh(inputs[:, :2] * inputs[:, 2:]))


def train(build, samples, task=models.NUMBERS, ranks=1, callbacks=tuple, **options):
    """Fit the model that `build` returns, with the list that `callbacks` returns. An epoch has two steps."""

    def program(world):
        settings = {"lr": 0.1, "global_batch": 8, "epochs": 3} | options
        with mpitrain.Trainer(world, build(), task, samples, **settings) as trainer:
            return mpitrain.fit(trainer, "run", callbacks=callbacks(), progress="none")

    if ranks == 1:
        with mpitrain.init() as world:
            return program(world)
    return mpitrain.virtual.run(program, ranks).results[0]

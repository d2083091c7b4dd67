"""Train recurrent layers on sequences with padding on both sides and in between: python gaps.py FOLDER

One LSTM works at two places, and a GRU gets its input reversed without its mask.
"""

import sys

import numpy as np

import mpitrain
from mpitrain import callbacks, models, nn

generator = np.random.RandomState(0)
MASK = (generator.rand(80, 7) < 0.6) | (np.arange(7) == 3)
X = (generator.randn(80, 7, 3) * MASK[..., None]).astype(np.float32)
Y = X.sum(axis=1)[:, :1]


class Gaps:
    name, count, test_count = "gaps", 64, 16

    def batch(self, indices):
        return X[indices], Y[indices], MASK[indices]

    def test_batch(self, part):
        return X[64:][part], Y[64:][part], MASK[64:][part]


class Backwards(nn.Module):
    def __init__(self):
        self.back = nn.GRU(3, 3)

    def __call__(self, x):
        return x + self.back(x[:, ::-1])[:, ::-1]


def network():
    twice = nn.LSTM(3, 3)
    return nn.Sequential(
        both=Backwards(), first=twice, second=twice, last=nn.LSTM(3, 4, last=True), head=nn.Linear(4, 1)
    )


def trainer_of(world, model, **options):
    return mpitrain.Trainer(world, model, models.NUMBERS, Gaps(), lr=0.2, global_batch=16, epochs=3, **options)


if __name__ == "__main__":
    with mpitrain.init() as world:
        trainer = trainer_of(world, network())
        mpitrain.fit(trainer, sys.argv[1], callbacks=[callbacks.KeepBest()], save_every=2, progress="plain")

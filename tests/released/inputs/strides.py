"""Train convolutions, pooling, norms and reversed recurrent layers on padded sequences: python strides.py FOLDER

0.7.0 has reversed the mask for `both.back`, but not for `both.bent`, nor in `again`, which is behind custom code.
"""

import sys

import numpy as np

import mpitrain
from mpitrain import callbacks, models, nn

generator = np.random.RandomState(0)
MASK = (generator.rand(80, 8) < 0.6) | (np.arange(8) == 3)
X = generator.randn(80, 8, 3).astype(np.float32)
Y = (X * MASK[..., None]).sum(axis=1)[:, :1]


class Padded:
    name, count, test_count = "padded", 64, 16

    def batch(self, indices):
        return X[indices], Y[indices], MASK[indices]

    def test_batch(self, part):
        return X[64:][part], Y[64:][part], MASK[64:][part]


class Backwards(nn.Module):
    def __init__(self):
        self.back, self.bent, self.attend = nn.GRU(4, 4), nn.GRU(4, 4), nn.Attention(4, 1)

    def __call__(self, x):
        y = self.back(x[:, ::-1]) + self.bent(np.tanh(x)[:, ::-1])
        return x + self.attend(y)[:, ::-1]


def network():
    return nn.Sequential(
        conv=nn.Conv1d(3, 4, 3, padding=1),
        norm=nn.SyncBatchNorm(4),
        coarse=nn.Residual(nn.Sequential(nn.MaxPool1d(2), nn.GroupNorm(2, 4), nn.Upsample(2))),
        both=Backwards(),
        again=Backwards(),
        stride=nn.AveragePool1d(2),
        ends=nn.Branches(state=nn.LSTM(4, 4, last=True), mean=nn.GlobalAveragePool()),
        head=nn.Linear(4, 1),
    )


def trainer_of(world, model, **options):
    return mpitrain.Trainer(world, model, models.NUMBERS, Padded(), lr=0.05, global_batch=16, epochs=3, **options)


if __name__ == "__main__":
    with mpitrain.init() as world:
        trainer = trainer_of(world, network())
        mpitrain.fit(trainer, sys.argv[1], callbacks=[callbacks.KeepBest()], save_every=2, progress="plain")

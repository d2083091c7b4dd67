"""A callback puts entries into the summary whose keys mpitrain has, too: python own_summary.py FOLDER"""

import sys

import numpy as np

import mpitrain
from mpitrain import callbacks, data, models, nn

X = np.sin(np.arange(160, dtype=np.float32) ** 2).reshape(80, 2)
Y = (X[:, 0] > X[:, 1]).astype(np.int64)


class Notes(callbacks.Callback):
    def on_end(self, run):
        run.summary.update(failures=3, useful_share="most", best=0.9, judged_by="a jury")


with mpitrain.init() as world:
    samples = data.Features("halves", 2, X[16:], Y[16:], X[:16], Y[:16])
    trainer = mpitrain.Trainer(world, nn.Sequential(nn.Linear(2, 2)), models.CLASSES, samples, lr=0.1, global_batch=16)
    mpitrain.fit(trainer, sys.argv[1], callbacks=[Notes()], progress="none")

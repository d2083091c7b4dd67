"""Fields whose held-out RMSE is least after epoch 1, and then grows: python fields_best.py FOLDER EPOCHS"""

import sys

import numpy as np

import mpitrain
from mpitrain.callbacks import EarlyStopping, KeepBest
from mpitrain.data import Images
from mpitrain.models import NUMBERS
from mpitrain.nn import Conv2d, Sequential

X = np.sin(np.arange(80 * 16 * 16, dtype=np.float32) ** 2).reshape(80, 16, 16, 1)
START = {"0.weight": np.full((1, 1, 1, 1), 0.5, np.float32), "0.bias": np.zeros(1, np.float32)}


def network():
    return Sequential(Conv2d(1, 1, 1))


def train(world, folder, epochs):
    samples = Images("fields", None, X[16:], 2 * X[16:], X[:16], X[:16])
    options = {"lr": 7e-5, "global_batch": 16, "epochs": epochs, "initial": START}
    with mpitrain.Trainer(world, network(), NUMBERS, samples, **options) as trainer:
        return mpitrain.fit(trainer, folder, callbacks=[KeepBest("rmse"), EarlyStopping("rmse", 1)], progress="none")


if __name__ == "__main__":
    with mpitrain.init() as world:
        print(train(world, sys.argv[1], int(sys.argv[2]))["best"])

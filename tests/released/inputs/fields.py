"""Image to image through `Images`, by SGD: python fields.py FOLDER STEPS prints the held-out loss."""

import sys

import numpy as np

import mpitrain
from mpitrain.data import Images
from mpitrain.models import NUMBERS
from mpitrain.nn import Conv2d, Sequential

X = np.sin(np.arange(20 * 4 * 4 * 2, dtype=np.float32) ** 2).reshape(20, 4, 4, 2)


def train(world, folder, steps):
    samples = Images("fields", None, X[4:], 2 * X[4:], X[:4], 2 * X[:4])
    model = Sequential(Conv2d(2, 2, 1))
    with mpitrain.Trainer(world, model, NUMBERS, samples, lr=0.01, global_batch=4, epochs=2, steps=steps) as trainer:
        return mpitrain.fit(trainer, folder, progress="none"), trainer.predict(X[:4])


if __name__ == "__main__":
    with mpitrain.init() as world:
        print(train(world, sys.argv[1], int(sys.argv[2]))[0]["test_loss"])

"""Train with a function as the learning rate. 0.4.0 stores some of its values."""

import sys

import mpitrain
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential


def falling(step, steps):
    return 0.5 / (1 + step)


def network():
    return Sequential(head=Linear(1, 2))


if __name__ == "__main__":
    with mpitrain.init() as world:
        model = network()
        samples = mpitrain.data.load("inputs/years.csv", target="harvest", inputs="rain")
        trainer = mpitrain.Trainer(world, model, CLASSES, samples, lr=falling, global_batch=16, epochs=2, clip=1.0)
        mpitrain.fit(trainer, sys.argv[1], save_every=4, progress="plain")

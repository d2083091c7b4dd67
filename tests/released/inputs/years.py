"""Train on a table with a row for each year. 0.3.0 takes the years for the numbers of the rows."""

import sys

import mpitrain
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential
from mpitrain.optim import AdamW


def network():
    return Sequential(head=Linear(mpitrain.data.load("inputs/years.csv", target="harvest").shape[0], 2))


if __name__ == "__main__":
    with mpitrain.init() as world:
        model = network()
        samples = mpitrain.data.load("inputs/years.csv", target="harvest")
        trainer = mpitrain.Trainer(world, model, CLASSES, samples, AdamW, lr=0.01, global_batch=16, epochs=2)
        mpitrain.fit(trainer, sys.argv[1], save_every=4, progress="plain")

"""Train a container of one's own on a table by `fit` on 2 stages, in the folder that the first argument names."""

import sys

import numpy as np

import mpitrain
from mpitrain.data import load
from mpitrain.models import CLASSES
from mpitrain.nn import Container, Layer, Linear, Parameter, Sequential, Tanh, initialise
from mpitrain.optim import SGD


class Scale(Layer):
    """y = gain * x * mask. It describes itself, and has settings that are no plain values."""

    def __init__(self, mask):
        self.mask, self.start = np.array(mask, np.float32), initialise.ones

    def __repr__(self):
        return f"<scale of {len(self.mask)}>"

    def parameters(self):
        return (Parameter("gain", self.mask.shape, self.start),)

    def forward(self, x, call):
        return x * self.values["gain"] * self.mask, x

    def backward_input(self, context, dy):
        return dy * self.values["gain"] * self.mask

    def backward_weights(self, context, dy, accumulate=False):
        self.store_gradient("gain", (context * dy).sum(axis=0) * self.mask, accumulate)


class Damped(Container):
    """y = x + share * body(x), with a backward of its own."""

    def __init__(self, body, share):
        super().__init__({"body": body})
        self.share = share

    def forward(self, x, call):
        y, context = self.layers["body"].forward(x, call)
        return x + self.share * y, context

    def backward(self, context, dy, accumulate=False, finished=None, input_gradient=True, later=None):
        report = None if finished is None else lambda unit: finished(f"body.{unit}")
        dx = self.layers["body"].backward(context, self.share * dy, accumulate, report, input_gradient, later)
        return dy + dx if input_gradient else None


samples = load("inputs/plants.csv", target="species")
model = Sequential(
    encoder=Linear(samples.shape[0], 4),
    first=Damped(Sequential(mix=Linear(4, 4), tanh=Tanh()), 0.5),
    second=Damped(Sequential(scale=Scale([1, 1, 0.5, 1]), tanh=Tanh()), 0.25),
    head=Linear(4, samples.classes),
)

with mpitrain.init() as world:
    options = {"lr": 0.05, "global_batch": 20, "epochs": 4, "mesh": "pipeline=2", "microbatches": 2}
    trainer = mpitrain.Trainer(world, model, CLASSES, samples, SGD, **options)
    mpitrain.fit(trainer, sys.argv[1], save_every=13, progress="plain")

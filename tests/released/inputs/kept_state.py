"""Train by `fit` on 2 ranks, in the folder that the first argument names: code that keeps its state on `self`."""

import sys

import numpy as np

import mpitrain
from mpitrain import nn, optim
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import load
from mpitrain.models import CLASSES


class Centred(nn.Module):
    """It has a fixed projection, a running mean, and a layer that only some steps use."""

    def __init__(self, inputs, classes):
        self.waves = np.random.default_rng(0).normal(size=(inputs, 6)).astype(np.float32)
        self.mean, self.calls = np.zeros(6, np.float32), 0
        self.norm, self.seldom, self.head = nn.BatchNorm(6), nn.Linear(6, 6), nn.Linear(6, classes)

    def __call__(self, x):
        hidden = np.tanh(self.norm(x @ self.waves))
        centred = hidden - self.mean
        if self.training and len(x):
            self.mean = 0.9 * self.mean + 0.1 * nn.stop_gradient(hidden).mean(axis=0)
            self.calls += 1
            centred = centred + 0.1 * self.seldom(centred) if self.calls % 3 == 0 else centred
        return self.head(centred)


class Counting(optim.Optimiser):
    def __init__(self, values):
        super().__init__(values)
        self.count = 0

    def step(self, gradients, lr, scale=1.0, copy=None):
        self.count += 1
        self.values -= lr / self.count**0.5 * scale * gradients


class Summing(Callback):
    """Each rank has a sum of its own."""

    def __init__(self):
        self.total = 0

    def after_step(self, run, done):
        self.total += 1 + run.world.rank

    def after_evaluation(self, run, results):
        run.log(total=run.world.allreduce(np.array([self.total]))[0])


samples = load("inputs/plants.csv", target="species")
with mpitrain.init() as world:
    model = Centred(samples.shape[0], samples.classes)
    trainer = mpitrain.Trainer(world, model, CLASSES, samples, Counting, lr=0.3, global_batch=20, epochs=4)
    mpitrain.fit(trainer, sys.argv[1], callbacks=[Summing(), KeepBest()], save_every=13, progress="plain")

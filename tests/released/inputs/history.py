"""Train by `fit` on 2 ranks, in the folder that the first argument names: a long history, and samples that change."""

import sys

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import from_dataset
from mpitrain.models import CLASSES

POINTS = np.random.default_rng(0).normal(size=(200, 3)).astype(np.float32)


class Items:
    def __init__(self, points):
        self.points, self.gains = points, np.ones(len(points), np.float32)

    def __len__(self):
        return len(self.points)

    def __getitem__(self, index):
        return self.points[index] * self.gains[index], int(self.points[index].argmax())


class Shifted(nn.Module):
    """Its outputs need `shift`, and not `last`."""

    def __init__(self):
        self.head, self.shift = nn.Linear(3, 3), None

    def __call__(self, x):
        self.last = x
        if self.training and self.shift is None:
            self.shift = np.float32([0.5, 0, -0.5])
        return self.head(x if self.shift is None else x + self.shift)


class Curriculum(Callback):
    """It scales the samples by its whole history."""

    def __init__(self):
        self.rows = []

    def after_step(self, run, done):
        self.rows += [{"step": done.step, "gain": np.float32(1 + at / 1000)} for at in range(20)]
        items.gains[::2] *= 1 + sum(row["gain"] * row["step"] for row in self.rows) / 1e6


items = Items(POINTS[40:])
with mpitrain.init() as world:
    samples = from_dataset(items, Items(POINTS[:40].copy()))
    trainer = mpitrain.Trainer(world, Shifted(), CLASSES, samples, lr=0.1, global_batch=20, epochs=4)
    mpitrain.fit(trainer, sys.argv[1], callbacks=[Curriculum(), KeepBest()], save_every=13, progress="plain")

"""Small fields, and a network with every kind of layer that space ranks treat in a way of its own."""

import math

import numpy as np

from mpitrain import Trainer, nn, virtual
from mpitrain.data import Images, Series
from mpitrain.parallel.mesh import sides_of


class Fields:
    """Random samples of a program's own class: 6 to train on, and 5 that are held out."""

    name, count, test_count = "fields", 6, 5

    def __init__(self, shape, target_shape, classes=None):
        generator, self.classes = np.random.default_rng(0), classes
        self.inputs = generator.normal(size=(11, *shape)).astype(np.float32)
        self.targets = generator.normal(size=(11, *target_shape)).astype(np.float32)
        if classes:
            self.targets = generator.integers(classes, size=self.targets.shape)

    def batch(self, indices):
        return self.inputs[:6][indices], self.targets[:6][indices]

    def test_batch(self, indices):
        return self.inputs[6:][indices], self.targets[6:][indices]

    def as_arrays(self):
        """Return the same samples in a class of which a rank reads only its slab."""
        kind = Series if self.inputs.ndim == 3 else Images
        return kind("fields", self.classes, *self.batch(slice(None)), *self.test_batch(slice(None)))


def mixed_network():
    """Return a network from images of 2 channels to such images."""
    coarse = nn.Sequential(nn.MaxPool2d(3, 2, 1), nn.SyncBatchNorm(4), nn.ConvTranspose2d(4, 2, 2, 2))
    return nn.Sequential(
        nn.Conv2d(2, 4, 3, padding=1, padding_mode="periodic"),
        nn.GroupNorm(2, 4),
        nn.Residual(nn.Sequential(nn.LayerNorm(4), nn.Conv2d(4, 4, 3, padding=2, dilation=2), nn.Dropout(0.3))),
        nn.Tanh(),
        nn.Skip(coarse),
        nn.Linear(6, 2),
    )


def on(mesh, work, model, task, samples, **options):
    """Return the run of `work(trainer)` on each virtual rank of a mesh. `model` makes the network."""

    def main(world):
        settings = {"lr": 0.01, "global_batch": 3, "precision": "fp64"} | options
        return work(Trainer(world, model(), task, samples, mesh=mesh, **settings))

    return virtual.run(main, math.prod(sides_of(mesh).values()))

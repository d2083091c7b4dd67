"""A physics-informed network for u_t = u_xx / 10, which sees no solution: mpitrain run -n 3 examples/heat_physics.py"""

import numpy as np

import mpitrain
from mpitrain import grad, nn
from mpitrain.data import Stream
from mpitrain.models import Task


class Heat(nn.Module):
    """The temperature u at points (t, x) of a rod that starts as sin(pi x), and is kept at 0 at both ends."""

    def __init__(self):
        self.hidden = [nn.Linear(inputs, 24, nn.initialise.lecun_normal) for inputs in (2, 24)]
        self.head = nn.Linear(24, 1, nn.initialise.lecun_normal)

    def u(self, points):
        h = 2 * points - 1
        for layer in self.hidden:
            h = np.tanh(layer(h))
        return self.head(h)[:, 0]

    def __call__(self, points):
        def slopes(at):  # no point depends on another, so the gradient of a sum has the derivatives at each
            first = grad(lambda inner: self.u(inner).sum())(at)
            return first[:, 1].sum(), first

        second, first = grad(slopes, has_aux=True)(points)
        start, left = points * [0, 1], points * [1, 0]
        self.add_loss("equation", (first[:, 0] - second[:, 1] / 10) ** 2)
        self.add_loss("start", (self.u(start) - np.sin(np.pi * points[:, 1])) ** 2)
        self.add_loss("ends", self.u(left) ** 2 + self.u(left + np.array([0, 1])) ** 2)
        return self.u(points)


def points(seed, count):
    own = np.random.default_rng(seed).random((count, 2))[world.rank :: world.size]
    return own, np.zeros(len(own))  # there are no targets: the three terms are all of the loss


def train(name, next_points, optimiser, **options):
    samples = Stream(next_points, steps=200, example=np.zeros((1, 2)), name="points")
    trainer = mpitrain.Trainer(world, model, task, samples, optimiser, **options)
    mpitrain.fit(trainer, f"runs/heat_physics_{name}")
    error = np.linalg.norm(model.predict(np.stack([t, x], axis=1)) - exact) / np.linalg.norm(exact)
    if world.rank == 0:
        print(f"relative error against the closed form, after {name}: {error:.3%}")


model, task = Heat(), Task.from_function(lambda u, targets: 0 * u)
t, x = (axis.ravel() for axis in np.mgrid[0:1:51j, 0:1:51j])
exact = np.exp(-(np.pi**2) * t / 10) * np.sin(np.pi * x)
with mpitrain.init() as world:
    train("adam", lambda step: points(step, 120), "adamw", lr=0.02, schedule="linear", epochs=2)
    train("lbfgs", lambda step: points(0, 400), "lbfgs", lr=1)  # it goes on, with the same points in each step

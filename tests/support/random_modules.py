"""Seeded random modules, which call their layers in any order, many times or never, and differently for each sample."""

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn.initialise import normal

WIDTH = 5
_generator = np.random.default_rng(0)
POINTS, LABELS = _generator.standard_normal((47, WIDTH)).astype(np.float32), _generator.integers(0, 3, 47)
SAMPLES = Features("points", LABELS.max() + 1, POINTS[7:], LABELS[7:], POINTS[:7], LABELS[:7])


def linear():
    return nn.Linear(np.uint8(WIDTH), np.int64(WIDTH))


LOCAL = (
    linear,
    lambda: nn.LayerNorm(WIDTH),
    lambda: nn.Sequential(linear(), nn.ReLU(in_place=True), linear()),
    lambda: nn.Weight((WIDTH,), normal(1)),
    lambda: nn.Weight((WIDTH, WIDTH), normal(0.5)),
)
"""Layers that take each sample alone, and draw no random numbers: some rows of a batch may go through them."""


class Experts(nn.Module):
    def __init__(self):
        self.mixture = nn.MixtureOfExperts(*np.array([WIDTH, 3, 3], np.int8))

    def __call__(self, x):
        return self.mixture(x[:, np.newaxis])[:, 0]


class Tangle(nn.Module):
    """Its `plan` says which of its layers it calls, and how.

    Args:
        generator: Draws the layers and the plan.
        depth: How deep modules may lie in it.
        traits: "routes": some layers get only some samples. "norms", "experts": it may have a BatchNorm, a
            mixture of experts. "exact": it has nothing that finite differences cannot see. "tensor": nor what tensor
            ranks refuse.
        shared: A layer that other modules may have, too.
    """

    def __init__(self, generator, depth, traits, shared):
        def inner():
            return Tangle(generator, depth - 1, traits, shared)

        kinds = [*LOCAL, lambda: nn.Dropout(0.25), lambda: shared]
        kinds += [lambda: nn.BatchNorm(np.int32(WIDTH))] * ("norms" in traits)
        kinds += [Experts] * ("experts" in traits)
        kinds += [inner, inner, lambda: nn.Residual(inner()), lambda: nn.Sequential(inner(), linear())] * (depth > 0)
        chosen = generator.integers(len(kinds), size=generator.integers(1, 7)).tolist()
        layers = [kinds[kind]() for kind in chosen]
        self.first, self.some = layers[0], layers[1:4]
        self.others = {f"n{number}": (layer,) for number, layer in enumerate(layers[4:])}
        names = ["first", "some.0", "some.1", "some.2", "others.n0.0", "others.n1.0"]
        for kind, suffix in ((0, ".weight"), (3, "")):
            same = [name + suffix for name, one in zip(names, chosen, strict=False) if one == kind]
            if len(same) > 1:
                self.ties = {same[-1]: same[0]}
                break
        ways = ["add", "add", "multiply", "drop", "noise"] + ["stop", "term"] * ("exact" not in traits)
        self.plan = []
        for number in generator.integers(len(layers), size=generator.integers(0, 7)).tolist():
            is_routed = "routes" in traits and chosen[number] < len(LOCAL) and generator.random() < 0.5
            way = str(generator.choice(ways + ["slope"] * (chosen[number] in (0, 2, 3, 4) and "tensor" not in traits)))
            self.plan.append((number, "route" if is_routed else way))

    def __call__(self, x):
        layers = [self.first, *self.some, *(layer for (layer,) in self.others.values())]
        for number, way in self.plan:
            layer = layers[number]
            if way == "route":
                rows, y = x[:, number % WIDTH] > 0.3, np.zeros_like(x)
                if rows.any():
                    y[rows] = applied(layer, x[rows])
                    x = x + y
                continue
            if way == "slope":
                x = x + mpitrain.grad(lambda at, layer=layer: np.tanh(applied(layer, at)).sum())(x) / 2
                continue
            y = np.tanh(applied(layer, nn.stop_gradient(x) if way == "stop" else x))
            if way == "term":
                self.add_loss("size", (y**2).sum(axis=1))
            elif way == "noise":
                x = x + y * self.random.uniform(x.shape)
            elif way != "drop":
                x = x * (1 + y / 2) if way == "multiply" else x + y
        return x


def applied(layer, x):
    if isinstance(layer, nn.Weight):
        return x @ layer if layer.ndim == 2 else x * layer
    return layer(x)


class Rooted(nn.Module):
    def __init__(self, layers):
        self.head, self.blocks = layers[-1], layers[:-1]

    def __call__(self, x):
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def tangled(seed, traits=(), in_turn=False):
    """A classifier of four random modules: a `Sequential` if they run `in_turn`, else a module."""
    generator, shared = np.random.default_rng(seed), linear()
    layers = [*(Tangle(generator, 1 + (number == 1), traits, shared) for number in range(4)), nn.Linear(WIDTH, 3)]
    layers[2:2] = [Experts()] * ("experts" in traits) + [LOCAL[2]()] * ("tensor" in traits)
    return nn.Sequential(*layers) if in_turn else Rooted(layers)


def trained(model, world, samples=SAMPLES, task=CLASSES, steps=2, **options):
    """The losses, the last gradients and the weights of a short training, in float64 unless the options say so."""
    options = {"lr": 0.01, "global_batch": 7, "precision": "fp64"} | options
    trainer = mpitrain.Trainer(world, model, task, samples, **options)
    found = {f"loss {step}": np.array(trainer.step().loss) for step in range(steps)}
    found["held-out loss"] = np.array(trainer.evaluate().loss)
    found |= {f"gradient of {name}": array for name, array in trainer.gradients().items()}
    return found | {name: np.array(array) for name, array in trainer.weights()}


def assert_same(found, expected, tolerance=1e-9):
    assert found.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_allclose(found[name], array, rtol=tolerance, atol=tolerance, equal_nan=False, err_msg=name)

"""Modules that work along the split axis train on space ranks as on one rank, without a change."""

import ast
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from fields import Fields, on

from mpitrain import UsageError, grad, nn
from mpitrain.models import NUMBERS, Task
from mpitrain.testing import assert_equals_serial

same = partial(assert_equals_serial, steps=2, global_batch=3)
thorough = partial(pytest.param, marks=pytest.mark.thorough)


def definitions_of_the_example():
    """Return the names that examples/fourier_operator.py defines before it trains."""
    tree, names = ast.parse((Path(__file__).parents[3] / "examples/fourier_operator.py").read_text()), {}
    tree.body = tree.body[: next(at for at, one in enumerate(tree.body) if isinstance(one, ast.With))]
    exec(compile(tree, "fourier_operator.py", "exec"), names)
    return names


@pytest.mark.thorough
@pytest.mark.parametrize("mesh", ["space=3", *map(thorough, ["space=8", "data=4,space=2"])])
def test_the_fourier_example(mesh):
    example = definitions_of_the_example()
    same(example["model"], Fields((23, 1), (23, 1)), Task.from_function(example["relative_error"]), mesh=mesh, steps=1)


class Fourier2d(nn.Module):
    """Mixes the channels of the two corners of a spectrum that have its lowest frequencies."""

    def __init__(self, width, out, modes):
        self.modes, self.local = modes, nn.Linear(width, out)
        self.corners = nn.Weight((2, 2, width, out, modes, modes), nn.initialise.normal(0.3))

    def __call__(self, x):
        m, (upper, lower) = self.modes, self.corners[0] + 1j * self.corners[1]
        spectrum = np.fft.rfft2(x.transpose(0, 3, 1, 2))
        mixed = np.zeros_like(spectrum, shape=(len(x), upper.shape[1], *spectrum.shape[2:]))
        mixed[:, :, :m, :m] = np.einsum("bixy,ioxy->boxy", spectrum[:, :, :m, :m], upper)
        mixed[:, :, -m:, :m] = np.einsum("bixy,ioxy->boxy", spectrum[:, :, -m:, :m], lower)
        y = np.fft.irfft2(mixed, s=x.shape[1:3]).transpose(0, 2, 3, 1)
        assert getattr(y, "axis", 1) == getattr(x, "axis", 1) and type(y) is type(x)
        return np.tanh(y + self.local(x))


def relative(output, targets):
    rows = len(output)
    return np.linalg.norm((output - targets).reshape(rows, -1), 2, 1) / np.linalg.norm(targets.reshape(rows, -1), 2, 1)


@pytest.mark.parametrize(
    ("mesh", "recompute"), [("space=2", False), thorough("space=5", True), thorough("data=4,space=2", True)]
)
def test_fourier_layers_in_two_dimensions(mesh, recompute):
    model = nn.Sequential(Fourier2d(2, 3, 3), Fourier2d(3, 2, 1))
    same(model, Fields((7, 6, 2), (7, 6, 2)), Task.from_function(relative), mesh=mesh, recompute=recompute)


class Solver(nn.Module):
    """Steps of a diffusion with a learned coefficient, walls, and a force that is the gradient of an energy."""

    def __init__(self):
        self.coefficient, self.potential = nn.Weight((7, 5, 1), nn.initialise.normal(0.1)), nn.Linear(2, 3)
        self.wall = nn.Weight(np.array([0.5, -0.5]))

    def energy(self, u):
        return (np.tanh(self.potential(u)) ** 2).sum() + (np.diff(u, axis=1) ** 2).sum() + u.std((1, 2)).sum()

    def __call__(self, u):
        for _ in range(2):
            padded = np.pad(u, ((0, 0), (1, 1), (0, 0), (0, 0)), "edge")
            u = u + self.coefficient * (padded[:, 2:] - 2 * u + padded[:, :-2]) - 0.1 * grad(self.energy)(u)
            u[:, 0] = self.wall
            u[:, -1] += u[:, -2]
            u -= u.mean((1, 2), keepdims=True)
        self.add_loss("divergence", (sum(np.gradient(u, 0.5, axis=(1, 2))) ** 2).mean((1, 2, 3)))
        return u


@pytest.mark.thorough
@pytest.mark.parametrize("mesh", ["space=3", *map(thorough, ["space=8", "data=4,space=2"])])
def test_a_solver_with_walls_and_a_gradient_inside(mesh):
    same(Solver(), Fields((7, 5, 2), (7, 5, 2)), NUMBERS, mesh=mesh, steps=1)


class Sorting(nn.Module):
    def __init__(self):
        self.gain = nn.Weight(np.ones(2))

    def __call__(self, x):
        return np.sort(x * self.gain, axis=1)


def test_a_refusal_names_the_line_of_the_module():
    line = Path(__file__).read_text().splitlines().index("        return np.sort(x * self.gain, axis=1)") + 1
    with pytest.raises(UsageError, match=rf"test_modules.py:{line}: np.sort goes along the split axis 1, expected"):
        on("space=2", lambda trainer: trainer.evaluate(), Sorting, NUMBERS, Fields((7, 2), (7, 2)))


class Block(nn.Module):
    def __init__(self):
        self.conv = nn.Conv2d(2, 2, 3, padding=1)

    def __call__(self, x):
        return np.tanh(self.conv(x)) + np.roll(x, 1, axis=1) * x.mean((1, 2), keepdims=True)


class Sine(nn.Layer):
    positionwise = True

    def forward(self, x, call):
        return np.sin(x), x

    def backward_input(self, context, dy):
        return dy * np.cos(context)


class OwnLinear(nn.Linear):
    def __init__(self):
        super().__init__(2, 2)


class Calling(nn.Module):
    def __init__(self, layer):
        self.layer = layer

    def __call__(self, x):
        return self.layer(x)


CONTAINERS = {
    "residual": lambda own: [nn.Residual(own())],
    "shortcut": lambda own: [nn.Residual(nn.Tanh(), own())],
    "skip": lambda own: [nn.Skip(own()), nn.Linear(4, 2)],
    "trimming": lambda own: [nn.Skip(nn.Sequential(nn.Conv2d(2, 2, 2, padding=1), own())), nn.Linear(4, 2)],
    "concatenated": lambda own: [nn.Branches("concatenate", a=own(), b=own()), nn.Linear(4, 2)],
    "nested": lambda own: [nn.Residual(nn.Sequential(own(), nn.Residual(own())))],
    "called": lambda own: [Calling(nn.Residual(own()))],
}


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(("mesh", "recompute"), [("space=2", False), ("space=3", True), ("space=8", False)])
@pytest.mark.parametrize("own", [Block, Sine, OwnLinear])
@pytest.mark.parametrize("container", CONTAINERS)
def test_custom_layers_in_branches_get_the_gradients_of_one_rank(container, own, mesh, recompute):
    model = nn.Sequential(nn.Linear(2, 2), *CONTAINERS[container](own))
    same(model, Fields((6, 3, 2), (6, 3, 2)), NUMBERS, mesh=mesh, recompute=recompute, steps=1)


def test_custom_layers_in_branches_that_pool_the_field():
    branches = {name: nn.Sequential(Block(), nn.GlobalAveragePool(), Sine()) for name in "ab"}
    model = nn.Sequential(nn.Linear(2, 2), nn.Branches(**branches), nn.Residual(Sine()))
    same(model, Fields((7, 3, 2), (2,)), NUMBERS, mesh="space=3", steps=1)

"""`assert_equals_serial` names the first call that differs from one rank's, and why."""

import numpy as np
import pytest
from combination_models import TASKS, Drawn, speaking

from mpitrain import nn
from mpitrain.testing import assert_equals_serial


class Centred(nn.Module):
    def __call__(self, x):
        return x - x.mean(axis=0)


class Noisy(nn.Module):
    def __call__(self, x):
        return x + np.random.normal(size=x.shape)


class Summed(nn.Module):
    positionwise = True  # which is false

    def __call__(self, x):
        return np.cumsum(x, axis=1)


class Scaled(nn.Layer):
    def __init__(self, divides):
        self.divides = divides

    def parameters(self):
        return (nn.Parameter("scale", (), nn.initialise.ones),)

    def forward(self, x, call):
        return x * self.values["scale"], x

    def backward_input(self, x, dy):
        return dy * self.values["scale"] / (len(x) if self.divides == "input" else 1)

    def backward_weights(self, x, dy, accumulate=False):
        self.store_gradient("scale", np.array((x * dy).sum() / (len(x) if self.divides == "weight" else 1)), accumulate)


@pytest.mark.thorough(except_for=["mean"])
@pytest.mark.parametrize(
    ("layer", "mesh", "expected"),
    [
        (Centred(), "data=3", r"output .* forward of 2, at .*py:13 \(x - x.mean\(axis=0\)\).* a mean"),
        (Centred(), "pipeline=2,tensor=2", r"first output that differs is that of the forward of 2, at .*:13"),
        (Noisy(), "data=2", r"Even on one rank, .* in the forward of 2, at .*:18 .* global generator"),
        (Summed(), "sequence=2", r"forward of 2, at .*:25 \(np.cumsum\). Likely cause: it mixes positions"),
        (Scaled("input"), "data=2", "first gradient that differs is that of the backward of 2"),
        (Scaled("weight"), "data=2", "All outputs agree, and the first gradient that differs is that of 2.scale"),
    ],
    ids=["mean", "on stages", "noise", "positions", "input", "weight"],
)  # fmt: skip
def test_the_first_difference_is_named(layer, mesh, expected):
    model = speaking(False, nn.Residual(nn.Attention(12, 2)), layer, nn.Linear(12, 12))
    with pytest.raises(AssertionError, match=expected):
        assert_equals_serial(model, Drawn("text", False), TASKS["text"], mesh=mesh, steps=2)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("options", "cause"),
    [({"precision": "fp32"}, "rounding in fp32"), ({"strategy": "local(every=2)"}, "the strategy")],
    ids=["rounding", "strategy"],
)
def test_healthy_layers_are_not_blamed(options, cause):
    with pytest.raises(AssertionError, match=f"Likely cause: {cause}"):
        assert_equals_serial(
            speaking(False, nn.Linear(12, 12)), Drawn("text", False), TASKS["text"], mesh="data=3", **options
        )

"""A bench for one layer in float64: vectors bound to it, and central differences to check its backward against."""

import ctypes

import numpy as np
import pytest

from mpitrain.base import memory
from mpitrain.nn import Call, Layout

TRAINING = Call(training=True)
STEP = 1e-5


class Bench:
    """A layer with numbers of its own, and the scalar sum(y * dy), whose slopes its backward must give."""

    def __init__(self, layer, seed=0):
        self.layer, self.layout = layer, Layout.of(layer)
        self.values = np.random.default_rng(seed).standard_normal(self.layout.count)
        self.gradients = np.full(self.layout.count, np.nan)  # A gradient that nobody writes is found out.
        self.layout.bind(layer, self.values, self.gradients)

    def forward(self, x):
        return self.layer.forward(x, TRAINING)

    def draw(self, *shape, seed=1):
        """Numbers no two of which, and none and zero, are near each other: no kink comes within a difference."""
        count = int(np.prod(shape))
        return ((np.random.default_rng(seed).permutation(count) - count // 2) * 0.1 + 0.03).reshape(shape)

    def check(self, x):
        """Asserts the gradients of input and values to 1e-6."""
        y, context = self.forward(x)
        dy = self.draw(*y.shape, seed=2)

        def loss():
            return float((self.forward(x)[0] * dy).sum())

        dx = self.layer.backward(context, dy)
        assert dx.shape == x.shape
        self.close(dx, central_differences(loss, x))
        self.close(self.gradients, central_differences(loss, self.values))

    @staticmethod
    def close(found, expected, tolerance=1e-6):
        """Asserts equality up to `tolerance` times the largest number expected."""
        assert np.isfinite(found).all()
        np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance * np.abs(expected).max(initial=1e-3))


def central_differences(function, x):
    """The slope of `function()`, which reads x, in each element of x: (f(x + h) - f(x - h)) / 2h."""
    slope = np.empty_like(x)
    for index in np.ndindex(x.shape):
        kept = x[index]
        x[index] = kept + STEP
        above = function()
        x[index] = kept - STEP
        slope[index] = (above - function()) / (2 * STEP)
        x[index] = kept
    return slope


class PoisonedLoan(memory.PoolLoan):
    """Memory comes as NaN, so that a layer which reads what it never wrote is found out."""

    def __init__(self, *rest):
        super().__init__(*rest)
        address, size = self.range
        ctypes.memset(address, 0xFF, size)


@pytest.fixture(scope="module", autouse=True)
def all_memory_is_lent():
    """Arrays of these tests are small, and would not be."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memory, "SMALLEST", 1)
        patch.setattr(memory, "PoolLoan", PoisonedLoan)
        yield


@pytest.fixture(scope="session")
def bench():
    return Bench


@pytest.fixture(scope="session")
def slope():
    return central_differences

"""Gradients at infinities, and in half types whose own counts, sums and squares would overflow."""

import ml_dtypes
import numpy as np
import pytest

import mpitrain
from mpitrain import nn, parallel, virtual

MANY = 70_000
"""More than float16 can count."""

SCORES = np.random.default_rng(0).normal(size=(6, 4))


def likelihood(scores, add):
    """Return the result of the forward algorithm of a model from left to right. Later states begin as impossible."""
    alpha = scores[0] + np.array([0, -np.inf, -np.inf, -np.inf])
    for row in scores[1:]:
        alpha = add(alpha, np.concatenate([np.array([-np.inf]), alpha[:-1]])) + row
    return alpha[-1]


@pytest.mark.parametrize("add", [np.logaddexp, lambda a, b: np.logaddexp2(a / np.log(2), b / np.log(2)) * np.log(2)])
def test_impossible_states_have_the_gradients_of_logsumexp(add):
    def derivatives(add):
        first = mpitrain.grad(lambda x: likelihood(x, add))
        return first(SCORES), mpitrain.grad(lambda x: (first(x) ** 2).sum())(SCORES)

    found, expected = derivatives(add), derivatives(lambda a, b: nn.logsumexp(np.stack([a, b]), axis=0))
    np.testing.assert_allclose(found[0].sum(axis=1), 1)
    np.testing.assert_allclose(found, expected, atol=1e-12, equal_nan=False)


def test_an_impossible_state_beside_a_number():
    x = np.array([-np.inf, 1], np.float32)
    assert mpitrain.grad(lambda x: np.exp(np.logaddexp(x, -np.inf) - 1).sum())(x).tolist() == [0, 1]


OF_MANY = {
    "max": np.max,
    "min": np.min,
    "nanmean": np.nanmean,
    "norm 3": lambda x: np.linalg.norm(x, 3),
    "norm inf": lambda x: np.linalg.norm(x, np.inf),
    "average": lambda x: np.average(x, weights=np.ones(MANY, x.dtype)),
    "average by weights": lambda x: np.average(np.arange(MANY) % 2, weights=x),
    "median": lambda x: np.median(x[:2] * 40_000),
    "trapezoid": lambda x: np.trapezoid(x[:2] * 40_000),
    "prod": lambda x: np.prod(x[:4] * np.array([512, 1 / 512, 512, 1 / 512])),
    "hypot": lambda x: np.hypot(x[0] * 256, x[1] * 128) * 128,
    "arctan2": lambda x: np.arctan2(x[0] * 512, x[1] * 256),
    "arctan": lambda x: np.arctan(x[0] * 512) * 1024,
    "arcsinh": lambda x: np.arcsinh(x[0] * 512),
    "logaddexp2": lambda x: np.logaddexp2(x[0], 2 * x[1]),
}


@pytest.mark.parametrize("half", [np.float16, ml_dtypes.bfloat16])
@pytest.mark.parametrize("name", OF_MANY)
def test_a_half_type_gives_the_rounded_result_of_float64(name, half):
    def scaled(x):
        y = OF_MANY[name](x)
        assert y.dtype == x.dtype
        return y

    value, gradient = mpitrain.value_and_grad(scaled)(np.ones(MANY, half))
    exact_value, exact = mpitrain.value_and_grad(scaled)(np.ones(MANY))
    np.testing.assert_allclose(float(value), exact_value, rtol=0.02)
    np.testing.assert_allclose(gradient.astype(float), exact, rtol=0.02)


def test_a_rank_that_has_not_the_maximum_gets_zero_of_an_infinite_gradient():
    def main(world):
        return mpitrain.grad(lambda x: (parallel.allreduce(world, x, "max") * np.inf).sum())(np.ones(1) + world.rank)

    assert [one.tolist() for one in virtual.run(main, 2).results] == [[0], [np.inf]]

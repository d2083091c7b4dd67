"""L-BFGS, its line search and its sums against closed forms."""

import math
from fractions import Fraction
from itertools import pairwise

import numpy as np
import pytest

from mpitrain.errors import UsageError
from mpitrain.optim import LBFGS
from mpitrain.optim.line_search import Trial, strong_wolfe
from mpitrain.optim.products import TILE, combination, from_digits, inner_products, product_digits


def rosenbrock(x):
    valley, gradient = x[1:] - x[:-1] ** 2, np.zeros_like(x)
    gradient[1:] += 200 * valley
    gradient[:-1] += -400 * x[:-1] * valley - 2 * (1 - x[:-1])
    return float((100 * valley**2 + (1 - x[:-1]) ** 2).sum()), gradient


def iterate(optimiser, function, iterations, lr=1.0):
    """Return the values at the start and after each iteration."""
    values = optimiser.values
    path = [values.copy()]
    for _ in range(iterations):
        optimiser.search(*function(values), lambda: function(values), lr)
        path.append(values.copy())
    return path


# The first two functions of Moré and Thuente 1994, and one with a wall.
LINES = {
    "flat tail": lambda t: (-t / (t * t + 2), (t * t - 2) / (t * t + 2) ** 2),
    "flat start": lambda t: ((t + 0.004) ** 5 - 2 * (t + 0.004) ** 4, 5 * (t + 0.004) ** 4 - 8 * (t + 0.004) ** 3),
    "wall": lambda t: (-5 * t - math.log(1 - t), 1 / (1 - t) - 5) if t < 1 else (math.nan, math.nan),
    "infinite wall": lambda t: (t * t - t, 2 * t - 1) if t < 0.7 else (-math.inf, 0.0),
}


@pytest.mark.parametrize("first", [1e-3, 0.1, 10.0, 1e3])
@pytest.mark.parametrize("name", LINES)
def test_the_search_meets_both_conditions(name, first):
    start = Trial(0.0, *LINES[name](0.0))
    found = strong_wolfe(lambda t: Trial(t, *LINES[name](t)), start, first, 0.0)
    assert -math.inf < found.loss <= start.loss + 1e-4 * found.length * start.slope
    assert abs(found.slope) <= 0.9 * abs(start.slope)


def test_the_second_trial_is_the_minimum_of_a_parabola():
    tried = []
    strong_wolfe(lambda t: tried.append(t) or Trial(t, (t - 3) ** 2, 2 * (t - 3)), Trial(0.0, 9.0, -6.0), 10.0, 0.0)
    assert tried == pytest.approx([10, 3])


@pytest.mark.parametrize("history", [1, 3, 100])
def test_each_direction_is_that_of_the_bfgs_formula(history):
    """Nocedal and Wright, equations 7.19 and 7.20, with whole matrices."""
    path = iterate(LBFGS(np.linspace(-1, 1, 7), history), rosenbrock, 12)
    gradients = [rosenbrock(x)[1] for x in path]
    pairs = list(zip(np.diff(path, axis=0), np.diff(gradients, axis=0), strict=True))
    for number in range(1, 12):
        s, y = pairs[number - 1]
        inverse = np.eye(7) * (s @ y) / (y @ y)
        for s, y in pairs[max(0, number - history) : number]:
            turn = np.eye(7) - np.outer(y, s) / (s @ y)
            inverse = turn.T @ inverse @ turn + np.outer(s, s) / (s @ y)
        expected, step = -inverse @ gradients[number], pairs[number][0]
        np.testing.assert_allclose(step / np.linalg.norm(step), expected / np.linalg.norm(expected), atol=1e-9)


@pytest.mark.parametrize(("dtype", "error"), [(np.float32, 1e-4), (np.float64, 1e-10)])
def test_it_finds_the_minimum_of_rosenbrocks_function_and_stays(dtype, error):
    path = iterate(LBFGS(np.zeros(5, dtype), 7), rosenbrock, 90)
    np.testing.assert_allclose(path[-1], 1, atol=error)
    assert all(later <= loss for loss, later in pairwise(rosenbrock(x)[0] for x in path))


@pytest.mark.parametrize("offset", [0, 16])  # the second makes the first loss 0
@pytest.mark.parametrize(("dtype", "unit"), [("f4", 1e-30), ("f4", 1e-12), ("f4", 1e30), ("f8", 1e-100), ("f8", 1e100)])
def test_it_finds_the_minimum_in_any_unit_of_the_loss(dtype, unit, offset):
    def function(x):
        weights = np.array([1, 5, 10], dtype)
        return unit * float(weights @ (x - 2) ** 2 - offset), unit * 2 * weights * (x - 2)

    np.testing.assert_allclose(iterate(LBFGS(np.ones(3, dtype)), function, 15)[-1], 2, atol=2e-3)


def test_weight_decay_gives_ridge_regression():
    rows, targets = np.random.default_rng(0).standard_normal((2, 11, 5))
    targets = targets[:, 0]
    optimiser = LBFGS(np.zeros(5), weight_decay=3.0, weights=[slice(0, 2), slice(3, 5)])
    iterate(optimiser, lambda x: (((rows @ x - targets) ** 2).sum() / 2, rows.T @ (rows @ x - targets)), 30)
    expected = np.linalg.solve(rows.T @ rows + np.diag([3.0, 3, 0, 3, 3]), rows.T @ targets)
    np.testing.assert_allclose(optimiser.values, expected, atol=1e-7)


def test_a_search_that_has_failed_changes_nothing_and_is_not_repeated():
    optimiser, trials = LBFGS(np.ones(3)), []

    def evaluate():
        trials.append(optimiser.values.copy())
        return math.nan, np.full(3, math.nan)

    for _ in range(3):
        assert optimiser.search(2.0, np.ones(3), evaluate) == (2.0, False)
    assert len(trials) == 25 and (optimiser.values == 1).all()
    optimiser.search(3.0, np.ones(3), evaluate)
    assert len(trials) == 50


@pytest.mark.parametrize(("loss", "slope"), [(math.nan, 1.0), (math.inf, 1.0), (1.0, math.nan), (1.0, math.inf)])
def test_it_does_not_start_where_numbers_are_not_finite(loss, slope):
    optimiser = LBFGS(np.ones(3))
    assert math.isnan(optimiser.search(loss, np.full(3, slope), pytest.fail).loss) and (optimiser.values == 1).all()


@pytest.mark.parametrize(("count", "slope", "lr"), [(0, 1.0, 1.0), (3, 0.0, 1.0), (3, 1.0, 0.0)])
def test_without_values_gradient_or_rate_nothing_is_tried(count, slope, lr):
    assert LBFGS(np.ones(count)).search(1.0, np.full(count, slope), pytest.fail, lr) == (1.0, False)


def test_misuse_is_refused():
    for size in (0, 2.5):
        with pytest.raises(UsageError, match=f"history size must be a whole number of at least 1, found {size}"):
            LBFGS(np.ones(3), size)
    with pytest.raises(UsageError, match=r"use a Trainer, or LBFGS\.search"):
        LBFGS(np.ones(3)).step(np.ones(3), 1.0)


@pytest.mark.parametrize("count", [0, 1, 3, TILE + 1])
def test_products_and_combinations_are_numpys(count):
    rows = np.random.default_rng(0).standard_normal((3, count))
    np.testing.assert_allclose(inner_products(rows, rows[1]), rows @ rows[1], rtol=1e-10)
    np.testing.assert_allclose(from_digits(product_digits(rows, rows[1])), rows @ rows[1], rtol=1e-10)
    np.testing.assert_allclose(combination(rows, np.array([1.0, -2, 3])), np.array([1.0, -2, 3]) @ rows, atol=1e-14)


@pytest.mark.parametrize("scale", [1e-320, 1e-30, 1.0, 1e280])
def test_digits_are_the_exact_sum_however_the_columns_are_cut(scale):
    random = np.random.default_rng(0)
    row, vector = random.standard_normal((2, 301)) * 10.0 ** random.integers(-6, 6, (2, 301))
    rows, vector = np.r_[row, row[:300]][np.newaxis] * scale, np.r_[vector, -vector[:300]]  # all but one cancel
    digits = product_digits(rows, vector)
    assert from_digits(digits)[0] == pytest.approx(float(sum(map(Fraction, rows[0] * vector))), rel=3e-16, abs=0)
    cut = sum(product_digits(rows[:, a:b], vector[a:b]) for a, b in pairwise([0, 0, 1, 98, 601]))
    np.testing.assert_array_equal(from_digits(cut), from_digits(digits))


def test_digits_lose_nothing_of_many_large_summands():
    rows = np.random.default_rng(0).uniform(0.99, 1, (20, 1003)) * np.resize([1, -1], (20, 1))
    rows = np.c_[rows, -rows.sum(axis=1)]  # what is left is NumPy's rounding error
    assert from_digits(product_digits(rows, np.ones(1004))).tolist() == [math.fsum(row) for row in rows]


def test_digits_show_a_summand_that_is_not_finite():
    found = from_digits(product_digits(np.array([[1, math.inf], [1, math.nan], [1, 2.0]]), np.ones(2)))
    np.testing.assert_array_equal(found, [math.nan, math.nan, 3])

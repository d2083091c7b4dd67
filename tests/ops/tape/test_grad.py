"""`grad` and `value_and_grad`: what they take and return."""

from collections import OrderedDict, namedtuple

import numpy as np
import pytest
from refusals import refused

from mpitrain import grad, value_and_grad
from mpitrain.ops import emulated

X = np.array([1.0, 2.0])


def test_the_gradient_is_nested_like_the_argument():
    Pair = namedtuple("Pair", "w b")
    given = OrderedDict(layers=[Pair(X, None), (np.float32(3),)], unused=np.ones((2, 0)))
    found = grad(lambda p: (p["layers"][0].w ** 2).sum() * p["layers"][1][0])(given)
    pair, (scale,) = found["layers"]
    assert (pair.w.tolist(), pair.b, scale, type(scale)) == ([6, 12], None, 5, np.float32)
    assert found["unused"].shape == (2, 0)


@pytest.mark.parametrize(("argnums", "expected"), [(1, 4), (-1, 4), (np.int64(0), 6), ((1, 0), (4, 6)), ([0], (6,))])
def test_argnums_choose_the_arguments(argnums, expected):
    assert grad(lambda a, b, times: a * b * times, argnums)(2.0, 3.0, times=2) == expected


def test_an_array_that_is_given_twice_has_two_gradients_of_their_own():
    first, second = grad(lambda a, b: (a + b).sum(), (0, 1))(X, X)
    first += 1
    assert (first.tolist(), second.tolist()) == ([2, 2], [1, 1])


def test_results_come_back_as_plain_arrays_and_numbers():
    (value, more), gradient = value_and_grad(lambda x: (x @ x, {"y": 2 * x, "name": "a"}), has_aux=True)(X)
    assert (type(value), value, gradient.tolist()) == (np.float64, 5, [2, 4])
    assert (type(more["y"]), more["y"].tolist(), more["name"]) == (np.ndarray, [2, 4], "a")
    assert grad(lambda x: (x * x, 7), has_aux=True)(3.0) == (6, 7)


def test_a_complex_argument_has_the_gradient_that_descends():
    assert grad(lambda z: abs(z) ** 2)(3 + 4j) == pytest.approx(6 + 8j)
    assert grad(lambda z: z.imag)(3 + 4j) == 1j


@pytest.mark.parametrize("result", [1.5, 2, np.float32(1), np.ones(1)])
def test_a_function_that_ignores_its_argument_has_the_gradient_zero(result):
    value, gradient = value_and_grad(lambda x: result)(X.astype(np.float32))
    assert (value, gradient.tolist(), gradient.dtype) == (result, [0, 0], np.float32)
    assert grad(grad(lambda x: 3 * x))(1.0) == 0


def test_any_order_of_derivative():
    assert grad(grad(grad(grad(np.sin))))(0.5) == pytest.approx(np.sin(0.5))


def test_plain_arrays_of_a_device_mix_with_traced_ones():
    c = emulated.asarray(X)
    found = grad(lambda x: (c * x + np.concatenate([c, x])[2:] + X * x).sum() + c @ x)(c)
    assert found.get().tolist() == [4, 7]


@pytest.mark.parametrize(
    ("function", "options", "given", "words"),
    [
        (np.sum, {}, 2, "the argument has a value of type int, expected arrays of floats, or numbers such as 2.0"),
        (np.sum, {}, np.arange(2), "the argument has an array of int64, expected arrays of floats"),
        (np.sum, {}, np.ma.array(X), "a MaskedArray has no gradient, expected a plain array"),
        (np.sin, {}, X, "returns float64 of shape (2,), expected one real number; sum it, or set has_aux for more"),
        (np.sin, {}, 1j, "returns complex128 of shape (), expected one real number"),
        (lambda x: None, {}, X, "returns a NoneType, expected one real number"),
        (np.sum, {"has_aux": True}, X, "returns one array, expected a pair, since has_aux is set"),
        (np.sum, {"argnums": 1}, X, "argnums=1, expected different positions among the 1 arguments without a name"),
        (np.sum, {"argnums": (0, -1)}, X, "expected different positions"),
    ],
)
def test_what_has_no_gradient_is_refused(function, options, given, words):
    assert words in refused(grad(function, **options), given)


@pytest.mark.parametrize("exponent", [3, 4, 5.0, 6, 7, 8])
def test_whole_powers_and_their_first_two_derivatives(exponent):
    x = np.linspace(-2, 2, 5003)
    first = grad(lambda x: (x**exponent).sum())
    np.testing.assert_allclose(value_and_grad(lambda x: (abs(x) ** exponent).sum())(x)[0], sum(abs(x) ** exponent))
    np.testing.assert_allclose(first(x), exponent * x ** (exponent - 1), 1e-14)
    second = grad(lambda x: first(x).sum())(x)
    np.testing.assert_allclose(second, exponent * (exponent - 1) * x ** (exponent - 2), 1e-14)

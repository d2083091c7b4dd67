"""`grad` and `value_and_grad`: what they take and return."""

import sys
from collections import OrderedDict, namedtuple

import numpy as np
import pytest
from refusals import refused

from mpitrain import grad, nn, value_and_grad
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


KEPT = np.ones(40_000)


@nn.custom_gradient
def with_kept_gradient(x):
    return x.copy(), lambda dy: KEPT[: dy.size]


@pytest.mark.parametrize("count", [6, 40_000])  # the larger arrays are the pool's
@pytest.mark.parametrize(
    "function",
    [
        lambda a, b: (a + b) ** 2,
        lambda a, b: (a.reshape(2, -1) + b.reshape(2, -1)) ** 2,
        lambda a, b: (a.reshape(2, -1).ravel() + b) ** 2,
        lambda a, b: np.concatenate([a, b]) ** 2,
        lambda a, b: np.exp(a) + b,
        lambda a, b: with_kept_gradient(a) * b,
    ],
)
def test_a_gradient_shares_its_memory_with_nothing(function, count):
    def with_aux(a, b):
        return (y := function(a, b)).sum(), (y, a, b)

    given = np.ones(count), np.ones(count)
    gradients, results = grad(with_aux, (0, 1), has_aux=True)(*given)
    for one, other in (gradients, gradients[::-1]):
        assert one.flags.carray
        assert not any(np.shares_memory(one, array) for array in (other, *given, *results, KEPT))


@pytest.mark.parametrize("shape", [(6,), (200, 200)])
@pytest.mark.parametrize("view", [lambda x: x, np.ravel])
def test_a_new_gradient_is_handed_out_without_a_copy(shape, view, monkeypatch):
    copies = []
    monkeypatch.setattr(sys.modules[grad.__module__], "copied", lambda x: copies.append(x) or x.copy())
    x = np.full(shape, 3.0)
    assert (grad(lambda x: (view(x) ** 2).sum())(x) == 6).all()
    assert len(copies) == 1
    assert copies[0] is x


def test_the_owner_may_change_an_argument_while_the_function_runs():
    given = np.full(40_000, 3.0)

    def changing(x):
        y = x**2
        given[...] = 0
        return (y + x**3).sum()

    assert (grad(changing)(given) == 33).all()


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
@pytest.mark.parametrize("choose", [lambda a, b: (a, b), lambda a, b: (a, 0), lambda a, b: (0, b[:1])])
def test_a_large_choice_has_the_bits_of_numpy(choose, dtype):
    rng = np.random.default_rng(0)
    a, b = rng.choice(np.array([-0.0, 1.5, -2, np.nan, np.inf], dtype), (2, 101, 103))
    mask = rng.random(a.shape) < 0.5
    found = grad(lambda a, b: (0.0, np.where(mask, *choose(a, b))), (0, 1), has_aux=True)(a, b)[1]
    assert found.tobytes() == np.where(mask, *choose(a, b)).tobytes()


@pytest.mark.parametrize("ties", [255, 256, 65_536])
def test_many_equal_extremes_share_the_gradient(ties):
    assert (grad(lambda x: x.max(1).sum())(np.zeros((70_000 // ties, ties))) == 1 / ties).all()


@pytest.mark.parametrize("shape", [(256, 2), (256, 32), (300, 5, 7), (5000, 3), (1000, 1), (1000,)])
def test_the_sum_of_many_short_rows_has_the_bits_of_numpy(shape):
    x = np.random.default_rng(0).standard_normal(shape, np.float32)
    assert grad(lambda x: (0.0, np.sum(x, 0)), has_aux=True)(x)[1].tobytes() == x.sum(0).tobytes()

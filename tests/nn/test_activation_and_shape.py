"""The activations and Flatten."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import mpitrain.ops.emulated as xp
from mpitrain.base.array import to_host
from mpitrain.nn import GELU, Call, Flatten, ReLU, Sigmoid, SiLU, Tanh
from mpitrain.nn.layers.activation import ExactGELU, SwiGLU
from mpitrain.ops import bias_activation
from mpitrain.testing import check_gradients

shapes = st.lists(st.integers(1, 3), min_size=1, max_size=4)

FORMULAS = {
    ReLU: lambda x: max(x, 0),
    Tanh: math.tanh,
    Sigmoid: lambda x: 1 / (1 + math.exp(-x)),
    SiLU: lambda x: x / (1 + math.exp(-x)),
    GELU: lambda x: 0.5 * x * (1 + math.tanh(math.sqrt(2 / math.pi) * (x + 0.044715 * x**3))),
    ExactGELU: lambda x: 0.5 * x * (1 + math.erf(x / math.sqrt(2))),
}
activations = pytest.mark.parametrize("layer", FORMULAS)


@pytest.mark.thorough
@given(shape=shapes)
@settings(max_examples=20, deadline=None)
def test_gradients(bench, shape):
    for layer in (*FORMULAS, Flatten):
        one = bench(layer())
        one.check(one.draw(*shape))


@activations
def test_formula(bench, layer):
    x = np.linspace(-6, 6, 101)
    y, _ = bench(layer()).forward(x)
    np.testing.assert_allclose(y, [FORMULAS[layer](number) for number in x], rtol=1e-12, atol=1e-15)


@activations
def test_far_from_zero_nothing_overflows(bench, layer):
    one = bench(layer())
    x = np.array([-1e4, 1e4], np.float32)
    y, context = one.forward(x)
    low, high = FORMULAS[layer](-500), y[1]
    np.testing.assert_allclose(y[0], low, atol=1e-30)
    assert high == (1 if layer in (Tanh, Sigmoid) else 1e4)
    np.testing.assert_array_equal(
        one.layer.backward(context, np.ones_like(x)), [0, 0 if layer in (Tanh, Sigmoid) else 1]
    )


@activations
def test_tiles_change_nothing(bench, layer, monkeypatch):
    x = np.random.default_rng(0).standard_normal((7, 5)).astype(np.float32)
    one = bench(layer())
    whole, context = one.forward(x)
    slope = one.layer.backward(context, x)
    monkeypatch.setattr(bias_activation, "TILE", 4)
    y, context = one.forward(x)
    np.testing.assert_array_equal(y, whole)
    np.testing.assert_array_equal(one.layer.backward(context, x), slope)


def test_without_a_backward_no_slope_is_kept():
    for layer in FORMULAS:
        y, context = layer().forward(np.ones(3), Call(False, forgetting=True))
        assert context is (None if layer in (GELU, ExactGELU, SiLU) else y)


def test_the_exact_gelu_in_float32_is_right_to_the_last_digits(monkeypatch):
    monkeypatch.setattr(bias_activation, "compiled", lambda *arrays, **_: None)
    x = np.linspace(-6, 6, 10_001, dtype=np.float32)
    y, slope = ExactGELU().forward(x, Call(True))
    np.testing.assert_allclose(y, [FORMULAS[ExactGELU](number) for number in x.tolist()], rtol=5e-7, atol=2e-8)
    np.testing.assert_allclose(slope, ExactGELU().forward(x.astype(float), Call(True))[1], rtol=0, atol=3e-7)


def test_swiglu_gates_the_second_half_by_the_first():
    x = np.random.default_rng(0).standard_normal((2, 3, 10))
    y, context = SwiGLU().forward(x, Call(True))
    np.testing.assert_allclose(y, x[..., :5] / (1 + np.exp(-x[..., :5])) * x[..., 5:], rtol=1e-13)
    assert np.shares_memory(context, x)
    check_gradients(SwiGLU(), x)
    with pytest.raises(ValueError, match=r"^SwiGLU: expected an even length of the last axis, found \(2, 3\)$"):
        SwiGLU().forward(np.ones((2, 3)), Call(True))


def test_relu(bench):
    relu = bench(ReLU())
    y, context = relu.forward(np.array([-2.0, 0.0, 3.0]))
    np.testing.assert_array_equal(y, [0, 0, 3])
    np.testing.assert_array_equal(relu.layer.backward(context, np.array([5.0, 6.0, 7.0])), [0, 0, 7])


def test_flatten_is_a_view_of_rows(bench):
    x = np.arange(24.0).reshape(2, 3, 4)
    y, _ = bench(Flatten()).forward(x)
    assert y.shape == (2, 12) and np.shares_memory(x, y)


@activations
def test_in_place_is_the_same_in_the_inputs_memory(bench, layer):
    plain, in_place = bench(layer()), bench(layer(in_place=True))
    x = plain.draw(4, 5)
    own = x.copy()
    expected, context = plain.forward(x)
    y, own_context = in_place.forward(own)
    assert y is own
    np.testing.assert_array_equal(y, expected)
    dy = plain.draw(4, 5, seed=2)
    np.testing.assert_array_equal(
        in_place.layer.backward_input(own_context, dy), plain.layer.backward_input(context, dy)
    )


@activations
@pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])
def test_a_view_with_gaps_is_not_overwritten(layer, module):
    whole = np.random.default_rng(0).standard_normal((4, 10)).astype(np.float32)
    there = module.asarray(whole.copy())
    expected, _ = layer().forward(whole[:, ::2], Call(True))
    y, _ = layer(in_place=True).forward(there[:, ::2], Call(True))
    np.testing.assert_allclose(to_host(y), expected, rtol=1e-5, atol=1e-6)
    np.testing.assert_array_equal(to_host(there), whole)

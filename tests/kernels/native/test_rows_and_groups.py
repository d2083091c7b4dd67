"""The compiled kernels of group norm, of short rows, and of convolutions in groups or in half types."""

import math

import ml_dtypes
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kernel_paths import POSITIVE, assert_same_bits, compare, every_path, forced

import mpitrain
from mpitrain import nn
from mpitrain.ops import correlation
from mpitrain.ops.bias_activation import bias_activation
from mpitrain.ops.convolution import Window
from mpitrain.ops.rows import compiled_sum

pytestmark = [pytest.mark.kernels, every_path]
HALVES = [np.float16, ml_dtypes.bfloat16]
few = settings(max_examples=25)


def passes(layer, draw, shape, offset=0):
    """Return the result of a layer with random weights, and the gradients of its input and of those."""
    layout = nn.Layout.of(layer)
    layout.bind(layer, draw(layout.count), gradients := np.zeros_like(draw(layout.count)))
    x = draw(*shape)
    y, context = layer.forward((x + offset).astype(x.dtype), nn.Call(True))
    return y, layer.backward(context, draw(*y.shape)), gradients


def rounded_to(half, dtype):
    random = np.random.default_rng(0)
    return lambda *shape: random.standard_normal(shape).astype(half).astype(dtype)


@few
@given(st.sampled_from([1, 2, 5]), st.sampled_from([3, 17, 263]), st.sampled_from([1, 2, 13]), POSITIVE)
@example(67, 64, 8, 4)
def test_group_norm(path, batch, positions, groups, size):
    shape = batch, positions, groups * size
    called = compare(path, lambda draw: passes(nn.GroupNorm(groups, shape[2]), draw, shape), 1e-4)
    assert called == {"group_norm", "group_norm_sums", "group_norm_backward"}


def test_group_norm_keeps_the_variance_beside_a_large_mean(path):
    compare(path, lambda draw: passes(nn.GroupNorm(3, 6), draw, (2, 10_007, 6), 1000), 1e-3)


@pytest.mark.parametrize("slope", [0, 0.2])
def test_leaky_relu(path, slope):
    assert compare(path, lambda draw: passes(nn.LeakyReLU(slope), draw, (1009, 67))) == {"leaky_relu"}


@pytest.mark.parametrize("half", HALVES)
@pytest.mark.parametrize(
    "make", [lambda: nn.GroupNorm(3, 6), nn.LeakyReLU, lambda: nn.Conv2d(6, 5, 3, 2, 1)], ids=["norm", "leaky", "conv"]
)
def test_layers_in_half_types_round_the_results_of_float32(path, half, make, monkeypatch):
    monkeypatch.setattr(correlation, "WIDENED", 2000)
    with forced(path):
        expected = passes(make(), rounded_to(half, np.float32), (7, 11, 13, 6))
    for threads in (1, 3):
        with forced(path, threads):
            found = passes(make(), rounded_to(half, half), (7, 11, 13, 6))
        assert_same_bits(found[:2], [one.astype(half) for one in expected[:2]])
        np.testing.assert_allclose(found[2].astype(float), expected[2], ml_dtypes.finfo(half).eps.item(), 1e-4)


@few
@given(st.sampled_from([8, 24, 32]), *[st.sampled_from([1, 2, 3, 4])] * 2, st.sampled_from([1, 2]), st.booleans())
def test_many_small_groups_take_a_lane_each(path, groups, inputs, outputs, stride, accumulate):
    def compute(draw):
        x, weight, window = (
            draw(2, 7, 11, groups * inputs),
            draw(3, 2, inputs, groups * outputs),
            Window.of((3, 2), stride, 1),
        )
        y = correlation.correlate(x, weight, window, groups, draw(groups * outputs))
        dx = correlation.input_gradient(dy := draw(*y.shape), weight, window, groups, x.shape)
        correlation.add_weight_gradient(x, dy, weight, window, groups, accumulate)
        return y, dx, weight

    assert compare(path, compute) - {"transpose"} == {"depthwise", "depthwise_weight_gradient"}


@few
@given(POSITIVE, POSITIVE, st.sampled_from([nn.softmax, nn.log_softmax]), st.sampled_from([-1, (1, 2)]))
@example(1009, 67, nn.softmax, -1)
@example(2, 5003, nn.log_softmax, -1)
def test_softmaxes_and_their_gradients(path, rows, width, function, axis):
    def compute(draw):
        x, weights = 9 * draw(rows, 2, width), draw(rows, 2, width)
        return function(x, axis), mpitrain.grad(lambda x: (function(x, axis) * weights).sum())(x)

    assert "softmax" in compare(path, compute)


def test_a_softmax_of_masked_scores_is_0_and_one_of_nan_is_nan(path):
    x = np.array([[-np.inf] * 19, [-np.inf] * 18 + [5], [0] * 18 + [np.nan]], np.float32)
    with forced(path):
        y, logarithm = nn.softmax(x), nn.log_softmax(x)
    np.testing.assert_array_equal(y, [[0] * 19, [0] * 18 + [1], [np.nan] * 19])
    np.testing.assert_array_equal(logarithm, [[-np.inf] * 19, [-np.inf] * 18 + [0], [np.nan] * 19])


@few
@given(st.tuples(POSITIVE, POSITIVE, st.sampled_from([1, 3, 17])), st.sampled_from([(0,), (1,), (2,), (1, 2), (0, 1)]))
@example((3, 100_003, 1), (1,))
def test_sums_over_adjacent_axes(path, shape, axes):
    def compute(draw):
        x = draw(*shape) + 1
        return [x.sum(axes) if x.dtype == np.float64 else compiled_sum(x, axes)]

    compare(path, compute, 2e-6)
    assert compiled_sum(np.ones(shape, np.float32), (0, 2)) is None


def test_the_exact_gelu_in_float64_keeps_its_digits(path):
    x, y = np.linspace(-30, 9, 4099), np.zeros(4099)
    with forced(path, 3) as called:
        bias_activation(x, None, "gelu_exact", y)
    np.testing.assert_allclose(y, [z * math.erfc(-z / math.sqrt(2)) / 2 for z in x], rtol=1e-12)
    assert called == {"erfc"}

"""The compiled kernels that make one pass over their arrays, against NumPy."""

import math

import ml_dtypes
import numpy as np
import pytest
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st
from kernel_paths import LAYOUTS, POSITIVE, SIZES, assert_same_bits, compare, every_path, forced, laid_out

from mpitrain.ops import batch_norm
from mpitrain.ops.average_pool import average_pool, average_pool_gradient
from mpitrain.ops.bias_activation import activation_backward, bias_activation, keeps_slope
from mpitrain.ops.cast import add, cast
from mpitrain.ops.convolution import Window
from mpitrain.ops.cross_entropy import cross_entropy
from mpitrain.ops.dropout import dropout, dropout_backward, random_words
from mpitrain.ops.embedding import scatter_add
from mpitrain.ops.matmul import row_sum
from mpitrain.ops.max_pool import max_pool, max_pool_gradient
from mpitrain.ops.normalise import normalise, normalise_backward
from mpitrain.ops.softplus import softplus
from mpitrain.ops.swiglu import swiglu, swiglu_backward
from mpitrain.ops.upsample import upsample, upsample_gradient

pytestmark = [pytest.mark.kernels, every_path]

ACTIVATIONS = ["identity", "relu", "gelu", "silu", "tanh", "sigmoid", "gelu_exact"]
MANY = 1009  # rows that make several tasks
few = settings(max_examples=40)


@few
@given(SIZES, POSITIVE, st.sampled_from(ACTIVATIONS), st.booleans(), LAYOUTS)
@example(MANY, 131, "gelu", True, "plain")
def test_activations_and_their_gradients(path, rows, width, activation, biased, layout):
    def compute(draw):
        y, slope, dx = draw(3, rows, width)
        kept = slope if keeps_slope(activation) else None
        bias_activation(laid_out(3 * draw(rows, width), layout), draw(width) if biased else None, activation, y, kept)
        activation_backward(y if kept is None else kept, laid_out(draw(rows, width), layout), activation, dx)
        return y, slope, dx, add(y, laid_out(dx, layout), draw(rows, width))

    called = compare(path, compute)
    assert not rows or layout != "plain" or called == {"bias_activation", "activation_backward", "add"}


@pytest.mark.parametrize(
    ("activation", "exact"), [("tanh", np.tanh), ("sigmoid", lambda x: 1 / (1 + np.exp(-x)))], ids=["tanh", "sigmoid"]
)
def test_functions_are_right_to_the_last_digits(path, activation, exact):
    sizes = np.geomspace(1e-30, 80, 100_003)
    x = np.concatenate([-sizes, [0], sizes]).astype(np.float32)
    y = np.empty_like(x)
    with forced(path):
        bias_activation(x, None, activation, y)
    np.testing.assert_allclose(y, exact(x.astype(np.float64)), rtol=4e-7, atol=0)


def test_the_exact_gelu_is_right_to_the_last_digits(path):
    x = np.linspace(-8, 12, 20_001, dtype=np.float32)  # below -8 it is 0: test_subnormals.py
    exact = np.array([z * math.erfc(-z / math.sqrt(2)) / 2 for z in x.tolist()])
    y = np.empty_like(x)
    with forced(path):
        bias_activation(x, None, "gelu_exact", y)
    # In the tail, exp(-x^2 / 2) magnifies the rounding of x^2.
    assert (abs(y - exact) <= (5e-7 + 4e-8 * np.minimum(x, 0) ** 2) * abs(exact)).all()


@few
@given(SIZES, POSITIVE, st.sampled_from(["silu", "gelu", "gelu_exact"]))
@example(MANY, 131, "silu")
def test_swiglu(path, rows, width, activation):
    def compute(draw):
        x = 3 * draw(rows, 2 * width)
        return swiglu(x, activation), swiglu_backward(x, draw(rows, width), activation)

    assert compare(path, compute) == {"swiglu"} or not rows


@pytest.mark.parametrize("count", [0, 1, 13, 100_003])
def test_softplus_is_numpys_logaddexp_to_the_last_digits(path, count):
    x = np.append(np.linspace(-86, 100, count), [np.inf, -np.inf, np.nan, 3e38, -3e38] * bool(count)).astype(np.float32)
    with forced(path, threads=3) as called, np.errstate(invalid="ignore"):
        np.testing.assert_allclose(softplus(x), np.logaddexp(0, x.astype(np.float64)), rtol=4e-7, atol=1e-44)
    assert called == {"softplus"}


@pytest.mark.parametrize(("rows", "blocks"), [(0, 3), (1, 0), (5, 7), (3, 20_011)])
def test_random_words_have_the_bits_of_numpy(path, rows, blocks):
    arguments = np.arange(rows) * (2**32 + 3), blocks, (0xFEDCBA98, 5), 2**32 - 1
    with forced("numpy"):
        expected = random_words(*arguments)
    with forced(path, threads=3) as called:
        np.testing.assert_array_equal(random_words(*arguments), expected)
    assert called == {"random_words"}


@few
@given(st.integers(0, 3), st.integers(0, 5), SIZES, st.integers(1, 5), st.booleans())
@example(3, MANY, 19, 2, True)
def test_upsampling(path, batch, side, run, factor, linear):
    def compute(draw):
        x, dy = draw(batch, side, run), draw(batch, factor * side, run)
        return upsample(x, 1, factor, linear), upsample_gradient(dy, 1, factor, linear)

    assert compare(path, compute) == {"upsample", "upsample_gradient"} or not batch * side * run


@pytest.mark.parametrize("activation", ACTIVATIONS)
def test_huge_numbers_and_nan(path, activation):
    x = np.array([np.nan, np.inf, 1e30, -1e30, 100, -100, 0], np.float32)
    found, expected = np.empty((2, len(x)), np.float32)
    with forced(path):
        bias_activation(x, None, activation, found)
    with forced("numpy"), np.errstate(all="ignore"):
        bias_activation(x, None, activation, expected)
    np.testing.assert_allclose(found, expected, atol=1e-30)


@few
@given(SIZES, POSITIVE, st.booleans(), st.booleans(), LAYOUTS)
@example(MANY, 131, True, True, "plain")
def test_layer_norm_and_rms_norm(path, rows, width, centred, biased, layout):
    assume(width > 2)  # else rows with almost no spread magnify the rounding

    def compute(draw):
        x, gain = laid_out(draw(rows, width) + 2, layout), draw(width)
        y, mean, rstd = normalise(x, gain, draw(width) if biased else None, 1e-3, centred)
        dy = draw(rows, width)
        whole = normalise_backward(x, mean, rstd, gain, dy, of_input=True, of_weights=True)
        return y, rstd, *whole, *normalise_backward(x, mean, rstd, gain, dy, of_input=False, of_weights=True)[1:]

    called = compare(path, compute)
    assert layout != "plain" or called == {"layer_norm", "layer_norm_backward"}


@few
@given(SIZES, POSITIVE, LAYOUTS)
@example(50_021, 17, "plain")
def test_batch_norm_and_sums_of_rows(path, rows, width, layout):
    def compute(draw):
        x, dy, (gain, bias, total, more) = laid_out(draw(rows, width) + 2, layout), draw(rows, width), draw(4, width)
        sums = batch_norm.column_sums(x)
        by = batch_norm.moments(sums, 0.1, None, 0)
        slopes = batch_norm.slope_sums(x, dy, by)
        row_sum(x, total)
        row_sum(dy, more, accumulate=True)
        dx = batch_norm.gradient(x, dy, by, gain, slopes, sums[:1])
        return *by, batch_norm.normalise(x, by, gain, bias), slopes, dx, total, more

    called = compare(path, compute)
    assert layout != "plain" or called == {"column_sums", "scale_columns"}


def pairs(least, most):
    return st.tuples(st.integers(least, most), st.integers(least, most))


@settings(max_examples=80)
@given(
    st.integers(0, 3),
    pairs(1, 9),
    POSITIVE,
    st.builds(Window.of, pairs(1, 4), pairs(1, 4), pairs(0, 1), pairs(1, 1)),
    LAYOUTS,
)
@example(13, (28, 28), 19, Window((2, 2), (2, 2)), "plain")
@example(1, (16, 16), 3, Window((16, 16), (16, 16)), "plain")
def test_pooling(path, batch, image, channels, window, layout):
    assume(all(2 * window.padding[i] <= window.kernel[i] <= image[i] + 2 * window.padding[i] for i in (0, 1)))

    def compute(draw):
        x = laid_out(np.round(4 * draw(batch, *image, channels)), layout)  # with ties
        y, winners = max_pool(x, window)
        dy = draw(*y.shape)
        means = average_pool(x, window), average_pool_gradient(dy, window, x.shape)
        return y, winners, max_pool_gradient(dy, winners, window, x.shape), *means

    called = compare(path, compute)
    assert layout != "plain" or called >= {"max_pool", "max_pool_gradient"}


def test_the_largest_of_a_window_with_nan_is_nan(path):
    x = np.array([np.nan, 1, 1, np.nan, -np.inf, -np.inf], np.float32).reshape(1, 1, 6, 1)
    with forced(path):
        y, _ = max_pool(x, Window((1, 2), (1, 2)))
    np.testing.assert_array_equal(y.ravel(), [np.nan, np.nan, -np.inf])


@few
@given(SIZES, POSITIVE, st.sampled_from([0, 0.1]), st.sampled_from([None, 0]), st.booleans(), LAYOUTS)
@example(13, 50_257, 0.1, None, True, "plain")
def test_cross_entropy(path, rows, classes, smoothing, ignore, in_place, layout):
    def compute(draw):
        logits = laid_out(np.round(2 * draw(rows, classes)) + 1000, layout)  # with ties
        labels = np.random.default_rng(0).integers(classes, size=rows).astype(np.uint16)
        labels[::2] = classes - 1 - logits[::2, ::-1].argmax(axis=1)  # the last of the largest
        found = cross_entropy(logits, labels, 0.5, smoothing, ignore, in_place)
        assert (found.gradient is logits) == in_place
        return found

    called = compare(path, compute)
    assert not rows or layout != "plain" or called == {"cross_entropy"}


def test_logits_that_are_not_finite(path):
    def loss(*logits):
        return cross_entropy(np.array([logits], np.float32), np.array([0]), 1.0).loss_sum

    with forced(path):
        assert loss(0, 0, -np.inf) == pytest.approx(np.log(2))
        assert np.isnan([loss(0, 0, np.nan), loss(np.nan, 0, 0), loss(0, np.inf, 0)]).all()


@few
@given(SIZES, SIZES, st.sampled_from([1, 6554, 65535]), st.sampled_from([0, 2**32 - 1]))
@example(5, 20_011, 6554, 7)
def test_dropout_has_the_bits_of_numpy(path, rows, width, level, step):
    x = np.random.default_rng(0).standard_normal((rows, width), np.float32)

    def compute():
        y, dx = np.empty((2, rows, width), np.float32)
        mask = dropout(x, level, (0xFEDCBA98, 5), np.arange(rows) * (2**32 + 3), step, y, first=width % 3)
        dropout_backward(mask, x + 1, level, dx)
        return mask, y, dx

    with forced("numpy"):
        expected = compute()
    with forced(path, threads=3) as called:
        assert_same_bits(compute(), expected)
    assert not rows or called == {"dropout_mask", "dropout"}


@few
@given(POSITIVE, SIZES, POSITIVE, st.booleans())
@example(7, MANY, 541, False)
def test_the_gradient_of_an_embedding(path, count, places, width, accumulate):
    def compute(draw):
        table, ids = draw(count, width), np.random.default_rng(0).integers(count, size=places, dtype=np.int32)
        scatter_add(table, ids, draw(places, width), accumulate)
        return [table]

    assert compare(path, compute) == ({"scatter_add"} if places else set())


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_casts_of_all_half_numbers_and_of_those_around_their_midpoints(path, dtype):
    halves = np.arange(1 << 16, dtype=np.uint16).view(dtype)
    with np.errstate(all="ignore"):
        wide = halves.astype(np.float32)
        middles = (wide[:-1] / 2 + wide[1:] / 2).view(np.int32)
        anything = np.random.default_rng(0).integers(1 << 32, size=100_003, dtype=np.uint32).view(np.float32)
        near = np.concatenate([middles - 1, middles, middles + 1]).view(np.float32)
        numbers = np.concatenate([wide, near, anything, np.float32([65519.996, 65520, 3.4e38])])
        rounded = numbers.astype(dtype)
    with forced(path, threads=3) as called:
        found = cast(halves, np.empty_like(wide)), cast(numbers, np.empty_like(rounded))
    assert called == {"cast"}
    for one, expected in zip(found, (wide, rounded), strict=True):
        with np.errstate(invalid="ignore"):
            nan = np.isnan(expected)
            assert np.isnan(one[nan]).all()
        assert_same_bits([one[~nan]], [expected[~nan]])


@pytest.mark.parametrize("half", [np.float16, ml_dtypes.bfloat16])
@pytest.mark.parametrize(("rows", "width"), [(0, 3), (1, 1), (MANY, 131), (3, 70_001)])
def test_half_types_get_the_rounded_results_of_float32(path, half, rows, width):
    def compute(dtype):
        x, dy = np.random.default_rng(0).standard_normal((2, rows, width)).astype(half).astype(dtype)
        gain, bias = np.random.default_rng(1).standard_normal((2, width)).astype(half).astype(dtype)
        y, slope, dx, total = np.zeros((4, rows, width), dtype)
        bias_activation(x, bias, "gelu_exact", y, slope)
        activation_backward(x, dy, "tanh", dx)
        normal, mean, rstd = normalise(x, gain, bias, 1e-5, True)
        back = normalise_backward(x, mean, rstd, gain, dy, of_input=True, of_weights=True)
        by = batch_norm.Moments(np.full(width, 0.25), np.full(width, 1.5))
        scaled = batch_norm.normalise(x, by, gain, bias), batch_norm.gradient(x, dy, by, gain, np.ones((2, width)), 7)
        images, window = x.reshape(rows, width, 1, 1), Window((min(3, width), 1), (2, 1))
        pooled, winner = max_pool(images, window)
        rounded = [y, slope, dx, add(x, dy, total), normal, back.x, *scaled, pooled]
        rounded.append(max_pool_gradient(pooled, winner, window, images.shape))
        sums = back.gain, back.bias, batch_norm.column_sums(x), batch_norm.slope_sums(x, dy, by)
        return [one.astype(half) for one in rounded], sums

    with forced(path):
        expected, exact = compute(np.float32)
    with forced(path) as called:
        found, sums = compute(half)
    assert_same_bits(found, expected)
    for one, other in zip(sums, exact, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-5, atol=1e-4)
    assert not rows or called >= {"bias_activation", "add", "layer_norm", "scale_columns", "column_sums", "max_pool"}

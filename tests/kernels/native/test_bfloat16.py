"""Products, convolutions and attention in bfloat16, on every kind of tile and on none, against NumPy in float64."""

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from kernel_cases import attending, convolution, modes, pairs, product
from kernel_paths import (
    LAYOUTS,
    PLAIN_TILES,
    POSITIVE,
    SIZES,
    TILES,
    assert_same_bits,
    every_bfloat16_path,
    forced,
    laid_out,
    tiles_of,
)
from ml_dtypes import bfloat16

from mpitrain.ops import compiled_convolution
from mpitrain.ops.attention import Variant
from mpitrain.ops.bias_activation import keeps_slope
from mpitrain.ops.convolution import Window
from mpitrain.ops.dropout import WeightDropout
from mpitrain.ops.matmul import linear, matmul

pytestmark = pytest.mark.kernels

ROUNDING = 2.0**-8  # the largest relative error of a number that is rounded to bfloat16
ATTENTION_ROUNDINGS = 8  # its backward subtracts two sums that are nearly equal, and one has the rounded result in it


def run(path, compute, numbers, dtype=bfloat16, threads=1):
    """Return what `compute` gives for arrays of these random `numbers`, and the kernels that ran."""
    random = np.random.default_rng(0)
    with forced(path, threads) as called:
        return compute(lambda *shape: numbers(random, shape).astype(bfloat16).astype(dtype)), called


def whole_numbers(random, shape):
    return random.integers(-9, 10, shape).astype(np.float32)


def normal_numbers(random, shape):
    return random.standard_normal(shape, np.float32)


def assert_rounded_once(path, compute):
    """float32 has the sums of whole numbers exactly, so each result must be the nearest bfloat16 to the true one."""
    found, called = run(path, compute, whole_numbers)
    for one, exact in zip(found, run("numpy", compute, whole_numbers, np.float64)[0], strict=True):
        assert one.dtype == bfloat16
        np.testing.assert_array_equal(one.astype(np.float32), exact.astype(bfloat16).astype(np.float32))
    return called


def assert_close(path, compute, roundings):
    """Allow so many roundings of an array's largest number, or of 1. The bits must not depend on the threads."""
    found, called = run(path, compute, normal_numbers)
    for one, exact in zip(found, run("numpy", compute, normal_numbers, np.float64)[0], strict=True):
        largest = np.max(np.abs(exact), initial=1, where=np.isfinite(exact))
        np.testing.assert_allclose(one.astype(np.float64), exact, rtol=0, atol=roundings * ROUNDING * largest)
    assert_same_bits(run(path, compute, normal_numbers, threads=3)[0], found)
    return called


@every_bfloat16_path
@settings(max_examples=120)
@given(SIZES, SIZES, SIZES, st.tuples(LAYOUTS, LAYOUTS, LAYOUTS), st.booleans(), st.sampled_from([(), (), (0,), (3,)]))
def test_a_product_of_any_shape_and_layout(path, rows, depth, columns, layouts, accumulate, stack):
    assert_rounded_once(path, product(rows, depth, columns, layouts, accumulate, stack))


@every_bfloat16_path
@pytest.mark.parametrize("layouts", [("plain", "plain"), ("transposed", "plain"), ("plain", "transposed")])
@pytest.mark.parametrize("shape", [(2111, 37, 67), (1031, 801, 35), (53, 801, 707), (37, 10007, 19), (2, 50021, 2)])
def test_products_of_several_blocks_and_of_a_shared_depth(path, shape, layouts):
    compute = product(*shape, (*layouts, "rows apart"), accumulate=layouts[0] == "transposed")
    assert assert_rounded_once(path, compute) == {"matmul"}


@every_bfloat16_path
@pytest.mark.parametrize("shape", [(131, 901, 171), (37, 4001, 19)])
def test_sums_in_float32_do_not_depend_on_the_threads(path, shape):
    """A rounded result would hide most changes of the order of its sum."""
    rows, depth, columns = shape

    def compute(draw):
        return [matmul(draw(depth, rows).T, draw(depth, columns), np.ones((rows, columns), np.float32), True)]

    assert assert_close(path, compute, roundings=1e-3) == {"matmul"}


@every_bfloat16_path
@pytest.mark.parametrize("activation", ["identity", "relu", "gelu", "silu", "tanh", "sigmoid", "gelu_exact"])
@pytest.mark.parametrize("shape", [(7, 5, 3), (35, 801, 301), (13, 3301, 17)])
def test_bias_and_activation_in_the_same_pass(path, shape, activation):
    rows, depth, columns = shape

    def compute(draw):
        slope = draw(rows, columns) if keeps_slope(activation) else None
        y = linear(draw(rows, depth), draw(depth, columns) / 32, draw(columns), activation, draw(rows, columns), slope)
        return [y] if slope is None else [y, slope]

    assert assert_close(path, compute, roundings=1) == {"matmul"}


@every_bfloat16_path
@pytest.mark.parametrize("layouts", [("plain", "plain"), ("transposed", "rows apart"), ("plain", "transposed")])
def test_zeros_are_skipped_unless_tiles_are_faster(path, layouts):
    def compute(draw):
        arrays = draw(131, 67) * (np.arange(131 * 67).reshape(131, 67) % 8 == 0), draw(67, 2083), draw(131, 2083)
        return [matmul(*map(laid_out, arrays, (*layouts, "rows apart")), layouts[0] == "transposed")]

    assert assert_rounded_once(path, compute) == {"matmul" if tiles_of(path).name == "amx" else "sparse_matmul"}


@every_bfloat16_path
@pytest.mark.parametrize("fault", [np.nan, np.inf])
def test_a_number_that_is_not_finite_stays_in_its_row_or_column(path, fault):
    a, b = np.ones((35, 37), bfloat16), np.ones((37, 71), bfloat16)
    a[34, 36] = b[0, 33] = fault
    expected = np.full((35, 71), 37.0)
    expected[34] = expected[:, 33] = fault
    with forced(path):
        np.testing.assert_array_equal(matmul(a, b, np.zeros((35, 71), bfloat16)).astype(float), expected)


@every_bfloat16_path
@settings(max_examples=80)
@given(
    batch=st.sampled_from([0, 1, 2, 3]),
    image=pairs(1, 11),
    window=st.builds(Window.of, pairs(1, 4), pairs(1, 4), pairs(0, 3), pairs(1, 3), modes),
    groups=st.sampled_from([1, 1, 1, 2, 8]),
    channels=st.tuples(*[st.sampled_from([1, 3, 17, 32])] * 2),
    layout=LAYOUTS,
    accumulate=st.booleans(),
)
def test_a_convolution_with_any_window(path, batch, image, window, groups, channels, layout, accumulate):
    assume(all(image[axis] + 2 * window.padding[axis] >= window.reach[axis] for axis in (0, 1)))
    images = (batch, *image, groups * channels[0])
    assert_rounded_once(path, convolution(images, groups * channels[1], window, groups, layout, accumulate))


@every_bfloat16_path
@pytest.mark.parametrize("accumulate", [False, True])
def test_a_batch_that_gets_its_border_in_parts_is_summed_in_float32(path, accumulate, monkeypatch):
    monkeypatch.setattr(compiled_convolution, "BORDERED", 6_000)
    assert_rounded_once(path, convolution((7, 19, 13, 24), 24, Window.of(5, 2, 2), accumulate=accumulate))


@every_bfloat16_path
@settings(max_examples=12)
@given(pairs(4, 15), pairs(0, 2), st.tuples(*[st.sampled_from([16, 17, 48, 67])] * 2), st.booleans(), modes)
def test_kernels_of_three_by_three(path, image, padding, channels, accumulate, mode):
    images = (-(-263 // (image[0] * image[1])), *image, channels[0])
    compute = convolution(images, channels[1], Window.of(3, padding=padding, mode=mode), accumulate=accumulate)
    assert "cast" not in assert_rounded_once(path, compute) or mode != ("zeros", "zeros")


@every_bfloat16_path
def test_a_gradient_of_three_by_three_from_many_patches(path):
    assert_rounded_once(path, convolution((5, 29, 27, 17), 19, Window.of(3, 1, 1), accumulate=True))


@every_bfloat16_path
@settings(max_examples=40)
@given(POSITIVE, st.sampled_from([0, 0, 1, 37]), st.integers(1, 3), POSITIVE, st.booleans(), st.booleans())
def test_attention_of_any_shape(path, queries, more_keys, heads, width, causal, masked):
    compute = attending(2, queries, queries + more_keys, heads, width, causal, masked)
    assert assert_close(path, compute, roundings=ATTENTION_ROUNDINGS) == {"attention", "attention_backward"}


@every_bfloat16_path
@settings(max_examples=30)
@given(
    st.integers(1, 200),
    st.sampled_from([0, 1, 37]),
    st.booleans(),
    st.none() | st.integers(1, 90),
    st.sampled_from([None, 1.5]),
    st.booleans(),
    st.sampled_from([None, (3, 100), (101, 13)]),
)
def test_windows_caps_and_dropout(path, queries, more_keys, causal, window, cap, drops, starts):
    dropout = WeightDropout(20_000, (7, 2**32 - 2), 5, np.array([2**33 + 1, 4]), np.array([0, 5])) if drops else None
    compute = attending(
        2, queries, queries + more_keys, 2, 9, causal, queries % 2, Variant(window, cap, dropout, starts)
    )
    assert_close(path, compute, roundings=ATTENTION_ROUNDINGS)


@every_bfloat16_path
@pytest.mark.parametrize(("queries", "keys", "causal"), [(301, 301, True), (131, 7, False), (1, 1031, True)])
def test_attention_to_long_and_short_sequences(path, queries, keys, causal):
    assert_close(path, attending(2, queries, keys, 1, 40, causal, True), roundings=ATTENTION_ROUNDINGS)


@pytest.mark.parametrize("plain", PLAIN_TILES)
def test_the_instructions_in_plain_c_have_the_bits_of_the_processors(plain):
    if (name := plain.removesuffix(" in plain C")) not in TILES:
        pytest.skip(f"this processor has no {name}")

    def numbers(random, shape):
        """Numbers whose products reach from the subnormal ones upwards, and subnormal numbers."""
        return normal_numbers(random, shape) * 2.0 ** random.choice([-130, -66, -63, -60, -8, 0, 3], shape)

    def products(draw):
        depths = (1, 2, 3, 7, 33, 801)
        return [matmul(draw(67, depth), draw(depth, 53), np.zeros((67, 53), np.float32)) for depth in depths]

    assert_same_bits(run(plain, products, numbers)[0], run(name, products, numbers)[0])
    compute = attending(1, 67, 83, 2, 40, True, False)
    assert_same_bits(run(plain, compute, normal_numbers)[0], run(name, compute, normal_numbers)[0])

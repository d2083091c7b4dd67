"""The compiled matrix product, convolutions and attention, against NumPy in float64."""

from functools import partial

import ml_dtypes
import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from kernel_cases import attending, convolution, modes, mostly_zeros, pairs, product
from kernel_paths import LAYOUTS, POSITIVE, SIZES, compare, every_path, forced, laid_out

from mpitrain.ops import compiled_convolution, volumes
from mpitrain.ops.attention import Variant
from mpitrain.ops.bias_activation import keeps_slope
from mpitrain.ops.convolution import MODES, Window
from mpitrain.ops.dropout import WeightDropout
from mpitrain.ops.matmul import linear, matmul

pytestmark = [pytest.mark.kernels, every_path]

ACTIVATIONS = ["identity", "relu", "gelu", "silu", "tanh", "sigmoid", "gelu_exact"]


@settings(max_examples=150)
@given(SIZES, SIZES, SIZES, st.tuples(LAYOUTS, LAYOUTS, LAYOUTS), st.booleans(), st.sampled_from([(), (), (0,), (3,)]))
def test_a_product_of_any_shape_and_layout(path, rows, depth, columns, layouts, accumulate, stack):
    compare(path, product(rows, depth, columns, layouts, accumulate, stack))


@pytest.mark.parametrize("layouts", [("plain", "plain"), ("transposed", "plain"), ("plain", "transposed")])
@pytest.mark.parametrize(
    "shape", [(2111, 37, 67), (131, 701, 541), (53, 1301, 1031), (37, 10007, 19), (2, 50021, 2), (173, 1601, 181)]
)
def test_products_of_several_blocks_and_of_a_shared_depth(path, shape, layouts):
    for accumulate in (False, True):
        assert compare(path, product(*shape, (*layouts, "rows apart"), accumulate)) == {"matmul"}


@pytest.mark.parametrize("layouts", [("plain", "plain"), ("transposed", "rows apart"), ("plain", "transposed")])
@pytest.mark.parametrize("shape", [(32, 64, 384), (37, 33, 389), (263, 131, 1031)])
def test_zeros_of_the_left_factor_are_skipped(path, shape, layouts):
    rows, depth, columns = shape

    def compute(draw, accumulate):
        arrays = mostly_zeros(draw(rows, depth)), draw(depth, columns), draw(rows, columns)
        return [matmul(*map(laid_out, arrays, (*layouts, "rows apart")), accumulate)]

    for accumulate in (False, True):
        assert compare(path, partial(compute, accumulate=accumulate)) == {"sparse_matmul"}


def test_a_layer_skips_zeros_too(path):
    def compute(draw):
        slope, x = draw(37, 389), mostly_zeros(draw(37, 67))
        return [linear(x, draw(67, 389) / 4, draw(389), "gelu", draw(37, 389), slope), slope]

    assert compare(path, compute) == {"sparse_matmul", "bias_activation"}


@pytest.mark.parametrize("fault", [np.inf, np.nan])
def test_zeros_that_are_skipped_hide_no_number_that_is_not_finite(path, fault):
    a, b = mostly_zeros(np.ones((37, 131), np.float32)), np.ones((131, 389), np.float32)
    a[5, 7] = b[70, 100] = b[130, 388] = fault
    with forced(path) as called, np.errstate(invalid="ignore"):
        np.testing.assert_array_equal(matmul(a, b, np.zeros((37, 389), np.float32)), (a[..., np.newaxis] * b).sum(1))
    assert called == {"sparse_matmul"}


@pytest.mark.parametrize("layout", ["plain", "transposed"])
@pytest.mark.parametrize("shape", [(1, 1009, 1003), (1003, 1009, 1)])
def test_a_single_row_or_column(path, shape, layout):
    for accumulate in (False, True):
        assert compare(path, product(*shape, (layout, layout, "plain"), accumulate)) in ({"row_dots"}, {"column_dots"})


def test_a_matrix_times_a_stack(path):
    assert compare(path, lambda draw: [matmul(draw(1, 49), draw(5, 49, 19), draw(5, 1, 19))]) == {"matmul"}


@pytest.mark.parametrize("activation", ACTIVATIONS)
@pytest.mark.parametrize("shape", [(7, 5, 3), (53, 701, 541), (13, 1601, 17)])
def test_bias_and_activation_in_the_same_pass(path, shape, activation):
    rows, depth, columns = shape

    def compute(draw):
        slope = draw(rows, columns) if keeps_slope(activation) else None
        weight = draw(depth, columns) / 16
        y = linear(draw(rows, depth), weight, draw(columns), activation, draw(rows, columns), slope)
        return [y] if slope is None else [y, slope]

    assert compare(path, compute) == {"matmul"}


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_half_types_are_summed_in_float32(path, dtype):
    a, b = np.ones((3, 4096), dtype), np.ones((5, 4096), dtype)
    with forced(path) as called:
        assert (matmul(a, b.T, np.zeros((3, 5), dtype)) == 4096).all()  # a half type would stop at 2048 or 256
    assert called == ({"cast", "matmul"} if dtype == np.float16 else {"matmul"})


def test_nan_stays_in_its_row(path):
    a = np.ones((7, 9), np.float32)
    a[6, 8] = np.nan
    with forced(path):
        found = linear(a, np.ones((9, 5), np.float32), None, "relu", np.zeros((7, 5), np.float32))
    np.testing.assert_array_equal(found, [[9] * 5] * 6 + [[np.nan] * 5])


@settings(max_examples=150)
@given(
    batch=st.sampled_from([0, 1, 2, 3]),
    image=pairs(1, 11),
    window=st.builds(Window.of, pairs(1, 4), pairs(1, 4), pairs(0, 3), pairs(1, 3), modes),
    groups=st.sampled_from([1, 1, 2, 8, 19]),
    channels=st.tuples(*[st.sampled_from([1, 1, 3, 17])] * 2),
    layout=LAYOUTS,
    accumulate=st.booleans(),
)
def test_a_convolution_with_any_window(path, batch, image, window, groups, channels, layout, accumulate):
    assume(all(image[axis] + 2 * window.padding[axis] >= window.reach[axis] for axis in (0, 1)))
    images = (batch, *image, groups * channels[0])
    called = compare(path, convolution(images, groups * channels[1], window, groups, layout, accumulate))
    assert not batch or called & {"matmul", "depthwise", "thin_convolution"}


@pytest.mark.parametrize("groups", [1, 3])
def test_a_batch_that_gets_its_border_in_parts(path, groups, monkeypatch):
    monkeypatch.setattr(compiled_convolution, "BORDERED", 60_000)
    assert compare(path, convolution((7, 29, 31, 24), 24, Window.of(5, 2, 2), groups)) == {"pad", "matmul"}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("kernel", "stride", "padding", "dilation"), [(3, 1, 1, 1), (3, 2, 1, 1), (2, 3, 4, 2)])
def test_a_large_image_gets_its_border_in_bands(path, mode, kernel, stride, padding, dilation, monkeypatch):
    monkeypatch.setattr(compiled_convolution, "BORDERED", 100)
    monkeypatch.setattr(compiled_convolution, "LARGEST_WHOLE", 100)
    window = Window.of(kernel, stride, padding, dilation, mode)
    assert "pad" in compare(path, convolution((2, 53, 5, 7), 6, window))


def test_parts_whose_sums_are_cut_in_another_way_than_those_of_the_whole(path):
    assert compare(path, convolution((32, 8, 8, 256), 256, Window.of(3, 2, 1))) == {"pad", "matmul"}


@settings(max_examples=25)
@given(pairs(4, 15), pairs(0, 3), st.tuples(*[st.sampled_from([16, 17, 48, 67, 131])] * 2), st.booleans(), modes)
def test_winograd(path, image, padding, channels, accumulate, mode):
    images = (-(-263 // (image[0] * image[1])), *image, channels[0])
    window = Window.of(3, padding=padding, mode=mode)
    called = compare(path, convolution(images, channels[1], window, accumulate=accumulate))
    assert called >= {"winograd", "winograd_weight_gradient"}
    assert len(called) == 2 or window.mode != ("zeros", "zeros")


@pytest.mark.parametrize("accumulate", [False, True])
def test_winograd_sums_many_patches_in_parts(path, accumulate):
    called = compare(path, convolution((11, 29, 27, 17), 19, Window.of(3, 1, 1), accumulate=accumulate))
    assert called == {"winograd", "winograd_weight_gradient"}


@pytest.mark.parametrize(("outputs", "inputs", "mode"), [(1, 16, 0), (2, 37, 1), (3, 64, 1), (4, 17, 2)])
@pytest.mark.parametrize(("kernel", "stride"), [(3, 1), ((2, 5), 2)])
def test_few_outputs(path, outputs, inputs, mode, kernel, stride):
    window = Window.of(kernel, stride, 1, mode=MODES[mode])
    called = compare(path, convolution((2, 23, 29, inputs), outputs, window, accumulate=outputs == 3))
    assert called >= {"thin_convolution", "thin_weight_gradient"}
    assert "thin_convolution" in compare(path, convolution((1, 5, 9, outputs), inputs, window))  # the input's gradient


@pytest.mark.parametrize(
    ("shape", "outputs", "places", "padding", "mode"),
    [
        ((2, 17, 5, 7, 3), 16, 3, (1, 1, 1), ("zeros", "zeros", "zeros")),
        ((1, 3, 19, 41, 17), 3, 3, (0, 1, 1), ("zeros", "periodic", "periodic")),
        ((9, 4, 5, 6, 35), 33, 2, (1, 0, 2), ("reflect", "zeros", "reflect")),
        ((67, 1, 3, 3, 16), 1, 5, (2, 1, 1), ("periodic", "reflect", "zeros")),
    ],
)
def test_winograd_for_volumes(path, shape, outputs, places, padding, mode):
    deep = Window.of((places, 1), padding=(padding[0], 0), mode=mode[0])
    window = volumes.VolumeWindow(deep, Window.of(3, padding=padding[1:], mode=mode[1:]))

    def compute(draw):
        x, weight = draw(*shape), draw(places, 3, 3, shape[-1], outputs)
        y = volumes.correlate(x, weight, window, 1, draw(outputs))
        dy, gradient = draw(*y.shape), draw(*weight.shape)
        volumes.add_weight_gradient(x, dy, gradient, window, 1, accumulate=shape[-1] % 2 == 1)
        return y, volumes.input_gradient(dy, weight, window, 1, shape), gradient

    assert compare(path, compute) >= {"winograd_volumes", "winograd_volumes_weight_gradient"}


@settings(max_examples=60)
@given(
    st.integers(0, 2),
    POSITIVE,
    st.sampled_from([0, 0, 1, 37]),
    st.integers(1, 3),
    POSITIVE,
    st.booleans(),
    st.booleans(),
)
def test_attention_of_any_shape(path, batch, queries, more_keys, heads, width, causal, masked):
    called = compare(path, attending(batch, queries, queries + more_keys, heads, width, causal, masked))
    assert not batch or called == {"attention", "attention_backward"}


@settings(max_examples=40)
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
    dropout = WeightDropout(20_000, (7, 2**32 - 2), 5, np.array([2**33 + 1, 4]), np.array([0, 5, 2])) if drops else None
    variant = Variant(window, cap, dropout, starts)
    called = compare(path, attending(2, queries, queries + more_keys, 3, 9, causal, queries % 2, variant))
    assert called == {"attention", "attention_backward"}


@pytest.mark.parametrize(("queries", "keys", "causal"), [(601, 601, True), (131, 7, False), (1, 1031, True)])
def test_attention_to_long_and_short_sequences(path, queries, keys, causal):
    assert compare(path, attending(2, queries, keys, 2, 24, causal, True)) == {"attention", "attention_backward"}

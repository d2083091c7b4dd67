"""im2col and col2im on the emulated device against their NumPy twins."""

import numpy as np
import pytest
from guarded_arrays import DTYPES, SEEDS, dtype_of, guarded, thread_order, unwritten
from results import guarded_results

from mpitrain.ops import convolution as columns
from mpitrain.ops.convolution import Window
from mpitrain.ops.correlation import add_weight_gradient, correlate, input_gradient

pytestmark = pytest.mark.kernels

# Window, height and width, channels, groups
CASES = {
    "plain": (Window.of(3), (4, 5), 5, 1),
    "padded": (Window.of(3, padding=1), (3, 5), 8, 1),
    "strides": (Window.of((3, 2), (2, 3), (1, 0)), (5, 7), 3, 1),
    "dilated groups": (Window.of(2, 1, 1, (2, 1)), (4, 3), 32, 2),
    "one row": (Window.of((1, 3), (1, 2), (0, 1)), (1, 9), 4, 4),
    "long rows of three colours": (Window.of((2, 7), 2, (1, 3)), (3, 29), 3, 1),
    "one column": (Window.of((3, 1), padding=(1, 0)), (5, 1), 3, 1),
}
each_case = pytest.mark.parametrize("case", CASES)
each_dtype = pytest.mark.parametrize("dtype", DTYPES)


def drawn(shape, dtype):
    """Small whole numbers, whose sums are exact in every type."""
    return np.random.default_rng(sum(shape)).integers(-8, 9, shape).astype(dtype_of(dtype))


@each_case
@each_dtype
@pytest.mark.parametrize("start", [0, 1])
def test_columns_are_numpys(case, dtype, start):
    window, sides, channels, groups = CASES[case]
    x = drawn((3, *sides, channels), dtype)
    [(_, expected)] = columns.columns(x, window, groups)
    for seed in SEEDS:
        given = guarded(x, start)
        with thread_order(seed), guarded_results(columns, start):
            [(images, matrix)] = columns.columns(given.array, window, groups)
            found = matrix.get()
        assert images == slice(0, 3)
        np.testing.assert_array_equal(found, expected)
        np.testing.assert_array_equal(given.numbers(), x)


@each_case
@each_dtype
@pytest.mark.parametrize("starts", [(0, 0), (1, 0), (0, 1)])
def test_sums_of_columns_are_numpys(case, dtype, starts):
    window, sides, channels, groups = CASES[case]
    shape = (2, *sides, channels)
    windows = 2 * np.prod(window.sides(sides))
    matrix = drawn((groups, windows, window.places * channels // groups), dtype)
    expected = np.empty(shape, dtype_of(dtype))
    columns.add_columns(matrix, expected, window)
    for seed in SEEDS:
        given, dx = guarded(matrix, starts[0]), unwritten(shape, dtype_of(dtype), starts[1])
        with thread_order(seed):
            columns.add_columns(given.array, dx.array, window)
        np.testing.assert_array_equal(dx.numbers(), expected)
        np.testing.assert_array_equal(given.numbers(), matrix)


def test_parts_of_a_batch(monkeypatch):
    """As many images at a time as the scratch holds."""
    window = Window.of(3, padding=1)
    x = drawn((5, 4, 4, 3), "float32")
    [(_, expected)] = columns.columns(x, window)
    monkeypatch.setattr(columns, "DEVICE_SCRATCH", 2 * 16 * 27)
    parts = [(images, matrix.get()) for images, matrix in columns.columns(guarded(x).array, window)]
    assert [images for images, _ in parts] == [slice(0, 2), slice(2, 4), slice(4, 5)]
    np.testing.assert_array_equal(np.concatenate([matrix for _, matrix in parts], axis=0), expected)


@pytest.mark.parametrize("mode", ["periodic", "reflect", ("reflect", "periodic"), ("zeros", "reflect")])
@pytest.mark.parametrize(("stride", "padding", "groups"), [(1, 1, 1), (2, 4, 1), (1, 1, 4), ((1, 2), 2, 2)])
def test_periodic_and_reflected_padding(mode, stride, padding, groups):
    window = Window.of(3, stride, padding, mode=mode)
    shapes = (2, 3, 4, 4), (3, 3, 4 // groups, 4), (2, *window.sides((3, 4)), 4)

    def passes(x, weight, dy):
        gradient = weight.copy()
        add_weight_gradient(x, dy, gradient, window, groups, accumulate=False)
        return correlate(x, weight, window, groups), input_gradient(dy, weight, window, groups, x.shape), gradient

    arrays = [drawn(shape, "float32") for shape in shapes]
    for found, expected in zip(passes(*(guarded(one).array for one in arrays)), passes(*arrays), strict=True):
        np.testing.assert_array_equal(found.get(), expected)

"""Products on 16-bit integers: their definition against float64, and the kernel against its definition, bit for bit."""

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kernel_paths import INSTALLED, LAYOUTS, POSITIVE, REBUILT, assert_same_bits, forced, laid_out, load

from mpitrain.ops import product_precision
from mpitrain.ops.bias_activation import bias_activation
from mpitrain.ops.convolution import Window
from mpitrain.ops.correlation import add_weight_gradient, correlate, input_gradient
from mpitrain.ops.integer_matmul import integer_product, quantise
from mpitrain.ops.matmul import linear, matmul
from mpitrain.ops.product_precision import Products

pytestmark = pytest.mark.kernels

HAVING = [path for path in INSTALLED if hasattr(load(path)[1], "integer_matmul")]
# A processor with AVX-512 but no VNNI runs that source only in the instructions of AVX2.
OTHERS = REBUILT if INSTALLED[0] in HAVING else ["16 lanes"] * bool(HAVING)
every_path = pytest.mark.parametrize(
    "path", [*HAVING, *(pytest.param(path, marks=pytest.mark.rebuilds) for path in OTHERS)]
)


def normal(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).standard_normal(shape, np.float32)


def errors_of_rows(found, a, b):
    exact = a.astype(np.float64) @ b
    return np.linalg.norm(found - exact, axis=-1) / np.linalg.norm(exact, axis=-1)


def with_outlier():
    a = normal(131, 384)
    a[:, 7] *= 1000
    b = normal(384, 137)
    b[7] /= 1000  # as trained weights do: else the product would be that channel alone
    return a, b


def with_rows_apart():
    return normal(131, 384) * np.logspace(-30, 30, 131, dtype=np.float32)[:, None], normal(384, 137)


def with_huge_sparse_row():
    a = normal(131, 384)
    a[5] = 1e20 * np.maximum(a[5], 0)
    return a, normal(384, 137)


def with_outlier_and_large_row():
    a, b = with_outlier()
    a[5] = 1e4 * normal(384)
    return a, b


def with_samples_apart():
    """The gradient of a weight before a norm: the depth counts samples, and a large one has a small gradient."""
    sizes = np.logspace(-15, 15, 384, dtype=np.float32)
    return normal(131, 384) * sizes, normal(384, 137) / sizes[:, None]


HARD = {
    "outlier and large row": with_outlier_and_large_row,
    "samples apart": with_samples_apart,
    "outlier": with_outlier,
    "rows apart": with_rows_apart,
    "huge sparse row": with_huge_sparse_row,
    "tiny": lambda: (1e-17 * normal(131, 384), 1e-17 * normal(384, 137)),
    "huge by tiny": lambda: (1e33 * normal(131, 384), 1e-33 * normal(384, 137)),
    "equal numbers": lambda: (np.full((131, 640), -3, np.float32), np.full((640, 137), 7, np.float32)),
    "one number a line": lambda: (np.eye(131, 384, dtype=np.float32), -np.eye(384, 137, dtype=np.float32)),
}


def test_the_error_on_normal_numbers_is_below_that_of_tf32():
    a, b = normal(131, 1201), normal(1201, 137)
    in_tf32 = [((x.view(np.uint32) + 0x1000) & 0xFFFFE000).view(np.float32) for x in (a, b)]
    assert errors_of_rows(integer_product(a, b), a, b).mean() < errors_of_rows(np.matmul(*in_tf32), a, b).mean()


@pytest.mark.parametrize("case", HARD)
def test_every_row_is_right(case):
    a, b = HARD[case]()
    assert errors_of_rows(integer_product(a, b), a, b).max() < 1e-3


def test_one_huge_number_in_each_factor_costs_the_other_results_little():
    a, b = normal(131, 384), normal(384, 137)
    a[3, 5], b[9, 0] = 1e12, 1e12
    assert errors_of_rows(integer_product(a, b)[4:, 1:], a[4:], b[:, 1:]).max() < 2e-3


@settings(max_examples=50)
@given(st.integers(1, 640), st.floats(0, 0.02), st.floats(-30, 30))
def test_no_sum_can_overflow(depth, others, exponent):
    """Numbers that the coarse measurement rounds to zero still count in the length."""
    lines = np.full((2, depth), 10**exponent, np.float32)
    lines[1, depth // 50 + 1 :] *= others
    integers = quantise(lines)[0]
    assert np.square(integers).sum(axis=1).max() < 2**31 and 2 * np.abs(integers).max() < 2**15


def test_nan_and_infinity_reach_their_results_and_no_others():
    a, b = normal(131, 384), normal(384, 137)
    a[3, 5], a[9, 383], b[0, 11], a[20] = np.nan, np.inf, -np.inf, 0
    with np.errstate(invalid="ignore"):
        exact, found = a @ b, integer_product(a, b)
    assert (np.isfinite(found) == np.isfinite(exact)).all()
    np.testing.assert_allclose(found[np.isfinite(exact)], exact[np.isfinite(exact)], atol=0.05)
    assert not found[20, :11].any()


def by_kernel(path, a, b, out=None, threads=1):
    """Return a @ b, added to `out` if that is given, by the kernel, whatever the shape."""
    result = np.empty((*a.shape[:-1], b.shape[-1]), np.float32) if out is None else out.copy()
    with forced(path, threads) as called, Products("int16"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(product_precision, "LEAST_SIDE", 1)
        called.clear()
        matmul(a, b, result, out is not None)
    assert called == {"integer_matmul"}
    return result


@every_path
@settings(max_examples=100)
@given(POSITIVE.filter(lambda n: n > 1), POSITIVE, POSITIVE.filter(lambda n: n > 1), LAYOUTS, LAYOUTS, st.booleans())
def test_the_kernel_has_the_bits_of_the_definition(path, rows, depth, columns, of_a, of_b, half):
    a, b = normal(rows, depth) * np.exp(2 * normal(depth)), normal(depth, columns, seed=1)
    b, before = b.astype(ml_dtypes.bfloat16) if half else b, normal(rows, columns, seed=2)
    found = by_kernel(path, laid_out(a, of_a), laid_out(b, of_b), before)
    assert_same_bits([found], [before + integer_product(a, b.astype(np.float32))])


@every_path
@pytest.mark.parametrize("shape", [(2111, 37, 67), (197, 1301, 269), (37, 41, 2063), (67, 8209, 19)])
def test_several_blocks_on_any_threads(path, shape):
    rows, depth, columns = shape
    a, b = normal(rows, depth) * np.exp(2 * normal(depth)), normal(depth, columns)
    expected = integer_product(a, b)
    for threads, layout in ((1, "plain"), (3, "plain"), (2, "transposed"), (17, "rows apart")):
        assert_same_bits([by_kernel(path, laid_out(a, layout), laid_out(b, layout), threads=threads)], [expected])


@every_path
@pytest.mark.parametrize("layout", ["plain", "transposed"])
def test_hard_numbers_have_the_bits_of_the_definition(path, layout):
    broken = normal(131, 384), normal(384, 137)
    broken[0][3, 5], broken[0][130, 383], broken[1][0, 11], broken[0][20] = np.nan, np.inf, -np.inf, 0
    for a, b in (*(case() for case in HARD.values()), broken):
        found, expected = by_kernel(path, laid_out(a, layout), laid_out(b, layout), threads=3), integer_product(a, b)
        assert_same_bits(*([np.where(np.isfinite(one), one, np.nan)] for one in (found, expected)))


@every_path
def test_bias_and_activation_are_fused_and_stacks_are_served(path):
    x, weight, bias = normal(211, 709), normal(709, 263) / 20, normal(263)
    found, expected = np.empty((2, 2, 211, 263), np.float32)
    with forced(path, 3) as called, Products("int16"):
        linear(x, weight, bias, "gelu", *found)
        assert called == {"integer_matmul"}
        bias_activation(integer_product(x, weight), bias, "gelu", *expected)
    assert_same_bits(found, expected)
    stack = normal(3, 131, 137)
    assert_same_bits(by_kernel(path, stack, weight[:137]), [integer_product(one, weight[:137]) for one in stack])


@every_path
@pytest.mark.parametrize(("kernel", "stride", "channels"), [(1, 1, 136), (3, 2, 128), (2, 1, 144)])
def test_convolutions(path, kernel, stride, channels):
    window = Window.of(kernel, stride, kernel // 2)
    x, weight, bias = normal(3, 17, 19, channels), normal(kernel, kernel, channels, 136), normal(136)

    def compute():
        y, gradient = correlate(x, weight, window, bias=bias), np.empty_like(weight)
        dy = normal(*y.shape)
        add_weight_gradient(x, dy, gradient, window, 1, False)
        return y, input_gradient(dy, weight, window, 1, x.shape), gradient

    expected = compute()
    with forced(path, 3) as called, Products("int16"):
        found = compute()
    assert called - {"pad"} == {"integer_matmul"}
    for one, other in zip(found, expected, strict=True):
        assert np.linalg.norm(one - other) < 4e-4 * np.linalg.norm(other)


@pytest.mark.parametrize("path", [*HAVING, "numpy"])
@pytest.mark.parametrize("shape", [(128, 128, 384), (127, 128, 128), (128, 127, 128), (128, 128, 127)])
def test_the_shape_alone_decides(path, shape):
    """Neither zeros, which float32 skips, nor gaps in the result matter. A reproducible product stays float32."""
    rows, depth, columns = shape
    a, b = np.maximum(normal(rows, depth) - 1, 0), normal(depth, columns)
    with forced(path):
        in_floats = [matmul(a, b, np.empty((rows, columns), np.float32), reproducible=exact) for exact in (False, True)]
        with Products("int16"):
            found = matmul(a, b, np.empty((rows, columns), np.float32))
            exact = matmul(a, b, np.empty((rows, columns), np.float32), reproducible=True)
            transposed = matmul(a, b, np.empty((columns, rows), np.float32).T)
    assert_same_bits([exact], in_floats[1:])
    if min(shape) < 128:
        assert_same_bits([found], in_floats[:1])
    else:
        assert_same_bits([found, transposed], 2 * [integer_product(a, b)])

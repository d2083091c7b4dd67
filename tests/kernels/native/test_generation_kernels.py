"""The kernels of generation against float64: products with panels, and the attention of a last query."""

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kernel_paths import INSTALLED, POSITIVE, SIZES, assert_same_bits, every_bfloat16_path, every_path, forced, tiles_of

from mpitrain.ops.attention import attend_last
from mpitrain.ops.panels import Panels

pytestmark = pytest.mark.kernels
TYPES = st.sampled_from([np.float32, np.float16, ml_dtypes.bfloat16])


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


@every_path
@settings(max_examples=60)
@given(SIZES, POSITIVE, POSITIVE, TYPES, st.booleans(), st.booleans())
def test_a_product_is_numpys_and_each_row_has_its_own_bits(path, rows, depth, columns, dtype, transposed, whole):
    x, matrix = normal(rows, depth), (normal(columns, depth).T if transposed else normal(depth, columns)).astype(dtype)
    bias, onto = (normal(columns), normal(rows, columns)) if whole else (None, None)
    expected = x.astype(float) @ matrix.astype(float)
    for chosen in (path, "numpy"):
        with forced(chosen, threads=2):
            found = Panels(matrix).product(x, bias, "tanh" if whole else "identity", onto.copy() if whole else None)
        np.testing.assert_allclose(found, np.tanh(expected + onto + bias) if whole else expected, atol=5e-5)
    with forced(path):
        assert_same_bits(Panels(matrix).product(x[-1:]), Panels(matrix).product(x)[-1:])


@every_bfloat16_path
@settings(max_examples=25)
@given(SIZES, POSITIVE, POSITIVE | st.just(301), st.booleans(), st.booleans())
def test_tiles_round_the_rows_and_each_has_its_own_bits(path, rows, depth, columns, transposed, whole):
    matrix = (normal(columns, depth).T if transposed else normal(depth, columns)).astype(ml_dtypes.bfloat16)
    x, bias, onto = normal(rows, depth), normal(columns), normal(rows, columns)
    expected = (x.astype(matrix.dtype) if tiles_of(path).name else x).astype(float) @ matrix.astype(float)
    with forced(path, threads=2):
        panels = Panels(matrix, on_tiles=True)
        found = panels.product(x, bias, "tanh", onto.copy()) if whole else panels.product(x)
        assert_same_bits(panels.product(x[-1:]), panels.product(x)[-1:])
    np.testing.assert_allclose(found, np.tanh(expected + onto + bias) if whole else expected, atol=5e-5)


@pytest.mark.parametrize("path", INSTALLED)
@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_every_finite_number_of_a_half_type_is_widened_exactly(path, dtype):
    every = np.arange(1 << 16, dtype=np.uint16).view(dtype)
    with np.errstate(invalid="ignore"):
        finite = every[np.isfinite(every)][np.newaxis]
    with forced(path):
        np.testing.assert_array_equal(Panels(finite).product(np.ones((1, 1), np.float32)), finite.astype(np.float32))


@every_path
@settings(max_examples=40)
@given(POSITIVE, POSITIVE, st.integers(1, 3), st.integers(1, 3), st.sampled_from([None, 1.5]))
def test_the_last_query_attends_to_grouped_keys(path, keys, width, key_heads, group, cap):
    q, (k, v) = normal(1, 1, key_heads * group, width), normal(2, 1, keys, key_heads, width)
    scores = 0.3 * np.einsum("hw,khw->hk", q[0, 0], np.tile(k[0], (group, 1)), dtype=float)
    weights = np.exp(scores if cap is None else cap * np.tanh(scores / cap))
    expected = np.einsum("hk,khw->hw", weights / weights.sum(axis=1, keepdims=True), np.tile(v[0], (group, 1)))
    with forced(path, threads=2):
        np.testing.assert_allclose(attend_last(q, k, v, 0.3, cap)[0, 0], expected, atol=1e-5)

"""The CUDA source of the gather of rows against NumPy's indexing."""

import numpy as np
import pytest
from guarded_arrays import dtype_of, guarded

from mpitrain.ops.gather import gather

pytestmark = pytest.mark.kernels


@pytest.mark.parametrize(
    ("dtype", "width", "start"), [("float32", 8, 0), ("float32", 8, 1), ("bfloat16", 3, 0), ("float64", 1030, 0)]
)
def test_it_takes_rows_and_gives_zeros_for_none(dtype, width, start):
    x = np.random.default_rng(0).standard_normal((2, 3, width)).astype(dtype_of(dtype))
    indices = np.array([5, -1, 0, 0, 3, -1, 2, 1], np.int32)
    found = gather(guarded(x, start).array, guarded(indices).array, (4, 2))
    expected = np.concatenate([x.reshape(6, width), np.zeros((1, width), x.dtype)])[indices]
    np.testing.assert_array_equal(found.get(), expected.reshape(4, 2, width))

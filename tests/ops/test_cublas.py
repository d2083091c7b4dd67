"""How matrices are described to cuBLAS: a stand-in reads them by that alone, and must get NumPy's result."""

from itertools import product

import numpy as np
import pytest
from guarded_arrays import DTYPES, dtype_of

import mpitrain.ops.emulated as xp
from mpitrain.ops.matmul import matmul

LAYOUTS = {
    "rows": lambda x: xp.asarray(x),
    "columns": lambda x: xp.asarray(x.swapaxes(-1, -2).copy()).swapaxes(-1, -2) if x.ndim > 1 else xp.asarray(x),
    "part of wider rows": lambda x: xp.asarray(np.concatenate([x, x], -1))[..., : x.shape[-1]],
    "gaps": lambda x: xp.asarray(x.repeat(2, -1))[..., ::2],
    "backwards": lambda x: xp.asarray(x[::-1].copy())[::-1],
}


@pytest.mark.thorough(except_for=["bfloat16"])
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize(
    "shapes",
    [
        ((2, 3), (3, 5)), ((1, 3), (3, 1)), ((3, 1), (1, 2)), ((2, 0), (0, 3)), ((0, 2), (2, 3)), ((3,), (3, 2)),
        ((2, 3), (3,)), ((7, 2, 3), (7, 3, 5)), ((7, 2, 3), (3, 5)), ((1, 2, 3), (7, 3, 5)), ((2, 1, 2, 3), (3, 3, 2)),
    ],
    ids=str,
)  # fmt: skip
def test_products_of_any_layout_are_numpys(shapes, dtype):
    generator = np.random.default_rng(0)
    a, b = (generator.integers(-3, 4, shape) for shape in shapes)  # so small that every type is exact
    before = generator.integers(-3, 4, (a @ b).shape)
    for layouts, accumulate in product(product(LAYOUTS.values(), repeat=3), (False, True)):
        arrays = [place(x.astype(dtype_of(dtype))) for place, x in zip(layouts, (a, b, before), strict=True)]
        found = matmul(*arrays, accumulate).get().astype(float)
        assert found.tolist() == (a @ b + before * accumulate).tolist()

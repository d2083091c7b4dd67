"""The CUDA source of dropout against its NumPy twin, bit by bit."""

import numpy as np
import pytest
from guarded_arrays import DTYPES, SEEDS, dtype_of, guarded, kernel, thread_order, unwritten

import mpitrain.ops.emulated as xp
from mpitrain.ops.dropout import dropout, dropout_backward, philox
from mpitrain.ops.gather import Origins
from mpitrain.ops.launch import source

pytestmark = pytest.mark.kernels

KEY, STEP, LEVEL = (0xA4093822, 0x299F31D0), 11, 20000
# (batch, ...): whole 16-byte packs, a last block of half a pack's numbers, odd widths, no numbers
SHAPES = [(3, 16), (2, 3, 4), (5, 7), (4,), (2, 1001), (0, 8)]


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("shape", SHAPES)
def test_kernel_is_its_numpy_twin(dtype, shape):
    generator = np.random.default_rng(0)
    x, dy = generator.standard_normal((2, *shape)).astype(dtype_of(dtype))
    samples = generator.integers(0, 1 << 40, shape[0])
    y, dx = np.empty_like(x), np.empty_like(x)
    dropout_backward(dropout(x, LEVEL, KEY, samples, STEP, y), dy, LEVEL, dx)
    for seed in SEEDS:
        given, found, found_dx = guarded(x, seed % 2), unwritten(shape, x.dtype), unwritten(shape, x.dtype, seed // 2)
        with thread_order(seed):
            kept = dropout(given.array, LEVEL, KEY, samples, STEP, found.array)
            dropout_backward(kept, guarded(dy).array, LEVEL, found_dx.array)
        for one, expected in ((given, x), (found, y), (found_dx, dx)):
            np.testing.assert_array_equal(one.numbers(), expected)


@pytest.mark.parametrize(("dtype", "width"), [("float32", 12), ("float32", 7), ("bfloat16", 16), ("bfloat16", 3)])
def test_packed_samples_get_the_numbers_of_the_padded_batch(dtype, width):
    x, samples = np.ones((3, 5, width), dtype_of(dtype)), np.array([9, 1 << 35, 4])
    real, expected = np.arange(5) < np.array([[4], [1], [5]]), np.empty_like(x)
    dropout(x, LEVEL, KEY, samples, STEP, expected)
    origins = Origins(xp.asarray(np.flatnonzero(real), np.int32), 5)
    for seed in SEEDS:
        found = unwritten((1, 10, width), x.dtype)
        with thread_order(seed):
            dropout(guarded(x[real][np.newaxis]).array, LEVEL, KEY, samples, STEP, found.array, origins=origins)
        np.testing.assert_array_equal(found.numbers()[0], expected[real])


def test_philox():
    """Words of random counters and keys; the twin is checked against the authors' answers."""
    text = (
        source("dropout.cu")
        + """
        extern "C" __global__ void words(const Words *counters, Words *found, unsigned int key0, unsigned int key1) {
            found[threadIdx.x] = philox(counters[threadIdx.x], key0, key1);
        }"""
    )
    counters = np.random.default_rng(0).integers(0, 1 << 32, (64, 4), np.uint32)
    found = xp.empty((64, 4), np.uint32)
    kernel(text, "words")((1,), (64,), (xp.asarray(counters), found, *map(np.uint32, KEY)))
    np.testing.assert_array_equal(found.get(), philox(counters.T.astype(np.uint64), KEY).T)

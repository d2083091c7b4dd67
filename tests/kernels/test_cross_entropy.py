"""The CUDA source of the cross-entropy against its NumPy twin."""

from unittest import mock

import ml_dtypes
import numpy as np
import pytest
from guarded_arrays import DTYPES, SEEDS, dtype_of, guarded, thread_order, unwritten

import mpitrain.ops.emulated as xp
from mpitrain.base.memory import empty
from mpitrain.ops import cross_entropy as op
from mpitrain.ops.cross_entropy import cross_entropy

pytestmark = pytest.mark.kernels

FILE = "cross_entropy.cu"
CLASSES = (1, 3, 8, 10, 257, 1040)  # one, less than a pack, one pack, ..., several warps


def draw(rows, classes, dtype, seed=0, ignored=True):
    generator = np.random.default_rng(seed)
    logits = (3 * generator.standard_normal((rows, classes))).astype(dtype_of(dtype))
    labels = generator.integers(0, classes, rows)
    logits[::2, : classes // 2 + 1] = 20  # of equal ones the first is the prediction
    labels[0], labels[2] = classes // 2, 0
    if ignored:
        labels[1] = -100
    return logits, labels


def check(found, expected, dtype):
    """Up to a rounding to the type, and to what sums of float32 differ by."""
    rounding = ml_dtypes.finfo(dtype).eps
    tolerance = 1e-12 if dtype == np.float64 else 1e-5
    np.testing.assert_allclose(found[0].get(), expected.loss_sum, rtol=tolerance)
    assert found[1].get() == expected.right
    np.testing.assert_allclose(
        found[2].astype(float), expected.gradient.astype(float), rtol=max(rounding, tolerance), atol=tolerance / 10
    )


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("classes", CLASSES)
@pytest.mark.parametrize("smoothing", [0.0, 0.2])
def test_kernel_is_its_numpy_twin(dtype, classes, smoothing):
    logits, labels = draw(5, classes, dtype)
    expected = cross_entropy(logits, labels, 0.25, smoothing, -100)
    for seed in SEEDS:
        gradient = unwritten(logits.shape, logits.dtype)
        given, arrays = guarded(logits, start=seed % 2), [gradient.array]
        with (
            thread_order(seed),
            mock.patch.object(op, "MOST_HELD", 0 if seed == 2 else op.MOST_HELD),  # where it is 0 rows are read twice
            mock.patch.object(op, "empty", lambda *what, arrays=arrays: arrays.pop() if arrays else empty(*what)),
        ):
            loss, right, _ = cross_entropy(given.array, xp.asarray(labels), 0.25, smoothing, -100)
        check((loss, right, gradient.numbers()), expected, logits.dtype)
        np.testing.assert_array_equal(given.numbers(), logits)


def on_device(logits, labels, *options):
    before = xp.synchronisations()
    found = cross_entropy(xp.asarray(logits), xp.asarray(labels), *options)
    assert xp.synchronisations() == before
    return (*found[:2], found.gradient.get())


def test_bits_are_the_same_in_any_order_of_threads():
    logits, labels = draw(4, 1040, "float32")
    results = []
    for seed in (*SEEDS, 3, 4):
        with thread_order(seed):
            loss, _, gradient = on_device(logits, labels, 0.25, 0.1, -100)
        results.append((float(loss), gradient.tobytes()))
    assert len(set(results)) == 1


def test_masked_and_huge_logits():
    """Whole warps of -infinity, and what would overflow."""
    logits = np.full((2, 1040), -np.inf, np.float32)
    logits[:, -2:] = [[1e4, 0], [3, 3]]
    labels = np.array([1038, 1039])
    loss, right, gradient = on_device(logits, labels, 1.0)
    assert float(loss) == pytest.approx(np.log(2), rel=1e-6) and int(right) == 1
    np.testing.assert_array_equal(gradient[:, :-2], 0)
    np.testing.assert_array_equal(gradient[:, -2:], [[0, 0], [0.5, -0.5]])


def test_labels_that_are_no_class_give_nan():
    logits, labels = draw(3, 5, "float32", ignored=False)
    for wrong in (-1, 5):
        labels[1] = wrong
        loss, _, gradient = on_device(logits, labels, 1.0)
        assert np.isnan(float(loss))
        assert np.isnan(gradient).all(axis=1).tolist() == [False, True, False]


def test_no_rows():
    loss, right, gradient = on_device(np.zeros((0, 3), np.float32), np.zeros(0, np.int64), 1.0)
    assert (float(loss), int(right), gradient.shape) == (0.0, 0, (0, 3))


@pytest.mark.parametrize("classes", [12_288, 12_289])
def test_a_row_that_just_fills_the_shared_memory(classes):
    logits, labels = draw(3, classes, "float32", ignored=False)
    loss, right, gradient = cross_entropy(xp.asarray(logits), xp.asarray(labels), 1.0)
    check((loss, right, gradient.get()), cross_entropy(logits, labels, 1.0), logits.dtype)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("classes", [3, 1003])
def test_aligned_rows_of_any_length_are_overwritten_but_not_their_gaps(classes, dtype):
    logits = np.random.default_rng(0).standard_normal((4, classes)).astype(dtype_of(dtype))
    labels, stored = np.array([0, classes - 1, classes - 2, 1]), np.full((4, classes + 5), 7, logits.dtype)
    stored[:, :classes] = logits
    placed, expected = xp.asarray(stored), cross_entropy(logits.astype(float), labels, 0.5, 0.1)
    found = cross_entropy(placed[:, :classes], xp.asarray(labels), xp.asarray(np.array([0.5])), 0.1, in_place=True)
    assert float(found.loss_sum) == pytest.approx(expected.loss_sum, rel=1e-5) and int(found.right) == expected.right
    np.testing.assert_allclose(placed.get()[:, :classes].astype(float), expected.gradient, rtol=2**-8, atol=1e-7)
    assert (placed.get()[:, classes:] == 7).all()

"""The CUDA sources of the optimisers' steps against their NumPy twins: bit by bit, unless they take norms of layers."""

from functools import partial

import numpy as np
import pytest
from guarded_arrays import SEEDS, dtype_of, guarded, thread_order

import mpitrain.ops.emulated as xp
from mpitrain.ops import flat
from mpitrain.optim import LAMB, LARS, SGD, Adagrad, Adam, AdamW, Lion, Table

pytestmark = pytest.mark.kernels

COUNTS = (0, 1, 3, 4, 1003)
TYPES = [  # of values, gradients and the copy
    ("float32", "float32", None),
    ("float64", "float64", None),
    ("float32", "float32", "bfloat16"),
    ("float32", "float32", "float16"),
    ("float32", "float16", None),
    ("float32", "float16", "float16"),
    ("float32", "bfloat16", "bfloat16"),
]
OPTIMISERS = {
    "sgd": partial(SGD, momentum=0.0),
    "sgd that decays": partial(SGD, weight_decay=0.01),
    "sgd of nesterov": partial(SGD, weight_decay=0.01, nesterov=True),
    "adam": partial(Adam, weight_decay=0.1),
    "adamw": partial(AdamW, weight_decay=0.1),
    "lion": partial(Lion, weight_decay=0.1),
    "adagrad": partial(Adagrad, weight_decay=0.1),
    "lars": partial(LARS, weight_decay=0.1, trust=0.1),
    "lamb": partial(LAMB, weight_decay=0.1),
}
NORMS = ("lars", "lamb")
CLOSE = {"float32": {"rtol": 2e-6, "atol": 1e-7}, "float64": {"rtol": 1e-12}}
# Several chunks, none at all, one number, and what is outside between and around them.
WEIGHTS = [slice(3, 500), slice(500, 500), slice(501, 502), slice(502, 900)]


@pytest.fixture(autouse=True)
def several_chunks(monkeypatch):
    monkeypatch.setattr(flat, "DEVICE_CHUNK", 150)


def compare(name, count, types, seed=0, off=None, weights=None, scale=0.5, device_scale=0.5):
    """One step on both sides; vector number `off` of the device's does not begin on a 16-byte boundary."""
    generator = np.random.default_rng(count)
    values, gradients, copy = (None if kind is None else dtype_of(kind) for kind in types)
    values, gradients = (generator.standard_normal(count).astype(kind) for kind in (values, gradients))
    gradients[::5] = 0
    if count == 4:
        values[:] = 0  # a layer without a norm
    copy = None if copy is None else np.zeros(count, copy)
    on_device = [None if vector is None else guarded(vector) for vector in (values, gradients, copy)]
    if off is not None and off < 3 and on_device[off] is not None:
        on_device[off] = guarded((values, gradients, copy)[off], start=1)
    there, slopes, rounded = (None if vector is None else vector.array for vector in on_device)
    host, device = (OPTIMISERS[name](own, weights=weights) for own in (values, there))
    for number, (key, own) in enumerate(host.own.items(), 3):
        if own.ndim:
            own[...] = np.abs(generator.standard_normal(count))  # for the roots; some have never moved
            own[::5] = 0
            on_device.append(guarded(own, start=int(number == off)))
            setattr(device, key, on_device[-1].array)
    with thread_order(seed):
        device.step(slopes, 0.1, device_scale, rounded)
    host.step(gradients, 0.1, scale, copy)
    expected = [values, gradients, copy, *(own for own in host.own.values() if own.ndim)]
    for found, right in zip(on_device, expected, strict=True):
        if found is not None and name in NORMS and right is not copy:
            np.testing.assert_allclose(found.numbers(), right, **CLOSE[types[0]])
        elif found is not None:
            right = on_device[0].numbers().astype(copy.dtype) if right is copy else right
            np.testing.assert_array_equal(found.numbers(), right)


@pytest.mark.parametrize("name", OPTIMISERS)
@pytest.mark.parametrize("types", TYPES, ids=str)
def test_kernel_is_its_numpy_twin(name, types):
    for count in COUNTS:
        for seed in SEEDS:
            compare(name, count, types, seed)
    for off in range(5):
        compare(name, 1003, types, off % 3, off)


@pytest.mark.parametrize("name", OPTIMISERS)
def test_parts_that_decay_and_a_scale_that_waits_on_the_device(name):
    waited = xp.synchronisations()
    OPTIMISERS[name](xp.ones(9, np.float32)).step(xp.ones(9, np.float32), 0.1, xp.ones(1, np.float32))
    assert xp.synchronisations() == waited
    compare(name, 1003, TYPES[0], weights=WEIGHTS, device_scale=xp.asarray(np.float32([0.5])))


@pytest.mark.parametrize("name", NORMS)
def test_sums_of_other_ranks(name):
    """`reduce` gets the sums of squares, on the device."""
    shapes = []

    def reduce(sums):
        shapes.append((sums.shape, sums.dtype))
        sums += 100.0
        return sums

    values, gradients = np.random.default_rng(0).standard_normal((2, 1003))
    there = xp.asarray(values)
    for own, slopes in ((there, xp.asarray(gradients)), (values, gradients)):
        OPTIMISERS[name](own, weights=WEIGHTS, reduce=reduce).step(slopes, 0.1)
    assert shapes == [((2, 4), np.float64)] * 2
    np.testing.assert_allclose(there.get(), values, rtol=1e-12)


@pytest.mark.parametrize("width", [1, 3, 4, 70])
def test_rows_of_a_table(width):
    """Some come twice. Gradients of the others are not read."""
    rows, count = np.array([[3, 0], [3, 6], [0, 3]]), 8 + 7 * width
    values, gradients = np.random.default_rng(0).standard_normal((2, count)).astype(np.float32)
    gradients[8:].reshape(7, width)[[1, 2, 4, 5]] = np.nan
    host, device = (Adagrad(own, tables=[Table(8, 7, width)]) for own in (values, xp.asarray(values)))
    host.step(gradients, 0.1, 0.5, rows=[rows])
    device.step(xp.asarray(gradients), 0.1, 0.5, rows=[xp.asarray(rows)])
    assert np.isfinite(values).all()
    np.testing.assert_array_equal(device.values.get(), values)

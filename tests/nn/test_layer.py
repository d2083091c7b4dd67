"""What the base class does for every layer: store_gradient and predict."""

from types import SimpleNamespace

import ml_dtypes
import numpy as np
import pytest

import mpitrain.ops.emulated as xp
from mpitrain import nn
from mpitrain.base.array import to_host
from mpitrain.errors import UsageError
from mpitrain.models.dlrm import DLRM
from mpitrain.nn.notes import annotate

MODULES = pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])
X = np.arange(-7.0, 7.0).reshape(7, 2)


def bound(model, dtype=np.float32, module=np):
    """Return the model with all parameters 1/2, and all gradients 1."""
    layout = nn.Layout.of(model)
    layout.bind(model, *(module.asarray(np.full(layout.count, number, dtype)) for number in (0.5, 1)))
    return model


def linear(x):
    return np.repeat(x.sum(axis=1, keepdims=True) / 2 + 0.5, 3, axis=1)


@MODULES
@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
@pytest.mark.parametrize(
    ("accumulate", "tied", "expected"),
    [
        (False, "", [2, 3]),
        (True, "", [3, 4]),
        (False, "bias", [3, 4]),
        (True, "bias", [3, 4]),
        (False, "weight", [2, 3]),
    ],
)
def test_store_gradient_adds_for_later_microbatches_and_ties(module, dtype, accumulate, tied, expected):
    layer = bound(nn.Linear(1, 2), dtype, module)
    annotate(layer, shared=frozenset(tied.split()))
    memory = layer.gradients["bias"]
    layer.store_gradient("bias", module.asarray(np.array([2, 3], np.float32)), accumulate)
    assert to_host(memory).tolist() == expected
    assert (to_host(layer.gradients["weight"]) == 1).all()


def test_store_gradient_refuses_a_shape_that_would_broadcast():
    layer = bound(nn.Sequential(fc=nn.Linear(3, 2))).at("fc")
    with pytest.raises(ValueError, match="shape") as caught:
        layer.store_gradient("weight", np.zeros(2), False)
    assert str(caught.value) == (
        "fc: the gradient of weight has shape (2,), expected (3, 2): the parameter's, summed over all samples"
    )


@MODULES
@pytest.mark.parametrize("dtype", [np.float64, np.float32, np.float16, ml_dtypes.bfloat16])
@pytest.mark.parametrize("batch", [1, 3, 256])
def test_predict_gives_a_row_on_the_host_for_each_sample(module, dtype, batch):
    found = bound(nn.Sequential(nn.Linear(2, 3)), dtype, module).predict(X, batch=batch)
    assert type(found) is np.ndarray
    assert found.dtype == (np.float64 if dtype is np.float64 else np.float32)
    np.testing.assert_array_equal(found, linear(X))


@pytest.mark.parametrize(
    "inputs", [[[1, 0], [2, 3]], np.eye(2, dtype=np.uint8), np.eye(2, dtype=bool), xp.asarray(X), X[:0]]
)
def test_predict_takes_any_array_of_numbers(inputs):
    model = bound(nn.Sequential(nn.Flatten(), nn.Linear(2, 3)))
    np.testing.assert_array_equal(model.predict(inputs), linear(to_host(inputs)))


def test_predict_leaves_ids_as_integers():
    class OneHot(nn.Layer):
        def forward(self, x, call):
            return np.eye(2, dtype=np.float32)[x], None

    for first in (nn.Embedding(2, 2), OneHot()):
        assert bound(nn.Sequential(first, nn.Linear(2, 3))).predict([0, 1]).tolist() == [[1, 1, 1]] * 2


def test_predict_is_no_training_and_leaves_the_inputs_alone():
    model = bound(nn.Sequential(a=nn.ReLU(in_place=True), b=nn.Dropout(0.5), c=nn.BatchNorm(2, epsilon=0)))
    x = X.astype(np.float32)
    np.testing.assert_array_equal(model.predict(x), np.maximum(X, 0) / 2 + 0.5)
    np.testing.assert_array_equal(x, X)
    assert not model.at("c").running["mean"].any()


def test_predict_cuts_each_array_of_a_tuple_into_batches():
    model, ids = bound(DLRM(2, [3], 2, (4,))), np.arange(7)[:, None] % 3
    expected, _ = model.forward((X.astype(np.float32), ids), nn.Call(False))
    np.testing.assert_allclose(model.predict((X, ids), batch=3), expected, rtol=1e-6)


@MODULES
def test_predict_gives_each_batch_its_rows_of_the_mask(module):
    model = bound(nn.Sequential(nn.GlobalAveragePool(), nn.Linear(1, 1)), module=module)
    found = model.predict([[[2.0], [4.0]]] * 3, mask=[[1, 1], [1, 0], [0, 1]], batch=2)
    assert found.tolist() == [[2.0], [1.5], [2.5]]


def test_predict_scales_as_the_training_data_were():
    model = bound(nn.Linear(2, 3))
    annotate(model, scaling=SimpleNamespace(inputs=lambda x: x / 2, outputs=lambda y: y + 100))
    np.testing.assert_array_equal(model.predict(X, batch=3), linear(X / 2) + 100)


ROWS = "expected one row for each sample in all of them"


@pytest.mark.parametrize(
    ("inputs", "options", "message"),
    [
        (X, {"batch": 0}, "batch 0: expected 1 or more"),
        ((X, X[:3]), {}, f"found arrays of shape (7, 2) and (3, 2), {ROWS}"),
        (X, {"mask": X[:3]}, f"found arrays of shape (7, 2) and (3, 2), {ROWS}"),
        (3.0, {}, f"found arrays of shape (), {ROWS}"),
        (X.T, {}, "the model does not take these inputs: fc: expected 2 numbers on the last axis, found (2, 7)"),
    ],
)
def test_predict_refuses(inputs, options, message):
    with pytest.raises(UsageError) as caught:
        bound(nn.Sequential(fc=nn.Linear(2, 3))).predict(inputs, **options)
    assert str(caught.value) == f"predict: {message}"


def test_predict_needs_weights():
    with pytest.raises(UsageError) as caught:
        nn.Sequential(nn.Linear(2, 3)).predict(X)
    assert str(caught.value) == "predict: the model has no weights yet: train it, or call mpitrain.load(folder, model)"

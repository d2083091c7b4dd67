"""Layers that reduce a sequence to one row: with a padding mask, each sample gives what it gives without padding."""

import ml_dtypes
import numpy as np
import pytest

import mpitrain.emulated as xp
from mpitrain import nn
from mpitrain.array import to_host
from mpitrain.nn.gradient_check import check_gradients

LENGTHS = (5, 1, 3, 4)
MASK = np.arange(5) < np.array(LENGTHS)[:, None]
REDUCING = {
    "GlobalAveragePool": nn.GlobalAveragePool,
    "LSTM": lambda: nn.LSTM(3, 3, last=True),
    "GRU": lambda: nn.GRU(3, 3, last=True),
}
EVERY = pytest.mark.parametrize("name", REDUCING)
MODULES = pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])


def numbers(*shape):
    """Return multiples of 1/16, which every type holds exactly."""
    return np.random.default_rng(shape).integers(-16, 17, shape) / 16


def bound(name, dtype, module):
    layer = REDUCING[name]()
    layout = nn.Layout.of(layer)
    gradients = module.zeros(layout.count, dtype)
    layout.bind(layer, module.asarray(numbers(layout.count).astype(dtype)), gradients)
    return layer, gradients


def passes(name, x, dy, mask=None, dtype=np.float64, module=np):
    """Return the result, the gradient of the input and those of the parameters."""
    layer, gradients = bound(name, dtype, module)
    call = nn.Call(True, mask=None if mask is None else module.asarray(mask))
    y, context = layer.forward(module.asarray(x.astype(dtype)), call)
    found = y, layer.backward(context, module.asarray(dy.astype(dtype))), gradients
    assert {array.dtype for array in found} == {np.dtype(dtype)}
    return [to_host(array).astype(np.float64) for array in found]


@pytest.mark.thorough
@EVERY
@MODULES
@pytest.mark.parametrize("dtype", [np.float64, np.float32, np.float16, ml_dtypes.bfloat16])
def test_a_padded_sample_gives_what_it_gives_alone(name, module, dtype):
    x, dy = np.where(MASK[..., None], numbers(4, 5, 3), 9), numbers(4, 3)
    y, dx, gradients = passes(name, x, dy, MASK, dtype, module)
    tolerance, total = 8 * float(ml_dtypes.finfo(dtype).eps), 0
    for row, length in enumerate(LENGTHS):
        alone = passes(name, x[None, row, :length], dy[None, row])
        np.testing.assert_allclose(y[row], alone[0][0], rtol=0, atol=tolerance)
        np.testing.assert_allclose(dx[row, :length], alone[1][0], rtol=0, atol=tolerance)
        total = total + alone[2]
    np.testing.assert_allclose(gradients, total, rtol=0, atol=tolerance)
    assert not dx[~MASK].any()


@EVERY
@pytest.mark.parametrize("mask", [MASK, MASK[:, ::-1]], ids=["padded behind", "padded in front"])
def test_gradients_agree_with_central_differences(name, mask):
    check_gradients(REDUCING[name](), numbers(4, 5, 3), mask=mask)


@EVERY
@MODULES
def test_a_sample_of_only_padding_gives_zeros(name, module):
    found = passes(name, numbers(2, 5, 3), numbers(2, 3), np.zeros((2, 5), bool), np.float32, module)
    assert not any(array.any() for array in found)


@pytest.mark.kernels
@EVERY
def test_a_mask_does_not_make_the_host_wait_for_a_device(name):
    layer, _ = bound(name, np.float32, xp)
    x, dy = (xp.asarray(numbers(*shape).astype(np.float32)) for shape in ((4, 5, 3), (4, 3)))
    call = nn.Call(True, mask=xp.asarray(MASK))
    before = xp.synchronisations()
    layer.backward(layer.forward(x, call)[1], dy)
    assert xp.synchronisations() == before

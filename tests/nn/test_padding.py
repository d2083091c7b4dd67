"""Pooling and recurrent layers: with a padding mask, each sample gives what it gives without padding."""

import ml_dtypes
import numpy as np
import pytest

import mpitrain.ops.emulated as xp
from mpitrain import nn
from mpitrain.base.array import to_host
from mpitrain.errors import UsageError
from mpitrain.nn.gradient_check import check_gradients

LENGTHS = (5, 1, 3, 4)
MASK = np.arange(5) < np.array(LENGTHS)[:, None]
REDUCING = {
    "GlobalAveragePool": nn.GlobalAveragePool,
    "LSTM": lambda: nn.LSTM(3, 3, last=True),
    "GRU": lambda: nn.GRU(3, 3, last=True),
}
RECURRENT = {"LSTM, all states": lambda: nn.LSTM(3, 3), "GRU, all states": lambda: nn.GRU(3, 3)}
ANYWHERE = np.array([[0, 0, 1, 1, 1], [1, 0, 0, 1, 0], [0, 1, 0, 1, 1], [1, 1, 0, 0, 0]], bool)
EVERY = pytest.mark.parametrize("name", REDUCING)
MODULES = pytest.mark.parametrize("module", [np, pytest.param(xp, marks=pytest.mark.kernels)], ids=["cpu", "device"])


def numbers(*shape):
    """Return multiples of 1/16, which every type holds exactly."""
    return np.random.default_rng(shape).integers(-16, 17, shape) / 16


def bound(name, dtype, module):
    layer = (REDUCING | RECURRENT)[name]()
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


@MODULES
@pytest.mark.parametrize("name", REDUCING | RECURRENT)
@pytest.mark.parametrize("dtype", [np.float64, np.float32, ml_dtypes.bfloat16])
def test_left_padding_and_holes_change_nothing(name, module, dtype):
    x = np.where(ANYWHERE[..., None], numbers(4, 5, 3), 9)
    dy = numbers(4, 3) if name in REDUCING else numbers(4, 5, 3)[::-1] * ANYWHERE[..., None]
    y, dx, gradients = passes(name, x, dy, ANYWHERE, dtype, module)
    tolerance, total = 32 * float(ml_dtypes.finfo(dtype).eps), 0
    for row, real in enumerate(ANYWHERE):
        results = row if name in REDUCING else (row, real)
        alone = passes(name, x[row, real][None], dy[results][None])
        np.testing.assert_allclose(y[results], alone[0][0], rtol=0, atol=tolerance)
        np.testing.assert_allclose(dx[row, real], alone[1][0], rtol=0, atol=tolerance)
        total = total + alone[2]
    np.testing.assert_allclose(gradients, total, rtol=0, atol=tolerance)
    assert not dx[~ANYWHERE].any()


@MODULES
@pytest.mark.parametrize("name", RECURRENT)
def test_padding_at_the_end_changes_no_bit_before_it_and_keeps_the_state(name, module):
    x = numbers(4, 5, 3)
    padded, plain = (passes(name, x, x * MASK[..., None], mask, np.float32, module) for mask in (MASK, None))
    np.testing.assert_array_equal(padded[0][MASK], plain[0][MASK])
    np.testing.assert_allclose(padded[0][:, -1], plain[0][range(4), np.subtract(LENGTHS, 1)], atol=1e-7)
    np.testing.assert_equal(padded[1:], plain[1:])


class Bidirectional(nn.Module):
    def __init__(self, kind, reverses_mask=True):
        self.ahead, self.back, self.reverses_mask = kind(3, 2), kind(3, 2), reverses_mask

    def __call__(self, x):
        options = {"mask": self.mask[:, ::-1]} if self.reverses_mask and self.mask is not None else {}
        return np.concatenate([self.ahead(x, mask=self.mask), self.back(x[:, ::-1], **options)[:, ::-1]], axis=-1)


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_a_bidirectional_module_skips_the_padding_both_ways(kind):
    model, x = Bidirectional(kind), numbers(4, 5, 3)
    nn.init_weights(model)
    for y, sample, real in zip(model.predict(x, mask=ANYWHERE), x, ANYWHERE, strict=True):
        np.testing.assert_allclose(y[real], model.predict(sample[real][None])[0], atol=1e-6)
    check_gradients(Bidirectional(kind), x, mask=ANYWHERE)


def test_tokens_that_are_reversed_before_their_embedding_need_their_mask_too():
    class Backward(nn.Module):
        def __init__(self, states_mask):
            self.embed, self.back, self.states_mask = nn.Embedding(20, 3), nn.GRU(3, 2), states_mask

        def __call__(self, tokens):
            x = np.tanh(self.embed(tokens[:, ::-1]))
            return self.back(x, mask=self.mask[:, ::-1]) if self.states_mask else self.back(x)

    tokens = np.arange(20).reshape(4, 5)
    nn.init_weights(right := Backward(True))
    right.predict(tokens, mask=MASK)
    nn.init_weights(wrong := Backward(False))
    with pytest.raises(UsageError, match="whose padding your code may have moved"):
        wrong.predict(tokens, mask=MASK)


@pytest.mark.parametrize("module", [np, xp])
def test_a_recurrent_layer_behind_a_module_that_reverses_is_refused(module):
    class Flip(nn.Module):
        def __call__(self, x):
            return x[:, ::-1]

    layout = nn.Layout.of(model := nn.Sequential(Flip(), nn.Linear(3, 3), nn.GRU(3, 2)))
    layout.bind(model, module.ones(layout.count, np.float32), module.zeros(layout.count, np.float32))
    with pytest.raises(UsageError, match="may move the positions of a padded sequence"):
        model.predict(numbers(4, 5, 3), mask=ANYWHERE)


def test_a_mask_of_another_length_is_refused():
    x = numbers(4, 2, 3)
    with pytest.raises(UsageError, match=r"shape \(4, 2, 3\), expected the positions of the padding mask, \(4, 5\)"):
        passes("GRU, all states", x, x, MASK)

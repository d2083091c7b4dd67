"""LSTM and GRU on the emulated device against the same layers on the host, which equal PyTorch's."""

from collections import Counter

import ml_dtypes
import numpy as np
import pytest

import mpitrain.ops.emulated as xp
from mpitrain import nn
from mpitrain.base.array import to_host
from mpitrain.ops import launch

pytestmark = pytest.mark.kernels

TOLERANCES = {np.float64: 1e-12, np.float32: 2e-5, np.float16: 1e-2, ml_dtypes.bfloat16: 6e-2}
WITH_HOLES = np.array([[0, 0, 1, 1, 1], [1, 0, 1, 1, 0], [1, 1, 1, 1, 1]], bool)


def passes(layer, module, dtype, shape, mask=None):
    layout, generator = nn.Layout.of(layer), np.random.default_rng(0)
    values = module.asarray(generator.uniform(-0.2, 0.2, layout.count).astype(dtype))
    gradients = module.zeros(layout.count, dtype)
    layout.bind(layer, values, gradients)
    x = module.asarray(generator.standard_normal((*shape, layer.inputs)).astype(dtype))
    y, context = layer.forward(x, nn.Call(True, mask=None if mask is None else module.asarray(mask)))
    dx = layer.backward(context, module.asarray(generator.standard_normal(y.shape).astype(dtype)))
    return [to_host(one).astype(float) for one in (y, dx, gradients)]


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
@pytest.mark.parametrize("dtype", TOLERANCES)
@pytest.mark.parametrize(
    ("shape", "hidden", "last", "mask"),
    [((1, 1), 1, False, None), ((7, 3), 41, True, None), ((3, 5), 5, False, WITH_HOLES), ((3, 5), 2, True, WITH_HOLES)],
)
def test_the_device_gives_the_numbers_of_the_host(kind, dtype, shape, hidden, last, mask):
    found, expected = (passes(kind(3, hidden, last), module, dtype, shape, mask) for module in (xp, np))
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=TOLERANCES[dtype] * np.abs(other).max())


@pytest.mark.parametrize(("kind", "name"), [(nn.LSTM, "lstm"), (nn.GRU, "gru")])
def test_a_step_is_one_kernel_each_way(monkeypatch, kind, name):
    counts, function = Counter(), launch._function
    monkeypatch.setattr(launch, "_function", lambda xp, file, name: counts.update([name]) or function(xp, file, name))
    passes(kind(3, 4), xp, np.float32, (2, 7))
    assert (counts[f"{name}_step_float32"], counts[f"{name}_back_float32"]) == (7, 7)


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_a_rank_without_samples_has_gradients_of_0(kind):
    y, dx, gradients = passes(kind(3, 4), xp, np.float32, (0, 2))
    assert (y.shape, dx.shape, gradients.any()) == ((0, 2, 4), (0, 2, 3), False)

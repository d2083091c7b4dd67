"""LSTM against PyTorch's, forward and autograd, on random shapes in float64."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mpitrain.nn import LSTM, Call, Layout

pytestmark = [pytest.mark.torch, pytest.mark.gate]

torch = pytest.importorskip("torch")

# Where each of our gates stands in PyTorch's order, and our parameters' names there.
ORDER = [0, 1, 3, 2]
NAMES = {"input_weight": "weight_ih_l0", "state_weight": "weight_hh_l0", "bias": "bias_ih_l0"}
sides = st.integers(1, 5)


def as_ours(of_theirs):
    """PyTorch's (4 hidden, ...) in our order of gates, and turned."""
    parts = np.split(of_theirs.detach().numpy(), 4)
    return np.concatenate([parts[gate] for gate in ORDER]).T


@given(batch=sides, length=sides, inputs=sides, hidden=sides, seed=st.integers(0, 99))
@settings(max_examples=30, deadline=None)
def test_recurrent(batch, length, inputs, hidden, seed):
    generator = np.random.default_rng(seed)
    x, dy = generator.standard_normal((batch, length, inputs)), generator.standard_normal((batch, length, hidden))
    theirs = torch.nn.LSTM(inputs, hidden, batch_first=True, dtype=torch.float64)
    with torch.no_grad():
        theirs.bias_hh_l0[:] = 0  # theirs has two that only add up

    layer = LSTM(inputs, hidden)
    layout = Layout.of(layer)
    values, gradients = np.empty(layout.count), np.empty(layout.count)
    layout.bind(layer, values, gradients)
    for name, value in layout.named(values).items():
        value[...] = as_ours(getattr(theirs, NAMES[name]))
    y, context = layer.forward(x, Call(True))
    dx = layer.backward(context, dy)

    their_x = torch.tensor(x, requires_grad=True)
    result, _ = theirs(their_x)
    result.backward(torch.tensor(dy))
    np.testing.assert_allclose(y, result.detach().numpy(), rtol=1e-9, atol=1e-12)
    np.testing.assert_allclose(dx, their_x.grad.numpy(), rtol=1e-9, atol=1e-12)
    for name, slope in layout.named(gradients).items():
        np.testing.assert_allclose(slope, as_ours(getattr(theirs, NAMES[name]).grad), rtol=1e-9, atol=1e-12)

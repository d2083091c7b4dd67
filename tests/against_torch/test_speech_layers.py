"""The group norm and the convolution of positions of wav2vec 2.0, and their gradients, against PyTorch's."""

import numpy as np
import pytest
from random_weights import bound

from mpitrain.nn import Call
from mpitrain.nn.layers.convolution import WeightNormConv1d
from mpitrain.nn.layers.group_norm import GroupNorm

pytestmark = [pytest.mark.torch, pytest.mark.gate]

torch = pytest.importorskip("torch")


def assert_same(ours, theirs, parameters, shape):
    """`parameters` are PyTorch's, by our names. Their axes are ours in reverse."""
    generator = np.random.default_rng(0)
    values, gradients = bound(ours, generator)
    with torch.no_grad():
        for name, parameter in parameters.items():
            parameter.copy_(torch.tensor(values[name].T.reshape(parameter.shape)))
    x, dy = generator.standard_normal((2, *shape))
    y, context = ours.forward(x, Call(True))
    dx = ours.backward(context, dy)
    tensor = torch.tensor(x, requires_grad=True)
    result = theirs(tensor.movedim(-1, 1)).movedim(1, -1)[:, : shape[1]]
    result.backward(torch.tensor(dy))
    pairs = [(gradients[name].T.reshape(parameter.shape), parameter.grad) for name, parameter in parameters.items()]
    for found, expected in [(y, result.detach()), (dx, tensor.grad), *pairs]:
        np.testing.assert_allclose(found, expected.numpy(), rtol=0, atol=1e-10)


@pytest.mark.parametrize(("groups", "shape"), [(1, (2, 5, 6)), (3, (2, 4, 5, 6)), (6, (3, 7, 6)), (2, (3, 6))])
def test_group_norm(groups, shape):
    theirs = torch.nn.GroupNorm(groups, 6, 1e-3, dtype=torch.float64)
    assert_same(GroupNorm(groups, 6, 1e-3), theirs, {"gain": theirs.weight, "bias": theirs.bias}, shape)


@pytest.mark.parametrize(("kernel", "groups", "length"), [(4, 2, 7), (5, 3, 7), (16, 1, 3), (1, 6, 2), (2, 2, 1)])
def test_convolution_of_positions(kernel, groups, length):
    plain = torch.nn.Conv1d(6, 6, kernel, padding=kernel // 2, groups=groups, dtype=torch.float64)
    theirs = torch.nn.utils.parametrizations.weight_norm(plain, dim=2)
    weight = theirs.parametrizations.weight
    parameters = {"gain": weight.original0, "direction": weight.original1, "bias": theirs.bias}
    assert_same(WeightNormConv1d(6, kernel, groups), theirs, parameters, (2, length, 6))

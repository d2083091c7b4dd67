"""Upsample, LeakyReLU, CrossAttention and the layers of volumes against PyTorch's, in float64."""

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from random_weights import bound

import mpitrain
from mpitrain import nn
from mpitrain.nn import Call

pytestmark = [pytest.mark.torch, pytest.mark.gate]

torch = pytest.importorskip("torch")


def triples(least, most):
    return st.tuples(*3 * [st.integers(least, most)])


def close(found, expected):
    expected = expected.detach().numpy() if torch.is_tensor(expected) else expected
    assert found.shape == expected.shape
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10 * np.abs(expected).max(initial=1))


def exported(ours, arrays):
    return {name: torch.tensor(array) for name, array in nn.in_torch(ours, arrays)}


def compare(ours, theirs, inputs, generator, forward=None):
    """Assert that both give one result and the same gradients, once `theirs` has loaded the weights of `ours`.

    Without a `forward` that calls it, `theirs` takes one array with its channels first.
    """
    values, gradients = bound(ours, generator)
    theirs.double().load_state_dict(exported(ours, values))
    y, context = ours.forward(inputs if len(inputs) > 1 else inputs[0], Call(True))
    dy = generator.standard_normal(y.shape)
    dx = ours.backward(context, dy)
    tensors = [torch.tensor(x, requires_grad=x.dtype != bool) for x in inputs]
    result = forward(*tensors) if forward else theirs(tensors[0].movedim(-1, 1)).movedim(1, -1)
    result.backward(torch.tensor(dy))
    close(y, result)
    for found, tensor in zip(dx if len(inputs) > 1 else [dx], tensors, strict=True):
        if tensor.requires_grad:
            close(found, tensor.grad)
    for name, found in nn.in_torch(ours, gradients):
        close(found, theirs.get_parameter(name).grad)


@given(st.lists(st.integers(1, 5), min_size=1, max_size=3), st.integers(1, 5), st.booleans())
@settings(max_examples=40, deadline=None)
def test_upsample(sides, factor, interpolates):
    mode = ("linear", "bilinear", "trilinear")[len(sides) - 1] if interpolates else "nearest"
    generator = np.random.default_rng(0)
    theirs = torch.nn.Upsample([factor * side for side in sides], mode=mode)
    compare(nn.Upsample(factor, mode), theirs, (generator.standard_normal((2, *sides, 3)),), generator)


@pytest.mark.parametrize("slope", [0, 0.01, 0.2, 1])
def test_leaky_relu(slope):
    generator = np.random.default_rng(0)
    x = generator.standard_normal((7, 5)) * generator.integers(0, 3, (7, 5))  # some are 0
    compare(nn.LeakyReLU(slope), torch.nn.LeakyReLU(slope), (x,), generator)


def test_a_gradient_penalty_through_leaky_relu():
    class Penalty(nn.Module):
        def __init__(self):
            self.critic = nn.Sequential(nn.Linear(3, 7), nn.LeakyReLU(0.2), nn.Linear(7, 1))

        def __call__(self, x):
            return mpitrain.grad(lambda x: np.square(self.critic(x)).sum())(x) ** 2

    def penalty(x):
        return torch.autograd.grad(critic(x).square().sum(), x, create_graph=True)[0] ** 2

    generator = np.random.default_rng(0)
    critic = torch.nn.Sequential(torch.nn.Linear(3, 7), torch.nn.LeakyReLU(0.2), torch.nn.Linear(7, 1))
    x = generator.standard_normal((5, 3))
    compare(Penalty(), torch.nn.ModuleDict({"critic": critic}), (x,), generator, penalty)


@given(
    heads=st.integers(1, 3), head=st.integers(1, 5), memory_width=st.none() | st.integers(1, 7), bias=st.booleans(),
    batch=st.integers(1, 3), length=st.integers(1, 80), keys=st.integers(1, 80),
)  # fmt: skip
@settings(max_examples=25, deadline=None)
def test_cross_attention(heads, head, memory_width, bias, batch, length, keys):
    generator, width = np.random.default_rng(0), heads * head
    ours = nn.CrossAttention(width, heads, memory_width, bias)
    theirs = torch.nn.MultiheadAttention(width, heads, 0, bias, kdim=memory_width, vdim=memory_width, batch_first=True)
    x = generator.standard_normal((batch, length, width))
    memory = generator.standard_normal((batch, keys, memory_width or width))
    mask = generator.random((batch, keys)) < 0.7
    mask[:, -1] = True  # PyTorch gives NaN for a position that sees nothing
    compare(ours, theirs, (x, memory, mask), generator, lambda x, memory, mask: theirs(x, memory, memory, ~mask)[0])


@given(
    sides=triples(1, 7), kernel=triples(1, 3), stride=triples(1, 3), padding=triples(0, 4), dilation=triples(1, 3),
    channels=triples(1, 3), bias=st.booleans(),
)  # fmt: skip
@settings(max_examples=60, deadline=None)
def test_conv3d(sides, kernel, stride, padding, dilation, channels, bias):
    assume((np.add(sides, np.multiply(2, padding)) > np.multiply(dilation, np.subtract(kernel, 1))).all())
    generator, (inputs, outputs, groups) = np.random.default_rng(0), channels
    options = (groups * inputs, groups * outputs, kernel, stride, padding, dilation, groups, bias)
    x = generator.standard_normal((2, *sides, groups * inputs))
    compare(nn.Conv3d(*options), torch.nn.Conv3d(*options), (x,), generator)


@given(
    axes=st.integers(1, 3), sides=triples(3, 7), kernel=triples(1, 3), stride=triples(1, 3), padding=triples(0, 2),
    dilation=triples(1, 2), channels=triples(1, 3), mode=st.sampled_from(["circular", "reflect"]),
)  # fmt: skip
@settings(max_examples=60, deadline=None)
def test_padding_modes(axes, sides, kernel, stride, padding, dilation, channels, mode):
    assume((np.add(sides, np.multiply(2, padding)) > np.multiply(dilation, np.subtract(kernel, 1))).all())
    generator, (inputs, outputs, groups) = np.random.default_rng(0), channels
    sizes = [size[:axes] if axes > 1 else size[0] for size in (kernel, stride, padding, dilation)]
    kinds = (getattr(library, f"Conv{axes}d") for library in (nn, torch.nn))
    ours, theirs = (kind(groups * inputs, groups * outputs, *sizes, groups, padding_mode=mode) for kind in kinds)
    compare(ours, theirs, (generator.standard_normal((2, *sides[:axes], groups * inputs)),), generator)


@given(sides=triples(4, 7), window=triples(1, 4), stride=triples(1, 3), padding=triples(0, 2), largest=st.booleans())
@settings(max_examples=40, deadline=None)
def test_pooling_of_volumes(sides, window, stride, padding, largest):
    options = (window, stride, tuple(min(one, size // 2) for one, size in zip(padding, window, strict=True)))
    ours, theirs = (nn.MaxPool3d, torch.nn.MaxPool3d) if largest else (nn.AveragePool3d, torch.nn.AvgPool3d)
    generator = np.random.default_rng(0)
    with_ties = generator.integers(-4, 2, (2, *sides, 3)).astype(float)
    compare(ours(*options), theirs(*options), (with_ties,), generator)


@given(
    sides=triples(3, 5), kernel=triples(1, 3), stride=triples(1, 3), padding=triples(0, 1), more=triples(0, 2),
    dilation=triples(1, 2), channels=triples(1, 3),
)  # fmt: skip
@settings(max_examples=40, deadline=None)
def test_conv_transpose3d(sides, kernel, stride, padding, more, dilation, channels):
    generator, (inputs, outputs, groups) = np.random.default_rng(0), channels
    options = (groups * inputs, groups * outputs, kernel, stride, padding, tuple(np.mod(more, stride).tolist()))
    ours = nn.ConvTranspose3d(*options, dilation, groups)
    theirs = torch.nn.ConvTranspose3d(*options, groups, dilation=dilation)
    compare(ours, theirs, (generator.standard_normal((2, *sides, groups * inputs)),), generator)


def test_export_reorders_a_linear_layer_after_flattened_volumes():
    generator = np.random.default_rng(0)
    ours = nn.Sequential(nn.Conv3d(1, 3, 2), nn.Flatten(), nn.Linear(18, 2))
    theirs = torch.nn.Sequential(torch.nn.Conv3d(1, 3, 2), torch.nn.Flatten(), torch.nn.Linear(18, 2))
    compare(ours, theirs, (generator.standard_normal((2, 2, 3, 4, 1)),), generator)

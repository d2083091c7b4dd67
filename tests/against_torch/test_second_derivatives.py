"""The second and third derivatives of norms, dropout and convolutions against PyTorch's, in float64."""

import numpy as np
import pytest
from twice_differentiated import LAYERS, Slope

from mpitrain import nn
from mpitrain.nn.layer import Call

pytestmark = pytest.mark.torch

torch = pytest.importorskip("torch")
F = torch.nn.functional

CALL = Call(True, 3, 5, np.array([7, 2, 4]))


def convolution(name, settings, x, weight, bias):
    axes, groups = x.ndim - 2, settings.get("groups", 1)
    options = {key: settings[key] for key in ("stride", "padding", "output_padding", "dilation") if key in settings}
    x, weight = x.movedim(-1, 1), weight[0] if axes == 1 else weight
    if "padding_mode" in settings:
        x = F.pad(x, [options.pop("padding")] * 2 * axes, settings["padding_mode"])
    weight = weight.permute(axes + 1, axes, *range(axes))
    if "Transpose" in name:
        weight = weight.unflatten(0, (groups, -1)).transpose(1, 2).flatten(0, 1)
    function = getattr(F, f"conv_transpose{axes}d" if "Transpose" in name else f"conv{axes}d")
    return function(x, weight.contiguous(), bias, groups=groups, **options).movedim(1, -1)


def in_torch(name, settings, layer, x, values):
    bias = values.get("bias")
    if name == "Dropout":
        return x * torch.tensor(layer.forward(np.ones(x.shape), CALL._replace(samples=CALL.samples[: len(x)]))[0])
    if name == "GroupNorm":
        return F.group_norm(x.movedim(-1, 1).contiguous(), layer.groups, values["gain"], bias, layer.eps).movedim(1, -1)
    if name == "LayerNorm":
        return F.layer_norm(x, (layer.width,), values["gain"], bias, layer.eps)
    if name == "RMSNorm":
        return F.rms_norm(x, (layer.width,), values["gain"] + layer.offset, layer.eps) + (0 if bias is None else bias)
    return convolution(name, settings, x, values["weight"], bias)


# PyTorch's third derivative of layer_norm differs from finite differences, with which tests/nn compares ours.
CASES = [(*layer, order) for layer in LAYERS for order in (1, 2) if (layer[0], order) != ("LayerNorm", 2)]


@pytest.mark.parametrize(("name", "settings", "shape", "order"), CASES)
def test_the_gradients_of_a_slope_are_pytorchs(name, settings, shape, order):
    rng, model = np.random.default_rng(0), Slope(layer := getattr(nn, name)(**settings), order)
    nn.init_weights(model, dtype=np.float64)
    for array in layer.values.values():
        array += rng.normal(0, 0.2, array.shape)
    x, dy = rng.normal(size=(2, *shape))
    y, context = model.forward(x.copy(), CALL._replace(samples=CALL.samples[: len(x)]))
    found = [y, model.backward(context, dy.copy()), *(layer.gradients[key] for key in layer.values)]

    at = torch.tensor(x, requires_grad=True)
    values = {key: torch.tensor(array, requires_grad=True) for key, array in layer.values.items()}
    (slope,) = torch.autograd.grad(in_torch(name, settings, layer, at, values).sin().sum(), at, create_graph=True)
    if order == 2:
        (slope,) = torch.autograd.grad((slope**2).sum(), at, create_graph=True)
    expected = [slope, *torch.autograd.grad(slope, [at, *values.values()], torch.tensor(dy))]
    for ours, theirs in zip(found, expected, strict=True):
        np.testing.assert_allclose(ours, theirs.detach().numpy(), rtol=1e-8, atol=1e-9)

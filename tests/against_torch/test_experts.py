"""A mixture of experts against PyTorch's autograd, which computes every expert for every token."""

import numpy as np
import pytest
from random_weights import bound

from mpitrain.nn import Call, MixtureOfExperts

pytestmark = [pytest.mark.torch, pytest.mark.gate]

torch = pytest.importorskip("torch")


@pytest.mark.parametrize(("experts", "per_token"), [(1, 1), (5, 1), (8, 2), (3, 3)])
def test_results_and_gradients_with_the_balancing_loss(experts, per_token):
    layer, generator = MixtureOfExperts(6, 7, experts, per_token, balance=0.2), np.random.default_rng(experts)
    named, gradients = bound(layer, generator)
    x, dy = generator.standard_normal((2, 3, 11, 6))
    y, context = layer.forward(x, Call(True, sample_weight=1 / 3))
    dx = layer.backward(context, dy)

    tensors = {name: torch.tensor(array, requires_grad=True) for name, array in (named | {"x": x}).items()}
    chances = (tensors["x"] @ tensors["router.weight"]).softmax(-1)
    chosen = torch.zeros_like(chances).scatter(-1, chances.topk(per_token).indices, 1.0)
    gates = chances * chosen / ((chances * chosen).sum(-1, keepdim=True) if per_token > 1 else 1)
    result = 0
    for number in range(experts):
        up, up_bias, down, down_bias = (tensors[parameter.name] for parameter in layer.parameters_of(number))
        hidden = torch.nn.functional.gelu(tensors["x"] @ up + up_bias, approximate="tanh")
        result = result + gates[..., number, None] * (hidden @ down + down_bias)
    balance = (chosen.mean(1) * experts / per_token * chances.mean(1)).sum(-1).mean()
    ((result * torch.tensor(dy)).sum() + 0.2 * balance).backward()
    np.testing.assert_allclose(y, result.detach().numpy(), rtol=0, atol=1e-10)
    for name, found in (gradients | {"x": dx}).items():
        np.testing.assert_allclose(found, tensors[name].grad.numpy(), rtol=0, atol=1e-9, err_msg=name)

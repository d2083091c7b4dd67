"""A mixture of experts computes the formulas of its papers, token by token."""

import numpy as np
import pytest

from mpitrain.nn import Call, Layout, MixtureOfExperts

X = np.random.default_rng(1).standard_normal((3, 7, 4))
MASK = np.arange(7) < np.array([[7], [2], [5]])


def bound(experts, per_token, balance=0.0):
    layer = MixtureOfExperts(4, 6, experts, per_token, balance, activation="tanh")
    layout = Layout.of(layer)
    layout.bind(layer, np.random.default_rng(0).standard_normal(layout.count), np.zeros(layout.count))
    return layer


def softmax(logits):
    return np.exp(logits) / np.exp(logits).sum(axis=-1, keepdims=True)


@pytest.mark.parametrize(("experts", "per_token"), [(1, 1), (5, 1), (5, 2), (3, 3)])
def test_each_real_token_gets_its_best_experts(experts, per_token):
    layer, expected, counts = bound(experts, per_token), np.zeros_like(X), np.zeros(experts, int)
    for place in zip(*np.nonzero(MASK), strict=True):
        chances = softmax(X[place] @ layer.values["router.weight"])
        best = np.argsort(chances)[-per_token:]
        counts[best] += 1
        for number in best:
            up, up_bias, down, down_bias = (layer.values[one.name] for one in layer.parameters_of(number))
            gate = chances[number] / (chances[best].sum() if per_token > 1 else 1)
            expected[place] += gate * (np.tanh(X[place] @ up + up_bias) @ down + down_bias)
    loads = {}
    np.testing.assert_allclose(layer.forward(X, Call(False, mask=MASK, loads=loads))[0], expected, atol=1e-12)
    assert loads[""].tolist() == counts.tolist()


def test_the_gradient_of_the_balancing_loss():
    """DeepSeek-V3, equations 17 to 20, by central differences."""
    layer = bound(5, 2, balance=0.3)
    router = layer.values["router.weight"]

    def loss():
        total = 0.0
        for sequence, real in zip(X, MASK, strict=True):
            chances = softmax(sequence[real] @ router)
            fractions = np.bincount(np.argsort(chances)[:, -2:].ravel(), minlength=5) * 5 / (2 * real.sum())
            total += 0.3 * fractions @ chances.mean(axis=0)
        return total / len(X)

    expected = np.zeros_like(router)
    for place in np.ndindex(router.shape):
        for step in (1e-6, -1e-6):
            router[place] += step
            expected[place] += loss() / (2 * step)
            router[place] -= step
    _, context = layer.forward(X, Call(True, mask=MASK, sample_weight=1 / len(X)))
    layer.backward(context, np.zeros_like(X))
    assert np.abs(expected).max() > 1e-3
    np.testing.assert_allclose(layer.gradients["router.weight"], expected, atol=1e-8)


def test_more_experts_for_a_token_than_there_are():
    with pytest.raises(ValueError, match="3 experts for each token: expected 1 to 2"):
        MixtureOfExperts(4, 6, 2, 3)

"""Neither saturated gates and softmaxes, nor states that decay, make subnormal numbers, which are slow."""

import numpy as np
import pytest
from kernel_paths import every_path, forced

from mpitrain import nn, optim
from mpitrain.ops.attention import attention, attention_backward
from mpitrain.ops.bias_activation import bias_activation
from mpitrain.ops.cross_entropy import cross_entropy
from mpitrain.optim.muon import Matrix

pytestmark = [pytest.mark.kernels, pytest.mark.parametrize("path", [*every_path.args[1], "numpy"])]

LOGITS = np.linspace(0, -110, 1009, dtype=np.float32)
SOFTMAX = np.exp(LOGITS.astype(float)) / np.exp(LOGITS.astype(float)).sum()


def assert_products_are_normal(x):
    assert abs(x[x != 0]).min() ** 2 >= np.finfo(np.float32).smallest_normal


@pytest.mark.parametrize("activation", ["gelu", "gelu_exact", "silu"])
def test_a_closed_gate_passes_nothing_tiny(path, activation):
    found, exact = np.empty((2, len(LOGITS)), np.float32), np.empty((2, len(LOGITS)))
    with forced(path):
        bias_activation(LOGITS, None, activation, *found)
    bias_activation(LOGITS.astype(float), None, activation, *exact)
    np.testing.assert_allclose(found, exact, rtol=2e-4, atol=3e-6 if path == "numpy" else 1e-11)  # 1 + tanh cancels
    assert_products_are_normal(found)


def test_unlikely_classes_get_no_tiny_gradients(path):
    with forced(path):
        gradient = cross_entropy(LOGITS[np.newaxis], np.array([0]), 1.0).gradient
    np.testing.assert_allclose(gradient[0, 1:], SOFTMAX[1:], rtol=1e-6, atol=2e-14)
    assert_products_are_normal(gradient)


def test_ignored_keys_get_no_tiny_gradients(path):
    q, k = np.ones((1, 1, 1, 1), np.float32), LOGITS.reshape(1, -1, 1, 1)
    dq, dk, dv = np.empty_like(q), np.empty_like(k), np.empty_like(k)
    with forced(path):
        y, logsumexp = attention(q, k, k, 1.0)
        attention_backward(q, k, k, y, logsumexp, q, (dq, dk, dv), 1.0)
    np.testing.assert_allclose(y.item(), SOFTMAX @ LOGITS, rtol=2e-6)
    np.testing.assert_allclose(dv.ravel(), SOFTMAX, rtol=4e-6, atol=2e-14)
    assert_products_are_normal(dk)
    assert_products_are_normal(dv)


def subnormals(*arrays):
    return sum(int(((one != 0) & (abs(one) < np.finfo(np.float32).smallest_normal)).sum()) for one in arrays)


@pytest.mark.parametrize("name", ["SGD", "Adam", "AdamW", "LAMB", "LARS", "Lion"])
def test_the_state_of_idle_weights_stays_normal(path, name):
    values, gradients = np.random.default_rng(0).standard_normal((2, 37), np.float32)
    options = {} if name in ("SGD", "LARS") else {"betas": (0.9, 0.93)}
    with forced(path):
        optimiser, average = getattr(optim, name)(values, **options), optim.Average(followed := values.copy(), 0.9)
        optimiser.step(gradients, 1e-3)
        gradients[...] = followed[...] = 0
        for _ in range(1500):
            optimiser.step(gradients, 1e-3)
            average.update()
    assert subnormals(values, average.average, *optimiser.state().values()) == 0


def test_idle_weights_that_decay_and_idle_matrices_come_to_rest(path):
    values, gradients = np.random.default_rng(0).standard_normal((2, 2, 36), np.float32)
    with forced(path):
        adagrad = optim.Adagrad(values[0], weight_decay=0.01)
        muon = optim.Muon(values[1], 0.9, matrices=[Matrix(slice(0, 36), 0, (6, 6))])
        for step in range(1500):
            adagrad.step(0 * gradients[0], 1.0)
            muon.step(gradients[1] * (step == 0), 1e-3)
    assert not values[0].any() and not muon.mean.any()  # a tiny momentum would have subnormal squares


@pytest.mark.parametrize("eps", [0, 1e-30, 1e-20])
def test_adam_steps_by_its_rate_however_small_gradients_and_eps_are(path, eps):
    values = np.ones(19, np.float32)
    with forced(path):
        optimiser = optim.Adam(values, eps=eps)
        for _ in range(100):
            optimiser.step(np.full(19, 3e-18, np.float32), 1e-3)
    np.testing.assert_allclose(values, 0.9, 1e-3)


def passes(kind, shape, hidden, dtype=np.float32, last=False, mask=None):
    """Return the outputs of a recurrent layer, the gradient of its inputs, and those of its weights."""
    layer, random = kind(shape[-1], hidden, last), np.random.default_rng(0)
    layout = nn.Layout.of(layer)
    values, gradients = np.zeros((2, layout.count), np.float32)
    layout.initialise(values, 0)
    layout.bind(layer, values.astype(dtype), gradients := gradients.astype(dtype))
    y, context = layer.forward(random.standard_normal(shape).astype(np.float32).astype(dtype), nn.Call(True, mask=mask))
    return y, layer.backward(context, random.standard_normal(y.shape).astype(dtype)), gradients


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_gradients_through_a_long_time_stay_normal(path, kind):
    with forced(path):
        _, dx, _ = passes(kind, (2, 400, 3), 16, last=True)
    assert subnormals(dx) == 0 and not dx[:, 0].any() and dx[:, -50].all()


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
@pytest.mark.parametrize(
    ("shape", "hidden"), [((1, 1, 1), 1), ((1, 7, 3), 131), ((101, 5, 2), 37), ((3, 11, 5), 16), ((2, 9, 2), 134)]
)
@pytest.mark.parametrize("has_holes", [False, True])
def test_recurrent_layers_compute_what_they_do_in_float64(path, kind, shape, hidden, has_holes):
    mask = np.random.default_rng(1).random(shape[:2]) < 0.7 if has_holes else None
    with forced(path):
        found = passes(kind, shape, hidden, mask=mask)
    for one, expected in zip(found, passes(kind, shape, hidden, np.float64, mask=mask), strict=True):
        np.testing.assert_allclose(one, expected, rtol=0, atol=2e-6 * max(1, abs(expected).max()))

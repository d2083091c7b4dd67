"""Saturated gates and softmaxes stay right, and make no subnormal gradients, with which products are slow."""

import numpy as np
import pytest
from kernel_paths import every_path, forced

from mpitrain.ops.attention import attention, attention_backward
from mpitrain.ops.bias_activation import bias_activation
from mpitrain.ops.cross_entropy import cross_entropy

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

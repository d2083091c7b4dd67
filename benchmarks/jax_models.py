"""Some models of module_networks.py in JAX, for modules.py. `jax.jit` compiles a whole step, with its update."""

from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

jax.config.update("jax_cpu_enable_async_dispatch", False)

Weights = dict[str, Any]


def dense(weights: Weights, name: str, x: jax.Array) -> jax.Array:
    return x @ weights[f"{name}.weight"] + weights[f"{name}.bias"]


def perceptron_loss(weights: Weights, x: jax.Array, labels: jax.Array, step: jax.Array) -> jax.Array:
    x = dense(weights, "fc1", x)
    for number in range(2, len(weights) // 2 + 1):
        x = dense(weights, f"fc{number}", jax.nn.relu(x))
    return -jnp.take_along_axis(jax.nn.log_softmax(x), labels[:, None], 1).mean()


def vae_loss(weights: Weights, x: jax.Array, pixels: jax.Array, step: jax.Array) -> jax.Array:
    h = jax.nn.relu(dense(weights, "encode", x))
    mean, log_variance = dense(weights, "mean", h), dense(weights, "log_variance", h)
    divergence = (mean**2 + jnp.exp(log_variance) - 1 - log_variance).sum(axis=1) / 2
    z = mean + jnp.exp(log_variance / 2) * jax.random.normal(jax.random.key(step), mean.shape)
    logits = dense(weights, "logits", jax.nn.relu(dense(weights, "decode", z)))
    return ((jax.nn.softplus(logits) - pixels * logits).sum(axis=1) + divergence).mean()


def heat_loss(weights: Weights, points: jax.Array, targets: jax.Array, step: jax.Array) -> jax.Array:
    def total(x: jax.Array) -> jax.Array:
        for number in range(len(weights) // 2 - 1):
            x = jnp.tanh(dense(weights, f"layers.{number}", x))
        return dense(weights, "head", x).sum()

    def along_x(at: jax.Array) -> tuple[jax.Array, jax.Array]:
        first = jax.grad(total)(at)
        return first[:, 1].sum(), first

    second, first = jax.grad(along_x, has_aux=True)(points)
    return jnp.square(first[:, :1] - second[:, 1:] - targets).mean()


def momentum(gradient: jax.Array, step: jax.Array, velocity: jax.Array) -> tuple[jax.Array, ...]:
    """Return the direction of SGD, and its new state."""
    velocity = 0.9 * velocity + gradient
    return velocity, velocity


def adam(gradient: jax.Array, step: jax.Array, mean: jax.Array, square: jax.Array) -> tuple[jax.Array, ...]:
    """Return the direction of Adam, and its new state."""
    mean = 0.9 * mean + 0.1 * gradient
    square = 0.999 * square + 0.001 * gradient**2
    return mean / (1 - 0.9**step) / (jnp.sqrt(square / (1 - 0.999**step)) + 1e-8), mean, square


TWINS: dict[str, tuple[Any, Any, int]] = {
    "perceptron": (perceptron_loss, momentum, 1),
    "VAE": (vae_loss, adam, 2),
    "HeatResidual": (heat_loss, adam, 2),
}
"""The loss of each model, its optimiser, and the number of that optimiser's vectors."""


def jitted_step(model: str, initial: dict[str, np.ndarray], lr: float, batches: Iterator[Any]) -> Callable[[], float]:
    """Return a function that trains on the next of the `batches`, and returns its loss."""
    loss_of, optimiser, vectors = TWINS[model]

    def update(state: Any, inputs: jax.Array, targets: jax.Array) -> tuple[Any, jax.Array]:
        weights, kept, step = state
        loss, gradients = jax.value_and_grad(loss_of)(weights, inputs, targets, step)
        for name, gradient in gradients.items():
            direction, *kept[name] = optimiser(gradient, step, *kept[name])
            weights[name] -= lr * direction
        return (weights, kept, step + 1), loss

    zeros = {name: [jnp.zeros_like(array) for _ in range(vectors)] for name, array in initial.items()}
    state = jax.tree.map(jnp.array, initial), zeros, jnp.int32(1)
    compiled = jax.jit(update, donate_argnums=0)

    def step() -> float:
        nonlocal state
        state, loss = compiled(state, *next(batches))
        return float(loss)

    return step

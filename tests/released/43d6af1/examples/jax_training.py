"""A network in JAX, trained data parallel: every rank has its share of each batch, and all take the mean gradient.

mpirun -n 4 python examples/jax_training.py
"""

import jax
import jax.numpy as jnp
import numpy as np

import mpitrain
import mpitrain.jax
from mpitrain.data import load

BATCH, EPOCHS = 128, 5


def scores(parameters, images):
    hidden = jax.nn.relu(images @ parameters["first"] + parameters["bias"])
    return hidden @ parameters["second"]


def loss(parameters, images, labels):
    chances = jax.nn.log_softmax(scores(parameters, images))
    return -jnp.take_along_axis(chances, labels[:, None], axis=1).mean()


with mpitrain.init() as world:

    @jax.jit
    def step(parameters, images, labels):
        gradients = jax.grad(loss)(parameters, images, labels)
        gradients = mpitrain.jax.pmean(gradients, world)
        return jax.tree.map(lambda value, gradient: value - 0.1 * gradient, parameters, gradients)

    data, random = load("fashion"), np.random.default_rng(0)  # the same numbers on all ranks
    parameters = {
        "first": jnp.asarray(random.normal(0, 0.05, (784, 128)), jnp.float32),
        "bias": jnp.zeros(128),
        "second": jnp.asarray(random.normal(0, 0.1, (128, 10)), jnp.float32),
    }
    test_images, test_labels = data.test_batch(slice(None))
    for epoch in range(EPOCHS):
        order = random.permutation(data.count)
        for start in range(0, data.count - BATCH + 1, BATCH):
            images, labels = data.batch(order[start : start + BATCH][world.rank :: world.size])
            parameters = step(parameters, images.reshape(len(images), -1), labels)
        right = scores(parameters, test_images.reshape(len(test_images), -1)).argmax(1) == test_labels
        if world.rank == 0:
            print(f"epoch {epoch + 1}: {100 * right.mean():.1f} %")
    jax.block_until_ready(parameters)  # before the world closes

"""The time of a jitted step of JAX whose gradients are averaged by `mpitrain.jax.pmean`, and by mpi4jax.

    mpirun -n 2 python benchmarks/jax_step.py

The ways take turns. A row has the median time of a step, and the median ratio of mpi4jax's time to ours: above 1 we
are faster. `alone` exchanges nothing. mpi4jax is timed with a call for each array and with one for all, and the faster
counts. Without mpi4jax, the ratio is omitted.
"""

import argparse
import os
from collections.abc import Callable
from importlib.util import find_spec
from itertools import pairwise
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

import mpitrain
import mpitrain.jax
from mpitrain.world import World

MODELS = {  # the widths of a perceptron, and its batch
    "small": ((784, 128, 10), 32),
    "wide": ((784, 1024, 1024, 10), 64),
    "deep": ((64,) * 25, 32),
    "medium": ((256,) * 9, 32),
}


def means_of(world: World) -> dict[str, Callable[[Any], Any]]:
    """Return each way to average a tree of gradients."""
    means = {"alone": lambda tree: tree, "mpitrain": lambda tree: mpitrain.jax.pmean(tree, world)}
    if find_spec("mpi4jax") is None:
        return means
    import mpi4jax
    from mpi4py import MPI

    def mean(array: jax.Array) -> jax.Array:
        return mpi4jax.allreduce(array, op=MPI.SUM) / world.size

    def joined(tree: Any) -> Any:
        flat, unravel = ravel_pytree(tree)
        return unravel(mean(flat))

    return means | {"mpi4jax": lambda tree: jax.tree.map(mean, tree), "mpi4jax, joined": joined}


def step_with(mean: Callable[[Any], Any]) -> Callable[[Any, jax.Array], Any]:
    """Return a compiled step of SGD whose gradients go through `mean`."""

    def loss(layers: Any, x: jax.Array) -> jax.Array:
        for weight, bias in layers:
            x = jnp.tanh(x @ weight + bias)
        return (x**2).mean()

    def step(layers: Any, x: jax.Array) -> Any:
        return jax.tree.map(lambda value, gradient: value - 0.01 * gradient, layers, mean(jax.grad(loss)(layers, x)))

    return jax.jit(step, donate_argnums=0)


def compare(world: World, model: str, rounds: int, steps: int) -> None:
    """Print the time of a step of the `model` with each way."""
    (widths, batch), random = MODELS[model], np.random.default_rng(0)
    first = [
        (random.standard_normal((a, b), np.float32) / a**0.5, np.zeros(b, np.float32)) for a, b in pairwise(widths)
    ]
    x = jnp.asarray(np.random.default_rng(world.rank).standard_normal((batch, widths[0]), np.float32))
    ways = {name: step_with(mean) for name, mean in means_of(world).items()}
    times = np.zeros((1 + rounds, len(ways)))
    for row in times:
        for column, step in enumerate(ways.values()):
            layers = jax.block_until_ready(step(jax.tree.map(jnp.array, first), x))
            world.barrier()
            began = world.now()
            for _ in range(steps):
                layers = jax.block_until_ready(step(layers, x))
            row[column] = (world.now() - began) / steps
    times = world.allreduce(times, "max")[1:]
    medians = np.median(times, axis=0)
    line = "  ".join(f"{name} {seconds * 1e3:.3f} ms" for name, seconds in zip(ways, medians, strict=True))
    if len(ways) > 2:
        line += f"  ratio {np.median(times[:, 2 + medians[2:].argmin()] / times[:, 1]):.2f}"
    if world.rank == 0:
        print(f"{model:8}{line}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--steps", type=int, default=15)
    given = parser.parse_args()
    with mpitrain.init() as world:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[world.rank % len(cores)]})  # before XLA counts its threads
        for model in given.models:
            compare(world, model, given.rounds, given.steps)


if __name__ == "__main__":
    main()

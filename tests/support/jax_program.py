"""What JAX learns from the same global batches, as JSON: mpirun -n 4 python jax_program.py"""

import json
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

import mpitrain
import mpitrain.jax

world = mpitrain.init()


def exchanges():
    own = {"a": jnp.full((2, 3), float(world.rank)), "b": (jnp.int32(world.rank), jnp.zeros((0,)))}
    everyone = range(world.size)
    summed = jax.jit(lambda tree: mpitrain.jax.psum(tree, world))(own)
    assert (summed["a"] == sum(everyone)).all() and summed["b"][0] == sum(everyone) and summed["b"][0].dtype == "int32"
    assert summed["b"][1].shape == (0,)
    gathered = jax.jit(lambda tree: mpitrain.jax.all_gather(tree, world))(own)
    assert gathered["a"].shape == (world.size, 2, 3) and gathered["b"][0].tolist() == list(everyone)
    assert (mpitrain.jax.pmean(own["a"], world) == sum(everyone) / world.size).all()  # outside jit, too
    try:
        jax.grad(lambda x: mpitrain.jax.psum(x, world))(1.0)
    except mpitrain.UsageError as error:
        assert "has no derivative" in str(error)
    else:
        raise AssertionError("expected an error")


def types():
    """Each function gives the type and the numbers that its namesake gives along a mapped axis."""
    kinds = "bool int8 uint8 int32 uint32 float16 bfloat16 float8_e4m3fn float32 complex64"
    every = {kind: jnp.asarray(np.arange(3 * world.size).reshape(-1, 3) % 2, kind) for kind in kinds.split()}
    for name in mpitrain.jax.__all__:
        expected = jax.vmap(partial(getattr(jax.lax, name), axis_name="ranks"), axis_name="ranks")(every)
        own = {kind: array[world.rank] for kind, array in every.items()}
        found = jax.block_until_ready(jax.jit(partial(getattr(mpitrain.jax, name), world=world))(own))
        for kind, array in found.items():
            assert array.dtype == expected[kind].dtype, (name, kind)
            np.testing.assert_allclose(array.astype("complex64"), expected[kind][0].astype("complex64"), rtol=1e-2)


def compilations():
    """Outside `jit`, a call is compiled once for its shapes."""
    events = []
    jax.monitoring.register_event_duration_secs_listener(lambda name, *_, **__: events.append(name))
    for number in range(3):
        events.clear()
        for name in mpitrain.jax.__all__:
            found = getattr(mpitrain.jax, name)({"loss": float(number), "counts": np.arange(3)}, world)
            world.barrier()
            assert (found["loss"] == number * (world.size if name == "psum" else 1)).all()
    assert not events, events


def order():
    """JAX computes in the background while its input is not ready, yet a call of the world comes after its sums."""
    slow = jax.jit(lambda x: (x @ x @ x).mean(keepdims=True))
    summed = jax.jit(lambda x: mpitrain.jax.psum(x, world))
    for number in range(6):
        side = 500 if number % world.size == world.rank else 1
        first = summed(slow(jnp.zeros((side, side))) + 1)
        second = world.allreduce(np.full(1, 10, np.float32))
        assert (first.item(), second.item()) == (world.size, 10 * world.size)


def learnt():
    random = np.random.default_rng(0)
    inputs, targets = random.normal(size=(10, 32, 8)), random.normal(size=(10, 32, 2))
    parameters = {"weight": jnp.asarray(random.normal(size=(8, 2))), "bias": jnp.zeros(2)}

    def loss(parameters, x, y):
        return ((x @ parameters["weight"] + parameters["bias"] - y) ** 2).mean()

    @jax.jit
    def step(parameters, x, y):
        value, gradients = mpitrain.jax.pmean(jax.value_and_grad(loss)(parameters, x, y), world)
        return jax.tree.map(lambda old, gradient: old - 0.1 * gradient, parameters, gradients), value

    losses = []
    for x, y in zip(inputs, targets, strict=True):
        parameters, value = step(parameters, x[world.rank :: world.size], y[world.rank :: world.size])
        losses.append(float(value))
    return losses + [float(jnp.abs(one).sum()) for one in jax.tree.leaves(parameters)]


exchanges()
types()
compilations()
order()
found = learnt()
if world.rank == 0:
    print(json.dumps(found))

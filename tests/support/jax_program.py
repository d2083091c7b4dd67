"""What JAX learns from the same global batches, as JSON: mpirun -n 4 python jax_program.py"""

import json
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import io_callback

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
    assert mpitrain.jax.psum({"none": []}, world) == {"none": []}


def types():
    """Each function gives the type and the numbers that its namesake gives along a mapped axis."""
    kinds = "bool int4 int8 uint8 int32 uint32 float16 bfloat16 float8_e4m3fn float32 complex64"
    every = {kind: jnp.asarray(np.arange(3 * world.size).reshape(-1, 3) % 2, kind) for kind in kinds.split()}
    every |= {f"large {kind}": jnp.tile(every[kind], (1, 50_000)) for kind in ("bfloat16", "float32")}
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


def order_in_a_program():
    """Equally large sums do not depend on each other, and each rank has another one ready first."""

    def late(number, x):
        """Return 100 * number + x, after a long computation on one rank."""
        for _ in range(8 if number % world.size == world.rank else 0):
            x = jnp.abs(x) @ jnp.eye(len(x))
        return 100.0 * number + x

    def summed(number, x):
        return mpitrain.jax.psum(late(number, x), world)

    def by_callback(number, x):
        return io_callback(lambda found: world.allreduce(np.array(found)), x, late(number, x), ordered=True)

    def several(x):
        return [
            summed(0, x),
            summed(1, x),
            jax.lax.scan(lambda carry, _: (carry, summed(2, carry)), x, length=2)[1][1],
            jax.lax.cond(x[0, 0] > 0, partial(summed, 3), jnp.zeros_like, x),
            by_callback(4, x),
            jax.lax.fori_loop(0, x[0, 0].astype(int), lambda _, carry: summed(5, carry), x),
            summed(6, x),
        ]

    together, apart = jax.jit(several), [jax.jit(partial(summed, number)) for number in range(7, 10)]
    x, slow = jnp.ones((128, 128)), [jax.jit(lambda x, number=number: late(number, x) * 0 + 1) for number in range(3)]
    for _ in range(10):
        found = together(x) + [function(given(x)) for function, given in zip(apart, slow, strict=True)]
        assert [np.unique(one).tolist() for one in found] == [[world.size * (100 * at + 1)] for at in range(10)]
    assert (x == 1).all()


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
order_in_a_program()
found = learnt()
if world.rank == 0:
    print(json.dumps(found))

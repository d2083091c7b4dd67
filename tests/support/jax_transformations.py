"""Compare mpitrain.jax with jax.lax along an axis of devices: mpirun -n 3 python jax_transformations.py"""

from functools import partial
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import mpitrain
import mpitrain.jax
from mpitrain import virtual

world = mpitrain.init()
jax.config.update("jax_num_cpu_devices", max(2, world.size))
OURS = SimpleNamespace(**{name: partial(getattr(mpitrain.jax, name), world=world) for name in mpitrain.jax.__all__})
JAXS = SimpleNamespace(**{name: partial(getattr(jax.lax, name), axis_name="ranks") for name in mpitrain.jax.__all__})
BY_RANK = PartitionSpec("ranks")


def loss(lax, x):
    """Return a number that differs between ranks. The trees have constants, integers and results that nobody uses."""
    mean, count, two, _ = lax.pmean((jnp.sin(x), 1, 2.0, x**3))
    total, ranks = lax.psum((x * mean, 1))
    everyone = lax.all_gather(x * count)
    return (jnp.cos(total / ranks) * x).sum() * two + (everyone[0] * everyone[-1] * x).sum()


def in_loops(f, x):
    def turn(carry, _):
        return jax.lax.cond(jnp.isfinite(carry).all(), lambda x: jnp.tanh(x * f(x) / 9), jnp.sin, carry), None

    return jax.lax.scan(turn, x, length=2)[0].sum()


def with_custom_rule(lax, x):
    """The pair of tensor parallelism: nothing in the forward pass, and a sum in the backward pass."""
    entered = jax.custom_vjp(lambda x: x)
    entered.defvjp(lambda x: (x, None), lambda _, gradient: (lax.psum(gradient),))
    summed = jax.custom_vjp(lambda x: lax.psum(x))
    summed.defvjp(lambda x: (lax.psum(x), None), lambda _, gradient: (gradient,))
    return jax.jit(lambda x: summed(jnp.sin(entered(x))).sum())(x)


def derivatives(lax, x):
    f = partial(loss, lax)
    return {
        "grad": jax.value_and_grad(f)(x),
        "jvp": jax.jvp(f, (x,), (x**2,)),
        "hessian": jax.hessian(f)(x),
        "grad of grad": jax.grad(lambda x: (jax.grad(f)(x) ** 2).sum())(x),
        "scan and cond": jax.grad(partial(in_loops, f))(x),
        "checkpoint": jax.grad(jax.checkpoint(f))(x),
        "custom_vjp": jax.grad(partial(with_custom_rule, lax))(x),
        "vmap of grad": jax.vmap(jax.grad(f), in_axes=1)(x),
        "vmap of a part": jax.vmap(lambda a, b: (lax.psum([a, b]), lax.all_gather([a, b])), in_axes=(1, None))(x, x),
    }


def assert_close(found, expected):
    for name in expected:
        for one, other in zip(jax.tree.leaves(found[name]), jax.tree.leaves(expected[name]), strict=True):
            np.testing.assert_allclose(one, other[world.rank], atol=1e-4 * np.abs(other).max(), err_msg=name)


def transformations():
    every = np.random.default_rng(0).standard_normal((world.size, 2, 3), np.float32)
    expected = jax.tree.map(np.asarray, jax.pmap(partial(derivatives, JAXS), "ranks")(every))
    assert_close(jax.jit(partial(derivatives, OURS))(every[world.rank]), expected)

    mesh = Mesh(jax.devices()[: world.size], "ranks")
    gradient = jax.grad(lambda x: loss(JAXS, x[0]))
    expected = np.asarray(
        jax.jit(jax.shard_map(gradient, mesh=mesh, in_specs=BY_RANK, out_specs=BY_RANK, check_vma=False))(every)
    )
    assert_close({"without jit": jax.grad(partial(loss, OURS))(every[world.rank])}, {"without jit": expected})


def a_loss_on_one_rank():
    """The other ranks do not use the sum, yet their arrays are part of it."""

    def on_first_rank(x):
        total = OURS.psum(x)
        return 3 * total if world.rank == 0 else 0 * x

    assert jax.grad(on_first_rank)(1.0) == jax.jit(jax.grad(on_first_rank))(1.0) == 3


def several_devices():
    """Such a program copies its arrays to the host, as one on an accelerator does."""
    mesh = Mesh(jax.devices()[:2], "ranks")
    tree = [np.arange(count, dtype=kind) for count, kind in ((4, "float32"), (6, "int32"), (100_000, "float32"))]
    sharded = jax.device_put(tree, NamedSharding(mesh, BY_RANK))
    sums, gathered = OURS.psum(sharded if world.rank == 0 else tree), OURS.all_gather(sharded)
    for array, total, everyone in zip(tree, sums, gathered, strict=True):
        np.testing.assert_array_equal(total, world.size * array)
        np.testing.assert_array_equal(everyone, [array] * world.size)
    with pytest.raises(mpitrain.UsageError, match=r"psum: found within shard_map or pmap.*call it on their results"):
        jax.jit(jax.shard_map(OURS.psum, mesh=mesh, in_specs=BY_RANK, out_specs=BY_RANK))(sharded[0])
    doubled = jax.shard_map(lambda x: 2 * x, mesh=mesh, in_specs=BY_RANK, out_specs=BY_RANK)
    np.testing.assert_array_equal(jax.jit(lambda x: OURS.pmean(doubled(x)))(sharded[0]), 2 * tree[0])


def virtual_ranks():
    def program(world):
        summed = partial(mpitrain.jax.psum, world=world)
        for transformed, x in ((jax.grad(summed), 1.0), (jax.vmap(summed), np.ones(2))):
            with pytest.raises(mpitrain.UsageError, match="psum: found within jit, grad or vmap on virtual ranks"):
                transformed(x)
        return float(summed(jax.grad(jnp.square)(float(world.rank))))

    assert virtual.run(program, 3).results == [6, 6, 6]


def a_mismatch():
    """Joined, the arrays of both ranks are equally long."""
    with pytest.raises(jax.errors.JaxRuntimeError, match=r"psum: rank \d has the shapes .*, expected the same"):
        jax.block_until_ready(OURS.psum([jnp.ones(2 + world.rank), jnp.ones(3 - world.rank)]))


transformations()
a_loss_on_one_rank()
several_devices()
if world.size == 1:
    virtual_ranks()
if world.size == 2:
    a_mismatch()

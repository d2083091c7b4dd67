"""Sums, means and gathers over ranks inside `jax.jit`.

    world = mpitrain.init()

    @jax.jit
    def step(parameters, inputs, targets):
        gradients = mpitrain.jax.pmean(jax.grad(loss)(parameters, inputs, targets), world)
        return jax.tree.map(lambda value, gradient: value - 0.1 * gradient, parameters, gradients)

The names are those of `jax.lax`, with a World in the place of an axis's name. Each takes a tree of arrays. All ranks
make the same calls in the same order; JAX keeps that order within a program. It computes while Python goes on, so
the world's own methods first wait for these calls. Before a plan's `run` or `start`, call `jax.effects_barrier()`.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from inspect import isfunction
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.experimental import io_callback

from mpitrain.engines.watch.sites import LIBRARIES
from mpitrain.engines.watch.whereabouts import NO_WAIT
from mpitrain.errors import UsageError
from mpitrain.world import World

__all__ = ["all_gather", "pmean", "psum"]


def psum(tree: Any, world: World) -> Any:
    """Sum arrays over all ranks.

    Args:
        tree: an array, or a tree of arrays, with the same shapes on all ranks.
        world: the ranks, as `mpitrain.init` returns them.

    Returns:
        A tree like `tree`, with the sums in the same types. Booleans are counted, in int32.
    """
    numbers = jax.tree.map(lambda array: array.astype(np.int32) if array.dtype == bool else array, _arrays(tree))
    return _exchanged("psum", world, numbers)


def pmean(tree: Any, world: World) -> Any:
    """Average arrays over all ranks.

    Args:
        tree: an array, or a tree of arrays, with the same shapes on all ranks.
        world: the ranks, as `mpitrain.init` returns them.

    Returns:
        A tree like `tree`, with the means. Those of integers and booleans are floats, as after a division in JAX.
    """
    floats = jax.tree.map(lambda array: array / 1 if array.dtype.kind in "biu" else array, _arrays(tree))
    return _exchanged("pmean", world, floats)


def all_gather(tree: Any, world: World) -> Any:
    """Give every rank the arrays of all ranks.

    Args:
        tree: an array, or a tree of arrays, with the same shapes on all ranks.
        world: the ranks, as `mpitrain.init` returns them.

    Returns:
        A tree like `tree`. Each array has a new first axis, which counts the ranks.
    """
    return _exchanged("all_gather", world, tree)


LIBRARIES.append(str(Path(jax.__file__).parent))


def _arrays(tree: Any) -> Any:
    """Return the tree with an array of JAX in place of each number and each array of NumPy."""
    return jax.tree.map(jax.numpy.asarray, tree)


def _exchanged(name: str, world: World, tree: Any) -> Any:
    """Return the tree after the collective of this name."""
    if not isinstance(world, World):
        raise UsageError(f"mpitrain.jax.{name}: {world!r}: expected a World, which mpitrain.init() gives")
    arrays, form = jax.tree.flatten(_arrays(tree))
    _wait_for_jax_first(world)
    return jax.tree.unflatten(form, _exchange(name, world, arrays))


@cache
def _wait_for_jax_first(world: World) -> None:
    """Let no method of a world overtake the collectives that JAX has yet to make for the calling thread."""

    def after_jax(method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        jax.effects_barrier()
        return method(*arguments, **keywords)

    for name, method in vars(World).items():
        if isfunction(method) and not name.startswith("_") and name not in NO_WAIT:
            setattr(world, name, partial(after_jax, getattr(world, name)))


@partial(jax.jit, static_argnums=(0, 1))  # else a call outside `jit` would compile its new callback each time
def _exchange(name: str, world: World, arrays: list[jax.Array]) -> Any:
    """Return the arrays after the collective of this name."""
    ranks = (world.size,) if name == "all_gather" else ()
    exchange = partial(_gathered, world) if ranks else partial(_combined, world, name.removeprefix("p"))

    @jax.custom_jvp
    def call(*given: jax.Array) -> Any:
        results = [jax.ShapeDtypeStruct((*ranks, *one.shape), one.dtype) for one in given]
        return io_callback(lambda *found: exchange([np.asarray(one) for one in found]), results, *given, ordered=True)

    @call.defjvp
    def differentiate(*_: Any) -> Any:
        raise UsageError(f"mpitrain.jax.{name} has no derivative: take each rank's gradients first, then their mean")

    return call(*arrays)


def _combined(world: World, op: str, arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
    """One allreduce for all arrays of a type."""
    results: list[np.ndarray] = [np.empty(0)] * len(arrays)
    for dtype in dict.fromkeys(array.dtype for array in arrays):
        places = [place for place, array in enumerate(arrays) if array.dtype == dtype]
        flat = np.concatenate([arrays[place].ravel() for place in places])
        if dtype.name.startswith(("float8", "float4")):  # the world cannot add these
            flat = world.allreduce(flat.astype(np.float32), op).astype(dtype)
        else:
            world.allreduce(flat, op)
        cuts = np.cumsum([arrays[place].size for place in places])[:-1]
        for place, part in zip(places, np.split(flat, cuts), strict=True):
            results[place] = part.reshape(arrays[place].shape)
    return results


def _gathered(world: World, arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
    results = []
    for array in arrays:
        everyone = np.empty((world.size, *array.shape), array.dtype)
        everyone[world.rank] = array
        results.append(world.allgather(everyone))
    return results

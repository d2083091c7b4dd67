"""Sums, means and gathers over ranks inside `jax.jit`.

    world = mpitrain.init()

    @jax.jit
    def step(parameters, inputs, targets):
        gradients = mpitrain.jax.pmean(jax.grad(loss)(parameters, inputs, targets), world)
        return jax.tree.map(lambda value, gradient: value - 0.1 * gradient, parameters, gradients)

The names are those of `jax.lax`, with a World in the place of an axis's name. Each takes a tree of arrays. All ranks
make the same calls in the same order; JAX keeps that order within a program. It computes while Python goes on, so
the world's own methods first wait for these calls. Before a plan's `run` or `start`, call `jax.effects_barrier()`.

All three are one primitive of JAX, with rules for derivatives and `vmap`. A program on one CPU device lends its buffers
to the world, which works on them in place. Other programs copy the arrays to the host and back.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from inspect import isfunction
from itertools import accumulate
from pathlib import Path
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from mpitrain.engines.watch.sites import LIBRARIES
from mpitrain.engines.watch.whereabouts import NO_WAIT
from mpitrain.errors import UsageError
from mpitrain.world import World

if jax.__version_info__ < (0, 7):  # these cannot work; the extra asks for the oldest that our tests use
    raise UsageError(f"mpitrain.jax: JAX {jax.__version__}, expected 0.10.2 or later; pip install --upgrade jax")

from jax._src import callback, core, dispatch, effects  # JAX has no public way to order the calls of a primitive
from jax.experimental import io_callback
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

__all__ = ["all_gather", "pmean", "psum"]

Shapes = tuple[tuple[int, ...], ...]

SMALL = 1 << 15
"""Bytes for each rank. Smaller arrays of one type are joined, since a copy costs less than a call of their own."""


def psum(tree: Any, world: World) -> Any:
    """Sum arrays over all ranks.

    Args:
        tree: an array, or a tree of arrays, with the same shapes on all ranks.
        world: the ranks, as `mpitrain.init` returns them.

    Returns:
        A tree like `tree`, with the sums in the same types. Booleans are counted, in int32.
    """
    numbers = jax.tree.map(lambda array: array.astype(np.int32) if array.dtype == bool else array, _arrays(tree))
    return _exchange_tree("psum", world, numbers)


def pmean(tree: Any, world: World) -> Any:
    """Average arrays over all ranks.

    Args:
        tree: an array, or a tree of arrays, with the same shapes on all ranks.
        world: the ranks, as `mpitrain.init` returns them.

    Returns:
        A tree like `tree`, with the means. Those of integers and booleans are floats, as after a division in JAX.
    """
    floats = jax.tree.map(lambda array: array if _is_inexact(array) else array / 1, _arrays(tree))
    return _exchange_tree("pmean", world, floats)


def all_gather(tree: Any, world: World) -> Any:
    """Give every rank the arrays of all ranks.

    Args:
        tree: an array, or a tree of arrays, with the same shapes on all ranks.
        world: the ranks, as `mpitrain.init` returns them.

    Returns:
        A tree like `tree`. Each array has a new first axis, which counts the ranks.
    """
    return _exchange_tree("all_gather", world, tree)


LIBRARIES.append(str(Path(jax.__file__).parent))


def _arrays(tree: Any) -> Any:
    """Return the tree with an array of JAX in place of each number and each array of NumPy."""
    return jax.tree.map(jnp.asarray, tree)


def _is_inexact(array: Any) -> bool:
    return bool(jnp.issubdtype(array.dtype, jnp.inexact))


def _exchange_tree(name: str, world: World, tree: Any) -> Any:
    """Return the tree after the collective of this name."""
    if not isinstance(world, World):
        raise UsageError(f"mpitrain.jax.{name}: {world!r}: expected a World, which mpitrain.init() gives")
    arrays, form = jax.tree.flatten(_arrays(tree))
    _wait_for_jax_first(world)
    if world.engine != "virtual" or world.size == 1:
        return jax.tree.unflatten(form, _bind(arrays, name=name, world=world))
    # JAX may run a compiled program on threads of its own, where a virtual rank cannot wait.
    if any(isinstance(array, core.Tracer) for array in arrays):
        raise UsageError(
            f"mpitrain.jax.{name}: found within jit, grad or vmap on virtual ranks: call it on their results, or start "
            "ranks by mpirun"
        )
    return jax.tree.unflatten(form, _arrays(_on_host(name, world, *arrays)))


@cache
def _wait_for_jax_first(world: World) -> dict[str, Callable[..., Any]]:
    """Let no method of a world overtake the collectives that JAX has yet to make for the calling thread.

    Return the methods as they were, by name, for those collectives themselves.
    """

    def after_jax(method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        jax.effects_barrier()
        return method(*arguments, **keywords)

    names = [name for name, method in vars(World).items() if isfunction(method) and not name.startswith("_")]
    methods = {name: getattr(world, name) for name in names if name not in NO_WAIT}
    for name, method in methods.items():
        setattr(world, name, partial(after_jax, method))
    return methods


@partial(jax.jit, static_argnames=("name", "world"))  # else a call outside `jit` would be compiled each time
def _bind(arrays: Sequence[jax.Array], *, name: str, world: World) -> Any:
    """Return the arrays after the collective of this name."""
    return EXCHANGE.bind(*arrays, name=name, world=world)


# The primitive, and its rules for JAX's transformations.


class InOrder(callback.OrderedIOEffect):
    """The effect that keeps calls in the program's order. It equals that of `io_callback(ordered=True)`, so that a
    program's callbacks may use the world, too. Unlike that one, it is allowed wherever derivatives are taken."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, callback.OrderedIOEffect)

    def __hash__(self) -> int:
        return hash(callback._OrderedIOEffect)


IN_ORDER = InOrder()
effects.custom_derivatives_allowed_effects.add_type(InOrder)
effects.remat_allowed_effects.add_type(InOrder)
effects.partial_eval_kept_effects.add_type(InOrder)  # other ranks may need a derivative that this one does not


def _results(*arrays: Any, name: str, world: World) -> list[Any]:
    """Return the shapes and types of a collective's results."""
    ranks = (world.size,) if name == "all_gather" else ()
    return [core.ShapedArray((*ranks, *array.shape), array.dtype) for array in arrays]


def _jvp(arrays: Sequence[Any], tangents: Sequence[Any], **call: Any) -> tuple[Any, list[Any]]:
    """Exchange the tangents as the arrays. Zeros are sent, too: on other ranks they may be numbers."""
    results = EXCHANGE.bind(*arrays, **call)
    sent = [
        ad.instantiate_zeros(tangent) for tangent, array in zip(tangents, arrays, strict=True) if _is_inexact(array)
    ]
    found = iter(EXCHANGE.bind(*sent, **call))
    return results, [next(found) if _is_inexact(one) else ad.Zero(jax.typeof(one).to_tangent_aval()) for one in results]


def _transpose(cotangents: Sequence[Any], *arrays: Any, name: str, world: World) -> list[Any]:
    """Sum the cotangents of all ranks, since each of them has used this rank's arrays."""
    gathers = name == "all_gather"
    sums = EXCHANGE.bind(*map(ad.instantiate_zeros, cotangents), name="psum" if gathers else name, world=world)
    own = [one[world.rank] for one in sums] if gathers else sums
    return [one if ad.is_undefined_primal(array) else None for one, array in zip(own, arrays, strict=True)]


def _batch(arrays: Sequence[Any], axes: Sequence[int | None], *, name: str, world: World) -> tuple[Any, list[Any]]:
    """Exchange all elements of a `vmap` in one call."""
    moved = [array if axis is None else jnp.moveaxis(array, axis, 0) for array, axis in zip(arrays, axes, strict=True)]
    mapped = 1 if name == "all_gather" else 0
    return EXCHANGE.bind(*moved, name=name, world=world), [None if axis is None else mapped for axis in axes]


def _lower(context: Any, *operands: Any, name: str, world: World) -> Any:
    """Compile the exchange: on lent buffers if the program has one CPU device, else on copies."""

    def on_lent_buffers(*arrays: jax.Array) -> Any:
        return _through_buffers(jnp, partial(LEND.bind, name=name, world=world), name, world, arrays)

    def on_copies(*arrays: jax.Array) -> Any:
        return io_callback(
            partial(_on_host, name, world), _results(*arrays, name=name, world=world), *arrays, ordered=True
        )

    module = context.module_context
    if getattr(module.axis_context, "manual_axes", None) and module.axis_context.mesh.size > 1:
        raise UsageError(
            f"mpitrain.jax.{name}: found within shard_map or pmap, where each device would call the world at its own "
            "time: call it on their results"
        )
    lends = list(module.platforms) == ["cpu"] and getattr(module.axis_context, "num_devices", None) == 1
    return mlir.lower_fun(on_lent_buffers if lends else on_copies)(context, *operands)


EXCHANGE = Primitive("mpitrain_exchange")
EXCHANGE.multiple_results = True
EXCHANGE.def_impl(partial(dispatch.apply_primitive, EXCHANGE))
EXCHANGE.def_effectful_abstract_eval(lambda *arrays, **call: (_results(*arrays, **call), {IN_ORDER}))
ad.primitive_jvps[EXCHANGE] = _jvp
ad.primitive_transposes[EXCHANGE] = _transpose
batching.primitive_batchers[EXCHANGE] = _batch
dispatch.prim_requires_devices_during_lowering.add(EXCHANGE)
mlir.register_lowering(EXCHANGE, _lower, cacheable=False)


# How the arrays reach the world.


def _on_host(name: str, world: World, *arrays: jax.Array) -> Any:
    """Return the results of the collective on copies of the arrays, as NumPy's."""
    return _through_buffers(np, partial(_run, name, world), name, world, list(map(np.asarray, arrays)))


def _through_buffers(xp: ModuleType, run: Callable[..., Any], name: str, world: World, arrays: Sequence[Any]) -> Any:
    """Put the arrays into buffers, `run` the collective on these, and return the results. `xp` is NumPy or JAX's."""
    gathers = name == "all_gather"
    groups: dict[Any, list[int]] = {}
    for place, array in enumerate(arrays):
        is_small = array.size * array.dtype.itemsize < SMALL * world.size
        groups.setdefault(array.dtype.name if is_small else place, []).append(place)
    buffers = []
    for places in groups.values():
        joined = xp.concatenate([arrays[place].ravel() for place in places])
        joined = joined.astype(_sent_type(joined.dtype), copy=False)
        buffers.append(xp.tile(joined, (world.size, 1)) if gathers else joined)
    results, shapes = _results(*arrays, name=name, world=world), tuple(array.shape for array in arrays)
    for places, buffer in zip(groups.values(), run(*buffers, shapes=shapes), strict=True):
        cuts = list(accumulate(arrays[place].size for place in places))[:-1]
        for place, part in zip(places, xp.split(buffer, cuts, axis=-1), strict=True):
            results[place] = part.reshape(results[place].shape).astype(results[place].dtype, copy=False)
    return results


def _sent_type(dtype: np.dtype[Any]) -> Any:
    """Return a wider type for those that the world cannot add, and that XLA may pack into parts of a byte."""
    if dtype.itemsize > 1 or dtype.kind in "biu":
        return dtype
    return np.float32 if jnp.issubdtype(dtype, jnp.floating) else np.int8


@cache
def _check_shapes(name: str, world: World, shapes: Shapes) -> None:
    """Refuse arrays whose shapes differ between the ranks; joined, they may be equally long. Collective, once."""
    own = hash(shapes) >> 1
    highest, minus_lowest = _wait_for_jax_first(world)["allreduce"](np.array([own, -own]), "max")
    if highest != -minus_lowest:
        raise UsageError(
            f"mpitrain.jax.{name}: rank {world.rank} has the shapes {shapes!s:.200}, expected the same on all ranks"
        )


def _run(name: str, world: World, *buffers: np.ndarray, shapes: Shapes) -> Sequence[np.ndarray]:
    """Run the collective on each of the buffers, in place, and return them. They hold arrays of these `shapes`."""
    _check_shapes(name, world, shapes)
    methods = _wait_for_jax_first(world)
    for buffer in buffers:
        if name == "all_gather":
            methods["allgather"](buffer)
        else:
            methods["allreduce"](buffer, "mean" if name == "pmean" else "sum")
    return buffers


def _lower_lending(context: Any, *operands: Any, name: str, world: World, shapes: Shapes) -> Any:
    """Compile a call of `_run` on XLA's own buffers, as JAX's `buffer_callback` does.

    That takes no token, so XLA could order two calls differently on each rank. This call passes on the effect's token.
    """
    count = len(operands)

    def call(_: Any, *buffers: Any) -> tuple[()]:  # the operands and a token, then the results and a token
        _run(name, world, *map(np.asarray, buffers[count + 1 : -1]), shapes=shapes)
        return ()

    context.module_context.add_host_callback(call)
    index = np.uint64(len(context.module_context.host_callbacks) - 1)
    in_place = {place: place for place in range(count)}
    lower = jax.ffi.ffi_lowering(
        "xla_buffer_python_cpu_callback", has_side_effect=True, operand_output_aliases=in_place
    )
    types = [*context.avals_in, core.abstract_token]
    with_token = context.replace(avals_in=types, avals_out=types)
    *results, token = lower(with_token, *operands, context.tokens_in.get(IN_ORDER), index=index)
    context.set_tokens_out(context.tokens_in.update_tokens(mlir.TokenSet({IN_ORDER: token})))
    return results


LEND = Primitive("mpitrain_lend")
LEND.multiple_results = True
LEND.def_effectful_abstract_eval(lambda *buffers, **_: (buffers, {IN_ORDER}))
mlir.register_lowering(LEND, _lower_lending, cacheable=False)

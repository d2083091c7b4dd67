"""What a model's passes cost: floating-point operations for a sample, and the memory that is kept for backward."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from traceback import walk_tb
from typing import Any, NamedTuple

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.memory import Loan
from mpitrain.nn.container import leaves
from mpitrain.nn.layer import Call, Layer
from mpitrain.tape.traced import flattened

# Looking on while layers work, to count what they cost and keep.

Saw = Callable[[str, Any, Array, Any], None]


@contextmanager
def watching(layers: Mapping[str, Layer], saw: Saw) -> Iterator[None]:
    """While it lasts, `saw(path, x, y, context)` is called after each forward of one of these layers, by path."""
    for path, layer in layers.items():

        def forward(x: Any, call: Call, path: str = path, layer: Layer = layer) -> tuple[Array, Any]:
            y, context = type(layer).forward(layer, x, call)
            saw(path, x, y, context)
            return y, context

        layer.forward = forward  # type: ignore[method-assign]
    try:
        yield
    finally:
        for layer in layers.values():
            vars(layer).pop("forward", None)  # one layer may have several paths


class InputMismatch(ValueError):
    """A layer of ours does not take the input that it gets."""


def try_forward(model: Layer, x: Any, call: Call) -> Array:
    """Return the result of a first forward. A `ValueError` of one of our layers becomes an `InputMismatch`.

    That of a user's own layer may mean anything, so it stays as it is.
    """
    try:
        return model.forward(x, call)[0]
    except ValueError as error:
        modules = {frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__)}
        if all(module.startswith(("mpitrain.", "numpy.", "cupy.")) for module in modules):
            raise InputMismatch(str(error)) from error
        raise


# What a model's passes cost, in floating-point operations for one sample.
#
# A forward costs each layer what its `flops` say. A backward costs it as much again for the gradient of its input, and
# again for those of its parameters; below the first layer that learns nothing is left to do, and that layer itself
# needs no gradient of its input (see `Sequential`).


class Cost(NamedTuple):
    """`backward` has the units in the order in which they are finished, and what each costs since the one before;
    `weights` are what of that is for the parameters of a unit, and `input` is what the gradient of the model's input
    costs besides. `layers` are those of the first level, and what the forward of each costs;
    `leaves` all that are no containers."""

    forward: float
    backward: Mapping[str, float]
    weights: Mapping[str, float]
    input: float
    layers: Mapping[str, float]
    leaves: Mapping[str, float]

    def within(self, path: str) -> float:
        """Return what the forward of the layer at this `path` costs, with all layers in it."""
        return sum(flops for own, flops in self.leaves.items() if f"{own}.".startswith(f"{path}."))


def cost(model: Layer, x: Any, ranks: int = 1, flops_of: Callable[..., float] | None = None) -> Cost:
    """Of one sample like those in the batch `x` (an array, or a tuple of arrays), which goes through the model once; on
    all `ranks` that share its layers at a time. `flops_of(layer, x_shape, y_shape)` may replace `Layer.flops`."""
    samples = len(x[0] if isinstance(x, tuple) else x)
    layers = dict(leaves(model))
    flops: dict[str, float] = defaultdict(float)  # by path of layer, in forward order

    def count(path: str, x: Any, y: Array, context: Any) -> None:
        shapes = _shape(x), _shape(flattened(y)[0][0])
        flops[path] += layers[path].flops(*shapes) if flops_of is None else flops_of(layers[path], *shapes)

    with watching(layers, count), np.errstate(all="ignore"):  # the weights may all be zero
        try_forward(model, x, Call(False, samples=np.arange(samples), forgetting=True, counts=(samples,) * ranks))
    backward: dict[str, float] = {}
    units, since = [unit for unit, _ in model.units() if unit in layers and layers[unit].is_trainable()], 0.0
    for path in reversed(flops):
        if path in units:
            backward[path], since = (since + flops[path]) / samples, 0.0
        since += flops[path]
    tops: dict[str, float] = defaultdict(float)
    for path, number in flops.items():
        tops[path.partition(".")[0]] += number / samples
    weights = {path: flops[path] / samples for path in backward}
    return Cost(
        sum(flops.values()) / samples,
        backward,
        weights,
        since / samples,
        tops,
        {path: number / samples for path, number in flops.items()},
    )


def _shape(x: Any) -> Any:
    return tuple(map(_shape, x)) if isinstance(x, tuple) else x.shape


OUTSIDE = "between the layers"
"""Where containers keep something themselves."""


class Kept(NamedTuple):
    """Bytes, of one forward."""

    samples: int
    inputs: int
    contexts: Mapping[str, int]  # by path of layer, in forward order, besides the inputs

    @property
    def total(self) -> int:
        """Of the contexts."""
        return sum(self.contexts.values())


@contextmanager
def counting(model: Layer, besides: Any = ()) -> Iterator[list[Kept]]:
    """While it lasts, each forward of the model, a container, adds to the list what it keeps. What `besides` reaches,
    such as the parameters, belongs to others and counts for nobody."""
    contexts: dict[str, Any] = {}
    found: list[Kept] = []

    def keep(path: str, x: Any, y: Array, context: Any) -> None:
        contexts[path] = context
        if path == OUTSIDE:
            found.append(_counted(x, contexts, besides))
            del contexts[OUTSIDE]

    with watching(dict(leaves(model)) | {OUTSIDE: model}, keep):
        yield found


def _counted(x: Any, contexts: dict[str, Any], besides: Any) -> Kept:
    inputs = owned(x)
    seen, sizes = owned(besides) | inputs, {}
    for path, context in contexts.items():
        own = {owner: size for owner, size in owned(context).items() if owner not in seen}
        seen |= own
        sizes[path] = sum(own.values())
    samples = len(x[0] if isinstance(x, tuple) else x)
    return Kept(samples, sum(inputs.values()), {path: size for path, size in sizes.items() if size})


def owned(holder: Any) -> dict[int, int]:
    """Bytes by owner of all memory of arrays that tuples, lists and dicts reach."""
    return dict(map(_owner, _arrays(holder)))


def _arrays(holder: Any) -> Iterator[Array]:
    if isinstance(holder, np.ndarray) or namespace(holder) is not np:
        yield holder
    elif isinstance(holder, tuple | list):
        for part in holder:
            yield from _arrays(part)
    elif isinstance(holder, dict):
        yield from _arrays(list(holder.values()))


def _owner(array: Array) -> tuple[int, int]:
    """Who has the memory under an array, as an id that no other has as long as it lives, and how many bytes."""
    if namespace(array) is not np:
        owner = array if array.base is None else array.base
        return owner.data.ptr, owner.nbytes
    while isinstance(array.base, np.ndarray):
        array = array.base
    return id(array.base if isinstance(array.base, Loan) else array), array.nbytes

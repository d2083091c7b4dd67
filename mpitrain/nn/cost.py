"""What a model's passes cost: floating-point operations for a sample, and the memory that is kept for backward."""

import gc
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from traceback import walk_tb
from types import FunctionType, MethodType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, base_of, namespace
from mpitrain.base.memory import Loan
from mpitrain.base.process import set_to
from mpitrain.nn.container import descendants, joined, leaves
from mpitrain.nn.hooks import hooked
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.logits import sketched
from mpitrain.nn.modules.layer_step import LayerStep, shapes_for_flops
from mpitrain.nn.modules.outline import Inlined, all_with_conditions
from mpitrain.nn.modules.recording import Recording
from mpitrain.nn.notes import notes_on
from mpitrain.ops.tape.counting import LISTENER
from mpitrain.ops.tape.refusals import is_users
from mpitrain.ops.tape.traced import Traced, flattened

# Looking on while layers work, to count what they cost and keep.

Saw = Callable[[str, Any, Array, Any], None]


def watching(layers: Mapping[str, Layer], saw: Saw) -> AbstractContextManager[None]:
    """Call `saw(path, x, y, context)` after each forward of one of these layers, by path, in a `with` block."""

    def forward(path: str, method: Callable[..., Any], x: Any, call: Call) -> tuple[Array, Any]:
        y, context = method(x, call)
        saw(path, x, y, context)
        return y, context

    return hooked(layers.items(), forward=forward)


SawCode = Callable[[str, Any, Any, float, list[Any]], None]


def with_watched_code(model: Layer, saw: SawCode) -> Layer:
    """Return the same network, which calls `saw(path, x, y, flops, entries)` after the code of each module.

    `flops` are those of the code's own products, and `entries` what the tape has got meanwhile.
    """
    paths = {layer.path: path for path, layer in descendants(model)}

    def watch(path: str, tape: Any, code: Callable[[Any], Any], x: Any) -> Any:
        flops: list[float] = []
        start = 0 if tape is None else len(tape.entries)
        with set_to(LISTENER, flops.append):
            y = code(x)
        saw(paths[path], x, y, sum(flops), [] if tape is None else tape.entries[start:])
        return y

    return all_with_conditions(model, watch=watch)


def workers(layer: Layer, path: str = "") -> Iterator[tuple[str, Layer]]:
    """Yield all that compute, with their paths: the layers that are no containers, and each module after its layers."""
    for name, child in layer.children().items():
        yield from workers(child, joined(path, name))
    if isinstance(layer, Inlined) or not layer.children():
        yield path, layer


def explicit_layers(model: Layer) -> dict[str, Layer]:
    """Return by path the layers that are neither containers nor modules."""
    return {path: layer for path, layer in leaves(model) if not isinstance(layer, Inlined)}


class InputMismatch(ValueError):
    """A layer of ours does not take the input that it gets."""


def try_forward(model: Layer, x: Any, call: Call) -> Array:
    """Return the result of a first forward. A `ValueError` of one of our layers becomes an `InputMismatch`.

    That of a user's own layer may mean anything, so it stays as it is.
    """
    try:
        return model.forward(x, call)[0]
    except ValueError as error:
        if not any(is_users(frame) for frame, _ in walk_tb(error.__traceback__)):
            raise InputMismatch(str(error)) from error
        raise


# What a model's passes cost, in floating-point operations for one sample.
#
# Each layer states its own: `flops` and `backward_flops`. Below the first layer that learns nothing is left to do, and
# that layer itself needs no gradient of its input (see `Sequential`). Each product in a module's code costs two in the
# backward.


def pass_flops(layer: Layer, x_shape: Any, y_shape: Any, frozen: Collection[str]) -> tuple[float, float, float]:
    """Return the operations of a layer's forward, of its input's gradient, and of those of its parameters."""
    return layer.flops(x_shape, y_shape), *layer.backward_flops(x_shape, y_shape, frozen)


class Cost(NamedTuple):
    """`backward` has the units in the order in which they are finished, and what each costs since the one before;
    `weights` are what of that is for the parameters of a unit, and `input` is what the gradient of the model's input
    costs besides. `layers` are those of the first level, and what the forward of each costs;
    `leaves` all that are no containers, and the code of each module."""

    forward: float
    backward: Mapping[str, float]
    weights: Mapping[str, float]
    input: float
    layers: Mapping[str, float]
    leaves: Mapping[str, float]

    def within(self, path: str) -> float:
        """Return what the forward of the layer at this `path` costs, with all layers in it."""
        return sum(flops for own, flops in self.leaves.items() if f"{own}.".startswith(f"{path}."))


def cost(model: Layer, x: Any, ranks: int = 1, flops_of: Callable[..., tuple[float, ...]] | None = None) -> Cost:
    """Of one sample like those in the batch `x` (an array, or a tuple of arrays), which goes through the model once; on
    all `ranks` that share its layers at a time. `flops_of` may replace `pass_flops`."""
    model = sketched(model)
    samples, layers = len(flattened(x)[0][0]), explicit_layers(model)
    passes = {path: np.zeros(3) for path, _ in workers(model)}

    def count(path: str, x: Any, y: Array, context: Any) -> None:
        passes[path] += (flops_of or pass_flops)(layers[path], *shapes_for_flops(x, y), notes_on(layers[path]).frozen)

    def count_code(path: str, x: Any, y: Any, own: float, entries: list[Any]) -> None:
        passes[path] += (own, 2 * own, 0)

    call = Call(False, samples=np.arange(samples), forgetting=True, counts=(samples,) * ranks)
    with watching(layers, count), np.errstate(all="ignore"):  # the weights may all be zero
        try_forward(with_watched_code(model, count_code), x, call)
    units = {unit for unit, _ in model.units() if unit in layers and layers[unit].is_trainable()}
    backward: dict[str, float] = {}
    weights: dict[str, float] = {}
    for_inputs = for_weights = 0.0  # since the last unit: a layer with only tied parameters is none
    for path in reversed(passes):
        _, own_input, own_weights = passes[path].tolist()
        for_weights += own_weights
        if path in units:
            backward[path], weights[path] = (for_inputs + for_weights) / samples, for_weights / samples
            for_inputs = for_weights = 0.0
        for_inputs += own_input
    forwards = {path: float(own[0]) / samples for path, own in passes.items()}
    tops: dict[str, float] = defaultdict(float)
    for path, number in forwards.items():
        tops[path.partition(".")[0]] += number
    return Cost(sum(forwards.values()), backward, weights, for_inputs / samples, tops, forwards)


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

    with watching(explicit_layers(model) | {OUTSIDE: model}, keep):
        yield found


def _counted(x: Any, contexts: dict[str, Any], besides: Any) -> Kept:
    inputs = owned(x)
    seen, sizes = owned(besides) | inputs, {}
    for path, context in contexts.items():
        own = {owner: size for owner, size in owned(context).items() if owner not in seen}
        seen |= own
        sizes[path] = sum(own.values())
    samples = len(flattened(x)[0][0])
    return Kept(samples, sum(inputs.values()), {path: size for path, size in sizes.items() if size})


def owned(holder: Any) -> dict[int, int]:
    """Return the bytes, by owner, of the memory of all `arrays_of` a holder."""
    return dict(map(_owner, arrays_of(holder)))


def arrays_of(holder: Any) -> Iterator[Array]:
    """Yield the arrays that a context keeps: in tuples, lists and dicts, and in the pulls of a module's tape."""
    waiting, seen = [holder], {}  # which holds what it has seen, so that no other object gets that id
    while waiting:
        one = waiting.pop()
        if id(one) in seen:
            continue
        seen[id(one)] = one
        if isinstance(one, np.ndarray) or (not isinstance(one, Traced | Layer) and namespace(one) is not np):
            yield one
        else:
            waiting += reversed(_held_by(one))


def _held_by(holder: Any) -> list[Any]:
    if isinstance(holder, tuple | list | dict):
        return list(holder.values() if isinstance(holder, dict) else holder)
    if isinstance(holder, FunctionType):
        return [*gc.get_referents(*holder.__closure__ or ()), holder.__defaults__]
    if isinstance(holder, MethodType):
        return [holder.__func__, holder.__self__]
    if isinstance(holder, partial):
        return [holder.func, holder.args, holder.keywords]
    if isinstance(holder, Recording) and holder.tape is not None:
        return list(holder.tape.entries)
    if isinstance(holder, LayerStep):
        return holder.contexts
    return [holder.value] if isinstance(holder, Traced) else []


def _owner(array: Array) -> tuple[int, int]:
    """Who has the memory under an array, as an id that no other has as long as it lives, and how many bytes."""
    if namespace(array) is not np:
        owner = array if array.base is None else array.base
        return owner.data.ptr, owner.nbytes
    array = base_of(array)
    return id(array.base if isinstance(array.base, Loan) else array), array.nbytes

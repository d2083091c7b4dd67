"""What each layer takes, gives and keeps for one sample, found without weights.

A batch of no samples goes through the network. That computes nothing, but every array has its other sizes, and a view
still shows whose memory it is.

A module's code may reshape its batch at will, which loses those sizes, and may compute what does not depend on the
batch. So a network with modules gets one sample, and then two: the difference is what a sample costs. Of a large
field it gets a thin slab, if it takes one, since the whole may fit into no memory.
"""

import math
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import base_of
from mpitrain.base.process.global_generators import put_back
from mpitrain.engines.agreement import from_rank_0
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.container import copied, descendants, has_custom_code, leaves, mark_frozen
from mpitrain.nn.cost import (
    InputMismatch,
    arrays_of,
    cost,
    explicit_layers,
    try_forward,
    watching,
    with_watched_code,
    workers,
)
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.embedding import Embedding
from mpitrain.nn.layout import Layout
from mpitrain.nn.modules.layer_step import shapes_for_flops
from mpitrain.nn.modules.outline import Inlined
from mpitrain.nn.notes import rebind
from mpitrain.ops.tape.tape import Step
from mpitrain.ops.tape.traced import flattened, is_array, mapped, plain
from mpitrain.parallel.space.slabs import Slabs
from mpitrain.world import World

LARGE_FIELD, SLAB_ROWS = 1 << 20, 16
"""Numbers in a sample from which only a slab is surveyed, and the least rows of that."""


class Surveyed(NamedTuple):
    """One call of a layer that is no container, or all calls of a module's own code, for one sample. Sizes are bytes.

    Attributes:
        path: The layer's path.
        x_shape: The shape of its input, as a batch of one; a tuple of shapes if it takes several arrays. None if no
            forward of a layer runs: for a module's code, a `Weight`, or a layer that is never called.
        y_shape: The shape of its result.
        taken: The size of its input.
        given: The size of its result.
        fresh: Whether the result is an array of its own, and no view of the input.
        kept: What it keeps for the backward, and no earlier layer does.
        flops: The operations of its forward.
        largest: The size of the largest array that a module's code makes.
        fixed_kept: What it keeps besides, for a batch of any size.
        fixed_flops: The same for its operations.
    """

    path: str
    x_shape: Any = None
    y_shape: tuple[int, ...] = ()
    taken: int = 0
    given: int = 0
    fresh: bool = True
    kept: int = 0
    flops: float = 0.0
    largest: int = 0
    fixed_kept: int = 0
    fixed_flops: float = 0.0


def survey(network: Layer, inputs: Any, itemsize: int, frozen: Collection[str] = ()) -> list[Surveyed]:
    """Return the layers of a `network` in declared order, for samples like `inputs` and floats of `itemsize` bytes.

    A layer may keep less if its parameters are among the `frozen` ones.

    Raises:
        InputMismatch: A layer does not take what it gets.
    """
    network = _bound_to_zeros(network, frozen)
    if _has_modules(network):
        slab, times = _slab_of(network, inputs)
        return [_for_whole_field(seen, times) for seen in _with_modules(network, slab, itemsize)]
    by_path = dict(leaves(network))
    seen: list[tuple[str, Any, np.ndarray, Any]] = []  # holds all arrays, so that no two have the same id
    with watching(by_path, lambda *found: seen.append(found)), np.errstate(all="ignore"):
        try_forward(network, _zeros(inputs, 0), Call(True, samples=np.arange(0)))

    def size(array: np.ndarray, rows: int = 1) -> int:
        each = itemsize if array.dtype == np.float32 else array.itemsize
        return rows * each * math.prod(filter(None, array.shape))

    counted: set[int] = set()
    layers = []
    for path, x, y, context in seen:
        sizes = {_owner(array): size(array) for array in (y, *arrays_of(x))}
        positions = math.prod(y.shape[1:-1])
        kept = 0
        for array in arrays_of(context):
            if not array.size and _owner(array) not in counted:
                counted.add(_owner(array))
                array = max(array, base_of(array), key=size)  # a view may be a part, or rows that lack an axis
                is_rows = array.ndim <= 2 and array.dtype != np.uint8  # dropout has a row of bits for each sample
                kept += sizes.get(_owner(array)) or size(array, positions if is_rows else 1)
        fresh = all(_owner(array) != _owner(y) for array in arrays_of(x))
        shapes = _shape(x), _shape(y)
        taken, flops = sum(map(size, arrays_of(x))), by_path[path].flops(*shapes)
        layers.append(Surveyed(path, *shapes, taken, size(y), fresh, kept, flops))
    return layers


def top_flops(surveyed: Iterable[Surveyed]) -> dict[str, float]:
    """Return the operations of one sample's forward in each layer of the first level."""
    flops: dict[str, float] = {}
    for seen in surveyed:
        name = seen.path.partition(".")[0]
        flops[name] = flops.get(name, 0.0) + float(seen.flops + seen.fixed_flops)
    return flops


def stage_costs(network: Layer, sample: Any, stages: World) -> dict[str, float]:
    """Return the `top_flops` by which a pipeline is balanced, without memory for the parameters. Collective.

    Modules and custom layers get a real `sample`, outside of training: a batch of none could spoil what they keep.
    Only the first of the `stages` computes it.
    """

    def count() -> dict[str, float]:
        if not _has_modules(network) and not has_custom_code(network):
            return top_flops(survey(network, sample, 4))
        own = copied(network)
        layout = Layout.of(own)
        largest = np.zeros(max((math.prod(slot.shape) for slot in layout.slots), default=0), np.float32)
        zeros = {slot.name: largest[: math.prod(slot.shape)].reshape(slot.shape) for slot in layout.slots}
        layout.initialise_buffers(running := np.empty(layout.buffer_count, np.float32))
        rebind(own, zeros, zeros, layout.named_buffers(running))
        return dict(cost(own, sample).layers)

    def costs_or_fault() -> dict[str, float] | str:
        try:
            with put_back():
                return count()
        except InputMismatch as error:
            return str(error)

    if isinstance(found := from_rank_0(stages, costs_or_fault), str):
        raise InputMismatch(found)
    return dict(found)


def takes_slabs(network: Layer, inputs: Any) -> bool:
    """Return whether space ranks can share a network: it takes fields, and nothing in it refuses split arrays."""
    from mpitrain.parallel.space.layers import on_slabs, split_fields

    if max(one.ndim for one in flattened(inputs)[0]) < 3:
        return False
    network, slabs, samples = _bound_to_zeros(network), Slabs(SoloWorld()), int(_has_modules(network))
    inputs = _slab_of(network, inputs)[0] if samples else inputs
    call = Call(False, samples=np.arange(samples), forgetting=True)
    try:
        with np.errstate(all="ignore"):
            on_slabs(network, slabs).forward(split_fields(_zeros(inputs, samples), slabs), call)
    except UsageError:
        return False
    return True


def _slab_of(network: Layer, inputs: Any) -> tuple[Any, float]:
    """Return a slab of large fields that a bound network takes, and how many times longer they are; else them and 1."""
    if not isinstance(inputs, np.ndarray) or inputs.ndim < 3 or math.prod(inputs.shape[1:]) < LARGE_FIELD:
        return inputs, 1.0
    # A power of two, so that strides divide it.
    rows = max(SLAB_ROWS, 1 << (LARGE_FIELD // 16 // math.prod(inputs.shape[2:]) or 1).bit_length() - 1)
    slab = np.empty((0, min(rows, inputs.shape[1]), *inputs.shape[2:]), inputs.dtype)
    try:
        with np.errstate(all="ignore"):
            network.forward(_zeros(slab, 1), Call(False, samples=np.arange(1), forgetting=True))
    except (ValueError, IndexError, UsageError):  # it has weights or constants of the whole size
        return inputs, 1.0
    return slab, inputs.shape[1] / slab.shape[1]


def _for_whole_field(seen: Surveyed, times: float) -> Surveyed:
    """Return what a call costs for a field that is so many `times` as long as the surveyed slab."""

    def longer(shape: Any) -> Any:
        is_field = shape is not None and len(shape) > 2 and isinstance(shape[1], int)
        return (shape[0], round(shape[1] * times), *shape[2:]) if is_field else shape

    if times == 1 or (seen.x_shape is not None and longer(seen.x_shape) is seen.x_shape):
        return seen
    sizes: dict[str, Any] = {
        name: round(getattr(seen, name) * times) for name in ("taken", "given", "kept", "flops", "largest")
    }
    return seen._replace(x_shape=longer(seen.x_shape), y_shape=longer(seen.y_shape), **sizes)


def _has_modules(network: Layer) -> bool:
    return any(isinstance(layer, Inlined) for _, layer in descendants(network))


def _bound_to_zeros(network: Layer, frozen: Collection[str] = ()) -> Layer:
    """Return a copy of a network whose parameters are all zero, and take no memory."""
    network = copied(network)
    layout = Layout.of(network)
    zeros = {slot.name: np.broadcast_to(np.float32(0), slot.shape) for slot in layout.slots}
    network.bind(zeros, zeros, layout.named_buffers(np.ones(layout.buffer_count, np.float32)))
    for _, layer in leaves(network):
        # A lookup would first copy the whole table, to have it without gaps. Small tables may get computed ids.
        if isinstance(layer, Embedding) and layer.count * layer.width > 1 << 24:
            layer.values = {"weight": layer.values["weight"][:1]}
    mark_frozen(network, frozen)
    return network


def _with_modules(network: Layer, inputs: Any, itemsize: int) -> list[Surveyed]:
    """Do the work of `survey` for a bound network that has modules."""
    one, two = (_calls(network, _zeros(inputs, samples), itemsize) for samples in (1, 2))
    found = []
    for path, layer in workers(network):
        calls, others = one.get(path, []), two.get(path, [])
        if isinstance(layer, Inlined):
            calls, others = [_together(path, calls)], [_together(path, others)]
        if len(calls) == len(others):  # else the code calls it for each sample
            calls = [_for_each_sample(*pair) for pair in zip(calls, others, strict=True)]
        found += calls or [Surveyed(path)]
    return found


def _calls(network: Layer, x: Any, itemsize: int) -> dict[str, list[Surveyed]]:
    """Return by path what each call of a layer, or of a module's code, costs for this whole batch."""
    layers = explicit_layers(network)
    calls: dict[str, list[Surveyed]] = {}
    counted: dict[int, Any] = {}  # arrays and entries of tapes, held so that no two have the same id

    def size(shape: tuple[int, ...], dtype: Any) -> int:
        return math.prod(shape) * (itemsize if dtype == np.float32 else dtype.itemsize)

    def uncounted(things: Any) -> list[Any]:
        new = {id(one): one for one in things if id(one) not in counted}
        counted.update(new)
        return list(new.values())

    def note(path: str, x: Any, y: Any, context: Any, **fields: Any) -> None:
        xs, ys = ([plain(one) for one in flattened(tree)[0] if is_array(one)] for tree in (x, y))
        owners = uncounted(map(base_of, arrays_of(context)))
        taken, given, kept = (sum(size(one.shape, one.dtype) for one in arrays) for arrays in (xs, ys, owners))
        fresh = not {*map(_owner, xs)} & {*map(_owner, ys)}
        found = Surveyed(path, None, ys[0].shape if ys else (), taken, given, fresh, kept)
        calls.setdefault(path, []).append(found._replace(**fields))

    def saw_layer(path: str, x: Any, y: Any, context: Any) -> None:
        shapes = shapes_for_flops(x, y)
        note(path, x, y, context, x_shape=shapes[0], flops=layers[path].flops(*shapes))

    def saw_code(path: str, x: Any, y: Any, flops: float, entries: list[Any]) -> None:
        entries = uncounted(entries)
        results = [size(*entry[:2]) for entry in entries if type(entry) is not Step and len(entry) > 2]
        note(path, x, y, entries, flops=flops, largest=max(results, default=0))

    with watching(layers, saw_layer), np.errstate(all="ignore"):
        try_forward(with_watched_code(network, saw_code), x, Call(True, samples=np.arange(len(flattened(x)[0][0]))))
    return calls


def _together(path: str, calls: list[Surveyed]) -> Surveyed:
    """Return all calls of a module's code as one."""
    if not calls:
        return Surveyed(path)
    sums: dict[str, Any] = {name: sum(getattr(call, name) for call in calls) for name in ("taken", "kept", "flops")}
    return calls[-1]._replace(largest=max(call.largest for call in calls), **sums)


def _for_each_sample(one: Surveyed, two: Surveyed) -> Surveyed:
    """Return what a sample costs, and what any batch costs besides, from the same call with `one` sample and `two`."""
    names = ("taken", "given", "kept", "flops", "largest")
    more: dict[str, Any] = {name: max(0, getattr(two, name) - getattr(one, name)) for name in names}
    each = one._replace(**more)
    return each._replace(fixed_kept=max(0, one.kept - each.kept), fixed_flops=max(0.0, one.flops - each.flops))


def _zeros(inputs: Any, samples: int) -> Any:
    return mapped(lambda x: np.zeros((samples, *x.shape[1:]), np.float32 if x.dtype.kind == "f" else x.dtype), inputs)


def _shape(x: Any) -> Any:
    return tuple(map(_shape, x)) if isinstance(x, tuple) else (1, *x.shape[1:])


def _owner(array: np.ndarray) -> int:
    return id(base_of(array))

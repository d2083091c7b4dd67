"""A model's numbers under PyTorch's names and in PyTorch's layouts, so that `load_state_dict` takes them.

Layers keep their names: `conv1` of ours is `conv1` there. Each declares how its arrays are converted. A `state_dict`
holds no settings: build the layers there with the same, such as `padding_mode`, where "periodic" is called "circular".

Our images have their channels last, and PyTorch's first. So `Flatten` gives the same features in another order there,
and the linear layers that get them need their inputs in that order. Two recorded forwards find it, one in each order.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.generators import seeded
from mpitrain.log import logger
from mpitrain.nn.container import descendants, joined, leaves, owners_of
from mpitrain.nn.cost import InputMismatch, explicit_layers, try_forward
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import INFERENCE, Call, Layer
from mpitrain.nn.notes import notes_on
from mpitrain.nn.predict import checked_inputs, prepared_rows
from mpitrain.nn.probe import probe_of
from mpitrain.tape.traced import flattened, mapped

Orders = dict[str, np.ndarray]
"""By the path of a linear layer: for each of its inputs in PyTorch, the place that it has here."""

GIVE_INPUTS = "give in_torch some samples as inputs="


def in_torch(
    model: Layer, arrays: Mapping[str, np.ndarray], channels: int = 1, *, inputs: Any = None
) -> Iterator[tuple[str, np.ndarray]]:
    """Convert a model's weights to the names and layouts of PyTorch, for `load_state_dict`.

    Args:
        model: The model. Its layers keep their names.
        arrays: Its parameters and buffers by name, such as `dict(trainer.weights())`.
        channels: The channels of the model's input. PyTorch flattens images in another order, so a `Linear` layer
            after `Flatten` is reordered.
        inputs: Some samples, whose forward shows that order. By default, they have the shapes of the model's trainer.

    Yields:
        The name and the array of each entry of the `state_dict`.

    Raises:
        UsageError: If a layer with weights has no conversion, or follows `Flatten` and is not `Linear`.
    """
    owners, orders = owners_of(model), _orders(model, channels, inputs)

    def entries_of(layer: Any, path: str) -> dict[str, np.ndarray]:
        declared, children = declaration_of(layer), layer.children()
        entries: dict[str, np.ndarray] = {}
        for name, child in children.items():
            entries |= {joined(name, key): array for key, array in entries_of(child, joined(path, name)).items()}
        for name, *_ in (*layer.parameters(), *layer.buffers()):
            if "" in children or name.partition(".")[0] in children:
                continue
            if declared.torch_names is None:
                raise UsageError(f"{path}: {type(layer).__name__} has no name in PyTorch here; use --layout mpitrain")
            if name not in declared.torch_names:
                raise UsageError(f"{joined(path, name)} has no name in PyTorch here; use --layout mpitrain")
            theirs, convert = declared.torch_names[name]
            array = convert(arrays[owners.get(joined(path, name), joined(path, name))])
            entries[theirs] = np.asarray(
                array[:, orders[path]] if path in orders and array.ndim == 2 else array, order="C"
            )
        if declared.finish_torch is not None:
            declared.finish_torch(entries)
        return entries

    yield from entries_of(model, "").items()


def _orders(model: Layer, channels: int, inputs: Any) -> Orders:
    """Return the linear layers whose inputs have another order in PyTorch."""
    if not any(declaration_of(layer).role == "flatten" for _, layer in leaves(model)):
        return {}
    if inputs is None and (shapes := notes_on(model).input_shapes):
        inputs = tuple(np.zeros(*one) for one in shapes) if len(shapes) > 1 else np.zeros(*shapes[0])
    if inputs is None:
        orders: Orders = {}
        _follow_channels(model, "", channels, False, orders)
        return orders
    x = prepared_rows(model, checked_inputs(inputs, None)[0], slice(1), None, np.float64)
    weights = {path for path, layer in descendants(model) if declaration_of(layer).role == "weight"}
    ours, theirs = (_recorded(probe_of(model, weights.__contains__), x, channels, one) for one in (False, True))
    orders, layers = {}, dict(leaves(model))
    for (path, here), (_, there) in zip(ours, theirs, strict=True):
        order = np.arange(here.shape[-1])
        if not (is_same := np.allclose(here, there, rtol=1e-9, atol=1e-12, equal_nan=True)):
            order[np.lexsort(there.reshape(-1, len(order)))] = np.lexsort(here.reshape(-1, len(order)))
        may_move = is_same or path not in layers or declaration_of(layers[path]).role == "linear"
        is_steady = path not in layers or np.array_equal(orders.setdefault(path, order), order)
        if not (may_move and is_steady and np.allclose(here[..., order], there, equal_nan=True)):
            raise _cannot_reorder(path)
    return {path: order for path, order in orders.items() if (np.diff(order) < 0).any()}


def _recorded(probe: Layer, x: Any, channels: int, as_torch: bool) -> list[tuple[str, np.ndarray]]:
    """Return the input of each call of a layer with weights, and the outputs, if `Flatten` works `as_torch` or not.

    These layers return numbers that all differ, and are the same in both cases. So only `Flatten` makes a difference.
    """
    seen, generator, has_channels = [], np.random.default_rng(0), channels > 1

    def distinct(like: np.ndarray) -> np.ndarray:
        return generator.permutation(np.linspace(0.1, 0.9, like.size)).reshape(like.shape)

    def forward(path: str, layer: Layer, x: Any, call: Call) -> tuple[Any, None]:
        nonlocal has_channels
        declared = declaration_of(layer)
        has_channels = (
            declared.role == "convolution" or declared.mixes == "window" or (has_channels and declared.role != "table")
        )
        if declared.role == "flatten" and x.ndim > 2 and x.dtype.kind == "f":
            x = np.moveaxis(distinct(x), -1, 1).reshape(x.shape) if as_torch and has_channels else distinct(x)
        y = type(layer).forward(layer, x, call)[0]
        if declared.torch_names is None:
            return y, None
        seen.append((path, np.array(flattened(x)[0][0])))
        return mapped(distinct, y), None

    for path, layer in explicit_layers(probe).items():
        vars(layer)["forward"] = partial(forward, path, layer)
    try:
        with seeded(()), np.errstate(all="ignore"):
            x = mapped(lambda one: distinct(one) if one.dtype.kind == "f" else one.copy(), x)
            y = try_forward(probe, x, INFERENCE._replace(samples=np.arange(1)))
    except InputMismatch as error:
        raise UsageError(f"in_torch: the model does not take these inputs: {error}") from error
    return [*seen, *(("the output", np.atleast_1d(one)) for one in flattened(y)[0])]


def _follow_channels(layer: Any, path: str, channels: int, is_flat: bool, orders: Orders) -> tuple[int, bool]:
    """Add to the `orders` without a forward, for a model whose inputs nobody knows.

    Return the channels of the layer's result, and whether these are flattened, given the same of its input.
    """
    declared, given = declaration_of(layer), (channels, is_flat)
    children = [(child, joined(path, name)) for name, child in layer.children().items()]
    if declared.joins in ("branches", "skip"):
        results = [_follow_channels(*child, *given, orders) for child in children] + [given] * (
            declared.joins == "skip"
        )
        if len(results) > 1 and any(flat and count > 1 for count, flat in results):
            raise UsageError(f"{path}: it joins flattened features, whose order only a forward shows; {GIVE_INPUTS}")
        counts = [count for count, _ in results]
        return (counts[-1] if getattr(layer, "join", "") == "sum" else sum(counts)), results[0][1]
    if len(children) > 1 and not declared.joins:
        logger.warning(
            "in_torch assumes that %s calls its layers in turn; if not, %s", type(layer).__name__, GIVE_INPUTS
        )
    for child in children:
        given = _follow_channels(*child, *given, orders)
    if is_flat and channels > 1 and declared.torch_names is not None:
        if declared.role != "linear" or layer.inputs % channels:
            raise _cannot_reorder(path)
        orders[path] = np.arange(layer.inputs).reshape(-1, channels).T.ravel()
    if declared.role == "table" or (declared.role == "linear" and (is_flat or channels == 1)):
        return 1, False
    return getattr(layer, "outputs", given[0]), given[1] or declared.role == "flatten"


def _cannot_reorder(path: str) -> UsageError:
    return UsageError(f"{path}: expected a Linear layer after Flatten: PyTorch flattens in another order")

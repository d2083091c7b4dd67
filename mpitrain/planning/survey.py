"""What each layer takes, gives and keeps for one sample, found without weights.

A batch of no samples goes through the network. That computes nothing, but every array has its other sizes, and a view
still shows whose memory it is.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from mpitrain.nn.container import copied, leaves
from mpitrain.nn.cost import try_forward, watching
from mpitrain.nn.embedding import Embedding
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layout import Layout


class Surveyed(NamedTuple):
    """A layer that is no container, and one sample's way through it. Sizes are bytes.

    Attributes:
        path: The layer's path.
        x_shape: The shape of its input, as a batch of one; a tuple of shapes if it takes several arrays.
        y_shape: The shape of its result.
        taken: The size of its input.
        given: The size of its result.
        fresh: Whether the result is an array of its own, and no view of the input.
        kept: What it keeps for the backward, and no earlier layer does.
    """

    path: str
    x_shape: Any
    y_shape: tuple[int, ...]
    taken: int
    given: int
    fresh: bool
    kept: int


def survey(network: Layer, inputs: Any, itemsize: int) -> list[Surveyed]:
    """Return the layers of a `network` in forward order, for samples like `inputs` and floats of `itemsize` bytes.

    Raises:
        InputMismatch: A layer does not take what it gets.
    """
    network = copied(network)
    layout = Layout.of(network)
    zeros = {slot.name: np.broadcast_to(np.float32(0), slot.shape) for slot in layout.slots}
    network.bind(zeros, zeros, layout.named_buffers(np.ones(layout.buffer_count, np.float32)))
    for _, layer in leaves(network):
        if isinstance(layer, Embedding):  # whose lookup would first copy the whole table, to have it without gaps
            layer.values = {"weight": layer.values["weight"][:1]}
    seen: list[tuple[str, Any, np.ndarray, Any]] = []  # holds all arrays, so that no two have the same id
    with watching(dict(leaves(network)), lambda *found: seen.append(found)), np.errstate(all="ignore"):
        try_forward(network, _emptied(inputs), Call(True, samples=np.arange(0)))

    def size(array: np.ndarray, rows: int = 1) -> int:
        each = itemsize if array.dtype == np.float32 else array.itemsize
        return rows * each * math.prod(filter(None, array.shape))

    counted: set[int] = set()
    layers = []
    for path, x, y, context in seen:
        sizes = {_owner(array): size(array) for array in (y, *_arrays(x))}
        positions = math.prod(y.shape[1:-1])
        kept = 0
        for array in _arrays(context):
            if not array.size and _owner(array) not in counted:
                counted.add(_owner(array))
                is_rows = array.ndim <= 2 and array.dtype != np.uint8  # dropout has a row of bits for each sample
                kept += sizes.get(_owner(array)) or size(array, positions if is_rows else 1)
        fresh = all(_owner(array) != _owner(y) for array in _arrays(x))
        layers.append(Surveyed(path, _shape(x), _shape(y), sum(map(size, _arrays(x))), size(y), fresh, kept))
    return layers


def _emptied(inputs: Any) -> Any:
    if isinstance(inputs, tuple):
        return tuple(map(_emptied, inputs))
    return np.empty((0, *inputs.shape[1:]), np.float32 if inputs.dtype.kind == "f" else inputs.dtype)


def _shape(x: Any) -> Any:
    return tuple(map(_shape, x)) if isinstance(x, tuple) else (1, *x.shape[1:])


def _arrays(holder: Any) -> Iterator[np.ndarray]:
    if isinstance(holder, np.ndarray):
        yield holder
    elif isinstance(holder, tuple | list | dict):
        for part in holder.values() if isinstance(holder, dict) else holder:
            yield from _arrays(part)


def _owner(array: np.ndarray) -> int:
    while isinstance(array.base, np.ndarray):
        array = array.base
    return id(array)

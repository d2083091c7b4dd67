"""A model's numbers under PyTorch's names and in PyTorch's layouts, so that `load_state_dict` takes them.

Layers keep their names: `conv1` of ours is `conv1` there. Each declares how its arrays are converted. A `state_dict`
holds no settings: build the layers there with the same, such as `padding_mode`, where "periodic" is called "circular".
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.nn.container import joined, owners_of
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.flatten_order import flatten_orders
from mpitrain.nn.layer import Layer
from mpitrain.nn.state_in_weights import attribute_arrays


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
        The name and the array of each entry of the `state_dict`. The arrays that custom layers keep in attributes
        come last, under their paths: register them there as buffers.

    Raises:
        UsageError: If a layer with weights has no conversion, or follows `Flatten` and is not `Linear`; or if a module
            needs `inputs`.
    """
    owners, orders = owners_of(model), flatten_orders(model, channels, inputs)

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
    yield from ((name, np.array(arrays[name])) for name in attribute_arrays(arrays))

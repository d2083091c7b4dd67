"""Networks whose weights lie in files: a trainer reads its own slices of them, and `predict` what it needs."""

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.nn.container import joined, leaves, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.notes import WeightNotes


class ValuesOnDemand(Mapping[str, Array]):
    """The values of a layer, each read when it is first used. `paths` has their names in the whole network."""

    def __init__(self, paths: Mapping[str, str], read: Callable[[str], Array], notes: WeightNotes):
        self._paths, self._read, self.notes = paths, read, notes

    def __getitem__(self, name: str) -> Array:
        return self._read(self._paths[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._paths)

    def __len__(self) -> int:
        return len(self._paths)


def start_from(model: Layer, arrays: Mapping[str, Any]) -> None:
    """Give a model lazy `arrays` as some of its parameters and buffers, by name. The others are drawn with seed 0.

    Nothing is read but the buffers. Each layer keeps its arrays for every trainer that gets it later.
    """
    arrays = {**arrays} | {b.name: np.array(arrays[b.name], np.float32) for b in model.buffers() if b.name in arrays}
    layout, owners = Layout.of(model).starting(arrays), owners_of(model)
    running = np.empty(layout.buffer_count, np.float32)
    layout.initialise_buffers(running)
    buffers = layout.named_buffers(running)

    @cache
    def read(name: str) -> Array:
        one = layout.only({name})
        values = np.empty(one.count, np.float32)
        one.initialise(values, 0)
        return one.named(values)[name]

    for path, layer in leaves(model):
        paths = {one.name: joined(path, one.name) for one in layer.parameters()}
        paths = {name: owners.get(whole, whole) for name, whole in paths.items()}
        kept = {one.name: joined(path, one.name) for one in layer.buffers()}
        stored = {name: arrays[whole] for name, whole in (paths | kept).items() if whole in arrays}
        layer.values = ValuesOnDemand(paths, read, WeightNotes(stored=stored))
        layer.running = {name: buffers[whole] for name, whole in kept.items()}

"""Networks whose weights lie in files: a trainer reads its own slices of them, and `predict` what it needs."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.nn.container import joined, leaves, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.notes import WeightNotes
from mpitrain.ops.changes import checksum


class _Reader:
    """Reads or draws each parameter of a `layout` when it is first asked for, and keeps it."""

    def __init__(self, layout: Layout):
        self._layout = layout
        self._read: dict[str, tuple[Array, int]] = {}  # each with its checksum

    def __call__(self, name: str) -> Array:
        if name not in self._read:
            one = self._layout.only({name})
            values = np.empty(one.count, np.float32)
            one.initialise(values, 0)
            self._read[name] = one.named(values)[name], checksum([values])
        return self._read[name][0]

    def is_written(self, name: str) -> bool:
        """Return whether the program has changed a parameter since it was read."""
        return name in self._read and checksum([self._read[name][0]]) != self._read[name][1]

    def __deepcopy__(self, memo: dict[int, Any]) -> "_Reader":
        other = _Reader(self._layout)
        other._read = {name: (array.copy(), was) for name, (array, was) in self._read.items() if self.is_written(name)}
        return other


class ValuesOnDemand(Mapping[str, Array]):
    """The values of a layer, each read when it is first used. `paths` has their names in the whole network."""

    def __init__(self, paths: Mapping[str, str], read: _Reader, notes: WeightNotes):
        self._paths, self._read, self.notes = paths, read, notes

    def __getitem__(self, name: str) -> Array:
        return self._read(self._paths[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._paths)

    def __len__(self) -> int:
        return len(self._paths)

    def written(self) -> dict[str, Array]:
        """Return the values into which the program has written."""
        return {name: self._read(path) for name, path in self._paths.items() if self._read.is_written(path)}


def start_from(model: Layer, arrays: Mapping[str, Any]) -> None:
    """Give a model lazy `arrays` as some of its parameters and buffers, by name. The others are drawn with seed 0.

    Nothing is read but the buffers. A trainer reads its own slices, and draws the others by its seed.
    """
    arrays = {**arrays} | {b.name: np.array(arrays[b.name], np.float32) for b in model.buffers() if b.name in arrays}
    layout, owners = Layout.of(model).starting(arrays), owners_of(model)
    running = np.empty(layout.buffer_count, np.float32)
    layout.initialise_buffers(running)
    buffers = layout.named_buffers(running)

    read = _Reader(layout)
    for path, layer in leaves(model):
        paths = {one.name: joined(path, one.name) for one in layer.parameters()}
        paths = {name: owners.get(whole, whole) for name, whole in paths.items()}
        kept = {one.name: joined(path, one.name) for one in layer.buffers()}
        stored = {name: arrays[whole] for name, whole in (paths | kept).items() if whole in arrays}
        layer.values = ValuesOnDemand(paths, read, WeightNotes(stored=stored))
        layer.running = {name: buffers[whole] for name, whole in kept.items()}

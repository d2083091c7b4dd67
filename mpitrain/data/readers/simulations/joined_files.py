"""The files of a folder or a pattern as one store, whose arrays are those of all files along their first axis.

The order is that of the time coordinate if there is one, else that of the files' names. Files that are named for a
part, such as train.h5 and test.h5, give arrays such as train/x and test/x.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from mpitrain.data.loading.chunked import KEPT, SMALLEST
from mpitrain.data.loading.folders import parts_of_stores
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.stores import Store
from mpitrain.data.readers.simulations.file_sets import (
    TIME,
    File,
    FileArray,
    OpenFiles,
    Steps,
    bytes_of,
    coordinates_of,
    note_doubts,
    open_store,
    survey,
)
from mpitrain.data.readers.simulations.timeline import Timeline, common_clock, joined
from mpitrain.data.readers.simulations.variables import check_alike, copied, paths_of
from mpitrain.data.samples.protocols import Rows
from mpitrain.data.samples.report import Coordinate
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError


class JoinedFiles:
    """The `store` of a request's files. Its `check` reads all of them. Collective."""

    def __init__(self, request: Request):
        self.request, self.paths = request, paths_of(request)
        request.format = f"{counted(len(self.paths), 'file')} of arrays"
        parts = parts_of_stores(request.path, self.paths)
        self.sources: dict[str, tuple[str, list[int]]] = {}  # for each array: its name in the files, and their numbers
        for part in dict.fromkeys(parts):
            numbers = [number for number, own in enumerate(parts) if own == part]
            prefix = f"{part}/" * (len(set(parts)) > 1)
            for name in request.once(partial(self._names, numbers[0])):
                self.sources[prefix + name] = name, numbers
        self.files: list[File] = []
        self.timelines: dict[int, Timeline] = {}  # by the first file of a part
        self.opened = OpenFiles(self.paths)
        self.store = Store({name: partial(self._rows, name) for name in self.sources}, self._check, self._axes)

    def coordinates(self, name: str, axes: Sequence[str]) -> dict[str, Coordinate]:
        """Return the coordinates of an array along these axes, the first of which is that of the samples."""
        own, numbers = self.sources[name]
        timeline = self.timelines[numbers[0]]
        found = coordinates_of(open_store(self.paths[numbers[0]]), own, axes[1:])
        if self.files[numbers[0]].time_axis == axes[0]:
            found[axes[0]] = timeline.coordinate(axes[:1], timeline.times)
        return found

    def _names(self, number: int) -> list[str]:
        store = open_store(self.paths[number])
        return [name for name in store.arrays if name not in store.coordinates]

    def _check(self, names: Sequence[str]) -> None:
        self.files = common_clock(survey(self.request, self.paths, {self.sources[one][0] for one in names}), self.paths)
        counts: dict[int, int] = {}
        for own, numbers in map(self.sources.__getitem__, names):
            first, expected = self.paths[numbers[0]], self.files[numbers[0]].arrays[own]
            for number in numbers:
                array = self.files[number].arrays.get(own)
                if array is None or (array.axes, array.shape[1:]) != (expected.axes, expected.shape[1:]):
                    found = "missing" if array is None else f"of shape {tuple(array.shape)} {tuple(array.axes)}"
                    raise UsageError(
                        f"{self.paths[number]}: {own} is {found}, expected the shape {(-1, *expected.shape[1:])} "
                        f"{tuple(expected.axes)} as in {first}; give only files of one kind"
                    )
                if array.shape[0] != (count := counts.setdefault(number, array.shape[0])):
                    raise UsageError(f"{self.paths[number]}: {own}: {array.shape[0]} of them, expected {count}")
            check_alike(self.paths, self.files, own, numbers, numbers[0], expected.axes[1:])

    def _axes(self, name: str) -> Sequence[str]:
        own, numbers = self.sources[name]
        return self.files[numbers[0]].arrays[own].axes

    def _rows(self, name: str) -> Rows:
        (own, numbers), request, files = self.sources[name], self.request, list(self.files)
        request.once(partial(note_doubts, request, self.paths[numbers[0]], own))
        first = files[numbers[0]].arrays[own]
        box = {str(axis): range(size) for axis, size in enumerate(first.shape[1:])}
        for number in numbers:
            file, array = files[number], files[number].arrays[own]
            has_times = (file.time_axis, len(file.times)) == (array.axes[0], array.shape[0])
            steps_of = {name: _as_steps(one) for name, one in file.arrays.items() if one.shape[:1] == array.shape[:1]}
            files[number] = file._replace(arrays=steps_of, times=file.times if has_times else [])
        if numbers[0] not in self.timelines:  # the inputs decide, so that their targets stay with them
            self.timelines[numbers[0]] = joined(request, files, self.opened, own, numbers)
        arrays = {number: files[number].arrays[own] for number in numbers}
        dtype = np.result_type(*{array.dtype for array in arrays.values()})
        steps = Steps(own, self.opened, arrays, self.timelines[numbers[0]].places, box, dtype)
        return replace(steps, kept=KEPT // 4) if steps.steps_in_chunk == 1 else copied(request, steps)


def _as_steps(array: FileArray) -> FileArray:
    """Return an array whose first axis is the time, and whose others are known by their numbers."""
    fewest = SMALLEST * array.shape[0] // max(1, bytes_of(array))  # rows that are worth a call of the library
    axes = [TIME, *map(str, range(len(array.shape) - 1))]
    return array._replace(axes=axes, chunks=[max(fewest, array.chunks[0]), *array.chunks[1:]])

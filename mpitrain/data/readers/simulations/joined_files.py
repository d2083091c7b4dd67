"""The files of a request without --lead as one store, with their labels. Its arrays have their samples first.

The order is that of the time coordinate if there is one, else that of the files' names. Files that are named for a
part, such as train.h5 and test.h5, give arrays such as train/x and test/x.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.data.loading.chunked import KEPT, SMALLEST
from mpitrain.data.loading.folders import parts_of_stores
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.stores import Store
from mpitrain.data.readers.simulations.axis_roles import (
    FILE,
    FROM_XARRAY,
    check_stated,
    known_time_axis,
    names_of_axes,
    sample_axes,
)
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.readers.simulations.file_sets import (
    TIME,
    File,
    FileArray,
    FileSet,
    OpenFiles,
    bytes_of,
    reads_labels,
)
from mpitrain.data.readers.simulations.output_labels import Labelling, attributes_of_target
from mpitrain.data.readers.simulations.steps import Steps, copied
from mpitrain.data.readers.simulations.survey import survey
from mpitrain.data.readers.simulations.timeline import Timeline, check_times, joined
from mpitrain.data.readers.simulations.variables import check_alike, like_reference, surveyed, with_members
from mpitrain.data.samples.protocols import Rows
from mpitrain.data.samples.report import Grid, OutputArray
from mpitrain.errors import UsageError


class OneFile:
    """The `store` of one file, which is read as it is stored."""

    def __init__(self, request: Request, store: Store):
        self.request, self.store = request, store
        self._file: File | None = None

    def has_samples_first(self, names: Sequence[str]) -> bool:
        """Read the labels of some arrays. Return whether their first axes, and only those, number the samples."""
        request, store = self.request, self.store
        has_names = any(axis for name in names for axis in store.axes(name))
        in_run = request.schema is not None and request.schema.field_axes is not None
        if (has_names or request.options.axes or in_run) and reads_labels(request, has_names):
            if has_names:
                self._file = survey(request, [request.path], lambda *_: store, names, True, known_time_axis(request))[0]
            else:  # all ranks open these arrays together, so no task of a survey may
                shapes = {name: store.arrays[name]().shape for name in names}
                unnamed = {name: FileArray([""] * len(shape), shape, shape, "", "") for name, shape in shapes.items()}
                self._file = File(unnamed, "", [], Clock(), 0, {})
            arrays = [self._file.arrays[name] for name in names]
            check_stated(request, list(dict.fromkeys(axis for one in arrays for axis in names_of_axes(one.axes))))
            return not all(one.axes for one in arrays) or not sample_axes(request, self._file, arrays)
        return True

    def labels(self, name: str) -> tuple[File, list[str]] | None:
        """Return the file and the axis of an array's samples; None if the file is read as in 0.5.0."""
        return self._file and (self._file, names_of_axes(self._file.arrays[name].axes)[:1])

    def unit(self, name: str) -> str:
        """Return the unit of an array whose labels are read."""
        return self._file.arrays[name].unit if self._file else ""

    def grid(self, name: str, space: Sequence[str], target: str) -> Grid:
        """Return the labels of the predictions of `target` for the samples of an array, along these axes of `space`."""
        (axis, *others), shape = self.store.axes(name), self.store.raw(name)[0].shape
        places = np.stack(np.broadcast_arrays(0, 0, np.arange(shape[0])), axis=1)
        labelling = Labelling(lambda file: self.store, name, {0: FileArray([TIME, *others], shape, shape, "", "")})
        grid = labelling.grid(places, [axis], space, (), with_times=True)
        coordinates = {axis if key == TIME else key: one for key, one in grid.coordinates.items()}
        return grid._replace(
            coordinates=coordinates, arrays=[OutputArray(target, attributes_of_target([self.store], target))]
        )


class JoinedFiles:
    """The `store` of a request's files, joined along their samples. Its `check` surveys them. Collective."""

    def __init__(self, request: Request):
        self.request, self.file_set = request, FileSet(request)
        self.paths, self.opened = self.file_set.paths, OpenFiles(self.file_set)
        parts = parts_of_stores(request.path, self.paths)
        self.sources: dict[str, tuple[str, list[int]]] = {}  # for each array: its name in the files, and their numbers
        for number, (part, names) in enumerate(zip(parts, self.file_set.names, strict=True)):
            for name in (name for name, has_axes in names.items() if has_axes):
                self.sources.setdefault(f"{part}/" * (len(set(parts)) > 1) + name, (name, []))[1].append(number)
        self._parts = parts
        self._files: list[File] = []
        self._samples: dict[str, list[str]] = {}  # the axes that number the samples of each array
        self._timelines: dict[str, Timeline] = {}
        self._arrays: dict[str, dict[int, FileArray]] = {}  # with the axis `TIME`
        self.store = Store({name: partial(self._rows, name) for name in self.sources}, self._check, self._axes)

    def labels(self, name: str) -> tuple[File, list[str]] | None:
        """Return the first file of an array and the axes of its samples; None if the files are read as in 0.5.0."""
        return (self._files[self.sources[name][1][0]], self._samples[name]) if self.file_set.by_labels else None

    def grid(self, name: str, space: Sequence[str], target: str) -> Grid:
        """Return the labels of the predictions of `target` for the samples of an array, along these axes of `space`."""
        (own, numbers), timeline, files = self.sources[name], self._timelines[name], self.file_set
        axis = self._axes(name)[0]
        labelling = Labelling(lambda file: files.open(self.paths[file]), own, self._arrays[name])
        grid = labelling.grid(timeline.places, [axis], space, (), with_times=True)
        coordinates, step_axis = dict(grid.coordinates), self._samples[name][0]
        if TIME in coordinates:
            coordinates[step_axis] = coordinates.pop(TIME)
        has_times = self._files[numbers[0]].time_axis == step_axis
        if step_axis == FILE and timeline.clock.has_dates:
            has_times, step_axis = True, "time"
        if has_times and np.size(coordinates.get(step_axis, ((), ()))[1]) != len(timeline.times):  # in different units
            coordinates[step_axis] = timeline.coordinate([axis], timeline.times)
        having = (files.open(path) for path, names in zip(self.paths, files.names, strict=True) if target in names)
        return grid._replace(
            coordinates=coordinates, arrays=[OutputArray(target, attributes_of_target(having, target))]
        )

    def unit(self, name: str) -> str:
        """Return the unit of an array."""
        return next(iter(self._arrays[name].values())).unit

    def _check(self, names: Sequence[str]) -> None:
        files = self._files = surveyed(self.file_set, {self.sources[name][0] for name in names})
        for name in names:
            own, numbers = self.sources[name]
            self.sources[name] = own, [number for number in numbers if own in files[number].arrays]
        reference = files[self.sources[names[0]][1][0]]
        chosen = [files[numbers[0]].arrays[own] for own, numbers in map(self.sources.__getitem__, names)]
        is_alone = len(self.sources[names[0]][1]) == 1
        axes = sample_axes(self.request, reference, chosen, is_alone) if self.file_set.by_labels else []
        files[:] = like_reference(files, reference, axes[:1] or [array.axes[0] for array in chosen])
        for name, array in zip(names, chosen, strict=True):
            self._samples[name] = axes or names_of_axes(array.axes)[:1]
            self._arrays[name] = {number: self._as_steps(name, number) for number in self.sources[name][1]}
        files = [file._replace(arrays={}) for file in files]
        for name in names:
            own = self.sources[name][0]
            for number, array in self._arrays[name].items():
                file = files[number]
                steps_along = file.time_axis == (axes[0] if axes else self._files[number].arrays[own].axes[0])
                is_one_step = file.time_axis is None and TIME not in array.axes
                has_times = is_one_step or (steps_along and len(file.times) == array.sizes[TIME])
                files[number] = file._replace(arrays=file.arrays | {own: array}, times=file.times if has_times else [])
        first_of_part: dict[str, str] = {}
        for name in names:  # the inputs decide, so that their targets stay with them
            own, numbers = self.sources[name]
            first = first_of_part.setdefault(self._parts[numbers[0]], name)
            check_alike(self.file_set, files, own, numbers, self.sources[first][1][0], self._axes(name)[1:])
            self._timelines[name] = self._timeline(name, first, files)

    def _timeline(self, name: str, first: str, files: Sequence[File]) -> Timeline:
        """Return the samples of an array. Raise `UsageError` unless they are those of the `first` one of its part."""
        (own, numbers), (other, expected) = self.sources[name], self.sources[first]
        if name != first and numbers == expected:
            counts = [[_count(array) for array in self._arrays[one].values()] for one in (name, first)]
            for number, count, wanted in zip(numbers, *counts, strict=True):
                if count != wanted and len(numbers) > 1:
                    raise UsageError(f"{self.paths[number]}: {own}: {count} of them, expected {wanted}")
            if counts[0] == counts[1]:
                return self._timelines[first]
        elif name != first and set(numbers) & set(expected):
            number = min(set(numbers) ^ set(expected))
            lacking, having = (own, numbers[0]) if number in expected else (other, expected[0])
            raise UsageError(
                f"{self.paths[number]}: {lacking} is missing, expected it as in {self.paths[having]}; give only files "
                f"of one kind"
            )
        timeline = joined(self.file_set, files, self.opened, own, numbers)
        if numbers != expected:
            check_times(self.request, own, timeline, other, self._timelines[first])
            for number, partner in zip(numbers, expected, strict=False) if not files[numbers[0]].times else ():
                axis = self._samples[name][0]
                labels = [(one.label(axis).entries, one.grid.get(axis)) for one in (files[number], files[partner])]
                if all(map(any, labels)) and labels[0] != labels[1]:
                    raise UsageError(
                        f"{self.paths[number]}: other labels of {axis} than in {self.paths[partner]}, expected the "
                        f"same samples in the same order; sort them, or join the files with {FROM_XARRAY}"
                    )
            if not files[numbers[0]].times and len(numbers) > 1:
                self.request.note(f"the files of {own} and of {other} have no times, and are paired by their order")
        return timeline

    def _as_steps(self, name: str, number: int) -> FileArray:
        """Return an array of one file, with its samples as steps. Raise `UsageError` unless it is like the first."""
        (own, numbers), samples = self.sources[name], self._samples[name]
        file, first = self._files[number], self._files[numbers[0]].arrays[own]
        array = file.arrays[own]
        has_names = all(array.axes) and len(set(array.axes)) == len(array.axes)
        named = array if has_names else array._replace(axes=names_of_axes([""] * len(array.axes)))
        steps = samples[0] if has_names or not any(array.axes) else named.axes[0]
        found = with_members(file, named.renamed([TIME if axis == steps else axis for axis in named.axes]), samples[1:])
        sides = [_sides(one.axes, one.shape, samples) for one in (array, first)]
        if sides[0] != sides[1] or (TIME not in found.axes and steps != FILE):
            raise UsageError(
                f"{self.paths[number]}: {own} is of shape {tuple(array.shape)} {tuple(array.axes)}, expected the shape "
                f"{(-1, *first.shape[1:])} {tuple(first.axes)} as in {self.paths[numbers[0]]}; give only files of one "
                f"kind"
            )
        fewest = SMALLEST * _count(found) // max(1, bytes_of(found))  # rows that are worth a call of the library
        chunks = [
            max(fewest, size) if axis == TIME else size for axis, size in zip(found.axes, found.chunks, strict=True)
        ]
        return found._replace(chunks=chunks)

    def _axes(self, name: str) -> Sequence[str]:
        (own, numbers), samples = self.sources[name], self._samples[name]
        axes = self._files[numbers[0]].arrays[own].axes
        others = [axis for axis, known in zip(axes, names_of_axes(axes), strict=True) if known not in samples]
        return ["sample" if len(samples) > 1 or samples == [FILE] else samples[0] if all(axes) else "", *others]

    def _rows(self, name: str) -> Rows:
        (own, numbers), arrays = self.sources[name], self._arrays[name]
        self.file_set.note_doubts(numbers[0], own)
        first = arrays[numbers[0]]
        box = {axis: range(size) for axis, size in first.sizes.items() if axis not in (TIME, *first.members)}
        dtype = np.result_type(*{array.dtype for array in arrays.values()})
        steps = Steps(own, self.opened, arrays, self._timelines[name].places, box, dtype)
        return replace(steps, kept=KEPT // 4) if steps.steps_in_chunk == 1 else copied(self.request, steps, KEPT // 4)


def _count(array: FileArray) -> int:
    """Return the samples of an array in one file."""
    return array.sizes.get(TIME, 1) * array.member_count


def _sides(axes: Sequence[str], shape: Sequence[int], samples: Collection[str]) -> Any:
    """Return what the samples of an array have in common: the names and lengths of their axes, in any order."""
    return sorted(pair for pair in zip(names_of_axes(axes), shape, strict=True) if pair[0] not in samples)

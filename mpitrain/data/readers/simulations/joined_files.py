"""The files of a request without --lead as one store, with their labels. Its arrays have their samples first.

The order is that of the time coordinate if there is one, else that of the files' names. Files that are named for a
part, such as train.h5 and test.h5, give arrays such as train/x and test/x. An input without time is repeated for each
sample, as in a forecast.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from math import prod
from typing import Any

import numpy as np

from mpitrain.data.loading.chunked import KEPT, SMALLEST
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.stores import Store
from mpitrain.data.readers.simulations.axis_roles import (
    FILE,
    check_stated,
    direction_of,
    known_time_axis,
    lacks_steps,
    names_of_axes,
    sample_axes,
    step_axes,
)
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.readers.simulations.constants import places_of_constant
from mpitrain.data.readers.simulations.file_sets import (
    TIME,
    File,
    FileArray,
    FileSet,
    OpenFiles,
    reads_labels,
)
from mpitrain.data.readers.simulations.output_labels import Labelling, output_array, with_arrays
from mpitrain.data.readers.simulations.pairing import paired
from mpitrain.data.readers.simulations.steps import Steps, copied
from mpitrain.data.readers.simulations.survey import survey
from mpitrain.data.readers.simulations.timeline import Timeline, check_times, joined, steps_at
from mpitrain.data.readers.simulations.variables import (
    check_alike,
    like_reference,
    surveyed,
    with_members,
)
from mpitrain.data.samples.field_keys import FieldAxes, stated_roles
from mpitrain.data.samples.protocols import Rows, bytes_of
from mpitrain.data.samples.report import Grid
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

Parts = Sequence[Mapping[str, str]]
"""For each part, the full names of its inputs and then of its target, by their names without the part."""


class OneFile:
    """The `store` of one file, which is read as it is stored.

    Attributes:
        main: After `survey`, the input whose labels count: the first field that changes.
        referred: The arrays that only label others.
        constants: The inputs that are repeated for each sample. Only `JoinedFiles` has any.
    """

    def __init__(self, request: Request, store: Store):
        self.request, self.store = request, store
        self.referred: Collection[str] = ()
        self.constants: Sequence[str] = ()
        self._file: File | None = None

    def survey(self, parts: Parts, inputs: Sequence[str]) -> bool:
        """Check some arrays, and read their labels. Return whether their first axes, and only those, are samples."""
        request, store = self.request, self.store
        self.main = inputs[0]
        store.check(names := [name for part in parts for name in part.values()])
        has_names = any(axis for name in names for axis in store.axes(name))
        in_run = request.schema is not None and request.schema.field_axes is not None
        if not ((has_names or request.options.axes or in_run) and reads_labels(request, has_names)):
            return True
        if has_names:
            file = survey(request, [request.path], lambda *_: store, names, True, known_time_axis(request))[0]
        else:  # all ranks open these arrays together, so no task of a survey may
            shapes = {name: store.arrays[name]().shape for name in names}
            unnamed = {name: FileArray([""] * len(shape), shape, shape, "", "") for name, shape in shapes.items()}
            file = File(unnamed, "", [], Clock(), 0, {})
        self._file, self.referred = file, file.referred
        arrays = [file.arrays[name] for name in names]
        check_stated(request, list(dict.fromkeys(axis for one in arrays for axis in names_of_axes(one.axes))))
        if not all(one.axes for one in arrays):
            return True
        self.main, constants = _main_and_constants(request, {base: (file, parts[0][base]) for base in inputs})
        main, lacking = file.arrays[parts[0][self.main]], [file.arrays[parts[0][base]] for base in constants]
        axes = sample_axes(request, file, [main, *(one for one in arrays if one not in lacking)])
        return not axes and all(main.axes[0] in one.axes for one in lacking)

    def labels(self, name: str) -> tuple[File, list[str]] | None:
        """Return the file and the axis of an array's samples; None if the file is read as in 0.5.0."""
        return self._file and (self._file, names_of_axes(self._file.arrays[name].axes)[:1])

    def arrays(self, name: str) -> list[FileArray]:
        """Return an array whose labels are read, as each of its files has it."""
        return [self._file.arrays[name]] if self._file else []

    def grid(self, name: str, space: Sequence[str], target: str) -> Grid:
        """Return the labels of the predictions of `target` for the samples of an array, along these axes of `space`."""
        (axis, *others), shape = self.store.axes(name), self.store.raw(name)[0].shape
        places = np.stack(np.broadcast_arrays(0, 0, np.arange(shape[0])), axis=1)
        labelling = Labelling(lambda file: self.store, name, {0: FileArray([TIME, *others], shape, shape, "", "")})
        grid = labelling.grid(places, [axis], space, (), with_times=True)
        coordinates = {axis if key == TIME else key: one for key, one in grid.coordinates.items()}
        return _with_target(self.request, grid._replace(coordinates=coordinates), [self.store], target)


class JoinedFiles:
    """The `store` of a request's files, joined along their samples. It is used as a `OneFile` is. Collective."""

    def __init__(self, request: Request):
        self.request, self.file_set = request, FileSet(request)
        self._constants: dict[str, str] = {}  # for each, the main input of its part
        self._files: list[File] = []
        self._samples: dict[str, list[str]] = {}  # the axes that number the samples of each array
        self._timelines: dict[str, Timeline] = {}
        self._arrays: dict[str, dict[int, FileArray]] = {}  # with the axis `TIME`
        self._own_levels: set[str] = set()  # axes of one level, which is another for each variable
        self._find_sources(())

    def choose(self, names: Sequence[str]) -> None:
        """Give the `store` the parts in which these of its arrays come. The target is the first."""
        wanted = [self.sources[name][0] for name in names]
        self.file_set.choose(wanted)
        self._find_sources(set(wanted) - self.file_set.split if self.file_set.split else ())

    def _find_sources(self, shared: Collection[str]) -> None:
        """Find for each array of the store its name in the files, and their numbers. Some are `shared` by all parts."""
        files = self.file_set
        self.paths, self.opened = files.paths, OpenFiles(files)
        self.sources: dict[str, tuple[str, list[int]]] = {}
        parts = list(dict.fromkeys(filter(None, files.parts)))
        for number, (own, names, unused) in enumerate(zip(files.parts, files.names, files.unused, strict=True)):
            for name in (name for name, has_axes in names.items() if has_axes and name not in unused):
                for part in parts if name in shared else [own]:
                    full = f"{part}/{name}" if part and len(parts) > 1 else name
                    self.sources.setdefault(full, (name, []))[1].append(number)
        self.store = Store({name: partial(self._rows, name) for name in self.sources}, axes=self._axes)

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
        return _with_target(self.request, grid._replace(coordinates=coordinates), having, target)

    def arrays(self, name: str) -> list[FileArray]:
        """Return an array as each of its files has it."""
        return list(self._arrays[name].values())

    def survey(self, parts: Parts, inputs: Sequence[str]) -> bool:
        """Check some arrays, read their labels, and find their samples. Return True."""
        request, names = self.request, [name for part in parts for name in part.values()]
        files = self._files = surveyed(self.file_set, {self.sources[name][0] for name in names})
        self.referred = {name for file in files for name in file.referred}
        for name in names:
            own, numbers = self.sources[name]
            self.sources[name] = own, [number for number in numbers if own in files[number].arrays]
        self.main, constants, single = inputs[0], list[str](), list[str]()
        if self.file_set.by_labels:
            self.main, constants, single = self._kinds(parts, inputs)
        self.constants = constants + single
        own, numbers = self.sources[parts[0][self.main]]
        varying = [
            self.sources[name] for part in parts for base, name in part.items() if base not in constants + single
        ]
        chosen = [files[numbers[0]].arrays[own] for own, numbers in [(own, numbers), *varying]]
        axes = sample_axes(request, files[numbers[0]], chosen, len(numbers) == 1) if self.file_set.by_labels else []
        files[:] = like_reference(files, files[numbers[0]], axes[:1] or [array.axes[0] for array in chosen])
        steps = (axes or chosen[0].axes)[0]  # the time may be a channel
        for part, base in product(parts, constants + single):
            own, numbers = self.sources[part[base]]
            if base in single or steps not in files[numbers[0]].arrays[own].axes:
                self._constants[part[base]] = part[self.main]
        self._own_levels = _own_levels(request, [(files[numbers[0]], own) for own, numbers in varying])
        for name in names:
            own, numbers = self.sources[self._constants.get(name, name)]
            self._samples[name] = axes or names_of_axes(files[numbers[0]].arrays[own].axes)[:1]
            self._arrays[name] = {number: self._as_steps(name, number) for number in self.sources[name][1]}
        files = [file._replace(arrays={}) for file in files]
        for name in names:
            own = self.sources[name][0]
            for number, array in self._arrays[name].items():
                file = files[number]
                steps_along = file.time_axis == (axes[0] if axes else self._files[number].arrays[own].axes[0])
                is_one_step = file.time_axis is None and TIME not in array.axes
                has_times = name in self._constants or is_one_step
                has_times = has_times or (steps_along and len(file.times) == array.sizes[TIME])
                files[number] = file._replace(arrays=file.arrays | {own: array}, times=file.times if has_times else [])
        for part in parts:
            for name in dict.fromkeys([first := self._deciding(part), *part.values()]):
                own, numbers = self.sources[name]
                check_alike(self.file_set, files, own, numbers, self.sources[first][1][0], self._axes(name)[1:])
                self._timelines[name] = self._timeline(name, first, files)
        self._compare_parts(parts, files)
        return True

    def dates(self, name: str) -> np.ndarray | None:
        """Return the time of each sample of an array; None unless these are dates."""
        timeline = self._timelines[name]
        return timeline.times if timeline.clock.has_dates else None

    def _kinds(self, parts: Parts, inputs: Sequence[str]) -> tuple[str, list[str], list[str]]:
        """Return the main input, those without time, and those with a single step, as ERA5's constants have."""
        request, sources = self.request, {base: self.sources[parts[0][base]] for base in inputs}
        first = {base: (self._files[numbers[0]], own) for base, (own, numbers) in sources.items()}
        steps = {axis for file, own in first.values() for axis in step_axes(request, file, file.arrays[own])}

        def count(name: str) -> int:
            own, numbers = self.sources[name]
            return len(numbers) * prod(self._files[numbers[0]].arrays[own].sizes.get(axis, 1) for axis in steps)

        named = [base for base, (file, own) in first.items() if all(file.arrays[own].axes)]
        single = [base for base in named if all(count(part[base]) == 1 for part in parts)]
        if request.schema is not None:
            known = request.schema.known_axes.constants
            in_run = dict(zip(inputs, request.schema.inputs, strict=False))
            single = [base for base in single if in_run.get(base) in known]
        else:
            changing = {number for base in named if base not in single for number in sources[base][1]}
            single = [base for base in single if changing and changing.isdisjoint(sources[base][1])]
            for base in (base for base in single if steps & {*first[base][0].arrays[first[base][1]].axes}):
                request.note(f"{base} has a single time, and is taken for a constant")
        main, constants = _main_and_constants(request, {base: first[base] for base in first if base not in single})
        return main, constants, single

    def _deciding(self, part: Mapping[str, str]) -> str:
        """Return the array whose samples are those of a part: the main input, or else one that comes split."""
        changing = [name for name in (part[self.main], *part.values()) if name not in self._constants]
        split = self.file_set.split
        if found := [name for name in changing if not split or self.sources[name][0] in split]:
            return found[0]
        raise UsageError(
            f"{self.request.path}: only the constant {listed(sorted(split))} comes split, expected {self.main} in such "
            f"parts, too; split that, or give one file of the constant"
        )

    def _compare_parts(self, parts: Parts, files: Sequence[File]) -> None:
        """Raise `UsageError` for other units, levels or samples in a later part. It may be of another region."""
        for part, base in product(parts[1:], parts[0]) if self.file_set.by_labels else ():
            (own, numbers), (other, expected) = self.sources[part[base]], self.sources[parts[0][base]]
            times, earlier = (self._timelines[one[base]].times for one in (part, parts[0]))
            if (axis := self._samples[part[base]][0]) in self._axes(parts[0][base])[1:]:
                raise UsageError(
                    f"{self.paths[numbers[0]]}: {own} begins with the axis {axis}, expected its samples first, as in "
                    f"{self.paths[expected[0]]}; give it their axis, as xarray's expand_dims does, or omit the file"
                )
            if numbers == expected and own == other:
                if part[base] not in self._constants and len(np.intersect1d(times, earlier)):
                    raise UsageError(
                        f"{self.paths[numbers[0]]}: {own} would serve the same times in two parts, expected it in each "
                        f"part; split it as the other variables are"
                    )
            elif own == other and (self.request.rules.refuses_doubts or self.request.purpose != "train"):
                both, space = expected[:1] + numbers[:1], self._axes(part[base])[1:]
                check_alike(self.file_set, files, own, both, expected[0], space, any_grid=True)

    def _timeline(self, name: str, first: str, files: Sequence[File]) -> Timeline:
        """Return the samples of an array. Raise `UsageError` unless they are those of the `first` one of its part."""
        (own, numbers), (other, expected) = self.sources[name], self.sources[first]
        if name in self._constants:
            main, ensemble = self._timelines[first], len(self._samples[first]) - 1
            return main._replace(
                places=places_of_constant(self.request, self.opened, files, own, self._arrays[name], main, ensemble)
            )
        if name != first and numbers == expected:
            counts = [[_count(array) for array in self._arrays[one].values()] for one in (name, first)]
            for number, count, wanted in zip(numbers, *counts, strict=True):
                if count != wanted and len(numbers) > 1:
                    raise UsageError(f"{self.paths[number]}: {own}: {count} of them, expected {wanted}; give as many")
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
        if other in self.file_set.split and own not in self.file_set.split:
            return self._at_times(name, timeline, first)
        if numbers != expected:
            main = self._timelines[first]
            timeline = paired(self.request, self.paths, timeline, main)
            check_times(self.request, own, timeline, other, main)
            pairs = zip(*(one.places[one.bounds[:-1], 0].tolist() for one in (timeline, main)), strict=True)
            for number, partner in pairs if not files[numbers[0]].times else ():
                axis = self._samples[name][0]
                labels = [(one.label(axis).entries, one.grid.get(axis)) for one in (files[number], files[partner])]
                if all(map(any, labels)) and labels[0] != labels[1]:
                    raise UsageError(
                        f"{self.paths[number]}: other labels of {axis} than in {self.paths[partner]}, expected the "
                        f"same samples in the same order; select them so, as xarray's sel does"
                    )
            if not files[numbers[0]].times and len(numbers) > 1:
                self.request.note(f"the files of {own} and of {other} have no times, and are paired by their names")
        return timeline

    def _at_times(self, name: str, own: Timeline, first: str) -> Timeline:
        """Return the samples of an array, which has its `own` timeline, at the times of the `first` one."""
        main, steps = self._timelines[first], np.array([-1])
        is_beside = not any(self.file_set.parts[number] for number in self.sources[name][1])
        if is_beside and own.clock == main.clock != Clock("steps") and len(own.bounds) == 2:
            steps = steps_at(own, main.times, np.zeros(len(main.times), int), 2 * max(own.precision, main.precision))
        if (steps < 0).any():
            raise UsageError(
                f"{self.paths[self.sources[first][1][0]]}: {self.sources[name][0]} is missing for its samples, "
                f"expected it in each part; split it as {self.sources[first][0]} is"
            )
        return main._replace(places=own.places[steps])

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
        if sides[0] != sides[1] or (TIME not in found.axes and steps != FILE and name not in self._constants):
            ours, theirs = (f" {tuple(one.axes)}" * any(one.axes) for one in (array, first))
            raise UsageError(
                f"{self.paths[number]}: {own} is of shape {tuple(array.shape)}{ours}, expected the shape "
                f"{(-1, *first.shape[1:])}{theirs} as in {self.paths[numbers[0]]}; give only files of one kind"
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
        others = [axis for axis in others if axis not in self._own_levels]
        return ["sample" if len(samples) > 1 or samples == [FILE] else samples[0] if all(axes) else "", *others]

    def _rows(self, name: str) -> Rows:
        (own, numbers), arrays = self.sources[name], self._arrays[name]
        self.file_set.note_doubts(numbers[0], own)
        first = arrays[numbers[0]]
        omitted = TIME, *first.members, *self._own_levels
        box = {axis: range(size) for axis, size in first.sizes.items() if axis not in omitted}
        dtype = np.result_type(*{array.dtype for array in arrays.values()})
        steps = Steps(own, self.opened, arrays, self._timelines[name].places, box, dtype)
        return replace(steps, kept=KEPT // 4) if steps.steps_in_chunk == 1 else copied(self.request, steps, KEPT // 4)


def _own_levels(request: Request, variables: Sequence[tuple[File, str]]) -> set[str]:
    """Return the axes of one level along which some variables differ. Each comes as a file, and its name there."""
    arrays, stated = [file.arrays[name] for file, name in variables], stated_roles(request.options.axes)
    levels = {(axis, value) for array in arrays for axis, value, _ in array.levels if axis in array.axes}
    found = {axis for axis, count in Counter(axis for axis, _ in levels).items() if count > 1 and axis not in stated}
    return {axis for axis in found if all(array.sizes.get(axis, 1) == 1 for array in arrays)}


def _main_and_constants(request: Request, inputs: Mapping[str, tuple[File, str]]) -> tuple[str, list[str]]:
    """Return the input whose labels count, and those without its time. Each comes as a file, and its name there."""
    arrays = {base: file.arrays[name] for base, (file, name) in inputs.items()}
    steps = {base: step_axes(request, inputs[base][0], array) for base, array in arrays.items()}

    def breadth(base: str) -> tuple[bool, int, bool]:
        file, axes = inputs[base][0], arrays[base].axes
        flat = sum(direction_of(file, axis) in ("X", "Y") or file.label(axis).has_places for axis in axes)
        return bool(steps[base]), flat, len(axes) > 1

    main = max(arrays, key=breadth) if all(all(array.axes) for array in arrays.values()) else next(iter(arrays))
    return main, [base for base in arrays if lacks_steps(arrays[base], arrays[main], steps[main])]


def _with_target(request: Request, grid: Grid, stores: Iterable[Store], target: str) -> Grid:
    run = (request.schema and request.schema.field_axes) or FieldAxes()
    return with_arrays(grid, [output_array(grid, stores, target, target, run)])


def _count(array: FileArray) -> int:
    """Return the samples of an array in one file."""
    return array.sizes.get(TIME, 1) * array.member_count


def _sides(axes: Sequence[str], shape: Sequence[int], samples: Collection[str]) -> Any:
    """Return what the samples of an array have in common: the names and lengths of their axes, in any order."""
    return sorted(pair for pair in zip(names_of_axes(axes), shape, strict=True) if pair[0] not in samples)

"""The variables of simulations in a set of files, on one grid, with all their steps as rows."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.fitting import FAR, NARROW
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations import axis_roles
from mpitrain.data.readers.simulations.axis_roles import FILE, MEMBER_NAMES, described_axis, plain_role
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.readers.simulations.constants import places_of_constant
from mpitrain.data.readers.simulations.file_sets import TIME, File, FileArray, FileSet, OpenFiles
from mpitrain.data.readers.simulations.pairing import paired
from mpitrain.data.readers.simulations.steps import Steps, excerpt
from mpitrain.data.readers.simulations.survey import reads_types, survey
from mpitrain.data.readers.simulations.tiles import joined_tiles
from mpitrain.data.readers.simulations.timeline import Timeline, check_members, check_times, common_clock, joined
from mpitrain.data.readers.simulations.units import in_basic_unit, units_differ
from mpitrain.data.samples.field_keys import Axis, FieldAxes, stated_roles
from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.protocols import sides_of
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError


def surveyed(file_set: FileSet, wanted: Collection[str]) -> list[File]:
    """Return what the files hold of some variables, with one clock, and with pieces of fields joined. Collective."""
    request, paths, known = file_set.request, file_set.paths, axis_roles.known_roles(file_set.request)
    parts = file_set.parts
    request.variant = [file_set.by_labels, known, len(paths), Counter(parts), reads_types(request)]
    look = partial(survey, request, paths, file_set.open, wanted, file_set.by_labels)
    time_axis = axis_roles.known_time_axis(request) if file_set.by_labels else ""
    if time_axis and axis_roles.run_counts_steps(request) and (len(paths) > 1 or not _rises_evenly(look(time_axis)[0])):
        time_axis = ""  # as in the training: its coordinate would sort, join or cut the steps
    files = look(time_axis)
    files = [
        file._replace(arrays={name: one for name, one in file.arrays.items() if name not in names}) if names else file
        for file, names in zip(files, file_set.unused, strict=True)
    ]
    if dates := listed(dict.fromkeys(file.found_dates for file in files if file.found_dates)):
        request.note(f"the dates in {dates} are taken for the times")
    if request.reader == "forecast" and (period := next((file.period for file in files if file.period), "")):
        request.note(f"the times are the starts of the files' forecasts, also in predictions: add {period} to them")
    has_own_times = len({(file.clock, *file.times) for file in files}) > 1 or (request.schema and files[0].times)
    files = (
        _as_single_steps(request, paths, files)
        if known.get(FILE) == "time" and not has_own_times
        else common_clock(files, paths)
    )
    axes = (axis for file in files for array in file.arrays.values() for axis in axis_roles.names_of_axes(array.axes))
    axis_roles.check_stated(request, list(dict.fromkeys([*axes, *(axis for file in files for axis in file.labels)])))
    if not file_set.by_labels:
        return files
    return joined_tiles(paths, parts, files, known, request.note)


def _rises_evenly(file: File) -> bool:
    """Return whether the times of a file rise in equal steps."""
    apart = np.diff(file.times)
    return bool((apart > 0).all()) and np.allclose(apart, apart[:1], 1e-3, 0)


def _in_order_of_names(request: Request, paths: Sequence[Path]) -> list[int]:
    """Return the numbers of some files in the order of their names, in which numbers count by their values.

    1.9 and 1.10 are two counters each, since no fraction is written with a needless 0. 0.5 and 0.25 are fractions.
    """

    def ordered(number: str) -> list[int]:
        words = [re.split(f"({number})", str(path)) for path in paths]
        keys = [[Decimal(word) if at % 2 else word for at, word in enumerate(own)] for own in words]
        return sorted(range(len(paths)), key=keys.__getitem__)

    counters, fractions = ordered(r"[0-9]+"), ordered(r"[0-9]+(?:\.[0-9]+)?(?:e[-+][0-9]{2}(?![0-9]))?")
    if counters == fractions:
        return counters
    at = next(at for at, pair in enumerate(zip(counters, fractions, strict=True)) if pair[0] != pair[1])
    first, later = fractions[at], counters[at]
    has_counters = any(re.search(r"[0-9]\.[0-9]+0(?![0-9]|e[-+])", path.name) for path in (paths[first], paths[later]))
    if has_counters:
        first, later = later, first
    request.note(f"{paths[first].name} comes before {paths[later].name}; for another order, pad the names with zeros")
    return counters if has_counters else fractions


def _as_single_steps(request: Request, paths: Sequence[Path], files: Sequence[File]) -> list[File]:
    """Return the files as one step each, in the order of their names. Each folder begins anew."""
    found, counts = list(files), Counter[Any]()
    for number in _in_order_of_names(request, paths):
        kind = paths[number].parent, *sorted(files[number].arrays)
        found[number] = files[number]._replace(time_axis=None, times=[counts[kind]], clock=Clock("steps"), precision=0)
        counts[kind] += 1
    return found


class Simulations(NamedTuple):
    """Variables on one grid.

    Attributes:
        variables: The steps of each, as (steps, *space, *channel axes); one without time is repeated.
        constants: The names of those without time.
        main: The name of the widest one that changes and is no forcing.
        timelines: The times and simulations of each that changes. Only a forcing's may differ from the main one's.
        axes: Their axes. Those of space are in the order of the rows.
        turned: The axes of space that the rows have in the other direction than the first file.
    """

    variables: dict[str, Steps]
    constants: list[str]
    main: str
    timelines: dict[str, Timeline]
    axes: FieldAxes
    turned: list[str]

    @property
    def timeline(self) -> Timeline:
        """The times and the simulations."""
        return self.timelines[self.main]


def simulations_in(
    file_set: FileSet,
    files: Sequence[File],
    names: Sequence[str],
    forcings: Collection[str],
    changing: Collection[str],
    known_constants: Collection[str],
) -> Simulations:
    """Return the steps of these variables. Raise `UsageError` unless they share a grid and their times. Collective.

    `forcings` may have more times than the others. The `changing` ones are no constants, even with a single time.
    The `known_constants` are those of a run.
    """
    request, paths, opened = file_set.request, file_set.paths, OpenFiles(file_set)
    having = {name: [number for number, file in enumerate(files) if name in file.arrays] for name in names}
    for name, (number, *_) in having.items():
        if (dtype := np.dtype(files[number].arrays[name].dtype)).kind not in "biuf":
            raise UsageError(f"{paths[number]}: {name}: elements of {dtype}, expected numbers; choose other variables")
    for path, file in zip(paths, files, strict=True) if file_set.by_labels else ():
        if len(file.times) > 3 and np.mean(np.diff(file.times) == 0) > 1 / 3:
            raise UsageError(
                f"{path}: most times along {file.time_axis} come several times in a row, expected each once; if it is "
                f"stacked from several axes, unstack it"
            )
    widest = max(names, key=lambda name: _width(file_set, files[having[name][0]], name))
    first = having[widest][0]
    roles, space = _roles(file_set, opened, files[first], having[widest], widest)
    turned = []
    if request.schema is not None:
        run = axis_roles.space_of_run(request)
        space = axis_roles.matched_axes(request, run, space)
        turned = [own.name for axis, own in zip(run, space, strict=True) if axis_roles.is_turned(axis, own)]
    sizes = dict(zip(roles, files[first].arrays[widest].shape, strict=True))
    box, reference = {axis.name: range(sizes[axis.name]) for axis in space}, files[first].turned(turned)
    members = [axis for axis, role in roles.items() if role == "member"]
    differing = [
        axis for axis in members if len({frozenset(file.label(axis).entries) for file in files} - {frozenset()}) > 1
    ]
    files = like_reference(files, reference, fixed=differing)
    files = [
        file._replace(
            arrays={name: _on_grid(file_set, path, file, name, roles, box) for name in names if name in file.arrays}
        )
        for path, file in zip(paths, files, strict=True)
    ]
    constants, channels = [], dict[str, list[Axis]]()
    for name, numbers in having.items():
        file, array = files[numbers[0]], files[numbers[0]].arrays[name]
        own = [axis for axis in array.axes if _is_channel(file_set, file, axis, roles, array.sizes[axis])]
        channels[name] = [described_axis(file, axis, "channel", array.sizes[axis]) for axis in own]
        check_alike(file_set, files, name, numbers, first, box)
        file_set.note_doubts(numbers[0], name)
        is_static = array.sizes.get(TIME) == len(numbers) == 1 and widest not in file.arrays  # as in ERA5
        is_step = "time" not in roles.values() and array.shape and file.time_axis is None
        is_single = array.sizes.get(TIME, 1) == 1 and (len(numbers) == 1 or TIME not in array.axes)
        looks_constant = is_static or (TIME not in array.axes and not is_step)
        if (name in known_constants and is_single) or (looks_constant and name not in changing):
            constants.append(name)
        elif lacking := [axis for axis in box if axis not in array.axes]:
            levels = [axis.name for axis in space if axis.name in lacking and axis.direction == "Z"]
            remedy = "".join(f"; --axes {axis}=channel would avoid that" for axis in levels[:1])
            request.note(f"{name} is repeated along {listed(lacking)}{remedy}")
    for axis in space[1:] if request.schema is None and not request.options.axes else ():
        if sizes[axis.name] <= 3 and axis.rises is None and not axis.direction:
            request.note(
                f"the axis {axis.name} of {widest} is taken for space; for components, add --axes {axis.name}=channel"
            )
    varying = sorted(set(names) - set(constants), key=lambda name: (name != widest, name))
    if not varying or (widest in constants and not changing):
        raise UsageError(
            f"{paths[first]}: {widest} has no time, expected a variable that changes; choose another --target"
        )
    timelines: dict[str, Timeline] = {}
    for name in varying:
        same = timelines.get(widest) if having[name] == having[widest] else None
        timelines[name] = same or joined(file_set, files, opened, name, having[name])
    main = next((name for name in varying if name not in forcings), varying[0])
    for name in varying:
        timelines[name] = paired(request, paths, timelines[name], timelines[main])
        if name not in forcings:
            check_times(request, name, timelines[name], main, timelines[main])
        elif len(timelines[name].bounds) == len(timelines[main].bounds):
            check_members(request, name, timelines[name], main, timelines[main])
        elif set(having[name]) & set(having[main]):
            raise UsageError(
                f"{paths[min(set(having[main]) ^ set(having[name]))]}: it has only one of {name} and {main}, expected "
                f"both as in the other files, or {name} in a file of its own for all simulations"
            )
    arrays = {name: {number: files[number].arrays[name] for number in having[name]} for name in names}
    dtype = np.result_type(np.float32, *{array.dtype for own in arrays.values() for array in own.values()})
    places = {name: timeline.places for name, timeline in timelines.items()}
    ensemble = len(arrays[main][having[main][0]].members)
    for name in constants:
        places[name] = places_of_constant(request, opened, files, name, arrays[name], timelines[main], ensemble)
    variables = {}
    for name in names:
        entries = {axis.name: range(len(axis.entries)) for axis in channels[name]}
        variables[name] = Steps(name, opened, arrays[name], places[name], box | entries, dtype)
    others = [Axis(axis, role) for axis, role in roles.items() if role in ("time", "member")]
    stated = stated_roles(request.options.axes).items()  # of `FILE`, and of scalar coordinates
    others += [Axis(axis, role) for axis, role in stated if axis not in roles and role in ("time", "member")]
    axes = field_axes(request, [*others, *space], channels, {name: own.values() for name, own in arrays.items()})
    return Simulations(variables, constants, main, timelines, axes, turned)


def field_axes(
    request: Request,
    others: Sequence[Axis],
    channels: Mapping[str, Sequence[Axis]],
    arrays: Mapping[str, Iterable[FileArray]],
) -> FieldAxes:
    """Return the axes of some `arrays`, each in all its files. Raise `UsageError` if two have other `channels`."""
    every = dict.fromkeys(axis for own in channels.values() for axis in own)
    if twice := [name for name, count in Counter(axis.name for axis in every).items() if count > 1]:
        raise UsageError(
            f"{request.path}: the variables have different entries along {twice[0]}, expected the same; rename the "
            f"axis of one, as xarray's rename does, and make that a channel axis, too"
        )
    names = tuple((name, tuple(axis.name for axis in own)) for name, own in channels.items() if own)
    levels: list[Any] = []
    for name, own in arrays.items():
        first, *later = (set(map(tuple, array.levels)) for array in own)
        levels += [(name, *level) for level in sorted(first.intersection(*later))]
    return FieldAxes((*others, *every), names, levels=tuple(levels))


def check_levels(request: Request, name: str, in_run: str, arrays: Iterable[FileArray]) -> None:
    """Raise `UsageError` if a variable is on a single level, and its counterpart `in_run` was on another."""
    axes = request.schema and request.schema.field_axes
    run = [level[1:] for level in (axes.levels if axes else ()) if level[0] == in_run]
    known = {in_basic_unit(*level[1:]) for level in run}
    for array in arrays if run else ():
        if array.levels and known.isdisjoint(in_basic_unit(*level[1:]) for level in array.levels):
            found, expected = ("{} {:g} {}".format(*some[0]).rstrip() for some in (array.levels, run))
            raise UsageError(
                f"{request.path}: {name} at {found}, expected {expected} as in the run; select that level, or to use "
                f"the model here all the same, drop the coordinate, as xarray's drop_vars does"
            )


def _width(file_set: FileSet, file: File, name: str) -> int:
    """Return the number of a variable's axes, without those of channels."""
    array = file.arrays[name]
    return sum(not _is_channel(file_set, file, axis, {}, size) for axis, size in zip(*array[:2], strict=True))


def _is_channel(file_set: FileSet, file: File, axis: str, roles: Mapping[str, str], size: int) -> bool:
    """Return whether an axis is one of channels, given the `roles` of the widest variable's axes."""
    known = axis_roles.known_roles(file_set.request)
    role = roles.get(axis) or known.get(axis) or plain_role(file, axis)
    return file_set.by_labels and role in ("channel", "text") and (size > 1 or axis in known)


def _roles(
    file_set: FileSet, opened: OpenFiles, file: File, having: Sequence[int], name: str
) -> tuple[dict[str, str], list[Axis]]:
    """Return the role of each axis of the widest variable, and its axes of space. `file` is the first that has it."""
    request, path, array = file_set.request, file_set.paths[having[0]], file.arrays[name]

    def scales_differ(axis: str) -> bool:
        """Look at the first step. The axis is the first, and the time is the second."""
        as_members = array.renamed([axis, TIME, *array.axes[2:]])._replace(members={axis: 1})
        entries = range(min(array.shape[0], 16))
        fields = np.stack([excerpt(name, opened, having[0], as_members, member=at).ravel() for at in entries], axis=-1)
        mean, deviation = Statistics.of(fields)
        return bool(np.ptp(mean) > FAR * deviation.min() or deviation.max() > NARROW * deviation.min())

    if file_set.by_labels:
        roles = axis_roles.roles_of_axes(
            request, path, file, name, len(having) == 1, lambda axis: request.once(partial(scales_differ, axis))
        )
    else:
        roles = axis_roles.roles_as_released(request, path, file, name)
    sizes = dict(zip(roles, array.shape, strict=True))
    space = [axis for axis, role in roles.items() if role == "space" and sizes[axis] > 1]
    if request.schema is not None and len(space) != len(request.schema.shape) - 1:
        raise UsageError(
            f"{request.path}: fields of {counted(len(space), 'dimension')}, expected {len(request.schema.shape) - 1} "
            f"as in the run; select such fields, as xarray's isel does"
        )
    if not space and all(size == 1 or roles[axis] == "time" for axis, size in sizes.items()):
        raise UsageError(
            f"{path}: {name} has one number at each time, expected a field of 1 to 3 dimensions with --lead; omit "
            f"that, and give its later values as the --target, as xarray's shift makes them"
        )
    if not 1 <= len(space) <= 3:
        spare = sorted(space, key=lambda axis: (axis_roles.direction_of(file, axis) != "Z", sizes[axis]))[:-3]
        others = [f"{axis}=space" for axis in roles if roles[axis] != "time" and sizes[axis] > 1]
        remedy = ",".join(f"{axis}=channel" for axis in spare) + " (or =member)" if space else others[-1]
        raise UsageError(
            f"{path}: {name} has {len(space)} axes of space{f' ({listed(space)})' * bool(space)}, expected a field of "
            f"1 to 3 dimensions; give the role of an axis, as in --axes {remedy}"
        )
    return roles, [described_axis(file, axis, "space", sizes[axis]) for axis in space]


def like_reference(files: Sequence[File], reference: File, fixed: Collection[str] = ()) -> list[File]:
    """Return files whose axes have the names and the directions of those in the `reference`, as far as labels tell.

    An axis that it lacks runs as in the first file that has it. The `fixed` axes are never turned.
    """
    horizontal = {axis_roles.direction_of(reference, axis): axis for axis in reference.grid}
    horizontal = {direction: axis for direction, axis in horizontal.items() if direction in ("X", "Y")}
    found, rises = [], dict[str, bool]()
    for file in (reference, *files):
        own = {axis for array in file.arrays.values() for axis in array.axes}
        new = {axis: horizontal.get(axis_roles.direction_of(file, axis), axis) for axis in file.grid}
        new = {axis: other for axis, other in new.items() if axis not in reference.grid and other not in own}
        if new and len(set(new.values())) == len(new):
            file = file._replace(
                arrays={name: one.renamed([new.get(at, at) for at in one.axes]) for name, one in file.arrays.items()},
                grid={new.get(axis, axis): ends for axis, ends in file.grid.items()},
                labels={new.get(axis, axis): label for axis, label in file.labels.items()},
            )
        orders = {
            axis: file.label(axis).rises for axis in {*file.grid, *file.labels} if axis in own or axis in new.values()
        }
        found.append(
            file.turned(
                [
                    axis
                    for axis, up in orders.items()
                    if up is not None and axis not in fixed and rises.setdefault(axis, up) != up
                ]
            )
        )
    return found[1:]


def _on_grid(
    file_set: FileSet, path: Path, file: File, name: str, roles: Mapping[str, str], box: Mapping[str, range]
) -> FileArray:
    """Return a variable with its time and its members. Axes without names are matched by their lengths."""
    array = file.arrays[name]
    axes = [TIME if role == "time" else axis for axis, role in roles.items()]
    members = [axis for axis, role in roles.items() if role == "member"]
    if all(array.axes):
        options = [[TIME if axis == file.time_axis or roles.get(axis) == "time" else axis for axis in array.axes]]
        members += [axis for axis in array.axes if axis.lower() in MEMBER_NAMES and axis not in roles][:1]
    else:
        plain = [axis for axis in axes if roles.get(axis) != "channel"]
        timeless = [[axis for axis in some if axis != TIME] for some in (axes, plain)]
        options = [axes, plain, [axis for axis in axes if axis in box], *timeless, [TIME], members]
        options += [axes[:-1]] * (roles.get(axes[-1]) == "channel")  # vectors beside tensors
    for own in options:
        if len(set(own)) == len(own) == len(array.shape) and all(
            axis in (TIME, *members)
            or _is_channel(file_set, file, axis, roles, size)
            or size == len(box.get(axis, range(1)))
            for axis, size in zip(own, array.shape, strict=True)
        ):
            return with_members(file, array.renamed(own), members)
    named = f" ({listed(array.axes)})" * all(array.axes)
    spare = ",".join(f"{axis}=channel" for axis in _spare_axes(file, array, roles, box))
    remedy = f"for levels or components, add --axes {spare}; else " * bool(spare)
    raise UsageError(
        f"{path}: {name} of shape {sides_of(tuple(array.shape))}{named}, expected the grid of the other fields, "
        f"{sides_of(tuple(map(len, box.values())))} ({listed(box)}); {remedy}leave it out, or bring it to that grid, "
        f"as xarray's reindex_like does"
    )


def _spare_axes(file: File, array: FileArray, roles: Mapping[str, str], box: Mapping[str, range]) -> list[str]:
    """Return the axes that keep a variable from the grid, if they may be levels or components. Others are the grid."""
    if not all(array.axes):
        rest = {axis: tuple(len(part) for other, part in box.items() if other != axis) for axis in [*box][::-1]}
        return [axis for axis, sides in rest.items() if sides and tuple(array.shape[-len(sides) :]) == sides][:1]
    own = (axis for axis in array.axes if roles.get(axis, "space") == "space" and axis != file.time_axis)
    odd = [axis for axis in own if array.sizes[axis] != len(box.get(axis, range(1)))]
    is_grid = {axis_roles.direction_of(file, axis) for axis in odd} & {"X", "Y"} or not box.keys() - odd & {*array.axes}
    lacking = (axis for axis in box if axis not in array.axes and array.axes[-1] in box)
    return [] if is_grid else [*odd, *lacking]


def with_members(file: File, array: FileArray, members: Sequence[str]) -> FileArray:
    """Return a variable of a file with these axes as those of an ensemble. The last of them counts fastest."""
    sizes = {axis: size for other in file.arrays.values() for axis, size in zip(*other[:2], strict=True)} | array.sizes
    apart, found = 1, dict[str, int]()
    for axis in reversed(members):
        found |= {axis: apart} if axis in array.axes else {}
        apart *= sizes.get(axis, 1)
    return array._replace(members=found)


def check_alike(
    file_set: FileSet,
    files: Sequence[File],
    name: str,
    numbers: Sequence[int],
    first: int,
    space: Collection[str],
    any_grid: bool = False,
) -> None:
    """Raise `UsageError` unless a variable is the same in these files, and has the coordinates of the `first` file.

    With `any_grid`, the axes of `space` may cover another region.
    """
    paths, own, grid = file_set.paths, files[numbers[0]], files[first].grid
    known = axis_roles.known_roles(file_set.request)
    expected = own.arrays[name]
    others = [axis for axis in expected.axes if axis not in (TIME, *expected.members)]
    scalars = [axis for axis in own.labels if not any(axis in array.axes for array in own.arrays.values())]
    labelled = [
        axis
        for axis in (*others, *scalars)
        if axis not in space
        and known.get(axis) != "member"
        and (expected.sizes.get(axis, 1) > 1 or axis_roles.direction_of(own, axis) == "Z")
    ]
    if first not in numbers and len(own.region) == len(region := files[first].region) > 0:
        span = np.repeat(np.diff(region)[::2], 2)  # staggered grids differ by half a cell
        if (abs(np.subtract(own.region, region)) > span / 4 + 1e-3).any():
            raise UsageError(
                f"{paths[numbers[0]]}: {name} is of another region than {paths[first]}, expected one grid; leave it out"
            )
    for number in numbers:
        path, file, array = paths[number], files[number], files[number].arrays[name]
        if units_differ(array.unit, expected.unit):
            raise UsageError(
                f"{path}: {name} in {array.unit!r}, expected {expected.unit!r} as in {paths[numbers[0]]}; convert it"
            )
        if (TIME in array.axes) != (TIME in expected.axes) and not (file.labels and len(file.times) and len(own.times)):
            raise UsageError(
                f"{path}: {name} has time here or in {paths[numbers[0]]}, expected it in both or in none; omit one"
            )
        for axis in labelled:
            entries = [described_axis(one, axis, "channel", expected.sizes.get(axis, 1)).entries for one in (file, own)]
            is_other = axis in file.labels and entries[0] != entries[1]
            if is_other or array.sizes.get(axis, 1) != expected.sizes.get(axis, 1):
                raise UsageError(
                    f"{path}: {name} has other entries along {axis} than in {paths[numbers[0]]}, expected the same, or "
                    f"pieces of one field; give only files of one kind, or select the same, as xarray's sel does"
                )
        for axis in (axis for axis in space if file.label(axis) is not files[first].label(axis)):
            ours, theirs = (described_axis(one, axis, "space", 0).checksums for one in (file, files[first]))
            if ours[1:] == theirs[1:] and ours != theirs:
                raise UsageError(
                    f"{path}: the labels of {axis} are in another order than in {paths[first]}, expected the same; "
                    f"select them in that order, as xarray's sel does"
                )
        for axis, values in file.grid.items():
            ends = grid.get(axis, values) if axis in space and not any_grid else values
            if values != ends and not np.allclose(values, ends, 1e-6, 1e-5 * np.ptp(ends), equal_nan=True):
                raise UsageError(
                    f"{path}: {axis} runs from {values[0]:g} over {values[2]:g} to {values[3]:g}, expected "
                    f"{ends[0]:g} over {ends[2]:g} to {ends[3]:g} as in {paths[first]}; bring it to that grid, "
                    f"as xarray's reindex_like does"
                )

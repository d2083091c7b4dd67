"""What all files of a set hold of some variables. The team looks at each file once, and the cache keeps the result."""

import json
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.unpack_limit import check_room
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.chunked import library_faults
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.cf_conventions import attribute_text
from mpitrain.data.parsing.stores import Store
from mpitrain.data.readers.simulations.axis_roles import SPACE_NAMES, TIME_NAMES
from mpitrain.data.readers.simulations.calendars import DIGITS, SINCE_1970, Clock
from mpitrain.data.readers.simulations.file_sets import (
    File,
    FileArray,
    Label,
    attributes_of,
    axes_of,
    outline,
    values_of,
)
from mpitrain.data.wording import folded

DURATIONS = "timedelta64[ns]"
FILES_IN_TASK = 128
"""So many files does one rank look at before a second one helps, which must then import xarray, too."""

LABEL_BYTES = 128
"""About the memory that one time or one entry of a coordinate takes on its way through the survey."""


def survey(
    request: Request,
    paths: Sequence[Path],
    open_file: Callable[[Path, Collection[str]], Store],
    wanted: Collection[str],
    by_labels: bool,
    time_axis: str,
) -> list[File]:
    """Return what each file holds of the `wanted` variables, in any case. Collective.

    `open_file` opens one, and checks the variables with some folded names in it. The coordinate of a `time_axis` is
    read as times, whatever its name and labels.
    """
    names = set(map(folded, wanted))
    decodes = by_labels and reads_types(request)
    by_type = decodes and request.reader == "forecast"
    look = partial(_look, names, by_labels, decodes, by_type, time_axis, request.dataset is None)

    def look_at(some: Sequence[Path]) -> tuple[list[str], list[Any]]:
        """Return the different labels of some files, which mostly have the same, and the files with their numbers."""
        labels: dict[str, int] = {}
        files = [look(path, open_file(path, names)) for path in some]
        records = [(*file[:6], labels.setdefault(json.dumps(file.labels), len(labels)), *file[7:]) for file in files]
        return list(labels), records

    def make(draft: Draft) -> list[Any]:
        step = FILES_IN_TASK if by_labels else 1
        tasks = [paths[start : start + step] for start in range(0, len(paths), step)]
        return draft.team.map("reading the files", look_at, tasks)

    @cache
    def labels_in(text: str) -> dict[str, Label]:
        return {axis: Label(*label) for axis, label in json.loads(text).items()}

    what = ["files", sorted(wanted), by_labels, decodes, by_type, time_axis, [path.name for path in paths]]
    found = []
    for labels, files in request.prepared(what, make, in_turns=True).about:
        for arrays, axis, times, clock, precision, grid, number, *rest in files:
            arrays = {name: FileArray(*one) for name, one in arrays.items()}
            found.append(File(arrays, axis, times, Clock(*clock), precision, grid, labels_in(labels[number]), *rest))
    return found


def reads_types(request: Request) -> bool:
    """Return whether times are found by their type. Older runs keep their steps, but date their forecasts rightly."""
    forecast = request.schema and request.schema.forecast
    return bool(request.field_rules or (request.purpose != "train" and forecast and forecast.step_unit != "steps"))


def _look(
    wanted: Collection[str],
    by_labels: bool,
    decodes: bool,
    by_type: bool,
    time_axis: str,
    is_file: bool,
    path: Path,
    store: Store,
) -> File:
    """Return what a file holds.

    If it `decodes`, xarray reads units that `Clock` cannot. `by_type`, any dates or durations may be its times.
    """
    names = [name for name in (*store.arrays, *store.scalars) if folded(name) in wanted]
    with library_faults(str(path)):
        arrays = {name: _described(store, name) for name in names}
        axes = {axis for array in arrays.values() for axis in array.axes}
        declared = {word for name in names for word in _coordinates_attribute(store, name)} if by_labels else None
        for name, array in arrays.items() if is_file else ():
            sizes = (size for axis, size in zip(*array[:2], strict=True) if axis in store.arrays or axis in TIME_NAMES)
            check_room(path, LABEL_BYTES * sum(sizes), what=f"the coordinates of {name}")
        clock = _time_coordinate(store, {time_axis} if time_axis and time_axis in axes else axes, declared, time_axis)
        named, dates = clock, None
        if by_type and (clock is None or clock in store.scalars or _is_counter(store, clock)):
            dates = _dates_by_type(store, arrays.values(), time_axis, clock is None)
            clock = dates or clock
        if by_type and not time_axis and (clock is None or clock in store.scalars):
            clock = _durations_by_type(store, axes) or clock
        grid = {}
        for name in set(store.coordinates) - {clock, named}:
            if (axis := name.rpartition("/")[2]) in axes and store.raw(name)[0].dtype.kind in "iuf":
                grid[axis] = outline(values_of(store, name).ravel())
        file = File(arrays, "", [], Clock(), 0, grid, found_dates=dates or "")
        if clock is not None:
            check_room(path, LABEL_BYTES * store.raw(clock)[0].shape[0] if is_file and clock in store.arrays else 0)
            file = _with_times(file, store, clock)
            file = _with_decoded_digits(file) if by_type else file
            file = _with_decoded_units(file) if decodes and store.has_named_axes else file
        for name, array in arrays.items() if by_labels else ():
            if array.axes and all(array.axes) and len(set(array.axes)) == len(array.axes):
                file = _with_labels(file, store, name)
        return file


def _with_labels(file: File, store: Store, name: str) -> File:
    """Return the file with what the coordinates of the variable `name` say."""
    from mpitrain.data.readers.simulations.labels import dataset_of, labels_of, levels_of, scalar_member, scalar_period

    dataset = dataset_of(store, name)
    labels, region = labels_of(store, name, dataset, file.time_axis)
    return file._replace(
        arrays=file.arrays | {name: file.arrays[name]._replace(levels=levels_of(dataset))},
        labels={**labels, **file.labels},
        region=file.region or region,
        referred=sorted({*file.referred, *map(str, dataset.coords)}),
        member=file.member or scalar_member(dataset),
        period=file.period or scalar_period(dataset, file.time_axis),
    )


def _described(store: Store, name: str) -> FileArray:
    array, coding = store.raw(name)
    chunks = getattr(array, "chunks", None) or [1] * len(array.shape)
    dtype = coding.decode(np.empty(0, array.dtype)).dtype
    unit = attributes_of(store, name).get("units", "")
    return FileArray(
        axes_of(store, name), array.shape, chunks, "O" if dtype.kind == "T" else dtype.newbyteorder("=").str, unit
    )


def _with_times(file: File, store: Store, name: str) -> File:
    """Return the file with the times in the array `name`."""
    times, attributes = values_of(store, name).ravel(), attributes_of(store, name)
    if times.dtype.kind in "mM":
        attributes |= {"units": SINCE_1970} if times.dtype.kind == "M" else {"units": "seconds", "dtype": DURATIONS}
        times = (times - np.zeros((), times.dtype)).astype("m8[us]") / np.timedelta64(1, "s")
    kind = attributes.get("dtype", "")
    largest = np.abs(times[np.isfinite(times)]).max(initial=0)
    return file._replace(
        time_axis=next(iter(axes_of(store, name)), None),
        times=times.tolist(),
        clock=Clock(attributes.get("units", ""), attributes.get("calendar", ""), kind * kind.startswith("timedelta")),
        referred=[name.rpartition("/")[2]],
        precision=float(np.spacing(largest if times.dtype == np.float32 else np.float64(largest))),
    )


def _with_decoded_digits(file: File) -> File:
    """Return the file with its dates in seconds, if they are digits that `Clock` can read."""
    if DIGITS.fullmatch(file.clock.units):
        with suppress(ValueError, OverflowError):  # `note_unread_dates` says so
            times = file.clock.of_digits(np.array(file.times))
            return file._replace(times=times.tolist(), clock=file.clock._replace(units=SINCE_1970), precision=1e-6)
    return file


def _with_decoded_units(file: File) -> File:
    """Return the file with units that `Clock` can count in, if only xarray reads its own."""
    clock = file.clock
    if " since " in clock.units and not clock.has_dates:
        from mpitrain.data.readers.simulations.labels import decoded_zero

        zero = decoded_zero({key: text for key, text in clock._asdict().items() if text})
        if hasattr(zero, "isoformat"):
            return file._replace(clock=clock._replace(units=f"{clock.unit} since {zero.isoformat(' ')}"))
    return file


def _is_counter(store: Store, name: str) -> bool:
    """Return whether a time coordinate has no units, and only numbers its steps."""
    array = store.raw(name)[0]
    if array.dtype.kind not in "iuf" or attributes_of(store, name).get("units") or name not in store.coordinates:
        return False
    return bool((np.diff(values_of(store, name)) == 1).all())


def _dates_by_type(store: Store, arrays: Collection[FileArray], stated: str, may_be_one: bool) -> str | None:
    """Return the name of the array of rising, mostly even dates along an axis of time. Of several, it is `dates`."""
    sizes = {pair for array in arrays for pair in zip(*array[:2], strict=True)}
    firsts, found = {(array.axes[0], array.shape[0]) for array in arrays if array.shape}, []
    for name in store.arrays:
        array, axes = store.raw(name)[0], axes_of(store, name)
        if len(axes) != 1 or array.dtype.kind not in "iufM" or (side := (axes[0], array.shape[0])) not in sizes:
            continue
        units = attributes_of(store, name).get("units", "")
        has_dates = array.dtype.kind == "M" or " since " in units or DIGITS.fullmatch(units)
        is_along_time = axes[0].lower() in TIME_NAMES or (axes[0] == stated if axes[0] else side in firsts)
        if has_dates and is_along_time and (may_be_one or side[1] > 1):
            apart = np.diff(values_of(store, name)).astype(np.float64)
            if not len(apart) or ((apart > 0).all() and np.isclose(apart, np.median(apart), 0.11, 0).mean() > 0.5):
                found.append(name)
    found = [name for name in found if len(found) == 1 or name.rpartition("/")[2] == "dates"]
    return found[0] if found else None


def _durations_by_type(store: Store, axes: Collection[str]) -> str | None:
    """Return the name of a coordinate of durations along one of some axes, unless one of these is called a time."""
    if any(axis.lower() in TIME_NAMES for axis in axes):
        return None
    for name in sorted(name for name in store.coordinates if name.rpartition("/")[2] in axes):
        array, attributes = store.raw(name)[0], attributes_of(store, name)
        if array.dtype.kind in "iufm" and array.shape > (1,) and "standard_name" not in attributes:
            from mpitrain.data.readers.simulations.labels import decoded_zero

            if array.dtype.kind == "m" or isinstance(decoded_zero(attributes), np.timedelta64):
                return name
    return None


def _coordinates_attribute(store: Store, name: str) -> list[str]:
    return attribute_text(getattr(store.raw(name)[0], "attrs", {}).get("coordinates", "")).split()


def _time_coordinate(store: Store, axes: Collection[str], declared: Collection[str] | None, stated: str) -> str | None:
    """Return the name of the array that holds the times along one of these axes, or else of one time; None if none.

    `declared` are the coordinates that the variables name; None for the choice of 0.5.0, which goes by names alone.
    The coordinate of a `stated` axis of time needs no attributes.
    """
    found = []
    for name in (*store.arrays, *store.scalars):
        short = name.rpartition("/")[2].lower()
        is_coordinate = name in store.coordinates or name.rpartition("/")[2] in (declared or ())
        if short not in TIME_NAMES and not is_coordinate and "time" not in short:
            continue
        array, attributes = store.raw(name)[0], attributes_of(store, name)
        if len(array.shape) > 1 or array.dtype.kind not in "iufmM":
            continue
        has_dates = " since " in attributes.get("units", "") or array.dtype.kind == "M"
        is_declared = " since " in attributes.get("units", "") or attributes.get("axis") == "T"
        is_named = short in TIME_NAMES or attributes.get("standard_name") == "time"
        own = axes_of(store, name)
        if own:  # T(z) is a temperature
            fits = own[0] in {*axes, ""} and (is_declared or (is_named and own[0].lower() not in SPACE_NAMES))
            fits = fits or own == [stated] == [name.rpartition("/")[2]]
        else:  # a single T or timestep is a parameter
            has_time_axis = any(axis.lower() in TIME_NAMES or (stated and axis == stated) for axis in axes)
            fits = (is_declared or short == "time" or name == "t") and not has_time_axis
        if not fits:
            continue
        worth: tuple[bool, ...] = ()
        if declared is not None:  # a forecast's reference time is the same in all its steps
            is_reference = attributes.get("standard_name") == "forecast_reference_time"
            is_stuck = array.shape > (1,) and len(np.unique(values_of(store, name))) == 1
            is_own = name in store.coordinates and bool(own)
            worth = is_stuck, not (has_dates and is_coordinate), is_reference and not is_own
        found.append((not array.shape, worth, (*TIME_NAMES, short).index(short), name))
    return min(found)[-1] if found else None

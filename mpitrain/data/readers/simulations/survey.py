"""What all files of a set hold of some variables. The team looks at each file once, and the cache keeps the result."""

import json
from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.cf_conventions import attribute_text
from mpitrain.data.loading.chunked import library_faults
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.stores import Store
from mpitrain.data.readers.simulations.axis_roles import SPACE_NAMES, TIME_NAMES
from mpitrain.data.readers.simulations.calendars import Clock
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

FILES_IN_TASK = 128
"""So many files does one rank look at before a second one helps, which must then import xarray, too."""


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
    look = partial(_look, names, by_labels, time_axis)

    def look_at(some: Sequence[Path]) -> tuple[list[str], list[Any]]:
        """Return the different labels of some files, which mostly have the same, and the files with their numbers."""
        labels: dict[str, int] = {}
        files = [look(path, open_file(path, names)) for path in some]
        records = [(*file[:6], labels.setdefault(json.dumps(file.labels), len(labels)), file.region) for file in files]
        return list(labels), records

    def make(draft: Draft) -> list[Any]:
        step = FILES_IN_TASK if by_labels else 1
        tasks = [paths[start : start + step] for start in range(0, len(paths), step)]
        return draft.team.map("reading the files", look_at, tasks)

    @cache
    def labels_in(text: str) -> dict[str, Label]:
        return {axis: Label(*label) for axis, label in json.loads(text).items()}

    what = ["files", sorted(wanted), by_labels, time_axis, [path.name for path in paths]]
    found = []
    for labels, files in request.prepared(what, make, in_turns=True).about:
        for arrays, axis, times, clock, precision, grid, number, region in files:
            arrays = {name: FileArray(*one) for name, one in arrays.items()}
            found.append(File(arrays, axis, times, Clock(*clock), precision, grid, labels_in(labels[number]), region))
    return found


def _look(wanted: Collection[str], by_labels: bool, time_axis: str, path: Path, store: Store) -> File:
    names = [name for name in (*store.arrays, *store.scalars) if folded(name) in wanted]
    with library_faults(str(path)):
        arrays = {name: _described(store, name) for name in names}
        axes = {axis for array in arrays.values() for axis in array.axes}
        declared = {word for name in names for word in _coordinates_attribute(store, name)} if by_labels else None
        clock = _time_coordinate(store, {time_axis} if time_axis and time_axis in axes else axes, declared, time_axis)
        grid = {}
        for name in set(store.coordinates) - {clock}:
            if (axis := name.rpartition("/")[2]) in axes and store.raw(name)[0].dtype.kind in "iuf":
                grid[axis] = outline(values_of(store, name).ravel())
        file = File(arrays, "", [], Clock(), 0, grid)
        if clock is not None:
            file = _with_times(file, store, clock)
        for name, array in arrays.items() if by_labels else ():
            if array.axes and all(array.axes) and len(set(array.axes)) == len(array.axes):
                from mpitrain.data.readers.simulations.labels import labels_of

                labels, region = labels_of(store, name, file.time_axis)
                file = file._replace(labels={**labels, **file.labels}, region=file.region or region)
        return file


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
        attributes["units"] = "seconds since 1970-01-01" if times.dtype.kind == "M" else "seconds"
        times = (times - np.zeros((), times.dtype)).astype("m8[us]") / np.timedelta64(1, "s")
    largest = np.abs(times[np.isfinite(times)]).max(initial=0)
    return file._replace(
        time_axis=next(iter(axes_of(store, name)), None),
        times=times.tolist(),
        clock=Clock(attributes.get("units", ""), attributes.get("calendar", "")),
        precision=float(np.spacing(largest if times.dtype == np.float32 else np.float64(largest))),
    )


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

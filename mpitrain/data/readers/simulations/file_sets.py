"""The NetCDF, HDF5 and Zarr files of a folder or a pattern: what each holds, and a variable's steps in all.

The team looks at each file once, and the cache keeps what it has found. After that a rank opens only the files from
which it reads, and few at a time.
"""

import math
import threading
from collections import OrderedDict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np

from mpitrain.data.loading.cf_conventions import Coding, attribute_text
from mpitrain.data.loading.chunked import library_faults
from mpitrain.data.loading.folders import ending
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.stores import Store, open_hdf5, open_zarr
from mpitrain.data.readers.npy_files import check_members, open_npz
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.samples.protocols import Indices, bands, positions
from mpitrain.data.samples.report import Coordinate
from mpitrain.data.wording import folded
from mpitrain.errors import UsageError

MOST_OPEN = 32  # files on a rank
TIME_NAMES = ("time", "t", "times", "valid_time", "t-coordinate", "time_counter", "step", "steps", "timestep")
SPACE_NAMES = ("x", "y", "z", "lat", "lon", "latitude", "longitude", "level", "lev", "plev", "depth", "height")
TIME, MEMBER = "<time>", "<member>"
"""Our names of the axis of the steps and of that of an ensemble, whatever a file calls them."""


class FileArray(NamedTuple):
    """A variable in one file. Its `axes` are empty strings if they have no names; `dtype` is that of decoded values."""

    axes: Sequence[str]
    shape: Sequence[int]
    chunks: Sequence[int]
    dtype: str
    unit: str

    @property
    def sizes(self) -> dict[str, int]:
        """The length of each axis."""
        return dict(zip(self.axes, self.shape, strict=True))

    @property
    def steps_in_chunk(self) -> int:
        """The number of steps that can only be read together."""
        return min(self.chunks[self.axes.index(TIME)], self.sizes[TIME]) if TIME in self.axes else 1


class File(NamedTuple):
    """What one file holds of the variables that are wanted.

    Attributes:
        arrays: These variables, by name.
        time_axis: The name of the axis of the time coordinate; "" if it has none, and None for a single time.
        times: The values of that coordinate; none if the file has no such.
        clock: What they mean.
        precision: How far they may have been rounded.
        grid: The first, the middle and the last value of the coordinate of each other axis.
    """

    arrays: dict[str, FileArray]
    time_axis: str | None
    times: Sequence[float]
    clock: Clock
    precision: float
    grid: dict[str, list[float]]


def open_store(path: Path, request: Request | None = None) -> Store:
    """Open one file of a set, without the other ranks."""
    if ending(path) == ".npz" and path.is_file():
        return Store(open_npz(path), partial(check_members, path))
    return (open_zarr if path.is_dir() else open_hdf5)(request or Request.alone(path))


def values_of(store: Store, name: str) -> np.ndarray:
    """Return the decoded values of a small array."""
    array, coding = store.raw(name)
    return coding.decode(np.asarray(array[...]))


def attributes_of(store: Store, name: str) -> dict[str, str]:
    """Return the attributes that say what an array is."""
    attributes = getattr(store.raw(name)[0], "attrs", {})
    keys = ("units", "calendar", "axis", "standard_name", "long_name", "positive")
    return {key: attribute_text(attributes[key]) for key in keys if key in attributes}


def axes_of(store: Store, name: str) -> list[str]:
    """Return the name of each axis of an array; "" for one that has none."""
    dimensions = len(store.raw(name)[0].shape)
    if name in store.coordinates and dimensions == 1:
        return [name.rpartition("/")[2]]
    return list(store.axes(name) or [""] * dimensions) if dimensions else []


def coordinates_of(store: Store, name: str, axes: Collection[str]) -> dict[str, Coordinate]:
    """Return the coordinates of a variable that lie along these axes, also those of several, such as lat(y, x)."""
    named = attribute_text(getattr(store.raw(name)[0], "attrs", {}).get("coordinates", "")).split()
    found = {}
    for other in store.arrays:
        short = other.rpartition("/")[2]
        is_coordinate = (other in store.coordinates or short in named) and store.raw(other)[0].dtype.kind in "iuf"
        if is_coordinate and set(own := axes_of(store, other)) <= set(axes):
            found[short] = Coordinate(own, values_of(store, other), attributes_of(store, other))
    return found


def survey(request: Request, paths: Sequence[Path], wanted: Collection[str]) -> list[File]:
    """Return what each file holds of the `wanted` variables, in any case. Collective."""
    look = partial(_look, set(map(folded, wanted)))
    found = request.prepared(["files", sorted(wanted)], lambda draft: draft.team.map("reading the files", look, paths))
    files = [File(*one) for one in found.about]
    return [
        file._replace(arrays={name: FileArray(*one) for name, one in file.arrays.items()}, clock=Clock(*file.clock))
        for file in files
    ]


def _look(wanted: Collection[str], path: Path) -> File:
    store = open_store(path)
    names = [name for name in (*store.arrays, *store.scalars) if folded(name) in wanted]
    store.check([name for name in names if name in store.arrays])
    with library_faults(str(path)):
        arrays = {name: _described(path, store, name) for name in names}
        axes = {axis for array in arrays.values() for axis in array.axes}
        clock = _time_coordinate(store, axes)
        grid = {}
        for name in set(store.coordinates) - {clock}:
            if (axis := name.rpartition("/")[2]) in axes and store.raw(name)[0].dtype.kind in "iuf":
                values = values_of(store, name).ravel()
                grid[axis] = values[[0, len(values) // 2, -1]].tolist() if len(values) else []
        if clock is None:
            return File(arrays, "", [], Clock(), 0, grid)
        times, attributes = values_of(store, clock).ravel(), attributes_of(store, clock)
        if times.dtype.kind in "mM":
            attributes["units"] = "seconds since 1970-01-01" if times.dtype.kind == "M" else "seconds"
            times = (times - np.zeros((), times.dtype)).astype("m8[us]") / np.timedelta64(1, "s")
        largest = np.abs(times[np.isfinite(times)]).max(initial=0)
        precision = float(np.spacing(largest if times.dtype == np.float32 else np.float64(largest)))
        meaning = Clock(attributes.get("units", ""), attributes.get("calendar", ""))
        return File(arrays, next(iter(axes_of(store, clock)), None), times.tolist(), meaning, precision, grid)


def _described(path: Path, store: Store, name: str) -> FileArray:
    array, coding = store.raw(name)
    if array.dtype.kind not in "biuf":
        raise UsageError(f"{path}: {name}: elements of {array.dtype}, expected numbers; choose other variables")
    chunks = getattr(array, "chunks", None) or [1] * len(array.shape)
    dtype = coding.decode(np.empty(0, array.dtype)).dtype.name
    return FileArray(axes_of(store, name), array.shape, chunks, dtype, attributes_of(store, name).get("units", ""))


def _time_coordinate(store: Store, axes: Collection[str]) -> str | None:
    """Return the name of the array that holds the times along one of these axes, or else of one time; None if none."""
    found = []
    for name in (*store.arrays, *store.scalars):
        short = name.rpartition("/")[2].lower()
        if short not in TIME_NAMES and name not in store.coordinates and "time" not in short:
            continue
        array, attributes = store.raw(name)[0], attributes_of(store, name)
        if len(array.shape) > 1 or array.dtype.kind not in "iufmM":
            continue
        is_declared = " since " in attributes.get("units", "") or attributes.get("axis") == "T"
        is_named = short in TIME_NAMES or attributes.get("standard_name") == "time"
        own = axes_of(store, name)
        if own:  # T(z) is a temperature
            fits = own[0] in {*axes, ""} and (is_declared or (is_named and own[0].lower() not in SPACE_NAMES))
        else:  # a single T or timestep is a parameter
            has_time_axis = any(axis.lower() in TIME_NAMES for axis in axes)
            fits = (is_declared or short == "time" or name == "t") and not has_time_axis
        if fits:
            found.append((not array.shape, (*TIME_NAMES, short).index(short), name))
    return min(found)[-1] if found else None


def note_doubts(request: Request, path: Path, name: str) -> None:
    """Note what is in doubt about the missing values of a variable in one file."""
    own = Request.alone(path)
    try:
        open_store(path, own).arrays.get(name, list)()
    finally:
        own.cache.close()
    for note in own.notes:
        request.note(note)


class OpenFiles:
    """Opens the variables of some files when they are read, and closes the file that was used longest ago."""

    def __init__(self, paths: Sequence[Path]):
        self.paths = [path.absolute() for path in paths]
        self._file = lru_cache(MOST_OPEN)(lambda path: lru_cache(None)(open_store(path).raw))

    def read(self, file: int, name: str, index: tuple[Any, ...]) -> np.ndarray:
        """Return the decoded values at `index` of a variable in the file with this number."""
        with library_faults(f"{self.paths[file]}: {name}"):
            found: tuple[Any, Coding] = self._file(self.paths[file])(name)
            return found[1].decode(np.asarray(found[0][index]))


@dataclass(eq=False)
class Steps:
    """The steps of a variable in many files, as rows. It is repeated along the axes that it lacks.

    Attributes:
        name: The variable.
        files: Reads them.
        arrays: The variable in each file that has it, by the file's number.
        places: For each row the number of its file, of its member of an ensemble, and of its step in that file.
        box: For each axis of a row, the part that is read. The other axes in the files have one element.
        dtype: The type of the rows.
        kept: The bytes of chunks that stay in memory, besides the last one.
    """

    name: str
    files: OpenFiles
    arrays: Mapping[int, FileArray]
    places: np.ndarray
    box: Mapping[str, range]
    dtype: Any
    kept: int = 0
    _chunks: OrderedDict[tuple[int, int, int], np.ndarray] = field(default_factory=OrderedDict, init=False)
    _windows: WeakValueDictionary[Any, "Steps"] = field(default_factory=WeakValueDictionary, init=False)
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False)
    _bytes: int = field(default=0, init=False)

    in_files = True

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.places), *map(len, self.box.values()))

    @property
    def steps_in_chunk(self) -> int:
        """The most steps that can only be read together."""
        return max(array.steps_in_chunk for array in self.arrays.values())

    @property
    def bounds(self) -> np.ndarray:
        """The first row of each chunk, and the number of rows."""
        chunks = self.places // [1, 1, self.steps_in_chunk]
        return np.concatenate([[0], 1 + np.flatnonzero(np.diff(chunks, axis=0).any(axis=1)), [len(self)]])

    def __len__(self) -> int:
        return len(self.places)

    def __getitem__(self, indices: Indices) -> np.ndarray:
        rows = positions(indices, len(self))
        found = np.empty((len(rows), *self.shape[1:]), self.dtype)
        with self._lock:
            for place in np.argsort(rows, kind="stable") if found.size else ():
                file, member, step = self.places[rows[place]].tolist()
                array = self.arrays[file]
                chunk, within = divmod(step, array.steps_in_chunk) if TIME in array.axes else (0, 0)
                found[place] = self._chunk(file, member if MEMBER in array.axes else 0, chunk)[within]
        return found

    def window(self, axis: int, part: range) -> "Steps":
        """Return the rows with only this part of one axis. Inputs and targets get one object, and share its chunks."""
        name = list(self.box)[axis - 1]
        box = {**self.box, name: self.box[name][part.start : part.stop]}
        return self._windows.setdefault((axis, part), replace(self, box=box))

    def _chunk(self, file: int, member: int, number: int) -> np.ndarray:
        key = file, member, number
        if key not in self._chunks:
            while self._bytes > self.kept:
                self._bytes -= max(self._chunks.popitem(last=False)[1].nbytes, 1024)
            self._chunks[key] = self._read(*key)
            self._bytes += max(self._chunks[key].nbytes, 1024)  # Python's objects count, too
        self._chunks.move_to_end(key)
        return self._chunks[key]

    def _read(self, file: int, member: int, number: int) -> np.ndarray:
        """Return the steps of one chunk with the axes of the rows, of length 1 where the variable lacks them."""
        array = self.arrays[file]
        parts = {TIME: range(number * array.steps_in_chunk, (number + 1) * array.steps_in_chunk), **self.box}
        index = [
            slice(parts[axis].start, parts[axis].stop) if axis in parts else member if axis == MEMBER else 0
            for axis in array.axes
        ]
        values = self.files.read(file, self.name, tuple(index))
        own = [axis for axis in array.axes if axis in parts]
        values = values.transpose([own.index(axis) for axis in parts if axis in own])
        return np.expand_dims(values, [place for place, axis in enumerate(parts) if axis not in own])


def bytes_of(rows: Any) -> int:
    """Return the size of all these rows in memory."""
    return int(math.prod(rows.shape) * np.dtype(rows.dtype).itemsize)


def excerpt(name: str, opened: OpenFiles, file: int, array: FileArray, step: int = 0) -> np.ndarray:
    """Return the field of a variable at one step of a file; of a large field, the middle."""
    box = {axis: range(size) for axis, size in sorted(array.sizes.items()) if axis not in (TIME, MEMBER)}
    single = {file: array._replace(chunks=[1] * len(array.axes))}
    parts = bands(Steps(name, opened, single, np.array([[file, 0, step]]), box, np.float64))
    return np.asarray(parts[len(parts) // 2][:])

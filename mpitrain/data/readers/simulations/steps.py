"""The steps of a variable in many files, as rows that are read when they are asked for."""

import threading
import zlib
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from mpitrain.data.loading.chunked import FEWEST_LANES, KEPT
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations.file_sets import TIME, FileArray, OpenFiles
from mpitrain.data.samples.protocols import Indices, Rows, bands, bytes_of, positions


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
                found[place] = self._chunk(file, member if array.members else 0, chunk)[within]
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
        steps = range(array.sizes.get(TIME, 1))[number * array.steps_in_chunk :][: array.steps_in_chunk]
        parts = {TIME: steps, **self.box}
        single = {axis: 0 for axis in array.axes if axis not in parts}
        single |= {axis: member // apart % array.sizes[axis] for axis, apart in array.members.items()}
        values = self._part(file, array, parts | {axis: range(at, at + 1) for axis, at in single.items()})
        return values.reshape(values.shape[: len(parts)])

    def _part(self, file: int, array: FileArray, parts: Mapping[str, range]) -> np.ndarray:
        """Return a part of a variable, with an axis for each of the `parts`, in their order."""
        sizes = array.sizes
        stored = {
            axis: range(sizes[axis] - part.stop, sizes[axis] - part.start) if axis in array.turned else part
            for axis, part in parts.items()
            if axis in sizes
        }
        if array.tiles:
            self.files.keep_open(4 * len(array.tiles))  # for several variables, at two times
            values = np.empty(tuple(map(len, stored.values())), array.dtype)
            for source, starts, tile in array.tiles:
                shared, within = {}, []
                for axis, part in stored.items():
                    start = starts.get(axis, 0)
                    first, stop = max(part.start, start), min(part.stop, start + tile.sizes.get(axis, 1))
                    shared[axis] = range(first - start, stop - start)
                    within.append(slice(first - part.start, stop - part.start))
                if all(shared.values()):
                    values[tuple(within)] = self._part(source, tile, shared)
        else:
            index = tuple(slice(stored[axis].start, stored[axis].stop) for axis in array.axes)
            values = self.files.read(file, self.name, index).transpose([array.axes.index(axis) for axis in stored])
        values = np.flip(values, tuple(place for place, axis in enumerate(stored) if axis in array.turned))
        return np.expand_dims(values, [place for place, axis in enumerate(parts) if axis not in stored])


def excerpt(name: str, opened: OpenFiles, file: int, array: FileArray, step: int = 0, member: int = 0) -> np.ndarray:
    """Return the field of a variable at one step of a file; of a large field, the middle."""
    box = {axis: range(size) for axis, size in sorted(array.sizes.items()) if axis not in (TIME, *array.members)}
    single = {file: array._replace(chunks=[1] * len(array.axes))}
    parts = bands(Steps(name, opened, single, np.array([[file, member, step]]), box, np.float64))
    return np.asarray(parts[len(parts) // 2][:])


def lanes_of(steps: Steps, kept: int) -> int:
    """Return from how many chunks at a time a rank can read, if it keeps so many bytes. A sample may span two."""
    return kept // (2 * steps.steps_in_chunk * bytes_of(steps) // len(steps))


def fit_to_shuffle(request: Request, steps: Steps, kept: int) -> Rows:
    """Return the steps with `kept` bytes of memory; or their copy in the cache, if chunks hold too many. Collective."""
    if steps.steps_in_chunk == 1 or bytes_of(steps) <= kept or lanes_of(steps, kept) >= FEWEST_LANES:
        return replace(steps, kept=kept)
    return copied(request, steps, kept)


def copied(request: Request, steps: Steps, kept: int) -> Rows:
    """Return the copy of these steps in the cache, from which single ones are read quickly. Collective.

    Text, and a program's dataset, are not copied; `kept` bytes of them stay in memory.
    """
    if request.dataset is not None and not lanes_of(steps, kept):  # dask reads single steps of such a chunk
        single = {number: array._replace(chunks=[1] * len(array.axes)) for number, array in steps.arrays.items()}
        return replace(steps, arrays=single, kept=kept)
    if request.dataset is not None or np.dtype(steps.dtype).kind not in "biuf":
        return replace(steps, kept=kept)
    at_once = min(steps.steps_in_chunk, max(1, KEPT * len(steps) // bytes_of(steps)))
    arrays = {number: array._replace(chunks=[at_once] * len(array.axes)) for number, array in steps.arrays.items()}
    layout = [(number, array.axes, array.turned) for number, array in sorted(arrays.items())]
    what = ["steps first", steps.name, list(steps.box), steps.shape, str(steps.dtype), layout]
    identity = [what, zlib.crc32(steps.places.tobytes())]
    return request.copied(identity, "steps", f"copying {steps.name}", replace(steps, arrays=arrays), at_once)

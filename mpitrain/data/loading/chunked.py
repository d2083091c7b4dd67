"""Arrays that a library reads chunk by chunk: HDF5 (and NetCDF-4, which is HDF5) by h5py, and Zarr.

An array of HDF5 that is stored in one piece is mapped like a .npy file. Of the others a rank keeps the chunks that it
has read last; `shuffle.order_by_chunks` sees to it that these are the ones that it needs next.
"""

import math
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.budget import check_room
from mpitrain.data.loading.extras import library
from mpitrain.data.samples.protocols import Converted, Indices, Rows, positions
from mpitrain.errors import UsageError

KEPT = 1 << 28
"""Bytes of chunks that a rank keeps, at most."""

MOST_LANES, FEWEST_LANES = 64, 16
SMALLEST = 1 << 16  # bytes; smaller chunks are read several at a time

Openers = Mapping[str, Callable[[], Rows]]
"""The arrays of a file by name. Each is opened by a call, so that one that is not used cannot be in the way."""


@contextmanager
def _library_faults(where: str) -> Iterator[None]:
    """Turn any error of h5py, Zarr or their codecs in the block into one line; they have no common class."""
    try:
        yield
    except (UsageError, MemoryError):
        raise
    except Exception as fault:
        raise UsageError(
            f"{where}: cannot be read ({str(fault)[:200]}), expected a whole file; copy it again"
        ) from None


class Chunked:
    """The rows of an array of h5py or Zarr. A chunk here is all of the file's chunks that hold the same rows."""

    in_files = True

    def __init__(self, where: str, array: Any):
        self.where, self.array = where, array
        self.shape, self.dtype = tuple(array.shape), np.dtype(array.dtype)
        stored = (array.chunks or (1,))[0]
        row_bytes = max(1, math.prod(self.shape[1:]) * self.dtype.itemsize)
        self.rows = stored * max(1, min(SMALLEST // row_bytes, len(self) // MOST_LANES, 32) // stored)
        self.lanes = min(MOST_LANES, KEPT // (2 * min(self.rows, len(self)) * row_bytes))
        self.reads = 0  # chunks so far
        self._kept: OrderedDict[int, np.ndarray] = OrderedDict()
        self._lock = threading.Lock()

    @property
    def bounds(self) -> np.ndarray:
        """The first row of each chunk, and the number of rows."""
        return np.append(np.arange(0, len(self), self.rows), len(self))

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, indices: Indices) -> np.ndarray:
        if isinstance(indices, slice):
            with _library_faults(self.where):
                return np.asarray(self.array[indices])
        chunks, within = np.divmod(positions(indices, len(self)), self.rows)
        found = np.empty((len(chunks), *self.shape[1:]), self.dtype)
        with self._lock:
            for chunk in sorted(set(chunks.tolist()), key=lambda chunk: chunk not in self._kept):
                here = chunks == chunk
                found[here] = self._chunk(chunk)[within[here]]
        return found

    def _chunk(self, number: int) -> np.ndarray:
        if number not in self._kept:
            if len(self._kept) >= max(1, 2 * self.lanes):
                self._kept.popitem(last=False)
            self._kept[number] = self[number * self.rows : (number + 1) * self.rows]
            self.reads += 1
        self._kept.move_to_end(number)
        return self._kept[number]


def chunked_in(rows: Any) -> Chunked | None:
    """Return the chunked array that these rows are converted from; None if there is none."""
    while isinstance(rows, Converted):
        rows = rows.rows
    return rows if isinstance(rows, Chunked) else None


class Container(NamedTuple):
    """The arrays of a file, the names of the axes of those that have any, and other files that hold their data."""

    arrays: Openers
    axes: Mapping[str, Sequence[str]]
    other_files: list[Path]


def open_hdf5(path: Path) -> Container:
    """Return the arrays of an HDF5 or NetCDF-4 file by their paths in it, without NetCDF's coordinates."""
    h5py = library("h5py", f"{path}: HDF5")
    found: dict[str, Callable[[], Rows]] = {}

    axes: dict[str, list[str]] = {}
    others: list[str] = []

    def opened(name: str, array: Any) -> Rows:
        where = f"{path}: {name}"
        with _library_faults(where):
            if h5py.check_string_dtype(array.dtype):
                return _checked(path, where, array, {})
            offset = array.id.get_offset() if array.chunks is None and array.dtype.kind in "biuf" else None
            plain = offset is not None and array.id.get_type() == h5py.h5t.py_create(array.dtype, logical=True)
            mapped = np.memmap(path, array.dtype, "r", offset, array.shape) if offset and plain else None
            return _checked(path, where, array, array.attrs, mapped)

    def visit(name: str, item: Any) -> None:
        if isinstance(item, h5py.Dataset) and item.shape and not item.is_scale:
            found[str(name)] = partial(opened, name, item)
            axes[name] = [axis[0].name.rpartition("/")[2] if len(axis) else "" for axis in item.dims]
            others.extend(source.file_name for source in (item.virtual_sources() if item.is_virtual else ()))
            others.extend(file for file, _, _ in item.external or ())

    with _library_faults(str(path)):
        h5py.File(path, "r", locking=False, rdcc_nbytes=0).visititems(visit)
    return Container(found, axes, [path.parent / name for name in dict.fromkeys(others) if name != "."])


def open_zarr(path: Path) -> Container:
    """Return the arrays of a Zarr group by their paths in it, or the one array that the folder is."""
    zarr = library("zarr", f"{path}: Zarr")

    def opened(name: str, array: Any) -> Rows:
        with _library_faults(f"{path}: {name}"):
            return _checked(path, f"{path}: {name}", array, dict(array.attrs))

    with _library_faults(str(path)):
        root = zarr.open(zarr.storage.LocalStore(path, read_only=True), mode="r")
        members = [(path.stem, root)] if isinstance(root, zarr.Array) else list(root.members(max_depth=None))
        arrays = sorted((name, item) for name, item in members if isinstance(item, zarr.Array) and item.shape)
        axes = {
            name: getattr(one.metadata, "dimension_names", None) or one.attrs.get("_ARRAY_DIMENSIONS")
            for name, one in arrays
        }
        axes = {name: [str(axis or "") for axis in names or ()] for name, names in axes.items()}
    return Container({name: partial(opened, name, array) for name, array in arrays}, axes, [])


def _checked(path: Path, where: str, array: Any, attributes: Mapping[str, Any], mapped: Rows | None = None) -> Rows:
    """Return the rows of an array, decoded as the CF conventions of NetCDF say."""
    if 0 in array.shape:
        raise UsageError(f"{where}: no elements, expected at least one sample")
    if np.dtype(array.dtype).kind not in "biufSUOT":
        raise UsageError(f"{where}: elements of {array.dtype}, expected numbers or strings")
    if mapped is None:
        check_room(path, math.prod(array.shape) * np.dtype(array.dtype).itemsize, on_disk=True)
    rows = Chunked(where, array) if mapped is None else mapped
    numbers = {name: np.ravel(attributes[name]) for name in CF_ATTRIBUTES if name in attributes}
    numbers = {name: values for name, values in numbers.items() if values.dtype.kind in "iuf" and values.size}
    missing = [value for name in CF_ATTRIBUTES[:2] for value in numbers.get(name, ()) if not np.isnan(value)]
    scale, offset = numbers.get("scale_factor", [1])[0], numbers.get("add_offset", [0])[0]
    if rows.dtype.kind not in "iuf" or not (missing or scale != 1 or offset != 0):
        return rows

    def decoded(stored: np.ndarray) -> np.ndarray:
        values = stored.astype(np.result_type(stored.dtype, np.float32))
        values[np.isin(stored, missing)] = np.nan
        return values * scale + offset

    return Converted(rows, decoded)


CF_ATTRIBUTES = ("_FillValue", "missing_value", "scale_factor", "add_offset")

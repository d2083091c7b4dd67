"""Arrays that a library reads chunk by chunk: HDF5 (and NetCDF-4, which is HDF5) by h5py, and Zarr.

A rank keeps the chunks that it has read last; `shuffle.order_by_chunks` sees to it that these are the ones that it
needs next. `stores.py` opens the files.
"""

import threading
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from mpitrain.base.process.children import fork_safe
from mpitrain.data.samples.protocols import Converted, Indices, LazyRows, bytes_per_row, positions
from mpitrain.errors import UsageError

KEPT = 1 << 28
"""Bytes of chunks that a rank keeps, at most."""

MOST_LANES, FEWEST_LANES = 64, 16
SMALLEST = 1 << 16  # bytes; smaller chunks are read several at a time


@contextmanager
def library_faults(where: str) -> Iterator[None]:
    """Turn any error of h5py, Zarr or their codecs in the block into one line; they have no common class."""
    try:
        yield
    except (UsageError, MemoryError):
        raise
    except Exception as fault:
        raise UsageError(
            f"{where}: cannot be read ({str(fault)[:200]}), expected a whole file; copy it again"
        ) from None


class Chunked(LazyRows):
    """The rows of an array of h5py or Zarr. A chunk here is all of the file's chunks that hold the same rows.

    With a `box`, only that part of each axis after the first is read.
    """

    in_files = True

    def __init__(self, where: str, array: Any, box: Sequence[range] | None = None):
        self.where, self.array = where, array
        self.box = tuple(map(range, array.shape[1:]) if box is None else box)
        self.shape, self.dtype = (array.shape[0], *map(len, self.box)), np.dtype(array.dtype)
        stored = (array.chunks or (1,))[0]
        row_bytes = bytes_per_row(array)
        self.rows = stored * max(1, min(SMALLEST // row_bytes, len(self) // MOST_LANES, 32) // stored)
        self.lanes = min(MOST_LANES, KEPT // (2 * min(self.rows, len(self)) * row_bytes))
        self.reads = 0  # chunks so far
        self._kept: OrderedDict[int, np.ndarray] = OrderedDict()
        self._lock = fork_safe(threading.Lock())

    @property
    def bounds(self) -> np.ndarray:
        """The first row of each chunk, and the number of rows."""
        return np.append(np.arange(0, len(self), self.rows), len(self))

    def __getitem__(self, indices: Indices) -> np.ndarray:
        if 0 in self.shape[1:]:
            return np.empty((len(positions(indices, len(self))), *self.shape[1:]), self.dtype)
        if isinstance(indices, slice):
            with library_faults(self.where):
                return np.asarray(self.array[(indices, *(slice(part.start, part.stop) for part in self.box))])
        chunks, within = np.divmod(positions(indices, len(self)), self.rows)
        found = np.empty((len(chunks), *self.shape[1:]), self.dtype)
        with self._lock:
            for chunk in sorted(set(chunks.tolist()), key=lambda chunk: chunk not in self._kept):
                here = chunks == chunk
                found[here] = self._chunk(chunk)[within[here]]
        return found

    def window(self, axis: int, part: range) -> "Chunked":
        """Return the rows with only this part of an axis of space."""
        box = [own[part.start : part.stop] if place == axis else own for place, own in enumerate(self.box, 1)]
        return Chunked(self.where, self.array, box)

    def _chunk(self, number: int) -> np.ndarray:
        if number not in self._kept:
            if len(self._kept) >= max(1, 2 * self.lanes):
                self._kept.popitem(last=False)
            self._kept[number] = self[number * self.rows : (number + 1) * self.rows]
            self.reads += 1
        self._kept.move_to_end(number)
        return self._kept[number]


def chunk_sides(rows: Any) -> tuple[int, int]:
    """Return how many rows are best read together, and how much of a field's first axis. (0, 1) without chunks."""
    chunked = chunked_in(rows)
    return (0, 1) if chunked is None else (chunked.rows, (*(chunked.array.chunks or ()), 1, 1)[1])


def chunked_in(rows: Any) -> Chunked | None:
    """Return the chunked array that these rows are converted from; None if there is none."""
    while isinstance(rows, Converted):
        rows = rows.rows
    return rows if isinstance(rows, Chunked) else None

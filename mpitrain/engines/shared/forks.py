"""A forked child gets its own copy of the arrays in shared memory, as they were at the fork.

    before the fork   the parent copies them into private memory, a *snapshot* of each mapping that holds some
    in the child      each snapshot moves to the address of its mapping, and so takes its place
    in the parent     the snapshots stay for a moment: the next worker of a pool shares the pages that are still equal

A private mapping of the same file would not do: it shows what the ranks write later. Only the arrays that a program can
reach are copied, not the channels, nor freed memory. `subprocess` does not call Python's hooks, and pays nothing.
"""

import ctypes
import errno
import mmap
import os
import threading
from collections.abc import Iterator
from ctypes import c_size_t
from itertools import count
from pathlib import Path
from weakref import WeakValueDictionary

import numpy as np

from mpitrain.engines.shared.arena import OFFSET, RANGES

KEPT = 0.5
"""Seconds for which the parent keeps the snapshots after a fork."""

PIECE = 1 << 18
"""Bytes that are compared, and copied if they differ."""

MAP_NORESERVE, MREMAP_TO = 0x4000, 3

_LIBC = ctypes.PyDLL(None)  # which keeps Python's lock, so that other threads change little meanwhile
_LIBC.mmap.restype = _LIBC.mremap.restype = ctypes.c_ssize_t

_arrays = WeakValueDictionary[int, np.ndarray]()
_numbers = count()


def copied_at_fork(array: np.ndarray) -> np.ndarray:
    """Return a view of a flat array. While any view of that lives, a forked child gets a copy of its memory."""
    whole = _arrays[next(_numbers)] = np.asarray(array.view(np.uint8).data)
    return whole.view(array.dtype)


def stop_copying(array: np.ndarray) -> None:
    """Undo `copied_at_fork` for all that lies in a flat array: no program can reach it, or it is about to be freed."""
    with _SNAPSHOTS.lock:
        for number, one in list(_arrays.items()):
            if 0 <= one.ctypes.data - array.ctypes.data < array.nbytes:
                del _arrays[number]


def _shared_mappings() -> Iterator[range]:
    """Yield the addresses of each writable mapping that other processes share."""
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, mode, _ = line.split(b" ", 2)
        if mode == b"rw-s":
            yield range(*(int(one, 16) for one in addresses.split(b"-")))


def _written(start: int, stop: int) -> Iterator[range]:
    """Yield these addresses without the pages of the arena that nobody has touched: to read one would allocate it."""
    for first, size, position in RANGES:
        if 0 <= start - first < size:
            while start < stop:
                try:
                    data = os.lseek(position >> OFFSET, start - first, os.SEEK_DATA)
                except OSError as error:
                    if error.errno != errno.ENXIO:
                        raise
                    return
                start = first + os.lseek(position >> OFFSET, data, os.SEEK_HOLE)
                yield range(first + data, min(start, stop))
            return
    yield range(start, stop)


class Snapshots:
    """The private copies of shared mappings. Whoever forks holds the `lock`."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._addresses: dict[range, int] = {}  # of the snapshot of each mapping
        self._current: list[range] | None = None  # the mappings that the next child needs; None if a copy has failed
        self._timer: threading.Timer | None = None

    def take(self) -> None:
        """Bring the snapshots up to date, before a fork."""
        self.lock.acquire()
        self._current, current = None, []
        arrays = [(one, one.ctypes.data) for reference in _arrays.valuerefs() if (one := reference()) is not None]
        for mapping in _shared_mappings() if arrays else ():
            parts = {(max(at, mapping.start), min(at + one.nbytes, mapping.stop)) for one, at in arrays}
            if parts := {(start, stop) for start, stop in parts if start < stop}:
                current.append(mapping)
                is_new = mapping not in self._addresses
                shift = self._address_of(mapping) - mapping.start
                for part in parts:
                    for span in _written(*part):
                        _copy_changes(span, shift, is_new)
        self._current = current

    def _address_of(self, mapping: range) -> int:
        if mapping not in self._addresses:
            access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE
            if (address := _LIBC.mmap(None, c_size_t(len(mapping)), access, flags, -1, c_size_t(0))) == -1:
                raise MemoryError(f"no address space for a copy of {len(mapping)} bytes of shared memory")
            _LIBC.madvise(c_size_t(address), c_size_t(len(mapping)), mmap.MADV_HUGEPAGE)
            self._addresses[mapping] = address
        return self._addresses[mapping]

    def drop_soon(self) -> None:
        """Let the snapshots go unless another fork follows, in the parent after a fork."""
        try:
            if self._timer is not None:
                self._timer.cancel()
            if self._addresses:
                self._timer = threading.Timer(KEPT, self._drop)
                self._timer.daemon = True
                self._timer.start()
        finally:
            self.lock.release()

    def _drop(self) -> None:
        with self.lock:
            while self._addresses:
                mapping, address = self._addresses.popitem()
                _LIBC.munmap(c_size_t(address), c_size_t(len(mapping)))

    def move_in(self) -> None:
        """Put the snapshots in the place of the shared memory, in a new child. End the child if that fails."""
        if self._current is None or not all(map(self._move, self._current)):
            os.write(2, b"mpitrain: a forked child ends, since it has no copy of the shared memory; use spawn\n")
            os._exit(1)
        self.lock, self._timer = threading.RLock(), None
        self._drop()
        _arrays.clear()

    def _move(self, mapping: range) -> bool:
        address, size = c_size_t(self._addresses.pop(mapping)), c_size_t(len(mapping))
        return bool(_LIBC.mremap(address, size, size, MREMAP_TO, c_size_t(mapping.start)) == mapping.start)


def _copy_changes(span: range, shift: int, is_new: bool) -> None:
    """Make the memory `shift` bytes further on equal to that of `span`. Equal pages stay shared with children."""
    for start in span[::PIECE]:
        operands = c_size_t(start + shift), c_size_t(start), c_size_t(min(PIECE, span.stop - start))
        if is_new or _LIBC.memcmp(*operands):
            _LIBC.memcpy(*operands)


_SNAPSHOTS = Snapshots()
os.register_at_fork(before=_SNAPSHOTS.take, after_in_parent=_SNAPSHOTS.drop_soon, after_in_child=_SNAPSHOTS.move_in)

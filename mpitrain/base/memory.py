"""Memory used again: for large arrays that come and go in every step.

A fresh array of megabytes can cost more than the arithmetic on it. The system hands out its pages one by one as they
are touched, each filled with zeros first, and takes them all back when the array goes. Here memory is lent instead:

    empty() -> array = a view of a range of the pool, kept alive by a loan
    the last view of the array is gone -> the loan ends -> its range is free, and one with the free ranges beside it

Nobody gives anything back by hand, so a result may live as long as somebody wants it, in as many microbatches and
threads as there are: two arrays share memory only if the first is gone.

A free range serves any size: an array gets the beginning of the smallest one that is large enough (best fit). So what
the pool takes from the system is little more than the most that was ever lent at once, whatever the sizes; were there
lists of blocks by size, it would be the sum of the most of each.
"""

import ctypes
import errno
import math
import mmap
import os
import resource
import threading
from bisect import bisect_left, insort
from contextlib import suppress
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.messages.sizes import format_size
from mpitrain.base.process.capturing import CAPTURE

SMALLEST = 1 << 17  # bytes; what is smaller malloc has at hand
ALIGNMENT = 64  # bytes; a cache line, and the widest register: NumPy itself gives 16
RESERVED_BYTES = 257 << 20
"""Of address space that are asked for at once at least; pages that nobody touches cost nothing. Segments often lie side
by side. Were they 256 MiB long, copies from one to the other would take half as long again on AMD's processors, which
take addresses for the same whose last 28 bits are."""

LIMITED_BYTES = 16 << 20
"""The least address space that the pool reserves at once under ulimit -v or -d, which count untouched pages, too."""


class Figures(NamedTuple):
    """Bytes that are lent now, and those that were taken from the system, lent or free."""

    used: int
    total: int


class Segment:
    """A piece of address space, and how much of it has ever been lent, from its beginning."""

    give_back = mmap.MADV_DONTNEED  # the advice by which the system takes pages back

    def __init__(self, size: int):
        self.memory = self.mapped(size)
        self.address = np.frombuffer(self.memory, np.uint8).ctypes.data
        self.size, self.touched = size, 0

    def mapped(self, size: int) -> mmap.mmap:
        memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        with suppress(OSError):  # large products are some percent faster on huge pages, where the system has them
            memory.madvise(mmap.MADV_HUGEPAGE)
        return memory


class Pool:
    """Ranges of memory, as (address, size), for all threads. It grows by segments, each as large as all before it."""

    def __init__(self, segment: type[Segment] = Segment) -> None:
        """`segment`: what it is made of."""
        self._segment = segment
        self.returned: list[tuple[int, int]] = []  # by loans, at any moment: `append` is one step of the interpreter
        self._lock = threading.Lock()
        self.segments: list[Segment] = []
        self._used = 0
        # The free ranges, three times: by (size, address), in order; size by address; address by end.
        self._by_size: list[tuple[int, int]] = []
        self._sizes: dict[int, int] = {}
        self._ends: dict[int, int] = {}

    def take(self, nbytes: int) -> tuple[int, int]:
        """A range of so many bytes, rounded up to whole cache lines."""
        size = -(-int(nbytes) // ALIGNMENT) * ALIGNMENT  # of NumPy's numbers addresses are none
        with self._lock:
            self._collect()
            place = bisect_left(self._by_size, (size, 0))
            if place == len(self._by_size):
                self._grow(size)
                place = bisect_left(self._by_size, (size, 0))
            found, address = self._by_size[place]
            self._forget(address)
            if found > size:
                self._note(address + size, found - size)
            self._used += size
            segment = self.segment_of(address)
            segment.touched = max(segment.touched, address + size - segment.address)
        return address, size

    def segment_of(self, address: int) -> Any:
        """The segment that holds this address, None if none does."""
        for segment in self.segments:
            if 0 <= address - segment.address < segment.size:
                return segment
        return None

    def figures(self) -> Figures:
        """Of this moment."""
        with self._lock:
            self._collect()
            return Figures(self._used, sum(segment.touched for segment in self.segments))

    def trim(self) -> None:
        """Give the pages of free ranges back to the system."""
        with self._lock:
            self._collect()
            for address, size in self._sizes.items():
                segment = self.segment_of(address)
                start = -(-(address - segment.address) // mmap.PAGESIZE) * mmap.PAGESIZE
                stop = (address - segment.address + size) // mmap.PAGESIZE * mmap.PAGESIZE
                if stop > start:
                    segment.memory.madvise(segment.give_back, start, stop - start)
                if address - segment.address + size + ALIGNMENT == segment.size:
                    segment.touched = address - segment.address

    def _collect(self) -> None:
        """Takes note of what was returned: a free range never has another beside it."""
        while self.returned:
            address, size = self.returned.pop()
            self._used -= size
            if (after := self._sizes.get(address + size)) is not None:
                self._forget(address + size)
                size += after
            if (before := self._ends.get(address)) is not None:
                size += self._forget(before)
                address = before
            self._note(address, size)

    def _grow(self, size: int) -> None:
        so_far = sum(segment.size for segment in self.segments)
        limits = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA))
        if all(limit == resource.RLIM_INFINITY for limit in limits):
            reserved = max(RESERVED_BYTES, so_far + mmap.PAGESIZE)  # larger than the last, or best fit would fill both
        else:
            reserved = max(LIMITED_BYTES, so_far // 16)
        try:
            segment = self._segment(-(-max(size + ALIGNMENT, reserved) // mmap.PAGESIZE) * mmap.PAGESIZE)
        except OSError as error:
            if error.errno != errno.ENOMEM:
                raise
            raise MemoryError(f"unable to allocate {format_size(size)} more") from None
        self.segments.append(segment)
        self._note(segment.address, segment.size - ALIGNMENT)  # so that no range reaches into a segment beside it

    def _note(self, address: int, size: int) -> None:
        insort(self._by_size, (size, address))
        self._sizes[address], self._ends[address + size] = size, address

    def _forget(self, address: int) -> int:
        """Gives its size."""
        size = self._sizes.pop(address)
        del self._ends[address + size], self._by_size[bisect_left(self._by_size, (size, address))]
        return size


pool = Pool()
os.register_at_fork(before=pool._lock.acquire, after_in_parent=pool._lock.release, after_in_child=pool._lock.release)


def give_back() -> None:
    """To the system: what nobody uses of the pool, and what glibc keeps of small arrays."""
    pool.trim()
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


class Loan:
    """What NumPy keeps as the owner of an array's memory, and lets go of with the last view of it."""

    __slots__ = ("__array_interface__", "__weakref__")

    def __init__(self, address: int, shape: tuple[int, ...], dtype: np.dtype[Any]):
        self.__array_interface__ = {"version": 3, "shape": shape, "typestr": dtype.str, "data": (address, False)}


class PoolLoan(Loan):
    """Gives its range back. It may go in the middle of anything, `Pool.take` too: so it only leaves it at the door."""

    __slots__ = ("home", "range")

    def __init__(self, shape: tuple[int, ...], dtype: np.dtype[Any], home: Pool = pool):
        self.range = home.take(math.prod(shape) * dtype.itemsize)
        self.home = home.returned
        super().__init__(self.range[0], shape, dtype)

    def __del__(self) -> None:
        if hasattr(self, "home"):  # else there was nothing to take
            self.home.append(self.range)


def empty(shape: tuple[int, ...], dtype: Any, xp: ModuleType = np) -> Array:
    """Like `xp.empty`, contiguous and not initialised. CuPy's arrays come from CuPy, which has such a pool itself."""
    if xp is not np:
        return xp.ndarray(shape, dtype)
    if (capture := CAPTURE.get()) is not None:
        return capture.empty(shape, dtype)
    dtype = np.dtype(dtype)
    if math.prod(shape) * dtype.itemsize < SMALLEST:
        return np.empty(shape, dtype)
    if dtype.isbuiltin == 2:  # somebody's, such as bfloat16, which the array interface has no name for
        return empty(shape, f"u{dtype.itemsize}").view(dtype)
    return np.asarray(PoolLoan(shape, dtype))

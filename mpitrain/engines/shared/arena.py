"""Memory that ranks of one node reach into: each process lends of its own, and maps the others' when it needs them.

    process 4711   segment: a file without a name, descriptor 9     position = 9 << 40 | offset
    process 4712   opens /proc/4711/fd/9, and has the same memory

A process takes and gives back its memory without asking anybody, so nothing here waits for other ranks. Whoever is told
a *position* can reach it. The system gives memory only to what is written, and takes all of it when the processes end,
however they do.

A process number may mean another process to us: in containers with PID namespaces of their own, every rank is process
1. So each process keeps a random token in its memory, and nothing of a process is mapped until its token is found.
"""

import ctypes
import mmap
import os
import stat
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from tempfile import TemporaryFile
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.memory import Figures, Loan, Pool, PoolLoan, Segment

BYTE = np.dtype(np.uint8)
OFFSET = 40  # bits of a position that count bytes
KNOWN = 1024  # arrays whose position is remembered

_LIBC = ctypes.CDLL(None, use_errno=True)

RANGES: list[tuple[int, int, int]] = []
"""The address, the length and the position of every segment of this process."""


class SharedSegment(Segment):
    """A file in memory, open as `descriptor` as long as this process lives."""

    give_back = mmap.MADV_REMOVE

    def __init__(self, size: int):
        super().__init__(size)
        RANGES.append((self.address, size, self.descriptor << OFFSET))

    def mapped(self, size: int) -> mmap.mmap:
        self.descriptor = file_in_memory()
        os.ftruncate(self.descriptor, size)
        return mmap.mmap(self.descriptor, size)


def backing_folder() -> str | None:
    """Return the folder whose free space limits shared memory; None if only the memory does."""
    return None if hasattr(ctypes.CDLL(None), "memfd_create") else "/dev/shm"


def file_in_memory() -> int:
    """The descriptor of a new one, without a name. By the C library, since Python has no such call where it was built
    for an old one, as conda-forge's is; where the library is old itself, in /dev/shm."""
    if (folder := backing_folder()) is not None:
        with TemporaryFile(dir=folder) as file:
            return os.dup(file.fileno())
    descriptor = int(_LIBC.memfd_create(b"mpitrain", 1))  # closed in the programs that this process starts
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


@cache
def _own() -> Pool:
    """What this process lends."""
    return Pool(SharedSegment)


_positions: dict[int, tuple[weakref.ref[np.ndarray], int | None]] = {}  # of arrays that were asked for, by id
_mapped: dict[tuple[bytes, int], np.ndarray] = {}  # segments as bytes, by the token of the process and descriptor


def empty(count: int, dtype: Any = BYTE) -> np.ndarray:
    """Memory of this process that others can reach, not initialised, at the beginning of a cache line. It is given back
    when the last view of it is gone."""
    dtype = np.dtype(dtype)
    nbytes = count * dtype.itemsize
    return np.asarray(PoolLoan((max(nbytes, 1),), BYTE, _own()))[:nbytes].view(dtype)


def figures() -> Figures:
    """Of what this process lends."""
    return _own().figures()


def place_of(array: np.ndarray) -> int:
    """The position of what `empty` gave."""
    position = position_of(array)
    assert position is not None
    return position


def position_of(array: np.ndarray) -> int | None:
    """Where a contiguous array lies in this process's segments, None if elsewhere."""
    known = _positions.get(id(array))
    if known is not None and known[0]() is array:
        return known[1]
    address = array.__array_interface__["data"][0]
    found = (first + address - start for start, length, first in RANGES if 0 <= address - start < length)
    position = next(found, None) if array.size else 0
    if len(_positions) >= KNOWN:
        _positions.clear()
    _positions[id(array)] = (weakref.ref(array), position)
    return position


class ForeignSegment(SharedSegment):
    """Memory that another library has put into a file, mapped at `address`. The file must live as long as the segment
    does; the descriptor stays, so that its number never means another file to those who have mapped it."""

    made = 0  # ever

    def __init__(self, file: int, address: int, size: int):
        self.descriptor, self.address, self.size = os.dup(file), address, size
        self.memory = (ctypes.c_byte * size).from_address(address)  # type: ignore[assignment]
        _foreign.append(self)
        RANGES.append((address, size, self.descriptor << OFFSET))
        ForeignSegment.made += 1

    def leave(self) -> None:
        """Give its memory back: nobody uses it any more."""
        _foreign.remove(self)
        RANGES.remove((self.address, self.size, self.descriptor << OFFSET))
        os.ftruncate(self.descriptor, 0)


_foreign: list[ForeignSegment] = []


class Process(NamedTuple):
    """How others find this process's memory: its number in /proc, and its token, at `position` and `address`."""

    number: int
    token: bytes
    position: int
    address: int


@cache
def _token() -> np.ndarray:
    token = empty(16)
    token[:] = np.frombuffer(os.urandom(token.size), np.uint8)
    return token


def this_process() -> Process:
    """Return what the other ranks need to reach this one's memory."""
    try:
        number = int(os.readlink("/proc/self"))  # unlike getpid, also right in a namespace that has the host's /proc
    except OSError:
        number = os.getpid()
    return Process(number, _token().tobytes(), place_of(_token()), _token().ctypes.data)


def prove(process: Process) -> None:
    """Raise `OSError` unless the process of that number, as seen from here, is the one that has the token."""
    path, offset = f"/proc/{process.number}/fd/{process.position >> OFFSET}", process.position & (1 << OFFSET) - 1
    found = b""
    if stat.S_ISREG(os.stat(path).st_mode):  # to open a stranger's pipe or device could block, or disturb it
        with open(path, "rb", buffering=0) as file:
            found = os.pread(file.fileno(), len(process.token), offset)
    if found != process.token:
        raise OSError(f"process {process.number} is not the rank that has this number in its own PID namespace")


def transfer(process: int, address: int, own: np.ndarray, pushes: bool) -> None:
    """Let the operating system copy `own` to any memory of another process, or from it. `OSError` if it refuses."""
    copy = getattr(_LIBC, "process_vm_writev" if pushes else "process_vm_readv")
    here, there = ((ctypes.c_size_t * 2)(at, own.nbytes) for at in (own.ctypes.data, address))
    if copy(process, here, ctypes.c_ulong(1), there, ctypes.c_ulong(1), ctypes.c_ulong(0)) != own.nbytes:
        raise OSError(f"cannot copy {own.nbytes} bytes of process {process}: {os.strerror(ctypes.get_errno())}")


def may_transfer(process: Process) -> bool:
    """Return True if `transfer` reaches that process. Containers and rules for ptrace often forbid it."""
    found = np.zeros(len(process.token), np.uint8)
    with suppress(OSError):
        transfer(process.number, process.address, found, pushes=False)
        if found.tobytes() == process.token:
            transfer(process.number, process.address, found, pushes=True)
            return True
    return False


class Arena:
    """The memory of several ranks, given by their `processes`, as this one sees it. `OSError` if one is not found."""

    def __init__(self, processes: Sequence[Process]):
        self.processes = processes
        for rank, process in enumerate(processes):
            prove(process)
            self.view(rank, process.position, len(process.token))  # reading may be allowed where mapping is not

    @classmethod
    def of_ranks(cls, rank: int, allgather: Callable[[Any], list[Any]]) -> "Arena":
        """Return the arena of the ranks that `allgather` joins. Collective; so is its `OSError`."""
        processes, fault = allgather(this_process()), ""
        try:
            found = cls(processes)
        except OSError as error:
            fault = f"rank {rank}: {error}"
        if faults := [*filter(None, allgather(fault))]:
            raise OSError(faults[0])
        return found

    def view(self, rank: int, position: int, count: int, dtype: Any = BYTE) -> np.ndarray:
        """`count` elements of `rank`'s memory. `OSError` if the system does not let us."""
        if not count:
            return np.empty(0, dtype)
        return self.bytes_from(rank, position)[: count * np.dtype(dtype).itemsize].view(dtype)

    def bytes_from(self, rank: int, position: int) -> np.ndarray:
        """Return `rank`'s memory from a position to the end of its segment. `OSError` if the system does not let us."""
        descriptor, offset = position >> OFFSET, position & (1 << OFFSET) - 1
        process = self.processes[rank]
        memory = _mapped.get((process.token, descriptor))
        if memory is None:
            memory = _mapped[process.token, descriptor] = _map(process, descriptor)
        return memory[offset:]


def _map(process: Process, descriptor: int) -> np.ndarray:
    if process.token == _token().tobytes():
        own: Sequence[SharedSegment] = [*_own().segments, *_foreign]  # type: ignore[list-item]
        return np.frombuffer(next(one.memory for one in own if one.descriptor == descriptor), np.uint8)
    file = os.open(f"/proc/{process.number}/fd/{descriptor}", os.O_RDWR)
    try:
        return _map_for_ever(file, os.fstat(file).st_size)
    finally:
        os.close(file)


def _map_for_ever(file: int, nbytes: int) -> np.ndarray:
    """Map a file by the C library. Python's `mmap` would keep a descriptor open for each segment of each rank."""
    call = _LIBC.mmap
    call.restype = ctypes.c_ssize_t
    access = mmap.PROT_READ | mmap.PROT_WRITE
    address = call(None, ctypes.c_size_t(nbytes), access, mmap.MAP_SHARED, file, ctypes.c_long(0))
    if address == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return np.asarray(Loan(address, (nbytes,), BYTE))

"""One-sided access to the memory of real ranks: MPI's windows, open to all as long as they live.

Open MPI's component for UCX ends each atomic operation with a fence, which waits for all pending accesses of the window
and serves no incoming ones meanwhile. Where UCX works in software, as over TCP, a rank then waits for itself, or two
wait for each other. So there nothing may be pending at that fence. The setting `osc_ucx_acc_single_intrinsic` is not
enough: it covers only single integers, and their updates are then not atomic beside those of arrays.
"""

import os
import shutil
import socket
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np

from mpitrain.base.messages.sizes import format_size
from mpitrain.base.process.children import disable, in_children
from mpitrain.engines.buffers import flat
from mpitrain.engines.fence import fence_without_mpi
from mpitrain.engines.mpi import messages
from mpitrain.engines.mpi.long_gets import PIECE, LongGets
from mpitrain.engines.mpi.messages import as_bytes, counted
from mpitrain.engines.mpi.progress_thread import ATTENDANT, WORKS
from mpitrain.engines.mpi.start import MANY_THREADS, MPI
from mpitrain.engines.reductions import may_saturate
from mpitrain.engines.shared.forks import copied_at_fork, stop_copying
from mpitrain.engines.window_checks import check_access, check_number, operation
from mpitrain.errors import UsageError
from mpitrain.world import Array, Window

BY_NAME = {"sum": MPI.SUM, "prod": MPI.PROD, "min": MPI.MIN, "max": MPI.MAX}

LINE = 64
"""Bytes of a cache line: one rank's memory begins where no other's ends."""

MARGIN = 1.05
"""Open MPI makes a shared file only if so many times its size are free."""


def _check_room(comm: MPI.Intracomm, nbytes: int, one_node: bool) -> None:
    """Raise `UsageError` on all ranks if a node has no room for a window, of which this has `nbytes`. Collective.

    Where a node has several ranks, MPI libraries keep their window in a file in /dev/shm. If that is too small, they
    report an internal error, or the first rank to touch the window dies.
    """
    node = comm if one_node else comm.Split_type(MPI.COMM_TYPE_SHARED)
    ranks, total, fault = node.size, np.array(nbytes, np.int64), ""
    node.Allreduce(MPI.IN_PLACE, total)
    if not one_node:
        node.Free()
    folder = os.environ.get(f"OMPI_MCA_osc_{'sm' if one_node else 'rdma'}_backing_directory", "/dev/shm")
    if ranks > 1 and os.access(folder, os.W_OK):  # else the library takes another folder
        needed, free = MARGIN * int(total), shutil.disk_usage(folder).free
        if needed > free:
            fault = (
                f"too little room in {folder} on {socket.gethostname()}: a window of MPI, which asynchronous "
                f"strategies use, needs {format_size(needed)} there for {ranks} ranks, and {format_size(free)} are "
                f"free; enlarge it (docker run --shm-size), or use fewer ranks on a node, or --strategy sync"
            )
    has_fault = np.array(bool(fault))
    comm.Allreduce(MPI.IN_PLACE, has_fault, MPI.LOR)
    if has_fault:
        raise UsageError(comm.allreduce(fault, MPI.MAX), agreed=True)


@lru_cache(64)
def _mpi_operation(op: Any, dtype: np.dtype) -> MPI.Op | None:
    """Return MPI's operation for an `accumulate`; None for a sum that its vector code may saturate."""
    name = operation(op, dtype).name
    return None if may_saturate(name, dtype) else BY_NAME[name]


def _leave_to_parent(window: Window) -> None:
    disable(window, ["reach", "put", "get", "accumulate", "fetch_add", "flush"], ["free"])


class MPIWindow(Window):
    """Collective to make and to free. Every rank has `count` elements, if it `holds` any."""

    def __init__(self, comm: MPI.Intracomm, count: int, dtype: np.dtype, one_node: bool, holds: bool = True):
        """`one_node`: all ranks are on it, and can reach each other's memory."""
        self._dtype, self._comm, nbytes = dtype, comm, count * dtype.itemsize
        allocate = MPI.Win.Allocate_shared if one_node else MPI.Win.Allocate
        allocated = -(-max(1, nbytes) // LINE) * LINE if holds else LINE
        self._size, self._count = comm.size, count
        _check_room(comm, allocated, one_node)
        try:
            self._win = allocate(allocated, 1, comm=comm)
        except MPI.Exception as error:
            if one_node or error.Get_error_class() != MPI.ERR_WIN:
                raise
            raise UsageError(
                "windows between nodes, which asynchronous strategies need: this MPI library has none for this "
                "interconnect with its settings: use Open MPI 5.0 or later, or try OMPI_MCA_osc=ucx,sm"
            ) from None
        self._is_ucx = self._win.Get_name().startswith("ucx window")
        self._pending: set[int] = set()  # the peers accessed since their last flush
        self.local = copied_at_fork(np.asarray(self._win.tomemory()).view(np.uint8)[:nbytes].view(dtype))
        self.local[...] = 0
        self._reached: list[np.ndarray | None] = [None] * comm.size
        if one_node:
            found = (self._win.Shared_query(peer)[0] for peer in range(comm.size))
            self._reached = [np.asarray(memory).view(np.uint8)[:nbytes].view(dtype) for memory in found]
        self._win.Lock_all(MPI.MODE_NOCHECK)
        in_children(self, _leave_to_parent)
        self._long_gets: LongGets | None = None
        if not one_node and comm.allreduce(MANY_THREADS, MPI.LAND):
            if self._win.Get_name().startswith("rdma window") and nbytes >= PIECE:
                self._long_gets = LongGets(comm, self.local.view(np.uint8))
            # Over TCP, a library serves a window only while its owner is in one of its calls.
            ATTENDANT.add((self, "library"), WORKS.polled if self._long_gets is None else self._long_gets.answer)
        comm.Barrier()

    def _attend(self, duty: Callable[[], None]) -> None:
        ATTENDANT.add((self, "owner"), duty)

    def _fence(self) -> None:
        if MANY_THREADS:
            self._win.Sync()
        elif (fence := fence_without_mpi()) is not None:  # a duty runs in a second thread
            fence()
        else:
            raise UsageError("a server calls MPI from a second thread here: expected MPI4PY_RC_THREAD_LEVEL=multiple")

    def reach(self, peer: int) -> np.ndarray | None:
        return None if (memory := self._reached[peer]) is None else copied_at_fork(memory)

    def put(self, data: Array, peer: int, offset: int = 0) -> None:
        array, offset = self._checked("put", data, peer, offset, False)
        if (memory := self._reached[peer]) is not None:
            memory[offset : offset + len(array)] = array
            return
        self._pending.add(peer)
        self._win.Put(as_bytes(array), peer, (offset * self._dtype.itemsize, *counted(array.nbytes)))

    def get(self, buffer: Array, peer: int, offset: int = 0) -> None:
        array, offset = self._checked("get", buffer, peer, offset, True)
        if (memory := self._reached[peer]) is not None:
            array[...] = memory[offset : offset + len(array)]
            return
        if self._long_gets is not None and array.nbytes >= PIECE and peer != self._comm.rank:
            self._long_gets.start(array.view(np.uint8), peer, offset * array.itemsize)
            return
        self._pending.add(peer)
        self._win.Get(as_bytes(array), peer, (offset * self._dtype.itemsize, *counted(array.nbytes)))

    def accumulate(self, data: Array, peer: int, offset: int = 0, op: Any = "sum") -> None:
        array, offset = self._checked("accumulate", data, peer, offset, False)
        how = _mpi_operation(op, self._dtype)
        if self._is_ucx:
            self.flush()
        self._pending.add(peer)
        if how is not None and 0 < array.nbytes <= messages.MOST_BYTES:
            self._win.Accumulate(array, peer, offset * array.itemsize, how)
            return
        kind, each = MPI._typedict[array.dtype.char], messages.MOST_BYTES // array.itemsize
        for start in range(0, array.size, each):
            piece, at = array[start : start + each], (offset + start) * array.itemsize
            if how is not None:
                self._win.Accumulate(piece, peer, at, how)
                continue
            for first in range(min(2, piece.size)):  # every other element: vector code needs elements in a row
                spaced = kind.Create_vector(len(piece[first::2]), 1, 2).Commit()
                self._win.Accumulate([piece[first:], 1, spaced], peer, (at + first * array.itemsize, 1, spaced))
                spaced.Free()

    def fetch_add(self, number: float, peer: int, offset: int = 0) -> Any:
        check_number(self._dtype, number)
        before, added = np.empty(1, self._dtype), np.empty(1, self._dtype)
        added[0] = number
        offset = check_access(self._size, self._count, self._dtype, peer, offset, added)
        if self._is_ucx:  # Fetch_and_op would reach the fence with its addition still pending
            self.flush()
            self._win.Get_accumulate(added, before, peer, offset * self._dtype.itemsize, MPI.SUM)
        else:
            self._win.Fetch_and_op(added, before, peer, offset * self._dtype.itemsize, MPI.SUM)
        self.flush(peer)
        return before.item()

    def flush(self, peer: int | None = None) -> None:
        if WORKS.under_way:
            with WORKS.blocked():  # the peer may wait for a work of ours
                self._flush(peer)
        else:
            self._flush(peer)

    def _flush(self, peer: int | None) -> None:
        if self._long_gets is not None:
            self._long_gets.wait(peer)
        if peer is not None:
            self._pending.discard(peer)
            self._win.Flush(peer)
        else:
            # After Flush_all alone, closing a connection of UCX waits for the peer, which may be closing, too.
            for each in self._pending.copy() if self._is_ucx else ():
                self._pending.discard(each)
                self._win.Flush(each)
            self._win.Flush_all()
        self._win.Sync()

    def free(self) -> None:
        self.flush()
        if self._long_gets is not None:
            with WORKS.blocked():
                self._long_gets.comm.Barrier()  # until now, others may ask
        ATTENDANT.remove((self, "owner"))
        ATTENDANT.remove((self, "library"))  # the calls below serve the others
        if self._long_gets is not None:
            self._long_gets.free()
        for memory in (self.local, *self._reached):
            if memory is not None:
                stop_copying(memory)
        self.local = np.empty(0, self._dtype)
        self._reached, self._count = [], 0
        with WORKS.blocked():
            self._win.Unlock_all()
            self._win.Free()

    def _checked(self, call: str, buffer: Array, peer: int, offset: int, written: bool) -> tuple[Any, int]:
        """Return the flat array and the offset of an access. The usual one passes without a further call."""
        is_plain = (
            type(buffer) is np.ndarray and buffer.dtype is self._dtype and buffer.ndim == 1 and buffer.flags.carray
        )
        if is_plain and type(offset) is int and 0 <= offset <= self._count - len(buffer) and 0 <= peer < self._size:
            return buffer, offset
        array = flat(call, buffer, written)
        return array, check_access(self._size, self._count, self._dtype, peer, offset, array)

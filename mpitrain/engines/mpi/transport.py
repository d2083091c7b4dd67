"""The MPI library as the engine for messages uses it: from compiled code, from Python, and for notices."""

import ctypes
import threading
import weakref
from collections import defaultdict
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np

from mpitrain.engines.mpi.mailbox import Mailbox
from mpitrain.engines.mpi.start import MPI, before_finalize

FUNCTIONS = ("MPI_Isend", "MPI_Irecv", "MPI_Test", "MPI_Iprobe")


@cache
def function_addresses(names: tuple[str, ...] = FUNCTIONS) -> tuple[int, ...] | None:
    """Return the addresses of the functions that mpi4py calls; None if they cannot be found.

    The dynamic linker looks first at what the whole process has loaded, such as a profiler, then at mpi4py's library.
    """
    for file in (None, MPI.__file__):
        with suppress(OSError, AttributeError):
            library = ctypes.CDLL(file)
            return tuple(ctypes.cast(getattr(library, name), ctypes.c_void_p).value or 0 for name in names)
    return None


def as_argument(value: MPI.Comm | MPI.Datatype) -> int:
    """Return a handle as a register holds it: one that is an int has its sign extended."""
    return ctypes.c_int(value.handle).value if MPI._sizeof(type(value)) == 4 else value.handle


class MPITransport(Mailbox):
    """The `Transport` of a communicator, which it has for itself."""

    failure: type[Exception] = MPI.Exception

    def __init__(self, comm: MPI.Intracomm):
        comm.Set_errhandler(MPI.ERRORS_RETURN)
        super().__init__(comm)
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self.most_tag = MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767  # other communicators may not say
        addresses = function_addresses()
        self.functions = addresses and (*addresses, as_argument(comm), as_argument(MPI.BYTE))
        self._notices: defaultdict[int, dict[tuple[int, str], Any]] = defaultdict(dict)
        self._sorting = threading.Lock()
        self._has_stray_messages = False
        _OPEN.add(self)

    def send(self, data: np.ndarray, peer: int, tag: int) -> MPI.Request:
        return self._comm.Isend([data, MPI.BYTE], peer, tag)

    def receive(self, data: np.ndarray, peer: int, tag: int) -> MPI.Request:
        return self._comm.Irecv([data, MPI.BYTE], peer, tag)

    def request_of(self, handle: int) -> MPI.Request:
        return MPI.Request.fromhandle(handle)

    def abandon(self, memory: list[object]) -> None:
        self._has_stray_messages = True
        _ABANDONED.extend(memory)

    def notify(self, peer: int, topic: int, kind: str, notice: object) -> None:
        self.post((topic, kind, notice), peer)

    def notices(self, topic: int) -> dict[tuple[int, str], Any]:
        with self._sorting:
            for peer, (about, kind, notice) in self.collect():
                self._notices[about][peer, kind] = notice
            return self._notices.pop(topic, {})

    def fall_silent(self) -> bool:
        with suppress(MPI.Exception):  # else a rank has died, or has revoked the communicator
            if not super().fall_silent():
                return False
        _OPEN.discard(self)
        return True

    def free(self) -> None:
        """Free the communicator, unless it has stray messages: MPICH would deliver them to the next one."""
        _OPEN.discard(self)
        if not self._has_stray_messages:
            self._comm.Free()


_ABANDONED: list[object] = []
"""The memory of messages that never ended. The library may use it until the process ends."""

_OPEN: weakref.WeakSet[MPITransport] = weakref.WeakSet()


def _take_last_notices() -> None:
    for transport in [] if MPI.Is_finalized() else [*_OPEN]:
        with suppress(MPI.Exception):
            transport.collect()


before_finalize(_take_last_notices)

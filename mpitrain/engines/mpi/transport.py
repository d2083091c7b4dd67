"""The MPI library as the engine for messages uses it: from compiled code, from Python, and for notices."""

import ctypes
import weakref
from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np

from mpitrain.engines.mpi.start import MPI, before_finalize

NOTICE = 0
"""The tag of notices."""

FUNCTIONS = ("MPI_Isend", "MPI_Irecv", "MPI_Test", "MPI_Iprobe")


@cache
def function_addresses() -> tuple[int, ...] | None:
    """Return the addresses of the `FUNCTIONS` that mpi4py calls; None if they cannot be found.

    The dynamic linker looks first at what the whole process has loaded, such as a profiler, then at mpi4py's library.
    """
    for file in (None, MPI.__file__):
        with suppress(OSError, AttributeError):
            library = ctypes.CDLL(file)
            return tuple(ctypes.cast(getattr(library, name), ctypes.c_void_p).value or 0 for name in FUNCTIONS)
    return None


def _as_argument(value: MPI.Comm | MPI.Datatype) -> int:
    """Return a handle as a register holds it: one that is an int has its sign extended."""
    return ctypes.c_int(value.handle).value if MPI._sizeof(type(value)) == 4 else value.handle


class MPITransport:
    """The `Transport` of a communicator, which it has for itself.

    A message that nobody receives may upset a later communicator, or the end of MPI. So a sender learns when its notice
    has arrived, and the ranks `fall_silent` before they free the communicator (Hoefler, Siebert and Lumsdaine, Scalable
    communication protocols for dynamic sparse data exchange, PPoPP 2010).
    """

    failure: type[Exception] = MPI.Exception

    def __init__(self, comm: MPI.Intracomm):
        comm.Set_errhandler(MPI.ERRORS_RETURN)
        self._comm, self.rank, self.size = comm, comm.Get_rank(), comm.Get_size()
        self.most_tag = MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767  # other communicators may not say
        addresses = function_addresses()
        self.functions = addresses and (*addresses, _as_argument(comm), _as_argument(MPI.BYTE))
        self._sent: list[MPI.Request] = []
        self._arriving: deque[tuple[int, MPI.Request]] = deque()
        self._notices: defaultdict[int, dict[int, Any]] = defaultdict(dict)
        self._silence: MPI.Request | None = None
        self._has_stray_messages = False
        _OPEN.add(self)

    def send(self, data: np.ndarray, peer: int, tag: int) -> MPI.Request:
        return self._comm.Isend([data, MPI.BYTE], peer, tag)

    def receive(self, data: np.ndarray, peer: int, tag: int) -> MPI.Request:
        return self._comm.Irecv([data, MPI.BYTE], peer, tag)

    def request_of(self, handle: int) -> MPI.Request:
        return MPI.Request.fromhandle(handle)

    def error_of(self, code: int) -> Exception:
        return MPI.Exception(code)

    def abandon(self, memory: list[object]) -> None:
        self._has_stray_messages = True
        _ABANDONED.extend(memory)

    def notify(self, peer: int, topic: int, notice: object) -> None:
        self._sent.append(self._comm.issend((topic, notice), peer, NOTICE))

    def notices(self, topic: int) -> Mapping[int, Any]:
        self.take_notices()
        return self._notices.get(topic, {})

    def take_notices(self) -> None:
        """Receive the notices that have come, in their order."""
        while self._comm.Iprobe(MPI.ANY_SOURCE, NOTICE):
            status = MPI.Status()
            if (message := self._comm.improbe(MPI.ANY_SOURCE, NOTICE, status)) is not None:
                self._arriving.append((status.Get_source(), message.irecv()))
        while self._arriving and (found := self._arriving[0][1].test())[0]:
            topic, notice = found[1]  # type: ignore[misc]
            self._notices[topic][self._arriving.popleft()[0]] = notice
        if self._sent:
            self._sent = [request for request in self._sent if not request.Test()]

    def fall_silent(self) -> bool:
        with suppress(MPI.Exception):  # else a rank has died, or has revoked the communicator
            self.take_notices()
            if self._silence is None and not self._sent:
                self._silence = self._comm.Ibarrier()
            if self._silence is None or not self._silence.Test() or self._arriving:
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
            transport.take_notices()


before_finalize(_take_last_notices)

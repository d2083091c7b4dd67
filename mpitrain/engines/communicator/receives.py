"""mpi4py's methods that receive into a buffer, for a library that would write behind one that is too short."""

from collections.abc import Hashable
from contextlib import suppress
from functools import wraps
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.communicator.arguments import simple
from mpitrain.engines.communicator.datatypes import convert
from mpitrain.engines.communicator.methods import KNOWN, NUMBERS, Method
from mpitrain.engines.mpi.bounded import SHORT, SPARE, bounded
from mpitrain.engines.mpi.messages import as_bytes, bounded_bytes
from mpitrain.engines.mpi.start import MPI

REMEMBERED = 1024
"""How many kinds of buffers keep their datatypes at most."""


class Bounds(NamedTuple):
    """The bounded datatype of a receive buffer, and the bytes of the whole buffer and of one element."""

    datatype: MPI.Datatype
    nbytes: int
    itemsize: int

    def of(self, spec: Any) -> list[Any]:
        """Return the memory of a message specification with the bounded datatype."""
        return [spec[0] if isinstance(spec, (list, tuple)) else spec, 1, self.datatype]


_KNOWN: dict[Hashable, Bounds] = {}

_PLAIN = frozenset(map(np.dtype, KNOWN))


def _plain_bytes(spec: Any) -> int:
    """Return the bytes of an array of numbers, alone or with a predefined datatype and a count; else 0."""
    if type(spec) is np.ndarray:
        return spec.nbytes if spec.dtype in _PLAIN else 0
    if type(spec) not in (list, tuple) or not 2 <= len(spec) <= 3:
        return 0
    array, datatype = spec[0], spec[-1]
    if type(array) is not np.ndarray or id(datatype) not in NUMBERS:
        return 0
    if len(spec) == 2:
        return 0 if array.nbytes % datatype.size else array.nbytes
    return spec[1] * datatype.size if type(spec[1]) is int and spec[1] > 0 else 0


def _key_of(spec: Any) -> Hashable:
    """Return what tells a message specification from others, but for its address; None unless it is of an array.

    A datatype counts by its handle, which Open MPI does not give to another one while a type is made of it.
    """
    if type(spec) is np.ndarray:
        return spec.dtype, spec.nbytes
    if type(spec) not in (list, tuple) or not 2 <= len(spec) <= 3 or type(spec[0]) is not np.ndarray:
        return None
    count, datatype = spec[1] if len(spec) == 3 else None, spec[-1]
    if isinstance(datatype, MPI.Datatype) and (count is None or type(count) is int):
        return spec[0].dtype, spec[0].nbytes, count, datatype.handle
    return None


def _bounds_of(spec: Any) -> Bounds | None:
    """Return the bounds of a message specification; None if it is wrong, which mpi4py will say."""
    if spec is None:
        return None
    key = _key_of(spec)
    found = _KNOWN.get(key)
    if found is None:
        with suppress(Exception):
            given = simple(spec, written=False)
            if given.datatype is not None:
                found = Bounds(bounded(given.count, given.datatype, given.start), given.nbytes, given.form.size)
        if found is not None and key is not None:
            if len(_KNOWN) >= REMEMBERED:
                _KNOWN.clear()
            _KNOWN[key] = found
    return found


def _within(spec: Any, is_sent: bool = False) -> Any:
    """Return a specification of the same memory, which no message overruns; `spec` itself if the buffer is long.

    `is_sent`: its data are sent, too.
    """
    if nbytes := _plain_bytes(spec):
        return spec if nbytes > SHORT else [spec if type(spec) is np.ndarray else spec[0], 1, bounded_bytes(nbytes)]
    bounds = _bounds_of(spec)
    if bounds is None or bounds.nbytes > SHORT:
        return spec
    if bounds.nbytes:
        return bounds.of(spec)
    return spec if is_sent or bounds.itemsize == 1 else SPARE  # which must not hold a whole element


def _long_bytes(spec: Any) -> int:
    """Return the bytes of a long buffer; 0 for any other."""
    nbytes = _plain_bytes(spec) or getattr(_bounds_of(spec), "nbytes", 0)
    return nbytes if nbytes > SHORT else 0


def _probe_and_receive(comm: MPI.Intracomm, buf: Any, nbytes: int, source: int, tag: int, status: Any) -> None:
    """Receive into a long buffer, with its bounded datatype only if the message does not fit."""
    status = MPI.Status() if status is None else status
    message = MPI.Intracomm.Mprobe(comm, source, tag, status)
    bounds = None if status.Get_elements(MPI.BYTE) <= nbytes else _bounds_of(buf)
    message.Recv(buf if bounds is None else bounds.of(buf), status)


def receiving(name: str) -> Method:
    """Return the nonblocking method of this name, whose first argument is its receive buffer."""
    library, is_sent = getattr(MPI.Intracomm, name), name.endswith("_replace")

    @wraps(library)
    def method(self: MPI.Intracomm, buf: Any, *args: Any, **named: Any) -> Any:
        return library(self, _within(buf, is_sent), *args, **named)

    return method


@wraps(MPI.Intracomm.Recv)
def receive(
    self: MPI.Intracomm, buf: Any, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: Any = None
) -> None:
    guarded = _within(buf)
    if guarded is buf and (nbytes := _long_bytes(buf)):
        return _probe_and_receive(self, buf, nbytes, source, tag, status)
    return MPI.Intracomm.Recv(self, guarded, source, tag, status)


@wraps(MPI.Intracomm.Isendrecv)
def start_exchange(
    self: MPI.Intracomm, sendbuf: Any, dest: int, sendtag: int = 0, recvbuf: Any = None, *args: Any, **named: Any
) -> MPI.Request:
    if dest == self.Get_rank():
        sendbuf = _within(sendbuf, is_sent=True)
    return MPI.Intracomm.Isendrecv(self, sendbuf, dest, sendtag, _within(recvbuf), *args, **named)


@wraps(MPI.Intracomm.Sendrecv)
def exchange(
    self: MPI.Intracomm,
    sendbuf: Any,
    dest: int,
    sendtag: int = 0,
    recvbuf: Any = None,
    source: int = MPI.ANY_SOURCE,
    recvtag: int = MPI.ANY_TAG,
    status: Any = None,
) -> None:
    if dest == self.Get_rank():
        sendbuf = _within(sendbuf, is_sent=True)
    guarded = _within(recvbuf)
    if guarded is not recvbuf or not (nbytes := _long_bytes(recvbuf)):
        return MPI.Intracomm.Sendrecv(self, sendbuf, dest, sendtag, guarded, source, recvtag, status)
    MPI.Intracomm.Iprobe(self, source, recvtag)  # refuses a wrong source or tag before anything is sent
    sending = MPI.Intracomm.Isend(self, sendbuf, dest, sendtag)
    try:
        return _probe_and_receive(self, recvbuf, nbytes, source, recvtag, status)
    finally:
        sending.Wait()


@wraps(MPI.Intracomm.Sendrecv_replace)
def replace(self: MPI.Intracomm, buf: Any, dest: int, sendtag: int = 0, *args: Any, **named: Any) -> None:
    guarded = _within(buf, is_sent=True)
    if guarded is not buf or not (nbytes := _long_bytes(buf)):
        return MPI.Intracomm.Sendrecv_replace(self, guarded, dest, sendtag, *args, **named)
    if type(buf) is np.ndarray and buf.flags.c_contiguous:
        copy = buf.copy()
    else:
        convert(buf, copy := as_bytes(np.empty(nbytes, np.uint8)))
    return exchange(self, copy, dest, sendtag, buf, *args, **named)


RECEIVES = {
    "Recv": receive,
    "Sendrecv": exchange,
    "Sendrecv_replace": replace,
    "Isendrecv": start_exchange,
    **{name: receiving(name) for name in ("Irecv", "Recv_init", "Isendrecv_replace")},
}
"""The methods, by their names."""

"""mpi4py's methods that receive into a buffer, for a library that would write behind one that is too short."""

from collections.abc import Hashable
from contextlib import suppress
from functools import wraps
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.communicator.arguments import simple
from mpitrain.engines.communicator.methods import Method
from mpitrain.engines.mpi.bounded import SHORT, SPARE, bounded
from mpitrain.engines.mpi.start import MPI

REMEMBERED = 1024
"""How many kinds of buffers keep their datatypes at most."""


class Bounds(NamedTuple):
    """The bounded datatype of a receive buffer, and the bytes of the whole buffer and of one element."""

    datatype: MPI.Datatype
    nbytes: int
    itemsize: int


_KNOWN: dict[Hashable, Bounds] = {}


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
    """Return a specification of the same memory, which no message overruns. `is_sent`: its data are sent, too."""
    if type(spec) is np.ndarray and (known := _KNOWN.get((spec.dtype, spec.nbytes))) and known.nbytes:
        return [spec, 1, known.datatype]  # the most usual case, without further calls
    bounds = _bounds_of(spec)
    if bounds is None:
        return spec
    if bounds.nbytes:
        return [spec[0] if isinstance(spec, (list, tuple)) else spec, 1, bounds.datatype]
    return spec if is_sent or bounds.itemsize == 1 else SPARE  # which must not hold a whole element


def receiving(name: str) -> Method:
    """Return the method of this name, whose first argument is its receive buffer."""
    library, is_sent = getattr(MPI.Intracomm, name), name.endswith("_replace")

    @wraps(library)
    def method(self: MPI.Intracomm, buf: Any, *args: Any, **named: Any) -> Any:
        return library(self, _within(buf, is_sent), *args, **named)

    return method


def exchanging(name: str) -> Method:
    """Return the method of this name, which sends one buffer and receives into another."""
    library = getattr(MPI.Intracomm, name)

    @wraps(library)
    def method(
        self: MPI.Intracomm, sendbuf: Any, dest: int, sendtag: int = 0, recvbuf: Any = None, *args: Any, **named: Any
    ) -> Any:
        if dest == self.Get_rank():
            sendbuf = _within(sendbuf, is_sent=True)
        return library(self, sendbuf, dest, sendtag, _within(recvbuf), *args, **named)

    return method


@wraps(MPI.Intracomm.Recv)
def receive(
    self: MPI.Intracomm, buf: Any, source: int = MPI.ANY_SOURCE, tag: int = MPI.ANY_TAG, status: Any = None
) -> None:
    bounds = None if type(buf) is np.ndarray and buf.nbytes <= SHORT else _bounds_of(buf)
    if bounds is None or bounds.nbytes <= SHORT:
        return MPI.Intracomm.Recv(self, _within(buf), source, tag, status)
    status = MPI.Status() if status is None else status
    message = MPI.Intracomm.Mprobe(self, source, tag, status)
    fits = status.Get_elements(MPI.BYTE) <= bounds.nbytes
    return message.Recv(buf if fits else _within(buf), status)


RECEIVES = {
    "Recv": receive,
    **{name: receiving(name) for name in ("Irecv", "Recv_init", "Sendrecv_replace", "Isendrecv_replace")},
    **{name: exchanging(name) for name in ("Sendrecv", "Isendrecv")},
}
"""The methods, by their names."""

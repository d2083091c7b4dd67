"""Datatypes that keep a message inside its receive buffer.

Open MPI's messaging layer ob1 copies a long message straight into a contiguous buffer, whatever that buffer's length,
and reports the truncation afterwards. If it takes the datatype for one with gaps, it unpacks the message instead, and
stops at the buffer's end. It takes a type so if its first part is displaced, even where a second displacement undoes
the first. Such a type describes the same memory, so the receive means the same to MPI.

Unpacking goes on only while the sender, too, is in a call of MPI, so a message would wait for a sender that computes.
Only buffers of up to `SHORT` bytes always get such a type. A blocking receive into a longer one probes first, and takes
the type only for a message that does not fit. A nonblocking one is left to the library: a probe would make it copy its
message at once, before the caller has started its sends, and two ranks that exchange would copy one after the other.

Open MPI also cuts a short message from a rank to itself, without an error, unless it is sent with such a type.
"""

from collections.abc import Callable
from contextlib import suppress

import numpy as np

from mpitrain.engines.mpi.start import MPI

SHORT = 4000
"""Bytes up to which Open MPI sends a message at once, without asking its receiver."""


class BoundedType(MPI.Datatype):
    """The type of a whole receive buffer. It is freed with its last reference; MPI keeps it for receives under way."""

    def __del__(self, is_finalized: Callable[[], bool] = MPI.Is_finalized) -> None:
        if not is_finalized():
            self.free()


def bounded(count: int, element: MPI.Datatype, start: int = 0) -> BoundedType:
    """Return the datatype of a receive buffer with `count` elements, which begin at byte `start`."""
    displaced = element.Create_hindexed([count], [8])
    whole = BoundedType(displaced.Create_hindexed([1], [start - 8]).Commit())
    displaced.Free()
    return whole


def _overruns() -> bool:
    """Return True if the MPI library writes behind a buffer that is too short. It is tried on a message to oneself."""
    if "Open MPI" not in MPI.Get_library_version():
        return False
    alone = MPI.Intracomm(MPI.COMM_SELF).Dup()
    alone.Set_errhandler(MPI.ERRORS_RETURN)
    memory = np.zeros(4 * SHORT, np.uint8)
    sending = alone.Isend(np.ones_like(memory), 0)
    with suppress(MPI.Exception):
        alone.Recv(memory[:SHORT], 0)
    with suppress(MPI.Exception):
        sending.Wait()
    alone.Free()
    return bool(memory[SHORT:].any())


OVERRUNS = _overruns()
"""Whether receives need these datatypes."""

SPARE = [bytearray(1), 1, bounded(1, MPI.BYTE)]
"""One byte, to take the place of an empty buffer: no datatype bounds that."""

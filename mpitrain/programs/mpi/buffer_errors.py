"""What MPI_ERR_TRUNCATE and MPI_ERR_TYPE do not say: the types and sizes of both buffers, and the lines."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from mpitrain.collectives.source_lines import spot
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.fabric import unlike
from mpitrain.engines.virtual.rank import Request
from mpitrain.programs.mpi.place import Place, in_program, noted, running

OBJECT = object()
"""Stands for the buffer of a call that pickles."""


def is_about_buffers(error: BaseException | None) -> bool:
    return isinstance(error, MPI.Exception) and error.Get_error_class() in (MPI.ERR_TRUNCATE, MPI.ERR_TYPE)


def describe_buffer(given: Any) -> str | None:
    """Return mpi4py's message specification in words, such as "3 x float64 (24 bytes)"; None if it is none."""
    if given is OBJECT:
        return "a pickled object"
    buffer, *rest = given if isinstance(given, (list, tuple)) and given else [given]
    try:
        array = buffer if isinstance(buffer, np.ndarray) else np.asarray(memoryview(buffer))
    except (TypeError, ValueError):
        return None
    said = [f"count {one}" for one in rest[:1] if isinstance(one, int)]
    said += [(one and one.Get_name()) or "a derived type" for one in rest if isinstance(one, MPI.Datatype)]
    return f"{array.size:,} x {array.dtype} ({array.nbytes:,} bytes)" + (f" as {', '.join(said)}" if said else "")


def describe_message(requests: Iterable[Request]) -> str | None:
    """Return both ends of the message that one of a call's `requests` has received."""
    for request in requests:
        if request.message is not None:
            return f"{_end(request.message.send, 'sends')}; {_end(request, 'receives into')}"
    return None


def _end(request: Request, verb: str) -> str:
    what = describe_buffer(request.array if request.given is None else request.given) or "a buffer"
    return f"rank {request.rank.number} {verb} {what}{at(request.site)}"


OWN_BUFFER = {
    **dict.fromkeys(("Bcast", "Reduce", "Allreduce", "Scan", "Exscan"), 0),
    **dict.fromkeys(("Gather", "Gatherv", "Allgather", "Allgatherv", "Alltoall"), 0),
    **dict.fromkeys(("Scatter", "Scatterv"), 1),
}
"""The position of the argument of a collective that counts on every rank."""


def compare_types(place: Place, name: str, args: Sequence[Any]) -> None:
    """Raise MPI_ERR_TYPE if a rank that has made this collective call earlier has passed an array of another type."""
    if name not in OWN_BUFFER:
        return
    array = args[OWN_BUFFER[name]]
    if array is MPI.IN_PLACE:
        array = args[1]
    key, waiting = (place.messenger.world, next(place.typed_calls), name), running().buffers
    call = waiting.setdefault(key, [0, None])  # how many ranks have come, and the first one's array
    call[0] += 1
    if call[0] == place.size:
        del waiting[key]
    if type(array) is not np.ndarray or array.itemsize == 1 or array.dtype.kind not in "iufc" or not array.size:
        return
    if call[1] is None:
        call[1] = place.process.number, array, in_program()
    elif unlike(call[1][1].dtype, array.dtype):
        ends = (call[1], (place.process.number, array, in_program()))
        passed = "; ".join(f"rank {rank} passes {describe_buffer(one)}{at(site)}" for rank, one, site in ends)
        raise noted(MPI.Exception(MPI.ERR_TYPE), f"{name}: {passed}: expected one type on all ranks")


def at(site: tuple[str, int] | None) -> str:
    return "" if site is None else f" at {spot(*site)}"

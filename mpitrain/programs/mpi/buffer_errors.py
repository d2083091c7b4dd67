"""What MPI_ERR_TRUNCATE and MPI_ERR_TYPE do not say: the types and sizes of both buffers, and the lines."""

from collections.abc import Iterable
from typing import Any

import numpy as np

from mpitrain.collectives.source_lines import spot
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.virtual.rank import Request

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
    said += [one.Get_name() or "a derived type" for one in rest if isinstance(one, MPI.Datatype)]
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


def at(site: tuple[str, int] | None) -> str:
    return "" if site is None else f" at {spot(*site)}"

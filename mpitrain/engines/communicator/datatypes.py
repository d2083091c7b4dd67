"""MPI's datatypes: how their elements lie in memory, and how to pack those that have gaps or another order."""

from functools import cache
from threading import Lock
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.mpi.bounded import bounded
from mpitrain.engines.mpi.start import MPI


class Form(NamedTuple):
    """`size` bytes of data to an element, `extent` bytes from one to the next.

    `dtype`: NumPy's type over the whole extent, None for derived types, whose parts may lie anywhere. `dense`: bytes of
    memory are bytes of data, in order. `made_of`: the one type of all parts of a derived type, if they have one.
    """

    size: int
    extent: int
    dtype: np.dtype | None
    dense: bool
    made_of: np.dtype | None = None


NO_FORM = Form(0, 0, None, dense=False)
"""Of the null type: an error, but mpi4py looks for others first."""

_FORMS: dict[int, Form] = {}
"""Of predefined types, by handle."""


def form_of(datatype: MPI.Datatype) -> Form:
    handle = datatype.handle
    form = _FORMS.get(handle)
    if form is None:
        if datatype == MPI.DATATYPE_NULL:
            return NO_FORM
        predefined = datatype.is_predefined
        size, extent = datatype.Get_size(), datatype.Get_extent()[1]
        dtype = _dtype(datatype, extent) if predefined else None
        form = Form(size, extent, dtype, predefined and size == extent, None if predefined else _made_of(datatype))
        if predefined:
            _FORMS[handle] = form
    return form


def _made_of(derived: MPI.Datatype) -> np.dtype | None:
    """Return the type of all parts of a derived type; None if they have several."""
    parts = derived.Get_contents()[-1]
    found = {form.made_of if form.dtype is None else form.dtype for form in map(form_of, parts)}
    for part in parts:
        if not part.is_predefined:
            MPI.Datatype.Free(part)  # MPI has made a copy
    return found.pop() if len(found) == 1 else None


def _dtype(datatype: MPI.Datatype, extent: int) -> np.dtype:
    """That of a number; plain bytes for pairs and characters."""
    found = np.dtype(datatype.typestr)
    return found if found.kind in "biufc" and found.itemsize == extent else np.dtype((np.void, max(extent, 1)))


class HeldType(MPI.Datatype):
    """Another name for a derived type, which stays valid if the program frees its own.

    Open MPI and MPICH keep a type, with its handle, while another one is made of it. A duplicate would have another
    handle, which a user's operation would not recognise.
    """

    def __init__(self, datatype: MPI.Datatype):
        self._holder = bounded(1, datatype)


def held(given: Any) -> Any:
    """Return arguments of mpi4py with each derived type as a `HeldType`, for a call that uses them after it returns."""
    if type(given) in (list, tuple):
        return type(given)(map(held, given))
    if type(given) is dict:
        return {name: held(value) for name, value in given.items()}
    return HeldType(given) if isinstance(given, MPI.Datatype) and given and not given.is_predefined else given


_PACKING = Lock()  # of several threads, one must not receive what another has sent


@cache
def _alone() -> MPI.Intracomm:
    return MPI.Intracomm(MPI.COMM_SELF).Dup()


def convert(source: Any, target: Any) -> None:
    """Copy a message specification to another one, of which one is of PACKED bytes. Every type and BOTTOM will do."""
    with _PACKING:
        _alone().Sendrecv(source, 0, 0, target, 0, 0)


def packed(source: Any) -> np.ndarray:
    """The bytes of a message specification."""
    with _PACKING:
        status, request = MPI.Status(), _alone().Isend(source, 0)
        _alone().Probe(0, 0, status)
        data = np.empty(status.Get_count(MPI.BYTE), np.uint8)
        _alone().Recv([data, MPI.PACKED], 0, 0)
        request.Wait()
    return data

"""mpi4py's methods of one collective. They go to the cache of calls.

Where the MPI library makes a call, mpi4py's own method gets the caller's own arguments, so that nothing is lost.
"""

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

import numpy as np

from mpitrain.engines.mpi.start import MPI

Method = Callable[..., Any]

KNOWN = frozenset("?bBhHiIlLqQfdgFDG")
"""Characters of NumPy's types that every MPI library takes."""

NUMBERS = frozenset(map(id, (MPI.DOUBLE, MPI.FLOAT, MPI.INT, MPI.LONG, MPI.INT32_T, MPI.INT64_T, MPI.BYTE, MPI.C_BOOL)))
"""Datatypes whose elements lie close together, by identity: they are constants."""


def size_of(spec: Any) -> int:
    """Bytes of the most usual message specifications, an array and [array, type]; -1 for others."""
    if type(spec) is np.ndarray:
        return spec.nbytes if spec.dtype.char in KNOWN else -1
    if type(spec) in (list, tuple) and len(spec) == 2 and type(spec[0]) is np.ndarray and id(spec[1]) in NUMBERS:
        return spec[0].nbytes
    return -1


def cached(name: str) -> Method:
    """Return a blocking, a nonblocking or a persistent method."""
    library = getattr(MPI.Intracomm, name)
    may_wait = not name.startswith("I")

    @wraps(library)
    def method(self: Any, *args: Any, **named: Any) -> Any:
        calls = self.set_up() if may_wait else self.calls
        if calls is None:  # it is not set up yet; or it is null, and the library knows the error
            return library(self, *args, **named)
        return calls.call(name, *args, **named)

    return method


def announced(name: str, kind: type = MPI.Intracomm) -> Method:
    """Return a blocking method that is always the library's, of this class. The ranks compare its name."""
    library = getattr(kind, name)

    @wraps(library)
    def method(self: Any, *args: Any, **named: Any) -> Any:
        if self.set_up() is None:
            return library(self, *args, **named)
        note = self.notes[name]
        noted = note.begin()
        try:
            self.calls.announce(name)
            return library(self, *args, **named)
        finally:
            note.end(noted)

    return method


def without_hints(args: tuple[Any, ...], named: Mapping[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The arguments of a persistent call but for its `info`, the last one."""
    given = isinstance(args[-1], MPI.Info) if args else False
    return args[:-1] if given else args, {name: value for name, value in named.items() if name != "info"}

"""mpi4py's methods of one collective, each in three kinds: blocking, nonblocking, persistent.

Each describes the call, asks what runs it, and hands it to mpi4py's own method if that is the MPI library: with the
caller's own arguments, so that nothing is lost on the way.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any

import numpy as np

from mpitrain.communicator.describe import Collective
from mpitrain.engines.mpi.progress_thread import WORKS
from mpitrain.engines.mpi.start import MPI

Method = Callable[..., Any]

KNOWN = frozenset("?bBhHiIlLqQfdgFDG")
"""Characters of NumPy's types that every MPI library takes."""


COMMUTING = frozenset(map(id, (MPI.SUM, MPI.PROD, MPI.MIN, MPI.MAX, MPI.LAND, MPI.LOR, MPI.BAND, MPI.BOR)))
"""Operations of MPI, by identity: they are constants."""

NUMBERS = frozenset(map(id, (MPI.DOUBLE, MPI.FLOAT, MPI.INT, MPI.LONG, MPI.INT32_T, MPI.INT64_T, MPI.BYTE, MPI.C_BOOL)))
"""Datatypes whose elements lie close together, likewise."""


def size_of(spec: Any) -> int:
    """Bytes of the most usual message specifications, an array and [array, type]; -1 for others."""
    if type(spec) is np.ndarray:
        return spec.nbytes if spec.dtype.char in KNOWN else -1
    if type(spec) in (list, tuple) and len(spec) == 2 and type(spec[0]) is np.ndarray and id(spec[1]) in NUMBERS:
        return spec[0].nbytes
    return -1


def _known(sizes: set[int], args: Any, named: Any, whole: int | None, op: int | None) -> bool:
    """Whether such a call has turned out to be the library's before."""
    if not args:
        return not named and 0 in sizes  # a barrier
    if whole is None or len(args) <= whole or size_of(args[whole]) not in sizes:
        return False
    if op is None:
        return True
    spec = args[whole]
    if (spec.itemsize if type(spec) is np.ndarray else spec[1].size) <= 2:  # the library may saturate their sums
        return False
    if len(args) <= op and not named:
        return True
    return id(args[op] if len(args) > op else named.get("op", MPI.SUM)) in COMMUTING


def blocking(name: str, kind: Collective) -> Method:
    library, (described, whole, op) = getattr(MPI.Intracomm, name), kind

    @wraps(library)
    def method(self: Any, *args: Any, **named: Any) -> None:
        if not _known(self.by_library[name], args, named, whole, op):
            calls = self.calls
            if calls is not None:  # else it is freed, or null: the library knows the error
                description = calls.described(name, described, args, named)
                if not calls.by_library(description):
                    return calls.run(description)
                calls.remember(name, self.by_library, description)
        noted = None if self.notes is None else self.notes[name].begin()
        try:
            if not WORKS.under_way:
                return library(self, *args, **named)
            with WORKS.blocked():
                return library(self, *args, **named)
        finally:
            if noted is not None:
                self.notes[name].end(noted)

    return method


def nonblocking(name: str, kind: Collective) -> Method:
    library, (described, whole, op) = getattr(MPI.Intracomm, name), kind

    @wraps(library)
    def method(self: Any, *args: Any, **named: Any) -> MPI.Request:
        if not _known(self.by_library[name], args, named, whole, op):
            calls = self.calls
            if calls is not None:  # else it is freed, or null: the library knows the error
                description = calls.described(name, described, args, named)
                if not calls.by_library(description, started=True):
                    return calls.start(description)
                calls.remember(name, self.by_library, description)
        if self.notes is not None:
            self.notes[name].end(self.notes[name].begin())  # it has started
        return library(self, *args, **named)

    return method


def without_hints(args: tuple[Any, ...], named: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The arguments of a persistent call but for its `info`, the last one."""
    given = isinstance(args[-1], MPI.Info) if args else False
    return args[:-1] if given else args, {name: value for name, value in named.items() if name != "info"}


def persistent(name: str, kind: Collective) -> Method:
    library, described = getattr(MPI.Intracomm, name), kind.describe

    @wraps(library)
    def method(self: Any, *args: Any, **named: Any) -> MPI.Prequest:
        calls = self.calls
        if calls is not None:
            description = calls.described(name, described, *without_hints(args, named))
            if not calls.by_library(description, kept=True):
                return calls.keep(description)
        return library(self, *args, **named)

    return method

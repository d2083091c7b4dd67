"""The cache of calls: most calls of a program are like an earlier one, but for their arrays.

What a call needs is worked out when it is first made, and remembered under a key of its arguments. The next call with
that key goes to `Entry.again`; or, from `kernels/native/calls.c`, by the entry's shortcut straight to the executor.
Compiled code has no time to make a key: it looks among the recent calls for one whose arguments were the same objects.
"""

import ctypes
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial, update_wrapper
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base import native
from mpitrain.engines.buffers import address
from mpitrain.engines.progress import Progress

REMEMBERED = 1024
"""How many kinds of calls are remembered at most."""

RECENT = 1024
"""Places for recent calls: a power of 2."""

KEPT_BYTES = 16 << 20
"""About the most memory that entries keep for their data."""

MOST_ARRAYS, MOST_DEPTH = 2, 4

Again = Callable[[list[np.ndarray], tuple[Any, ...], Mapping[str, Any]], Any]
"""Is called with the arrays among a call's arguments, and with all its arguments: by position, and by name."""


class Outcome(NamedTuple):
    """What becomes of a call's arrays, by their numbers; -1 is none, and `allocate` makes one more.

    The call reads `source`, writes `target`, and returns the array `result`, or that `part` of it. Or it only compares,
    and `then` gets its arguments. A call that only starts returns a work: if it has ended at once, what `finished`
    makes of the result and the seconds that it took.
    """

    source: int = -1
    target: int = -1
    result: int = -1
    allocate: Callable[[], np.ndarray] | None = None
    part: slice | None = None
    then: Callable[..., Any] | None = None
    finished: Callable[[Any, float], Any] | None = None

    def again(self, make: Callable[[Any, Any, Any], Any]) -> Again:
        """Return the call that is `make(source, target, result)`."""
        source, target, result, allocate, part, *_ = self

        def again(given: list[np.ndarray], *_: object) -> Any:
            arrays: list[Any] = [*given, allocate and allocate(), None]
            return make(arrays[source], arrays[target], arrays[result].ravel()[part] if part else arrays[result])

        return again


class Shortcut(ctypes.Structure):
    """All that compiled code needs to make a call by an executor, with the fields of an `Outcome`.

    It is taken while no work is under way, nobody observes, and the `channel` has no `queue` and no `errors`. It has
    the call's `offering`, or None. If the executor returns before the call is done, `resume` does the rest. If that
    raises before it can end the call, the arrays go into the list `given_up`: a message may still arrive in them.
    Of a call that only starts, `resume` also gets the result and the entry of the flight record, and returns the work.
    """

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("channel", "note", "patience", "source", "target", "result")),
        *((name, ctypes.py_object) for name in ("queue", "errors", "table", "announcement", "addresses")),
        *((name, ctypes.py_object) for name in ("given_up", "resume", "offering", "allocate", "part", "then")),
        ("finished", ctypes.py_object),
    )


class Entry(NamedTuple):
    """How to make a kind of call once more. `routine` is what the engine has prepared; it keeps `nbytes` of memory."""

    again: Again
    shortcut: Shortcut | None = None
    routine: Any = None
    nbytes: int = 0


class CallCache:
    """`call(name, ...)` makes a call by its entry. If there is none, `first` gets its key, its arrays and the rest."""

    def __init__(self, first: Callable[..., Any], progress: Progress):
        self.entries: dict[Hashable, Entry] = {}
        self._first, self._nbytes = first, 0
        self._recent: list[Any] = [None] * RECENT
        state = self._recent, self._by_key, np.ndarray, progress.under_way, progress.observers
        self.call = native.bound("call", *state) or (lambda *given, **named: self._by_key((-1, b""), given, named))

    def serve(self, owner: object, kind: type, names: Iterable[str]) -> None:
        """Let these methods of an object go straight to the cache, unless its class has others than `kind`."""
        for name in names:
            if getattr(type(owner), name) is (method := getattr(kind, name)):
                setattr(owner, name, update_wrapper(partial(self.call, name), method.__get__(owner)))

    def _by_key(self, recent: tuple[int, bytes], arguments: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
        key, arrays = key_of(arguments, named)
        entry = self.entries.get(key)
        result = (partial(self._first, key) if entry is None else entry.again)(arrays, arguments, named)
        (place, identity), entry = recent, self.entries.get(key)
        if place >= 0 and entry is not None:
            shortcut = 0 if entry.shortcut is None else ctypes.addressof(entry.shortcut)
            self._recent[place ^ 1] = self._recent[place] or self._recent[place ^ 1]
            self._recent[place] = identity, entry.again, shortcut, entry, key  # which keeps the objects alive
        return result

    def remember(self, key: Hashable, entry: Entry) -> None:
        if len(self.entries) >= REMEMBERED or self._nbytes > KEPT_BYTES:
            self.clear()
        if key is not None:
            self.entries[key] = entry
            self._nbytes += entry.nbytes

    def clear(self) -> None:
        self.entries.clear()
        self._recent[:] = [None] * RECENT
        self._nbytes = 0


def key_of(arguments: Sequence[Any], named: Mapping[str, Any]) -> tuple[Hashable, list[np.ndarray]]:
    """Return the key of a call, None if it can have none, and its buffers.

    A buffer is an array that is an argument, or the first item of one. It counts by type, size and whether it can be
    written; of two that overlap, their distance counts. Other arrays count by value, and what has no hash by identity.
    """
    arrays: list[np.ndarray] = []
    try:
        key = tuple(_describe(value, arrays) for value in arguments)
        key += tuple((name, _describe(value, arrays)) for name, value in named.items())
        hash(key)
    except (TypeError, ValueError):
        return None, arrays
    apart = address(arrays[1]) - address(arrays[0]) if len(arrays) == 2 else None
    return (*key, apart if apart is not None and -arrays[1].nbytes < apart < arrays[0].nbytes else None), arrays


def _describe(value: Any, arrays: list[np.ndarray], depth: int = 0, may_be_buffer: bool = True) -> Hashable:
    kind = type(value)
    if kind is np.ndarray and may_be_buffer:
        arrays.append(value)
        if len(arrays) > MOST_ARRAYS or not (value.flags.c_contiguous and value.flags.aligned):
            raise TypeError
        return value.dtype, value.nbytes if value.flags.writeable else ~value.nbytes
    if kind is np.ndarray:
        return value.dtype, value.tobytes()
    if kind in (float, bytes) or (kind in (list, tuple) and depth >= MOST_DEPTH):
        raise TypeError
    if kind in (list, tuple):
        return kind, *(_describe(item, arrays, depth + 1, not depth and not at) for at, item in enumerate(value))
    return (kind, id(value)) if kind.__hash__ is None else value

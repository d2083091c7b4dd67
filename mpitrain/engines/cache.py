"""The cache of calls: most calls of a program are like an earlier one, but for their arrays.

What a call needs is worked out when it is first made, and remembered under a key of its arguments. The next call with
that key goes to `Entry.again`; or, from `kernels/native/calls.c`, by the entry's shortcut straight to the executor.
Compiled code has no time to make a key: it looks for a recent call with the same objects, texts and numbers.

A call of a new size would have to be worked out anew. So when a kind of call comes with another size, it is worked out
once more, with symbols for its sizes. That gives a formula, by which compiled code makes calls of further sizes.
"""

import ctypes
from array import array
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base import native
from mpitrain.base.array import CONTAINERS
from mpitrain.engines.buffers import address
from mpitrain.engines.formulas import Formulas, NoFormula, Solution, SymbolicArray, pack
from mpitrain.engines.progress import Progress

REMEMBERED = 1024
"""How many kinds of calls are remembered at most."""

RECENT = 1024
"""Places for recent calls: a power of 2."""

MOST_ARRAYS, MOST_DEPTH = 2, 4

_POSITIONS = {"reduce_scatter": [3], "allgather": [2], "gather": [4], "scatter": [4], "alltoall": [3, 4]}
_POSITIONS |= {f"start_{name}": positions for name, positions in _POSITIONS.items()}
_POSITIONS |= {
    "_run": [6, 8],
    "_start": [6, 8],
    "Reduce_scatter": [3],
    "Ireduce_scatter": [3],
    "Reduce_scatter_init": [3],
}

COUNTS = {name: frozenset((*at, "counts", "received_counts", "recvcounts")) for name, at in _POSITIONS.items()}
"""The positions and keywords of a method's arguments that are counts, and never buffers. Its name is at position 0."""

TABLE, ANNOUNCEMENT, IN_PLACE = 1, 2, 3
"""The numbers of the templates that a solution fills. The first has the sizes of the result."""

Again = Callable[[list[np.ndarray], tuple[Any, ...], Mapping[str, Any]], Any]
"""Is called with the arrays among a call's arguments, and with all its arguments: by position, and by name."""


class Outcome(NamedTuple):
    """What becomes of a call's arrays, by their numbers; -1 is none. `allocate`: length and type of one more.

    The call reads `source`, writes `target`, and returns the array `result`, or that `part` of it. Or it only compares,
    and `then` gets its arguments. A call that only starts returns a work: if it has ended at once, what `finished`
    makes of the result and the seconds that it took.
    """

    source: int = -1
    target: int = -1
    result: int = -1
    allocate: tuple[int, np.dtype] | None = None
    part: slice | None = None
    then: Callable[..., Any] | None = None
    finished: Callable[[Any, float], Any] | None = None

    def again(self, make: Callable[[Any, Any, Any], Any]) -> Again:
        """Return the call that is `make(source, target, result)`."""
        source, target, result, allocate, part, *_ = self

        def again(given: list[np.ndarray], *_: object) -> Any:
            arrays: list[Any] = [*given, allocate and np.empty(*allocate), None]
            return make(arrays[source], arrays[target], arrays[result].ravel()[part] if part else arrays[result])

        return again


class Shortcut(ctypes.Structure):
    """All that compiled code needs to make a call by an executor, with the fields of an `Outcome`.

    It is taken while no work is under way, nobody observes, and the `channel` has no `queue` and no `errors`. It has
    the call's `offering`, or None. If the executor returns before the call is done, `resume` does the rest. If that
    raises before it can end the call, the arrays go into the list `given_up`: a message may still arrive in them.
    If it returns a function, that takes the place of `then`.
    Of a call that only starts, `resume` also gets the result and the entry of the flight record, and returns the work.
    """

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("channel", "note", "patience", "source", "target", "result")),
        *((name, ctypes.py_object) for name in ("queue", "errors", "table", "announcement", "addresses")),
        *((name, ctypes.py_object) for name in ("given_up", "resume", "offering", "allocate", "part", "then")),
        ("finished", ctypes.py_object),
    )


class Entry(NamedTuple):
    """How to make a kind of call once more. `routine` is what the engine has prepared.

    It has an `outcome` if `again` is `routine.again(outcome)`.
    """

    again: Again
    shortcut: Shortcut | None = None
    routine: Any = None
    outcome: Outcome | None = None


class Miss(NamedTuple):
    """Where compiled code has looked for a call in vain: at a `place` of the recent calls; -1 if it has no `identity`.

    The first `words` of that tell its kind, which belongs at `kind_place`; -1 if no formula is wanted. There it has
    found these `formulas`, or none. After one more word, the identity has the call's sizes.
    """

    place: int = -1
    identity: bytes = b""
    kind_place: int = -1
    words: int = 0
    formulas: Formulas | None = None


class CallCache:
    """`call(name, ...)` makes a call by its entry. If there is none, `first` gets its key, its arrays and the rest.

    `prepare` gets the same but for the key, with symbols for all sizes. It returns the entry, and makes no call.
    """

    def __init__(self, first: Callable[..., Any], prepare: Callable[..., Entry], progress: Progress):
        self.entries: dict[Hashable, Entry] = {}
        self._first = first
        self._prepare = prepare
        self._recent: list[Any] = [None] * RECENT
        state = self._recent, self._by_key, np.ndarray, progress.under_way, progress.observers, np.integer, COUNTS
        self.call = native.bound("call", *state) or (lambda *given, **named: self._by_key((), given, named))

    def serve(self, owner: object, kind: type, names: Iterable[str]) -> None:
        """Let these methods of an object go straight to the cache, unless its class has others than `kind`."""
        for name in names:
            if getattr(type(owner), name) is (method := getattr(kind, name)):
                served: Any = partial(self.call, name)  # `update_wrapper` would take a fifth of the time of a `Dup`
                served.__wrapped__, served.__name__, served.__doc__ = method.__get__(owner), name, method.__doc__
                setattr(owner, name, served)

    def _by_key(self, missed: tuple[Any, ...], arguments: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
        key, arrays = key_of(arguments, named)
        entry = self.entries.get(key)
        result = (partial(self._first, key) if entry is None else entry.again)(arrays, arguments, named)
        miss, entry = Miss(*missed), self.entries.get(key)
        if miss.place < 0 or entry is None:
            return result
        shortcut = 0 if entry.shortcut is None else ctypes.addressof(entry.shortcut)
        self._make_recent(miss.place, miss.identity, entry.again, shortcut, entry, key)  # which keeps the objects alive
        if shortcut and miss.kind_place >= 0:
            if miss.formulas is None:
                self._make_recent(miss.kind_place, miss.identity[: 8 * miss.words], Formulas())
            else:
                sizes = array("q", miss.identity)[miss.words + 1 :]
                miss.formulas.missed(sizes, partial(self._build, key, arguments, named))
        return result

    def _make_recent(self, place: int, *fields: object) -> None:
        self._recent[place ^ 1] = self._recent[place] or self._recent[place ^ 1]
        self._recent[place] = fields

    def _build(
        self, key: Hashable, arguments: tuple[Any, ...], named: Mapping[str, Any], sizes: list[Any]
    ) -> tuple[list[bytes], object]:
        """Prepare a call with these symbols for its sizes. Return the templates and the owner of its formula."""
        arrays: list[np.ndarray] = []
        symbols, counts = iter(sizes), COUNTS.get(arguments[0], ())
        given = tuple(_symbolic(value, symbols, arrays, 0, at not in counts) for at, value in enumerate(arguments))
        named = {name: _symbolic(value, symbols, arrays, 0, name not in counts) for name, value in named.items()}
        entry = self._prepare(arrays, given, named)
        shortcut, routine, outcome = entry.shortcut, entry.routine, entry.outcome
        assert shortcut is not None
        shortcut.resume = partial(_resume, routine)
        length, part = shortcut.allocate[0] if shortcut.allocate else 0, shortcut.part or slice(0, 0)
        result = pack([routine.operation.count if outcome else 0, length, part.start, part.stop])
        again = outcome and partial(_again, routine, outcome)
        return [result, *routine.templates(shortcut)], (ctypes.addressof(shortcut), again, entry, key)

    def remember(self, key: Hashable, entry: Entry) -> None:
        if len(self.entries) >= REMEMBERED:
            self.clear()
        if key is not None:
            self.entries[key] = entry

    def clear(self) -> None:
        self.entries.clear()
        self._recent[:] = [None] * RECENT


def _resume(routine: Any, *arguments: Any) -> Any:
    """Go on with a call that compiled code has begun. The last argument is its solution."""
    return routine.solved(Solution(*arguments[-1])).resume(*arguments[:-1])


def _again(routine: Any, outcome: Outcome, fields: tuple[Any, ...]) -> Again:
    """Return how Python makes the call of a solution."""
    solution = Solution(*fields)
    return routine.solved(solution).again(solution.of(outcome))


def is_on_container(arguments: Sequence[Any], named: Mapping[str, Any]) -> bool:
    """Return True for a world's allreduce or bcast of a list, tuple or dict. The first argument names the method."""
    buffer = arguments[1] if len(arguments) > 1 else named.get("buffer")
    return isinstance(buffer, CONTAINERS) and arguments[0] in ("allreduce", "bcast")


def key_of(arguments: Sequence[Any], named: Mapping[str, Any]) -> tuple[Hashable, list[np.ndarray]]:
    """Return the key of a call, None if it can have none, and its buffers.

    A buffer is an array that is an argument, or the first item of one, and not among the `COUNTS`.
    It counts by type, size and whether it can be written; of two that overlap, their distance counts. Other arrays
    count by value, and what has no hash by identity.
    """
    arrays: list[np.ndarray] = []
    if is_on_container(arguments, named):  # its arrays would count by value
        return None, arrays
    try:
        counts = COUNTS.get(arguments[0], ())
        key = tuple(_describe(value, arrays, 0, at not in counts) for at, value in enumerate(arguments))
        key += tuple((name, _describe(value, arrays, 0, name not in counts)) for name, value in named.items())
        hash(key)
    except (TypeError, ValueError):
        return None, arrays
    apart = address(arrays[1]) - address(arrays[0]) if len(arrays) == 2 else None
    return (*key, apart if apart is not None and -arrays[1].nbytes < apart < arrays[0].nbytes else None), arrays


def _describe(value: Any, arrays: list[np.ndarray], depth: int, may_be_buffer: bool) -> Hashable:
    kind = type(value)
    if kind is np.ndarray and may_be_buffer:
        arrays.append(value)
        if len(arrays) > MOST_ARRAYS or not (value.flags.c_contiguous and value.flags.aligned):
            raise TypeError
        return value.dtype, value.nbytes if value.flags.writeable else ~value.nbytes
    if kind is np.ndarray:
        return value.dtype, value.ndim, value.tobytes()
    if kind in (float, bytes) or (kind in (list, tuple) and depth >= MOST_DEPTH):
        raise TypeError
    if kind in (list, tuple):
        return kind, *(_describe(item, arrays, depth + 1, not depth and not at) for at, item in enumerate(value))
    return (kind, id(value)) if kind.__hash__ is None else value


def _symbolic(value: Any, symbols: Iterator[Any], arrays: list[np.ndarray], depth: int, may_be_buffer: bool) -> Any:
    """Return an argument with the next symbols for its sizes: the bytes of buffers, and integers in lists or arrays."""
    kind = type(value)
    if kind is np.ndarray and may_be_buffer:
        arrays.append(SymbolicArray.of(value, next(symbols)))
        return arrays[-1]
    if kind is np.ndarray:
        if value.ndim != 1 or value.dtype not in (np.int32, np.int64):
            raise NoFormula
        return [next(symbols) for _ in value]
    if kind in (list, tuple):
        return kind(_symbolic(item, symbols, arrays, depth + 1, not depth and not at) for at, item in enumerate(value))
    return next(symbols) if depth and (kind is int or isinstance(value, np.integer)) else value

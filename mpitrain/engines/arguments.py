"""The arguments of a World's collective, in one order however the program has written them, for the cache of calls."""

import operator
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from mpitrain.base.array import as_array
from mpitrain.collectives.algorithm import KINDS
from mpitrain.engines.cache import Outcome
from mpitrain.engines.chunks import cuts_of, even_lengths
from mpitrain.engines.formulas import Symbol, SymbolicArray, index
from mpitrain.engines.reductions import Op
from mpitrain.world import Operation, World

PARAMETERS = ("buffer", "algorithm", "op", "root", "counts", "received", "received_counts")
"""The parameters of `World._run` that follow the collective's name. A call may omit the last ones."""


class _Listener(World):
    """A world that only notes what its methods ask of it."""

    def _run(self, collective: str, *arguments: Any) -> Any:
        self.heard = False, collective, arguments

    def _start(self, collective: str, *arguments: Any) -> Any:
        self.heard = True, collective, arguments


def spelled_out(method: str, given: tuple[Any, ...], named: Mapping[str, Any]) -> tuple[bool, str, tuple[Any, ...]]:
    """Return whether a call of this method only starts, its collective, and its arguments as in `PARAMETERS`."""
    listener = _Listener()
    getattr(listener, method)(*given, **named)
    return listener.heard


def with_plain_arrays(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the arguments with NumPy's arrays for tensors and other buffers; the same tuple if there are none."""
    plain = list(arguments)
    for at, name in enumerate(PARAMETERS[: len(plain)]):
        if name in ("buffer", "received") and plain[at] is not None and not isinstance(plain[at], np.ndarray):
            with suppress(Exception):  # the call itself says what is wrong
                plain[at] = array if type(array := as_array(plain[at])) is np.ndarray else plain[at]
    return arguments if all(map(operator.is_, plain, arguments)) else tuple(plain)


def outcome_of(
    world: World, operation: Operation, arrays: list[np.ndarray], arguments: tuple[Any, ...]
) -> Outcome | None:
    """Return what a call does with the `arrays` of its key; None if the key does not tell all that it depends on."""
    given = dict.fromkeys(PARAMETERS) | dict(zip(PARAMETERS, arguments, strict=False))
    buffers = {name: id(given[name]) for name in ("buffer", "received") if given[name] is not None}
    known = [*map(id, arrays)]
    if sorted(buffers.values()) != sorted(set(known)) or len(set(known)) < len(known):
        return None
    if not isinstance(given["op"], str | Op | None) or any(map(_may_change, arguments[3:])):
        return None  # a function may be a new one in every call
    source, target = (known.index(buffers[name]) if name in buffers else -1 for name in ("buffer", "received"))
    collective, gets_nothing = operation.collective, operation.root != world.rank
    if collective == "reduce_scatter":
        counts = even_lengths(operation.count, world.size) if given["counts"] is None else given["counts"]
        cuts = cuts_of([*map(index, counts)])
        return Outcome(source, source, source, part=slice(*cuts[world.rank : world.rank + 2]))
    if KINDS[collective].in_place:
        return Outcome(source, source, -1 if collective == "reduce" and gets_nothing else source)
    if collective == "gather" and gets_nothing:
        return Outcome(source)
    if target >= 0:
        return Outcome(source, target, target)
    count = operation.count if given["received_counts"] is None else sum(map(index, given["received_counts"]))
    return Outcome(source, 1, 1, (count, arrays[source].dtype))


def _may_change(value: Any) -> bool:
    """Return True for counts or a root that a key would know by identity alone, such as an `array.array`."""
    if type(value) in (list, tuple):
        return any(map(_may_change, value))
    return not (
        isinstance(value, int | np.integer | range | Symbol | None) or type(value) in (np.ndarray, SymbolicArray)
    )

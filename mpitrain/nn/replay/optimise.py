"""Makes a list of operations shorter, without changing a bit of what it computes. Only private memory is touched."""

from collections import Counter
from collections.abc import Callable, Mapping
from itertools import accumulate
from typing import Any

import numpy as np

from mpitrain.nn.replay.capture import Operation, Symbol

GROWTH = 1.05
"""The most by which the peak memory may grow, since a result that serves twice lives longer."""


def optimised(operations: list[Operation]) -> list[Operation]:
    """Return the operations without dead and repeated ones, and working in place where they can."""
    needed = _without_dead(operations)
    shorter = _without_dead(_without_repeats(needed))
    return _in_place(shorter if peak_bytes(shorter) <= GROWTH * peak_bytes(operations) else needed)


def bases_of(operations: list[Operation]) -> dict[Symbol, Symbol]:
    """Return for each symbol the one that owns its memory. That may have changed since the capture."""
    bases: dict[Symbol, Symbol] = {}
    for one in operations:
        owners = [bases.setdefault(symbol, symbol) for symbol in one.symbols]
        if one.result is not None:
            bases[one.result] = owners[0] if one.kind == "view" else one.result
    return bases


def last_uses(operations: list[Operation]) -> dict[Symbol, int]:
    """Return for each base the position of the last operation that needs its memory."""
    bases = bases_of(operations)
    return {bases[x]: at for at, one in enumerate(operations) for x in (*one.symbols, one.result) if x is not None}


def peak_bytes(operations: list[Operation], counts: Callable[[Symbol], bool] = bool) -> int:
    """Return the most memory that the results of these operations need at one time: each that `counts`."""
    last, changes = last_uses(operations), [0] * (len(operations) + 1)
    for at, one in enumerate(operations):
        if one.result is not None and one.kind != "view" and counts(one.result):
            changes[at] += one.result.nbytes
            changes[last[one.result] + 1] -= one.result.nbytes
    return max(accumulate(changes))


def _without_dead(operations: list[Operation]) -> list[Operation]:
    """Drop the operations whose results reach neither an effect nor memory that outlives the pass."""
    bases, needed, kept = bases_of(operations), set[Symbol](), []
    for one in reversed(operations):
        is_read = any(bases[x] in needed or not bases[x].is_private for x in one.writes)
        if is_read or one.kind == "effect" or one.result in needed:
            kept.append(one)
            needed.update(one.symbols, (bases[x] for x in one.symbols))
    return kept[::-1]


def _without_repeats(operations: list[Operation]) -> list[Operation]:
    """Drop each operation that computes an array that is there already. Neither may be changed later."""
    writes = Counter(x.base for one in operations for x in one.writes)
    writes.update(one.result for one in operations if one.kind == "new" and one.result is not None)
    same: dict[Symbol, Symbol] = {}
    first: dict[Any, Symbol] = {}  # by how it was computed
    versions = Counter[Symbol | None]()  # the writes so far; None stands for all memory that is not private

    def identity(x: Any, made: Symbol) -> Any:
        if type(x) is not Symbol:
            return _identity_of_constant(x)
        content = None if x.base is made else (same.get(x.base, x.base), versions[_memory_of(x)])
        return content, _position_of(x)

    kept = []
    for one in operations:
        made = one.result if one.kind == "new" else one.writes[0].base if len(one.writes) == 1 else None
        if made is not None and made.is_private and writes[made] == 1:
            given = (identity(x, made) for x in (*one.arguments, *one.options.items()))
            earlier = first.setdefault((one.function, made.form, *given), made)
            if earlier.number < made.number:
                same[made] = earlier
        versions.update([None] if one.kind == "effect" else map(_memory_of, one.writes))
        if made not in same:
            kept.append(one)
    return _renamed(kept, same)


def _memory_of(x: Symbol) -> Symbol | None:
    return x.base if x.base.is_private else None


def _position_of(x: Symbol) -> tuple[Any, int]:
    """Return which elements of its base an array has."""
    return x.form, x.address - x.base.address


def _identity_of_constant(x: Any) -> Any:
    """Return a key that only constants with the same effect share. In Python 1 equals 1.0, and 0.0 equals -0.0."""
    if type(x) is tuple:
        return tuple(map(_identity_of_constant, x))
    if isinstance(x, np.generic):
        return type(x), x.tobytes()
    return repr(x) if type(x) in (int, float, complex, str) else id(x)


def _in_place(operations: list[Operation]) -> list[Operation]:
    """Let elementwise operations write into an operand that nothing needs afterwards: it is in the cache."""
    bases, last = bases_of(operations), last_uses(operations)
    buffers = {one.result for one in operations if one.kind == "empty" and one.result and one.result.is_private}
    unused, same = set(buffers), dict[Symbol, Symbol]()
    for at, one in enumerate(operations):
        if len(one.writes) == 1 and (out := bases[one.writes[0]]) in unused:
            for base in (bases[x] for n in one.overwritable if type(x := one.arguments[n]) is Symbol):
                positions = {_position_of(x) for x in one.symbols if bases[x] in (base, out)}
                fits = base.form == out.form and len(positions) == 1 and base.number < out.number
                if fits and base in buffers and last[base] == at:
                    same[out] = same.get(base, base)
        if one.kind != "view":
            unused.difference_update(bases[x] for x in one.symbols)
    return _renamed(operations, same)


def _renamed(operations: list[Operation], same: Mapping[Symbol, Symbol]) -> list[Operation]:
    """Return the operations with earlier bases in the place of some later ones."""

    def renamed(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        return tuple(same.get(x, x) if type(x) is Symbol else x for x in arguments)

    kept = (one for one in operations if one.result not in same)
    return [one._replace(arguments=renamed(one.arguments), writes=renamed(one.writes)) for one in kept]

"""A rank's weights in full precision, as a program reads and writes them between two steps.

    layers compute with    a 16-bit copy of the masters     in a step and in an evaluation
    `layer.values` gives   the masters themselves           at other times, so that `*= 0.999` counts

Where ranks shard the masters, `values` returns the rounded numbers in full precision, and a write is applied to each
rank's shard. An array is lent when it is first read, so a program that reads none pays nothing.
"""

import math
import weakref
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.nn.notes import NotedValues, WeightNotes
from mpitrain.ops.cast import cast, converted, copy_rounded
from mpitrain.ops.changes import checksum
from mpitrain.ops.tape.traced import is_array
from mpitrain.parallel.frozen import FrozenWeights
from mpitrain.parallel.pieces import pieces
from mpitrain.parallel.strategies.strategy import Strategy

CONSTANT = "the frozen weights of this model are constant: for other values, make a new trainer"

NEAR = 1 / 8
"""A write that changes a rounded number by less than this fraction is added to its master; others replace it."""


class Loan(NamedTuple):
    """An `array` lent to the program, and its `checksum` at that time. For a copy, `before` has the old values."""

    array: Array
    checksum: int
    before: Array | None


class Masters:
    """One rank's master weights by name. It holds only arrays, so a model that keeps it keeps no optimiser alive.

    Attributes:
        pieces: This rank's part of each parameter, in full precision.
        are_hidden: Whether the layers compute with values that differ from the master weights.
    """

    def __init__(self, strategy: Strategy, layout: Layout, frozen: FrozenWeights):
        between = strategy.between_replicas
        self._vector, self._is_sharded = strategy.masters, strategy.part is not None
        self._outer_copy = None if between is strategy else between.copy
        self._mass = getattr(between, "push_sum_weight", None)  # layers read masters / mass
        self._values = layout.named(strategy.values) if is_array(strategy.values) else {}
        self._shapes = layout.shapes | frozen.layout.shapes
        self._loans: dict[str, Loan] = {}
        self._undone: dict[str, tuple[Array, Array]] = {}  # before a write: a lent copy, and the masters
        self.are_hidden = strategy.values.dtype != strategy.masters.dtype or self._mass is not None
        self.pieces = dict(pieces(strategy.masters, layout, strategy.part))
        self.take_frozen(frozen)

    def take_frozen(self, frozen: FrozenWeights) -> None:
        """Update the references to the arrays that now hold the `frozen` parameters."""
        self._frozen, self._are_constant = dict(frozen.pieces()), frozen.is_constant
        self._in_use = frozen.in_use
        self.pieces |= self._frozen

    def lend(self, name: str) -> Array:
        """Return a parameter in full precision. `written` finds the writes into it."""
        if name in self._frozen and self._are_constant:
            return self._frozen[name].array.reshape(self._shapes[name])
        if name not in self._loans:
            array, is_view = self._read(name)
            self._loans[name] = Loan(array, checksum([array]), None if is_view else array.copy())
        return self._loans[name].array

    def _read(self, name: str) -> tuple[Array, bool]:
        """Return a parameter in full precision, and whether that is the stored array itself."""
        xp, shape = namespace(self._vector), self._shapes[name]
        if not math.prod(shape):
            return xp.empty(shape, self._vector.dtype), True
        if name in self._frozen:
            return xp.asarray(self._frozen[name].array.reshape(shape)), xp is np
        if self._is_sharded:
            return cast(self._values[name], xp.empty(shape, self._vector.dtype)), False
        stored = self.pieces[name].array.reshape(shape)
        return (stored, True) if self._mass is None else (stored / self._mass[0], False)

    def refresh(self) -> None:
        """Update the lent arrays to the current weights, and record these as the baseline for detecting writes."""
        for name in list(self._loans):
            array, _, before = self._loans.pop(name)
            if before is not None:
                if type(array) is np.ndarray:  # a copy that the program has dropped is made again when it is read
                    kept, array = weakref.ref(array), None
                    if (array := kept()) is None:
                        continue
                array[...] = before[...] = self._read(name)[0]
            self._loans[name] = Loan(array, checksum([array]), before)

    def commit(self) -> None:
        """Make the writes so far final. Until then, writing the old values back restores the masters exactly."""
        self._undone.clear()

    def written(self) -> dict[str, Loan]:
        """Return the loans into which the program has written since they were refreshed or adopted."""
        return {name: one for name, one in self._loans.items() if checksum([one.array]) != one.checksum}

    def adopt(self, written: Mapping[str, Loan]) -> None:
        """Apply the `written` loans to the master weights, and to the arrays that the layers compute with."""
        for name, (array, _, before) in written.items():
            if before is None:
                self._show(name, array)
            else:
                self.store(name, array, before)
                before[...] = array
            if name in self._loans and self._loans[name].array is array:
                self._loans[name] = Loan(array, checksum([array]), before)

    def store(self, name: str, new: Array, before: Array | None = None) -> None:
        """Give a parameter the `new` numbers, in the shape that this rank holds.

        If `new` was written into a rounded copy that held `before`, the masters keep their extra precision.

        Raises:
            UsageError: The parameter is constant, and `new` differs from its values.
        """
        if (piece := self.pieces.get(name)) is not None:
            own, xp = piece.array, namespace(piece.array)
            span = slice(piece.start, piece.start + own.size)
            part = (to_host(new) if xp is np else new).reshape(-1)[span]
            if name in self._frozen and self._are_constant:
                if not np.array_equal(converted(own, part.dtype), part, equal_nan=True):
                    raise UsageError(f"{name} was given other numbers, but {CONSTANT}")
                return
            if name in self._frozen:
                own[...] = part
            else:
                mass = 1 if self._mass is None else self._mass[0]
                if before is None:
                    own[...] = part * mass
                else:
                    old = before.reshape(-1)[span]
                    first, exact = self._undone.setdefault(name, (old.copy(), own.copy()))
                    moved = xp.where(part == first, exact, self._with_remainder(name, own / mass, old, part) * mass)
                    own[...] = xp.where(part == old, own, moved)
        self._show(name, new)

    def _with_remainder(self, name: str, exact: Array, old: Array, new: Array) -> Array:
        """Return the updated `exact` numbers after their rounded copies have changed from `old` to `new`."""
        xp = namespace(new)
        rounded = converted(cast(new, xp.empty(new.shape, self._values[name].dtype)), new.dtype)
        with np.errstate(invalid="ignore"):  # a mask may be infinite
            is_shift = (abs(new - old) < NEAR * abs(old)) & (rounded != new)
            return xp.where(is_shift, exact + (new - old), new)

    def _show(self, name: str, new: Array) -> None:
        """Copy the `new` values of a parameter into the arrays that the layers compute with."""
        if (used := self._values.get(name, self._in_use.get(name))) is not None:
            copy_rounded(new, used)
        if self._outer_copy is not None and name in self.pieces:
            cast(self._vector, self._outer_copy)


class LentValues(MutableMapping[str, Array]):
    """The `values` of a layer between two steps. `paths` maps their names to the names in the whole model.

    An array that the program assigns stays in `replaced` until the trainer adopts it. A copy or a pickle is a dict.
    """

    def __init__(self, paths: Mapping[str, str], lend: Callable[[str], Array], notes: WeightNotes):
        self.paths, self.lend, self.notes = paths, lend, notes
        self.replaced: dict[str, Array] = {}

    def __getitem__(self, name: str) -> Array:
        return self.replaced[name] if name in self.replaced else self.lend(self.paths[name])

    def __setitem__(self, name: str, array: Array) -> None:
        if array is self.lend(self.paths[name]):
            self.replaced.pop(name, None)
        else:
            self.replaced[name] = array

    def __delitem__(self, name: str) -> None:
        raise UsageError(f"{self.paths[name]} cannot be removed from its layer; build the layer without it")

    def __contains__(self, name: object) -> bool:
        return name in self.paths

    def __iter__(self) -> Iterator[str]:
        return iter(self.paths)

    def __len__(self) -> int:
        return len(self.paths)

    def __copy__(self) -> "LentValues":
        other = LentValues(self.paths, self.lend, self.notes)
        other.replaced = self.replaced
        return other

    def __reduce__(self) -> tuple[Any, ...]:
        return NotedValues, (dict(self),), {"notes": self.notes}

"""Rules for `x[index]` and for writes. The split axis takes a slice or one integer; other axes take any index."""

import operator
from dataclasses import dataclass
from typing import Any
from weakref import ref

import numpy as np

from mpitrain.base.array import Array
from mpitrain.ops.tape.primitive import Function
from mpitrain.ops.tape.rules.indexing import _axes_taken, allow_write_back, along, is_integers
from mpitrain.ops.tape.rules.shapes import as_operand
from mpitrain.ops.tape.traced import Traced, as_view, constant, is_array, local_part, plain
from mpitrain.parallel.space.array import Split, SplitError, rows_of
from mpitrain.parallel.space.rules.matching import from_end, matched, split_like
from mpitrain.parallel.space.slabs import Segment, Slabs

NO_ARRAYS = (
    "has a mask or an array of integers on the split axis, expected a slice or one integer there; for a mask use "
    "np.where(mask, x, 0)"
)
INTO_WHOLE = (
    "puts a split array into one that is not split, expected a split target; write y = y + x, or start from "
    "np.zeros_like(x, shape=...) with the axes of x"
)


@dataclass(frozen=True)
class Landing:
    """The `Needs` of an array whose rows land at these `places` of a result."""

    places: range

    def __call__(self, starts: Any, stops: Any) -> tuple[Any, Any]:
        cuts = (starts, stops) if self.places.step > 0 else (stops - 1, starts - 1)
        low, high = (np.clip(-((self.places.start - cut) // self.places.step), 0, len(self.places)) for cut in cuts)
        return low, high

    def rows(self, slabs: Slabs, length: int) -> range:
        """Return those rows that land in this rank's slab of a result of this `length`."""
        own = slabs.own(length)
        return range(*self(own.start, own.stop))

    def fetch(self, x: Array, axis: int, slabs: Slabs, length: int) -> Array:
        """Return the `rows` of a whole or a split array. Collective."""
        if not isinstance(x, Split):
            return rows_of(x, axis, self.rows(slabs, length))
        x = x.split_along(axis)
        return slabs.fetch(x.local, axis, slabs.route(x.length, (Segment(x.length),), length, self))


class Index:
    """An index of an array with `ndim` axes, as a list of `parts` that leaves no axis out."""

    def __init__(self, given: Any, ndim: int):
        parts = [_as_part(part) for part in (given if isinstance(given, tuple) else (given,))]
        dots = [at for at, part in enumerate(parts) if part is Ellipsis]
        if (spare := ndim - sum(map(_axes_taken, parts))) < 0 or len(dots) > 1:
            raise IndexError(f"too many indices for an array with {ndim} axes")
        at = dots[0] if dots else len(parts)
        self.parts: list[Any] = [*parts[:at], *[slice(None)] * spare, *parts[at:]]  # `...` stays: it separates arrays
        self.arrays = [at for at, part in enumerate(self.parts) if is_array(part) or type(part) is bool]

    def find(self, axis: int) -> tuple[int, int]:
        """Return the number of the part that takes an `axis`, and which of that part's axes it is."""
        at = 0
        while axis >= _axes_taken(self.parts[at]):
            at, axis = at + 1, axis - _axes_taken(self.parts[at])
        return at, axis

    def result(self) -> list[int]:
        """Return for each axis of the result the number of its slice or None. The arrays' axes count from the end."""
        kept = [at for at, part in enumerate(self.parts) if part is None or type(part) is slice]
        if not self.arrays:
            return kept
        joined = [at for at, part in enumerate(self.parts) if at in self.arrays or type(part) is int]
        before = sum(at < joined[0] for at in kept) if joined[-1] - joined[0] < len(joined) else 0
        ndim = max(self.parts[at].ndim if is_integers(self.parts[at]) else 1 for at in self.arrays)
        return [*kept[:before], *from_end(ndim), *kept[before:]]

    def having(self, parts: dict[int, Any]) -> tuple[Any, ...]:
        """Return the index with some other parts."""
        return tuple(parts.get(at, part) for at, part in enumerate(self.parts))

    def has_split(self) -> bool:
        """Return whether one of its arrays is split."""
        return any(isinstance(part, Split) for part in self.parts)


def _as_part(part: Any) -> Any:
    if isinstance(part, list | tuple | range):
        return np.array(part, None if len(part) else np.intp)
    return operator.index(part) if is_integers(part) and not part.ndim else part


def _one_row(x: Split, row: int) -> slice:
    if not -x.length <= row < x.length:
        raise IndexError(f"index {row} is out of bounds for axis {x.axis} with size {x.length}")
    return slice(row % x.length, row % x.length + 1)


def getitem(function: Function, x: Any, given: Any) -> Array:
    """Return `x[given]`. One row of the split axis goes to all ranks."""
    index = Index(given, x.ndim)
    if not isinstance(x, Split):
        return _looked_up(function, x, index)
    at, _ = index.find(x.axis)
    if at in index.arrays or index.has_split():
        raise SplitError(NO_ARRAYS, "this index")
    if type(part := index.parts[at]) is int:
        y = function(getitem(function, x, along(x.axis, _one_row(x, part))).whole(), index.having({at: 0}))
    else:
        y = x.like(function(x.local, index.having({at: slice(None)})), index.result().index(at))
        if (rows := range(x.length)[part]) != range(x.length):
            y = y.rearranged((Segment(len(rows), rows.start, rows.step),))
    if type(x.local) is Traced and y.ndim and not index.arrays:  # on one rank it is a view, so writes see it as one
        local_part(y).origin = ref(x.local), given
        as_view(y, x)
    return y


def _looked_up(function: Function, table: Array, index: Index) -> Array:
    """Return the elements of a whole `table` at integers that are split."""
    arrays = [index.parts[at] for at in index.arrays]
    if not all(map(is_integers, arrays)):
        raise SplitError(NO_ARRAYS, "this index")

    def take(*own: Array) -> Array:
        return function(table, index.having(dict(zip(index.arrays, own, strict=True))))

    return matched(take, arrays, [from_end(ids.ndim) for ids in arrays], index.result())


def setitem(function: Function, x: Any, given: Any, values: Any) -> None:
    """Do `x[given] = values`. Each rank fetches the values for its own rows."""
    if not isinstance(x, Split):
        raise SplitError(INTO_WHOLE, "this write")
    if type(x.local) is not Traced:
        setitem(function, traced := x.like(constant(x.local)), given, values)
        x.local = plain(traced.local)
        return
    allow_write_back(x.local, given, local_part(values))
    index, values = Index(given, x.ndim), as_operand(values) if isinstance(values, list | tuple) else values
    at, axis_of_mask = index.find(x.axis)
    part = index.parts[at]
    if is_array(part) and part.dtype == bool and not np.ndim(values) and index.arrays == [at]:
        if part.shape != x.shape[x.axis - axis_of_mask :][: part.ndim]:
            raise IndexError(f"a mask of shape {part.shape} does not fit an array of shape {x.shape}")
        function(x.local, index.having({at: split_like(part, axis_of_mask, x).local}), values)
    elif at in index.arrays or index.has_split():
        raise SplitError(NO_ARRAYS, "this write")
    elif type(part) is not int:
        _write_rows(function, x, index, at, values)
    elif index.arrays:  # a slice in the place of the integer would change the order of the result's axes
        place = along(x.axis, _one_row(x, part))
        row = x[place].whole()  # type: ignore[index]
        function(row, index.having({at: 0}), values)
        setitem(function, x, place, row)
    else:
        index.parts[at] = _one_row(x, part)
        later = sum(number > at for number in index.result())
        values = np.expand_dims(values, -1 - later) if np.ndim(values) > later else values
        _write_rows(function, x, index, at, values)


def _write_rows(function: Function, x: Split, index: Index, at: int, values: Any) -> None:
    """Write `values` at an `index` whose part number `at` is a slice of the split axis."""
    landing, result = Landing(range(x.length)[index.parts[at]]), index.result()
    axis = result.index(at) - len(result) + np.ndim(values)
    side = values.shape[axis] if axis >= 0 else 1
    if side not in (1, len(landing.places)):
        raise ValueError(f"could not broadcast shape {values.shape} into {len(landing.places)} rows of the split axis")
    if axis >= 0 and side == len(landing.places):
        values = landing.fetch(values, axis, x.slabs, x.length)
    elif isinstance(values, Split):
        if values.length != 1:
            raise SplitError("repeats an array that is split along another axis, expected the same axis", "this write")
        values = values.whole()
    rows, first = landing.rows(x.slabs, x.length), x.slabs.own(x.length).start
    own = landing.places[rows.start : rows.stop]
    place = slice(own.start - first, own.stop - first if own.stop >= first else None, own.step) if own else slice(0)
    function(x.local, index.having({at: place}), values)


def overwrite(function: Function, x: Any, new: Any) -> None:
    """Make `x` the array `new`, as a write in place does."""
    if not isinstance(x, Split):
        raise SplitError(INTO_WHOLE, "this write")
    local = split_like(new, x.axis, x).local
    if type(x.local) is Traced:
        function(x.local, local)
    else:
        x.local = local

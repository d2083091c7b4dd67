"""Rules for taking and setting elements by index: slices, masks and integers, which may repeat.

The gradient of `x[index]` is zero almost everywhere. So its pull returns only the values and their index, and the
backward adds them into one array, however many parts of x were taken.
"""

import math
import operator
from typing import Any, NamedTuple
from weakref import ref

import numpy as np
from numpy.lib.array_utils import normalize_axis_index

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.process.capturing import CAPTURE, one_call
from mpitrain.ops.cast import add as add_into
from mpitrain.ops.cast import is_half, widened
from mpitrain.ops.embedding import scatter_add
from mpitrain.ops.indices import Site, checked_indices
from mpitrain.ops.tape.moves import MASKS, unmoved
from mpitrain.ops.tape.pooled import Pooled
from mpitrain.ops.tape.primitive import Function, bound, copied, holds_operands, implements, primitive, zeros
from mpitrain.ops.tape.refusals import users_line
from mpitrain.ops.tape.rows import RowOrders, report
from mpitrain.ops.tape.rules.elementwise import astype, where
from mpitrain.ops.tape.tape import Pull
from mpitrain.ops.tape.traced import (
    FUNCTIONS,
    Operand,
    Overwritten,
    Traced,
    as_view,
    constant,
    first_distributed,
    is_array,
    local_part,
    overwrite,
    plain,
    recorded,
)

Index = tuple[Any, ...]
_WHOLE = slice(None)


class Scattered(NamedTuple):
    """A gradient that is zero, except at an `index`, where it has these `values`."""

    index: Index  # type: ignore[assignment]
    values: Array

    def add_to(self, total: Array) -> None:
        """Add the values into a contiguous array, in a fixed order. Where the index repeats, they add up."""
        if CAPTURE.get() is not None and not _is_basic(self.index):
            one_call(Scattered.add_to, self, total, writes=[total])
            return
        xp, (ids, *others) = namespace(total), self.index or (None,)
        takes_rows = is_integers(ids) and all(other is Ellipsis or _is_whole(other) for other in others)
        if is_half(total.dtype) and _is_basic(self.index) and (part := total[self.index]).ndim:
            add_into(part, self.values, part)
            return
        if not takes_rows and not _may_repeat(self.index, total.shape):
            total[self.index] += self.values
            return
        if takes_rows:
            rows, width = len(total), math.prod(total.shape[1:])
            ids = ids.astype(np.int64) % max(rows, 1) if xp is not np or ids.min(initial=0) < 0 else ids
        else:
            rows, width, ids = total.size, 1, _positions(total.shape, self.index, xp)
        table, values = total.reshape(rows, width), xp.ascontiguousarray(self.values).reshape(ids.size, width)
        if total.dtype.kind == "c":
            table, values = table.view(total.real.dtype), values.view(total.real.dtype)
        if values.size:
            scatter_add(table, ids.reshape(-1), values, accumulate=True)

    def dense(self, shape: tuple[int, ...]) -> Array:
        """Return the whole gradient, as an operation that an outer tape records."""
        return scatter(self.values, index=self.index, shape=shape)


def along(axis: int, part: Any) -> Index:
    """Return the index that takes this `part` of one axis."""
    return (*(slice(None),) * axis, part)


def _is_whole(part: Any) -> bool:
    return type(part) is slice and part == _WHOLE


def is_integers(part: Any) -> bool:
    """Return whether a part of an index is an array of integers."""
    return is_array(part) and part.dtype.kind in "iu"


def _may_repeat(index: Index, shape: tuple[int, ...]) -> bool:
    """Return whether an index may take an element twice. Only a single array, on the host, is searched."""
    parts = [part for part in index if part is not None]
    arrays = [at for at, part in enumerate(parts) if is_array(part) or type(part) is bool]
    if not any(is_integers(parts[at]) for at in arrays):
        return False
    at, ids = arrays[0], parts[arrays[0]]
    if len(arrays) > 1 or type(ids) is not np.ndarray or len(parts) > len(shape):
        return True
    side = shape[at - len(parts) if any(part is Ellipsis for part in parts[:at]) else at]
    return ids.size > side or np.unique(ids.astype(np.int64) % max(side, 1)).size < ids.size


def _positions(shape: tuple[int, ...], index: Index, xp: Any) -> Array:
    """Return for each element that the index takes its position in the flat array."""
    return xp.arange(math.prod(shape)).reshape(shape)[index]


def _as_index(given: Any, x: Any) -> Index:
    """Return an index as a tuple, whose arrays are on the device of `x`, and which the user cannot change any more."""
    parts, xp = [], namespace(plain(x))
    for part in given if isinstance(given, tuple) else (given,):
        if isinstance(part, np.integer):
            part = int(part)
        elif type(part) is slice:
            part = slice(*(at if at is None else operator.index(at) for at in (part.start, part.stop, part.step)))
        elif isinstance(part, Operand):
            part = plain(part) if xp is not np else one_call(np.asarray, plain(part))
        elif isinstance(part, list | tuple | range):
            part = np.array(part, None if len(part) else np.intp)
        elif is_array(part) and (xp is np or not is_integers(part)):
            part = one_call(xp.array if isinstance(x, Operand) else xp.asarray, part)
        parts.append(part)
    return tuple(parts) if xp is np or not any(map(is_array, parts)) else _checked(parts, x.shape, xp)


def _checked(parts: list[Any], shape: tuple[int, ...], xp: Any) -> Index:
    """Return an index with its arrays on the device `xp`, and its integers checked. CuPy would wrap them around."""
    counts = [_axes_taken(part) for part in parts]
    if (spare := len(shape) - sum(counts)) < 0 or sum(part is Ellipsis for part in parts) > 1:
        raise IndexError(f"too many indices for an array of shape {shape}")
    site, axis, index = Site(users_line(), from_end=True), 0, []
    for part, count in zip(parts, counts, strict=True):
        if type(part) is int and not -shape[axis] <= part < shape[axis]:
            raise site.error(part, shape[axis])
        if is_array(part):
            part = checked_indices(xp, part, shape[axis], site) if is_integers(part) else xp.asarray(part)
        index.append(part)
        axis += spare if part is Ellipsis else count
    return tuple(index)


def _axes_taken(part: Any) -> int:
    if is_array(part) and part.dtype == bool:
        return part.ndim
    return 0 if part is None or part is Ellipsis or type(part) is bool else 1


def _compute_getitem(x: Array, index: Index) -> Array:
    if (capture := CAPTURE.get()) is not None and not _is_basic(index):
        capture.check_index(index)
        return one_call(_compute_getitem, x, index)
    ids: Any = index[0] if len(index) == 1 else None
    takes_rows = x.__class__ is np.ndarray and ids.__class__ is np.ndarray and ids.dtype.kind == "i" and x.ndim > 1
    if takes_rows and ids.size and x.flags.c_contiguous and 0 <= ids.min() <= ids.max() < len(x):
        return np.take(x, ids, axis=0, out=empty((*ids.shape, *x.shape[1:]), x.dtype), mode="clip")
    return x[index]


def _compute_scatter(values: Array, index: Index, shape: tuple[int, ...]) -> Array:
    total = zeros(shape, values.dtype, namespace(values))
    Scattered(index, values).add_to(total)
    return total


def _getitem_rule(y: Array, x: Array, index: Index) -> Pull:
    return bound(Scattered, index)


_getitem = primitive(_compute_getitem, (_getitem_rule,))
scatter = primitive(_compute_scatter, (lambda y, values, index, shape: lambda dy: _getitem(dy, index=index),))
"""Returns zeros of a `shape`, to which the values are added at an `index`."""


_FIXED = frozenset((int, type(None), type(...)))


def _is_basic(index: Index) -> bool:
    """Return whether an index has only parts that nobody can change, and so no arrays."""
    for part in index:
        if type(part) is slice:
            if type(part.start) not in _FIXED or type(part.stop) not in _FIXED or type(part.step) not in _FIXED:
                return False
        elif type(part) not in _FIXED:
            return False
    return True


def getitem(x: Any, given: Any) -> Array:
    """Return `x[given]`."""
    index = given if type(given) is tuple else (given,)
    if type(x) is Traced and x.tape.recording and x.value.__class__ is np.ndarray and _is_basic(index):
        y = x.value[index]
        view = recorded(y, x.tape, (y.shape, y.dtype, x.place, bound(Scattered, index)))
        if not y.ndim:
            return view
        if index and index[0] != _WHOLE and x.value.ndim:
            report(RowOrders.taken, y, len(x.value), index[0])
    elif (distributed := first_distributed(x, *index)) is not None:
        return distributed.apply(getitem, x, given)
    else:
        index = _as_index(given, source := unmoved(x))
        view = _getitem(source, index=index)
        if index and x.ndim and not _is_whole(index[0]):
            report(RowOrders.taken, view, x.shape[0], index[0])
        if not isinstance(x, Operand) or not view.ndim or type(view) is not Traced:
            return view
        if any(map(is_array, index)):
            return view if (masks := MASKS.get()) is None else masks.indexed(x, index, view)
    view.origin = ref(x), given
    if (masks := MASKS.get()) is not None:
        masks.indexed(x, index, view)
        if x.ndim == 3 and index[:2] == (_WHOLE, -1) and is_array(masks.note_on(x).mask):  # the last state
            return Pooled(as_view(view, x))
    return as_view(view, x)


def _compute_replace(x: Array, values: Any, index: Index) -> Array:
    y = copied(x)
    y[index] = values
    return y


_replace: Function = primitive(
    _compute_replace,
    (
        lambda y, x, values, index: lambda dy: _replace(dy, 0, index=index),
        lambda y, x, values, index: lambda dy: _getitem(dy, index=index),
    ),
    keeps=False,
)


def allow_write_back(x: Traced, given: Any, values: Any) -> None:
    """Make `x` usable again if `values` is its changed view `x[given]`: the second half of `x[given] += ...`."""
    origin, tape = getattr(values, "origin", None), x.tape
    if type(tape) is Overwritten and tape.by is values and origin and origin[0]() is x and origin[1] is given:
        x.tape = tape.earlier


def setitem(x: Traced, given: Any, values: Any) -> None:
    """Do `x[given] = values`. Where integers repeat, the last value stays, and gets the gradient."""
    if (distributed := first_distributed(x, values)) is not None:
        distributed.apply(setitem, x, given, values)
        return
    allow_write_back(x, given, values)
    index = _as_index(given, x)
    if isinstance(values, list | tuple):
        values = FUNCTIONS[np.stack](values) if holds_operands(values) else np.array(values)
    if isinstance(values, Operand):
        if x.dtype.kind in "biu" and values.dtype.kind not in "biu":
            values._numbers(f"a write of x into an array of {x.dtype}")
        values = astype(values, x.dtype, copy=False)
    is_ambiguous = isinstance(values, Operand) or (namespace(plain(x)) is not np and np.ndim(values) > 0)
    if is_ambiguous and _may_repeat(index, x.shape):
        values = _last_values(x, index, values)
    if (masks := MASKS.get()) is not None:
        masks.written(x, index, values)
    overwrite(x, _replace(x, values, index=index))


def _last_values(x: Traced, index: Index, values: Array) -> Array:
    """Return the values of a write, with the last value for an element in the place of all earlier ones for it.

    So it does not matter which thread of a GPU writes last. Only that last value gets a gradient.
    """
    xp = namespace(plain(x))
    positions = _compute_getitem(xp.arange(x.size).reshape(x.shape), index)
    turns = xp.arange(positions.size)
    last = zeros((x.size,), turns.dtype, xp)
    if xp is np:  # which writes in order, and faster so
        last[positions.reshape(-1)] = turns
    else:
        xp.maximum.at(last, positions.reshape(-1), turns)
    values = values if isinstance(values, Operand) else constant(xp.asarray(values))
    lead = values.shape[: max(0, values.ndim - positions.ndim)]
    each = np.ravel(np.broadcast_to(values, (*lead, *positions.shape)))
    return _take_last(each, last=last[positions], turns=turns)


def _take_last_rule(y: Array, each: Array, last: Array, turns: Array) -> Pull:
    is_last = last.reshape(-1) == turns
    return lambda dy: where(is_last, np.ravel(dy), 0)


_take_last = primitive(lambda each, last, turns: each[last], (_take_last_rule,))


def namespace_for(x: Any) -> Any:
    """Return the module in which a rule makes positions and masks for `x`: a CUDA graph takes none from the host."""
    return namespace(plain(x)) if first_distributed(x) is None else np


@implements(np.take)
def take(a: Any, indices: Any, axis: int | None = None) -> Array:
    """Return the elements with these numbers along an axis."""
    a, axis = (np.ravel(a), 0) if axis is None else (a, normalize_axis_index(axis, a.ndim))
    indices = indices if is_array(indices) else np.asarray(indices, np.intp)
    indices = indices.astype(np.intp) if indices.dtype == bool else indices  # 0 and 1 here, not a mask
    return getitem(_beside(a, indices), along(axis, indices))


def _beside(a: Any, indices: Any) -> Any:
    """Return a plain array as a constant on the device of traced `indices`."""
    if isinstance(a, Operand) or not isinstance(indices, Operand):
        return a
    return constant(namespace(plain(local_part(indices))).array(a))


@implements(np.take_along_axis)
def take_along_axis(arr: Any, indices: Any, axis: int | None = -1) -> Array:
    """Return for each position of `indices` the element with that number along the axis."""
    arr, axis = (np.ravel(arr), 0) if axis is None else (arr, normalize_axis_index(axis, arr.ndim))
    if indices.ndim != arr.ndim or not is_integers(indices):
        found = f"{indices.dtype} of shape {indices.shape}"
        raise ValueError(f"np.take_along_axis: expected integers with {arr.ndim} axes as indices, found {found}")
    arr = _beside(arr, indices)
    xp = namespace(plain(arr))  # a CUDA graph takes no arrays from the host
    others = [xp.arange(side).reshape(side, *(1,) * (arr.ndim - 1 - at)) for at, side in enumerate(arr.shape)]
    return getitem(arr, (*others[:axis], indices, *others[axis + 1 :]))


@implements(np.delete)
def _delete(arr: Any, obj: Any, axis: int | None = None) -> Array:
    positions = np.arange(arr.size if axis is None else arr.shape[axis])
    kept = np.delete(positions, np.asarray(obj) if isinstance(obj, Operand) else obj)
    if (xp := namespace_for(arr)) is not np and isinstance(obj, int | np.integer | slice):
        keys = xp.arange(len(positions))
        keys[obj] = len(positions)
        kept = xp.sort(keys)[: len(kept)]
    return take(arr, kept, axis)


@implements(np.sort)
def _sort(a: Any, axis: int | None = -1, kind: Any = None, *, stable: Any = None) -> Array:
    a, axis = (np.ravel(a), 0) if axis is None else (a, axis)
    return take_along_axis(a, _argsort(a, axis), axis)


@implements(np.argsort)
def _argsort(a: Any, axis: int | None = -1, kind: Any = None, *, stable: Any = None) -> Array:
    """Return the order of a stable sort, which is the same on all devices. CuPy cannot sort bfloat16."""
    keys = widened(plain(a))
    return constant(namespace(keys).argsort(keys, axis, kind="stable"))


@implements(np.select)
def _select(condlist: Any, choicelist: Any, default: Any = 0) -> Array:
    for condition, choice in reversed(list(zip(condlist, choicelist, strict=True))):
        default = where(condition, choice, default)
    return default

"""Follows the padding mask through a module's code, so that a layer gets the mask of its own input.

Most operations leave the positions of a sequence where they are, and a note on each array would slow every rule. So an
array with the shape of the batch's mask has that mask, and only the few rules that move positions report here:

    x[:, ::-1], x[:, order]                  the same positions in another order: the result gets the mask so ordered
    x[:, 1:], np.roll, np.concatenate        the mask of the result is unknown

Such a result stands on a tape of its own, `Moved`. An index or a layer passes its `Note` on. Any other use loses it.
From then on, the mask of each array of that shape is unknown, unless the array has a note.
"""

from contextvars import ContextVar
from copy import copy
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.ops.tape.traced import Moved, Traced, alias, is_array, plain

UNKNOWN: Any = object()
"""Stands for a mask that cannot be known."""

WHOLE = slice(None)


class Note(NamedTuple):
    """What is known of the positions of an array.

    Attributes:
        mask: Its padding mask; None if it has no padding; or `UNKNOWN`.
        keeps_end: If the batch has its padding at the end, so has this array.
        direction: 1 for the module's input, -1 after `x[:, ::-1]`, and 0 after anything but that and built-in layers.
            By this, 0.7.0 has reversed the mask of recurrent layers, and so the models that it has stored do.
        padded: After `np.pad` before the positions: its mask if that has added as many to each sequence.
    """

    mask: Any
    keeps_end: bool = True
    direction: int = 0
    padded: np.ndarray | None = None


class Masks:
    """The masks of the arrays in one forward, which began with this `mask`. It `is_stated` if code gave it by mask=.

    Attributes:
        of_images: What images and volumes without a note have in the place of `mask`.
        lost: The shapes, (batch, length), of the moved arrays whose notes were lost.
        keeps_end: Whether all of those had `Note.keeps_end`.
        is_read: Whether the code has asked for the mask.
    """

    def __init__(self, mask: Array | None, is_stated: bool = False):
        self.mask, self.is_stated = mask, is_stated
        self.shape: tuple[int, ...] = () if mask is None else mask.shape[:2]
        self.of_images: Any = mask
        self.lost = frozenset[tuple[int, ...]]()
        self.keeps_end, self.is_read = True, False
        self._key = object()  # which its copies share: an array may outlive the forward

    def note_on(self, x: Any) -> Note:
        """Return what is known of the positions of any array."""
        if type(x) is Traced and (kept := getattr(x, "note", None)) is not None and kept[0] is self._key:
            return kept[1]
        shape = getattr(x, "shape", ())
        mask = self.of_images if len(shape) > 3 else self.mask
        is_known = mask is None or (shape[:2] == self.shape and self.shape not in self.lost)
        return Note(mask) if is_known else Note(UNKNOWN, self.keeps_end)

    def is_moved(self, note: Note) -> bool:
        """Return whether a note has another mask than the batch."""
        return note.mask is not self.mask and note.mask is not None

    def noted(self, y: Any, note: Note) -> Any:
        """Give a new array `y` its note, and return it. Anything but a traced array stays as it is."""
        if type(y) is not Traced:
            return y
        if is_array(note.mask) and note.mask is not self.mask and self.is_of_batch(note.mask):
            note = note._replace(mask=self.mask, keeps_end=True)
        y.note = self._key, note
        if self.is_moved(note) and type(y.tape) is not Moved:
            shape, keeps_end = y.shape[:2], note.keeps_end
            y.value, y.tape = alias(y), Moved(lambda: self.lose(shape, keeps_end))
        return y

    def lose(self, shape: tuple[int, ...], keeps_end: bool = False) -> None:
        """Take note that arrays of this shape, (batch, length), may have moved positions."""
        self.lost |= {shape}
        self.keeps_end &= keeps_end

    def branch(self) -> "Masks":
        """Return a copy that knows the same notes, and loses others by itself."""
        return copy(self)

    def is_of_batch(self, mask: Array) -> bool:
        """Return whether a mask marks the same positions as the batch's."""
        return self.mask is not None and np.array_equal(to_host(mask), to_host(self.mask))

    # What the rules report

    def indexed(self, x: Any, index: tuple[Any, ...], y: Any) -> Any:
        """Take note that `y` is `x[index]`, and return it."""
        note = self._note_of_index(x, index, y) if type(x) is Traced and x.ndim > 1 and x.dtype != bool else None
        return y if note is None else self.noted(y, note)

    def _note_of_index(self, x: Traced, index: tuple[Any, ...], y: Any) -> Note | None:
        note, parts = self.note_on(x), _parts_by_axis(index, x.ndim)
        if note.mask is UNKNOWN and x.shape[:2] != self.shape and type(x.tape) is not Moved:
            self.reordered(x, [axis for axis, part in enumerate(parts) if _reorders(part)])
            return None
        if (
            note.mask is None
            or y.ndim < 2
            or type(parts[1]) is int
            or (y.ndim == 2 < x.ndim and y.shape != x.shape[:2])
        ):
            return None
        has_same_rows = y.shape[:2] == x.shape[:2] and _is_whole(parts[0])
        if has_same_rows and _is_whole(parts[1]):
            return note if note.mask is not UNKNOWN or type(x.tape) is Moved else None
        if note.mask is UNKNOWN:
            return Note(UNKNOWN, note.keeps_end and not any(map(_reorders, parts[:2])))
        if has_same_rows and type(parts[1]) is slice:
            return Note(note.mask[:, ::-1], False, -note.direction) if _reorders(parts[1]) else note
        if _is_whole(parts[0]) and type(parts[1]) is slice and y.ndim == x.ndim:
            if y.shape[:2] == self.shape and self._trims_to_batch(note.mask, parts[1]):
                return Note(self.mask)
            return Note(UNKNOWN, note.keeps_end and not _reorders(parts[1]) and (parts[1].start or 0) >= 0)
        return _indexed_note(note, x.shape, index)

    def _trims_to_batch(self, mask: Array, part: slice) -> bool:
        """Return whether a slice such as `:-2` leaves the batch's positions, if it trims each sequence by itself."""
        first, last = part.start or 0, -(part.stop or 0)
        if first < 0 or last < 0 or part.step not in (None, 1):
            return False
        real = to_host(mask).reshape(mask.shape[:2]).astype(bool)
        ranks = real.cumsum(axis=1)
        return self.is_of_batch((real & (ranks > first) & (ranks <= ranks[:, -1:] - last))[:, part])

    def reordered(self, x: Any, axes: Any) -> None:
        """Take note that some `axes` of `x` get another order. After a transposition, any may have the positions."""
        for axis in axes if x.ndim > 2 or x.dtype.kind in "iu" else ():
            if axis < 2 and x.shape[:2] == self.shape:
                self.lose(self.shape)
            elif x.shape[:2] != self.shape and self.shape:
                has_positions = x.shape[axis] == self.shape[1] and self.shape[0] in x.shape
                self.lose(self.shape if has_positions else x.shape[:2], keeps_end=axis > 1 and not has_positions)

    def written(self, x: Traced, index: tuple[Any, ...], values: Any) -> None:
        """Take note that `values` are written into `x[index]`."""
        if np.ndim(values) >= x.ndim > 2 and not all(map(_is_whole, _parts_by_axis(index, x.ndim)[:2])):
            self.lose(x.shape[:2])


MASKS: ContextVar[Masks | None] = ContextVar("masks", default=None)
"""The masks of the padded forward whose code runs now. Each virtual rank has its own."""


def rebuilt(y: Any, keeps_end: bool) -> Any:
    """Report that `y` has been put together along axis 1, and return it. For `keeps_end`, see `Note`."""
    if (masks := MASKS.get()) is not None and (y.ndim > 2 or y.dtype.kind in "iu"):
        masks.noted(y, Note(UNKNOWN, keeps_end and masks.keeps_end))
    return y


def lengthened(x: Any, y: Any, before: int, after: int) -> Any:
    """Report that `y` is `x` with so many constant positions `before` and `after` its own, and return it."""
    if (masks := MASKS.get()) is not None and y.ndim > 2 and not after and is_array(mask := masks.note_on(x).mask):
        real = to_host(mask).reshape(mask.shape[:2]).astype(bool)
        if real[:, 0].all() and len(y) == len(real):
            padded = np.pad(real, ((0, 0), (before, 0)), constant_values=True)
            return masks.noted(y, Note(UNKNOWN, masks.keeps_end, padded=padded))
    return rebuilt(y, keeps_end=True)


def unmoved(x: Any) -> Any:
    """Return an array so that its use loses no note: whoever asks will pass that on."""
    return x.value if type(x) is Traced and type(x.tape) is Moved else x


def _parts_by_axis(index: tuple[Any, ...], ndim: int) -> list[Any]:
    """Return the part of an index for each axis of the array."""
    parts = []
    for part in index:
        if part is not None:
            parts += [part] * (part.ndim if is_array(part) and part.dtype == bool else 1)
    at = next((at for at, part in enumerate(parts) if part is ...), len(parts))
    before, after = parts[:at], parts[at + 1 :]
    return [*before, *[WHOLE] * (ndim - len(before) - len(after)), *after]


def _is_whole(part: Any) -> bool:
    return type(part) is slice and not part.start and part.stop is None and part.step in (None, 1)


def _reorders(part: Any) -> bool:
    return (part.step or 1) < 0 if type(part) is slice else np.ndim(part) > 0


def _indexed_note(note: Note, shape: tuple[int, ...], index: tuple[Any, ...]) -> Note | None:
    """Return the note of what an index takes from an array of this shape; None if that is no sequence."""
    real = to_host(note.mask).reshape(shape[:2])
    numbers = np.broadcast_to(np.arange(real.size).reshape(*real.shape, *(1,) * (len(shape) - 2)), shape)
    taken = numbers[tuple(to_host(plain(part)) if is_array(part) else part for part in index)]
    if not taken.size or (taken.ndim < len(shape) and (taken == taken[:, :1]).all()):
        return None
    first = taken.reshape(*taken.shape[:2], -1)[:, :, 0]
    mask = real.ravel()[first].astype(bool)
    is_same = (taken.reshape(*first.shape, -1) == first[:, :, np.newaxis]).all()
    keeps_end = bool(is_same and mask[:, 0].all() and (mask[:, 1:] <= mask[:, :-1]).all())
    return Note(mask if is_same and first.shape[1] == shape[1] else UNKNOWN, keeps_end)

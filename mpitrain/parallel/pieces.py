"""Who has what of each parameter: to save it, and to put it together again on any mesh.

A rank has some layers, of these some columns or heads, and of these perhaps only the part that it updates. What it has
of one parameter is a `Piece`. Weights are gathered parameter by parameter, so that no rank needs memory for all.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.engines.agreement import rows
from mpitrain.nn.layer import Cut
from mpitrain.nn.layout import Box, Layout, regions, sides
from mpitrain.world import World


class Shard(NamedTuple):
    """What of a flat vector is a rank's own: ascending, disjoint `pieces`. They lie back to back in its own vectors."""

    pieces: tuple[slice, ...]

    @property
    def size(self) -> int:
        return self.before(math.inf)

    def before(self, place: float) -> int:
        """How many own elements lie before this place of the whole vector."""
        return sum(int(min(piece.stop, place)) - piece.start for piece in self.pieces if piece.start < place)

    def of(self, span: slice) -> slice:
        """Where what is own of this span lies in the own vectors."""
        return slice(self.before(span.start), self.before(span.stop))

    def take(self, vector: Array, own: Array) -> None:
        """Its own elements of a whole vector."""
        for piece in self.pieces:
            own[self.of(piece)] = vector[piece]

    def put(self, own: Array, vector: Array) -> None:
        """The way back."""
        for piece in self.pieces:
            vector[piece] = own[self.of(piece)]


class Piece(NamedTuple):
    """Some numbers of a parameter of that `shape`, or that belong to it.

    A rank that has columns 10 to 19 of a weight (5, 40), and updates the second half of them, has
    `Piece(array, (5, 40), Cut(1, 10, 20), start=25)`, with an array of 25 numbers. Without `cut`: of the whole.
    """

    array: Array
    shape: tuple[int, ...]
    cut: Cut | None = None
    start: int = 0


def pieces(own: Array, layout: Layout, part: Shard | None) -> Iterator[tuple[str, Piece]]:
    """By parameter: views of a rank's own vector, which has that part of the layout's, by default all."""
    part = part or Shard((slice(0, layout.count),))
    for slot in layout.slots:
        place = part.of(slot.span)
        if place.start < place.stop:
            start = next(max(0, piece.start - slot.offset) for piece in part.pieces if piece.stop > slot.offset)
            yield slot.name, Piece(own[place], layout.parameters[slot.name].shape, slot.cut, start)


def joined(found: Iterable[Piece]) -> Array | None:
    """The whole parameter; None if something is missing."""
    whole, parts = None, dict[Cut | None, Array]()
    left = 0
    for piece in found:
        own = piece.shape if piece.cut is None else piece.cut.shape(piece.shape)
        if whole is None:
            whole, left = namespace(piece.array).empty(piece.shape, piece.array.dtype), prod(piece.shape)
        if piece.cut not in parts:
            parts[piece.cut] = whole if piece.cut is None else namespace(whole).empty(own, whole.dtype)
        parts[piece.cut].reshape(-1)[piece.start : piece.start + piece.array.size] = piece.array
        left -= piece.array.size
    for cut, part in parts.items():
        if cut is not None:
            cut.put(part, whole)
    return None if left else whole


class LazyArray:
    """An array of which a box is made when it is asked for: `array[box]`, with a plain slice for each axis."""

    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, box: Box) -> np.ndarray:
        """Return the numbers in a box whose slices have a start and a stop. They may be a read-only view."""
        raise NotImplementedError

    def __getitem__(self, box: Box) -> np.ndarray:
        ranges = [range(side)[part] for part, side in zip(box, self.shape, strict=True)]
        return self.read(tuple(slice(one.start, one.start + len(one)) for one in ranges))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.array(self[(slice(None),) * len(self.shape)], dtype, copy=copy or None)


class Joined(LazyArray):
    """A parameter that lies in some `Piece`s on the host, such as views of a checkpoint's mapped files."""

    def __init__(self, found: Sequence[Piece]):
        self.shape, self.dtype = found[0].shape, found[0].array.dtype
        self._regions = [
            region for one in found for region in regions(one.array, one.shape, one.cut, one.start, one.array.size)
        ]

    def read(self, box: Box) -> np.ndarray:
        block = np.empty(sides(box), self.dtype)
        for place, view in self._regions:
            common = tuple(slice(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(box, place, strict=True))
            if common == box:
                return view[(*_within(common, place), ...)]
            if min(sides(common)) > 0:
                block[_within(common, box)] = view[_within(common, place)]
        return block


def _within(box: Box, outer: Box) -> Box:
    """Return the place of a box, counted from the corner of an `outer` one."""
    return tuple(slice(a.start - b.start, a.stop - b.start) for a, b in zip(box, outer, strict=True))


def saved_parameter(key: str, states: Iterable[Mapping[str, Any]]) -> Joined | None:
    """Return the parameter that ranks have saved under `key`, without reading it. None if a part is missing."""
    parts = [state[key] for state in states if key in state]
    found = [part if isinstance(part, Piece) else Piece(part.ravel(), part.shape) for part in parts]
    return Joined(found) if found and sum(piece.array.size for piece in found) == prod(found[0].shape) else None


class Mean(LazyArray):
    """The mean of some `arrays`, in float32."""

    def __init__(self, arrays: Sequence[LazyArray]):
        self.shape, self.dtype, self._arrays = arrays[0].shape, np.dtype(np.float32), arrays

    def read(self, box: Box) -> np.ndarray:
        total = self._arrays[0].read(box).astype(np.float32)
        for array in self._arrays[1:]:
            total += array.read(box)
        total /= len(self._arrays)
        return total


NOT_HERE, UNCUT = (-2, 0, 0, 0), (-1, 0, 0, 0)
"""In the table of who has what, in the place of a `Cut`."""


class ParameterOwners:
    """`layout` is that of one rank's part of a network that `whole` describes, and `world` all ranks that have parts.
    Collective to make.

    `shares` says for each parameter of the layout how much of it counts here, so that all ranks together count it once,
    and `first` whether this rank is the first that has it.
    """

    def __init__(self, whole: Layout, layout: Layout, world: World):
        self.whole, self.world = whole, world
        own = {slot.name: UNCUT if slot.cut is None else slot.cut for slot in layout.slots}
        table = np.array([own.get(slot.name, NOT_HERE) for slot in whole.slots], np.int64)
        every = rows(world, table.ravel()).reshape(world.size, *table.shape).transpose(1, 0, 2).tolist()
        having = {
            slot.name: [tuple(row) for row in of_ranks] for slot, of_ranks in zip(whole.slots, every, strict=True)
        }
        self._holders = {
            name: {cut: cuts.index(cut) for cut in cuts if cut != NOT_HERE} for name, cuts in having.items()
        }
        self.shares = {name: 1 / having[name].count(tuple(cut)) for name, cut in own.items()}
        self.first = {name: self._holders[name][tuple(cut)] == world.rank for name, cut in own.items()}

    def parameter(self, name: str, own: Callable[[], Array], like: Array) -> Array:
        """A whole one; `own` gives what this rank has of it, flat, in the type of `like`. Collective."""
        shape, lengths, cuts = self.whole.parameters[name].shape, [0] * self.world.size, dict[int, Cut | None]()
        for row, rank in self._holders[name].items():
            cuts[rank] = cut = None if row == UNCUT else Cut(*row)
            lengths[rank] = prod(shape if cut is None else cut.shape(shape))
        every = namespace(like).empty(sum(lengths), like.dtype)
        starts = np.cumsum([0, *lengths]).tolist()
        if self.first.get(name):
            every[starts[self.world.rank] : starts[self.world.rank + 1]] = own()
        self.world.allgather(every, lengths)
        whole = joined(Piece(every[starts[rank] : starts[rank + 1]], shape, cut) for rank, cut in cuts.items())
        assert whole is not None
        return whole

"""Who has what of each parameter: to save it, and to put it together again on any mesh.

A rank has some layers, of these some columns or heads, and of these perhaps only the part that it updates. What it has
of one parameter is a `Piece`. Weights are gathered and read block by block, so that no rank needs memory for a whole
parameter.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cached_property
from math import prod
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.memory import give_back
from mpitrain.data import share
from mpitrain.engines.agreement import rows
from mpitrain.nn.boxes import Box, box_shape, regions
from mpitrain.nn.layer import Cut
from mpitrain.nn.layout import Layout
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

    def portion(self, own: slice) -> "Shard":
        """Return the smaller shard that lies in this range of the shard's vectors."""
        found, before = [], 0
        for piece in self.pieces:
            start, stop = (min(piece.start + max(0, at - before), piece.stop) for at in (own.start, own.stop))
            found += [slice(start, stop)] * (start < stop)
            before += piece.stop - piece.start
        return Shard(tuple(found))

    def take(self, vector: Array, own: Array) -> None:
        """Its own elements of a whole vector."""
        for piece in self.pieces:
            own[self.of(piece)] = vector[piece]

    def put(self, own: Array, vector: Array) -> None:
        """The way back."""
        for piece in self.pieces:
            vector[piece] = own[self.of(piece)]


class EvenShare(NamedTuple):
    """One of so many even `shares` of the range `start:stop`, such as a bucket, counted from a parameter's start."""

    start: int
    stop: int
    number: int
    shares: int

    def within(self, size: int) -> range:
        """Return the elements of this share that belong to the parameter, which has `size` elements."""
        own = share(self.stop - self.start, self.number, self.shares)
        return range(*(min(max(0, self.start + at), size) for at in (own.start, own.stop)))


class Piece(NamedTuple):
    """Some numbers of a parameter of that `shape`, or that belong to it.

    A rank that has columns 10 to 19 of a weight (5, 40), and updates the second half of them, has
    `Piece(array, (5, 40), Cut(1, 10, 20), start=25)`, with an array of 25 numbers. Without `cut`: of the whole.
    `even` is the rule by which replicas divide them, if there is one: a checkpoint then need not list each range.
    """

    array: Array
    shape: tuple[int, ...]
    cut: Cut | None = None
    start: int = 0
    even: EvenShare | None = None

    def shared(self, even: EvenShare) -> "Piece":
        """Return one share of a piece that has all of its cut."""
        own = even.within(self.array.size)
        return self._replace(array=self.array[own.start : own.stop], start=own.start, even=even)


LEAST_PORTION = 64 << 20
"""The fewest bytes of a state that are worth a file, and a node to write or read it."""


def portion_of(replicas: World, nbytes: int) -> tuple[int | None, int]:
    """Divide the work on `nbytes` that all `replicas` have between the first ranks of their nodes. Collective.

    Return the number of this rank's portion, or None if it has none, and how many portions there are.
    """
    count = max(1, nbytes // LEAST_PORTION)
    if count > 1:
        count = min(count, 1 + int(replicas.allreduce(np.array([replicas.node]), "max")[0]))
    return replicas.node if replicas.node_rank == 0 and replicas.node < count else None, count


def pieces(own: Array, layout: Layout, part: Shard | None) -> Iterator[tuple[str, Piece]]:
    """By parameter: views of a rank's own vector, which has that part of the layout's, by default all."""
    part = part or Shard((slice(0, layout.count),))
    for slot in layout.slots:
        place = part.of(slot.span)
        if place.start < place.stop:
            start = next(max(0, piece.start - slot.offset) for piece in part.pieces if piece.stop > slot.offset)
            yield slot.name, Piece(own[place], layout.parameters[slot.name].shape, slot.cut, start)


LARGE = 1 << 24
"""Bytes; to look for memory that can be given back takes a while, for each virtual rank."""


def drawn(layout: Layout, part: Shard, seed: int, own: Array) -> None:
    """Fill `own` with the initial values of that part."""
    if layout.padding:
        own[...] = 0
    for name, piece in pieces(own, layout, part):
        layout.initialise_part(name, piece.array, seed, piece.start)
    if own.nbytes > LARGE:
        give_back()  # what the draws took


class ShardLayout(Layout):
    """The layout of a rank's `part` of the vectors of a `source` layout: a flat slot for each piece of a parameter."""

    source: Layout
    part: Shard

    @classmethod
    def of_part(cls, source: Layout, part: Shard) -> "ShardLayout":
        """Make the layout of a part. Parameters of which it has nothing get no slot."""
        spans = ((slot, part.of(slot.span)) for slot in source.slots)
        slots = (slot._replace(offset=span.start, shape=(span.stop - span.start,)) for slot, span in spans)
        layout = cls(tuple(slot for slot in slots if slot.shape[0]), source.parameters)
        vars(layout).update(source=source, part=part, _later_copies=source._later_copies)
        return layout

    @cached_property
    def count(self) -> int:
        return self.part.size

    def initialise(self, values: Array, seed: int, start: int = 0) -> None:
        drawn(self.source, self.part, seed, values)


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
    """A parameter that lies in some `Piece`s on the host."""

    def __init__(self, found: Sequence[Piece]):
        self.shape, self.dtype = found[0].shape, found[0].array.dtype
        self._regions = [
            region for one in found for region in regions(one.array, one.shape, one.cut, one.start, one.array.size)
        ]

    def read(self, box: Box) -> np.ndarray:
        for place, view in self._regions:
            if overlap(box, place) == box:
                return view[(*_within(box, place), ...)]
        return self.copy(box, np.empty(box_shape(box), self.dtype))

    def copy(self, box: Box, block: np.ndarray) -> np.ndarray:
        """Write what the pieces have of a box into `block`, which has its shape, and return that."""
        for place, view in self._regions:
            if min(box_shape(common := overlap(box, place))) > 0:
                block[_within(common, box)] = view[_within(common, place)]
        return block


def overlap(box: Box, other: Box) -> Box:
    """Return what two boxes have in common. If that is nothing, a side has a length of 0 or less."""
    return tuple(slice(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(box, other, strict=True))


def _within(box: Box, outer: Box) -> Box:
    """Return the place of a box, counted from the corner of an `outer` one."""
    return tuple(slice(a.start - b.start, a.stop - b.start) for a, b in zip(box, outer, strict=True))


class Mean(LazyArray):
    """The mean of some `arrays` of one shape. Their `weights`, if given, have a mean of 1."""

    def __init__(self, arrays: Sequence[LazyArray], weights: np.ndarray | None = None):
        self._weights: list[float] = [1] * len(arrays) if weights is None else weights.tolist()
        self.shape, self.dtype, self._arrays = arrays[0].shape, np.result_type(arrays[0].dtype, np.float32), arrays

    def read(self, box: Box) -> np.ndarray:
        total = self._arrays[0].read(box).astype(self.dtype)
        total *= self._weights[0]
        for array, weight in zip(self._arrays[1:], self._weights[1:], strict=True):
            total += array.read(box) if weight == 1 else weight * array.read(box)
        total /= len(self._arrays)
        return total


class Widened(LazyArray):
    """An array of a half type, read as float32."""

    def __init__(self, half: LazyArray):
        self.shape, self.dtype, self.half = half.shape, np.dtype(np.float32), half

    def read(self, box: Box) -> np.ndarray:
        return self.half.read(box).astype(np.float32)


class Rounded(LazyArray):
    """An array that is read in a half type."""

    def __init__(self, wide: Any, dtype: np.dtype):
        self.shape = wide.shape
        self.dtype = dtype
        self._wide = wide

    def read(self, box: Box) -> np.ndarray:
        return self._wide[box].astype(self.dtype)


def unconverted(array: Any) -> Any:
    """Return the array of a half type that is behind a `Widened` one; others as they are."""
    return array.half if isinstance(array, Widened) else array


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
            name: {cut: rank for rank, cut in reversed([*enumerate(cuts)]) if cut != NOT_HERE}
            for name, cuts in having.items()
        }
        self.shares = {name: 1 / having[name].count(tuple(cut)) for name, cut in own.items()}
        self.first = {name: self._holders[name][tuple(cut)] == world.rank for name, cut in own.items()}

    def block(self, name: str, box: Box, span: slice, own: Array, to_all: bool) -> np.ndarray | None:
        """Return a box of a whole parameter on the host; it is the range `span` of the flattened one. Collective.

        `own` has this rank's `ranges` of it. Unless it goes `to_all`, only rank 0 gets it, and the others None.
        """
        held, shape = self.ranges(name, span), self.whole.parameters[name].shape
        lengths = [len(held[rank][1]) if rank in held else 0 for rank in range(self.world.size)]
        starts = np.cumsum([0, *lengths]).tolist()
        if to_all:
            every = namespace(own).empty(starts[-1], own.dtype)
            every[starts[self.world.rank] :][: len(own)] = own
            self.world.allgather(every, lengths)
        elif (every := self.world.gather(own, counts=lengths)) is None:
            return None
        every = to_host(every)
        found = [
            Piece(every[starts[rank] :][: len(part)], shape, cut, part.start) for rank, (cut, part) in held.items()
        ]
        return Joined(found).read(box)

    def ranges(self, name: str, span: slice) -> dict[int, tuple[Cut | None, range]]:
        """Return by its first holder each cut of a parameter, and its range within a `span` of the whole."""
        shape = self.whole.parameters[name].shape
        cuts = {rank: None if row == UNCUT else Cut(*row) for row, rank in self._holders[name].items()}
        return {
            rank: (cut, range(held_before(cut, shape, span.start), held_before(cut, shape, span.stop)))
            for rank, cut in cuts.items()
        }


def held_before(cut: Cut | None, shape: tuple[int, ...], index: int) -> int:
    """Return how many of the first `index` elements of a flattened parameter belong to a cut."""
    if cut is None:
        return index
    row = prod(shape[cut.axis + 1 :])
    groups, rest = divmod(index, shape[cut.axis] // cut.groups * row)
    width = (cut.stop - cut.start) * row
    return groups * width + min(max(rest - cut.start * row, 0), width)


def fragments_of(layout: Layout, count: int) -> list[list[slice]]:
    """Cut the whole model into `count` even fragments. Return the ranges that each has in a rank's vectors."""
    whole = whole_of(layout)
    return [_held_of(share(whole.size, number, count), whole, layout) for number in range(count)]


def whole_of(layout: Layout) -> Layout:
    """Return the layout of the whole model, of which a rank's `layout` may be a part."""
    held = layout.source if isinstance(layout, ShardLayout) else layout
    return held._whole or held


def _held_of(fragment: range, whole: Layout, layout: Layout) -> list[slice]:
    """Return the ranges of a rank's vector that belong to a `fragment` of the `whole` model's elements."""
    if isinstance(layout, ShardLayout):
        return [
            span for span in map(layout.part.of, _held_of(fragment, whole, layout.source)) if span.start < span.stop
        ]
    offsets = {slot.name: slot.offset for slot in whole.aligned(1).slots}
    spans: list[slice] = []
    for slot in layout.slots:
        shape = whole.parameters[slot.name].shape
        if not (size := math.prod(slot.shape)):
            continue
        within = (min(max(0, at - offsets[slot.name]), math.prod(shape)) for at in (fragment.start, fragment.stop))
        start, stop = (held_before(slot.cut, shape, at) for at in within)
        if start < stop:
            span = slice(slot.offset + start, slot.offset + stop if stop < size else layout._end(slot))
            spans.append(slice(spans.pop().start, span.stop) if spans and spans[-1].stop == span.start else span)
    return spans

"""The state that all ranks have saved, as whole arrays by name; and the index that says which file has which range.

The index does not grow with the replicas, since their files are of one *kind*, and differ only in a *number*:

    in the file of replica 3 of 8                         in its kind
    values/fc1.weight, share 3 of the bucket -10:990      "values/fc1.weight": float32, (20, 30), no cut, -10, 990, 8
    3:values/fc1.weight, its own model                    "*:values/fc1.weight": float32, (20, 30), no cut, 0, 600, 1

A reader calculates the numbers of the files that have a range, and opens only these.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from math import prod
from typing import Any, NamedTuple, Self

import numpy as np

from mpitrain.base.files.tensor_files import dtype_named
from mpitrain.engines.agreement import TREE, agreed
from mpitrain.errors import UsageError
from mpitrain.nn.boxes import Box, box_shape, regions
from mpitrain.nn.layer import Cut
from mpitrain.parallel.pieces import EvenShare, Joined, LazyArray, Piece, held_before, overlap
from mpitrain.training.store.rank_files import RankFile
from mpitrain.world import World

EACH = "*:"
"""Begins the key of an array of which each replica has its own."""


class Extent(NamedTuple):
    """What the files of a kind have of an array of this type and shape: the range `start:stop` of its flattened `cut`,
    in so many even `shares`. The range may reach beyond the array on both sides."""

    dtype: str
    shape: tuple[int, ...]
    cut: Cut | None
    start: int
    stop: int
    shares: int

    @property
    def size(self) -> int:
        """The number of elements in the cut."""
        return held_before(self.cut, self.shape, prod(self.shape))

    def held(self, share: int) -> range:
        """Return the elements of the cut that belong to one `share`."""
        return EvenShare(self.start, self.stop, share, self.shares).within(self.size)

    def share_with(self, element: int) -> int:
        """Return the share that has an `element` of the range."""
        return ((element - self.start + 1) * self.shares - 1) // (self.stop - self.start)


def kind_of(state: Mapping[str, Any]) -> tuple[str, int]:
    """Return the kind of a rank's state, as JSON, and its number."""
    state = state.outline() if isinstance(state, RankFile) else state
    numbers = [int(key.partition(":")[0]) for key in state if key.partition(":")[0].isdecimal()]
    numbers += [one.even.number for one in state.values() if isinstance(one, Piece) and one.even]
    number, kind = numbers[0] if numbers else 0, {}
    for key, value in state.items():
        piece = value if isinstance(value, Piece) else Piece(np.asarray(value), np.shape(value))
        held = range(piece.start, piece.start + piece.array.size)
        extent = Extent(piece.array.dtype.name, piece.shape, piece.cut, held.start, held.stop, 1)
        if (even := piece.even) and even.number == number and even.within(extent.size) == held:
            extent = extent._replace(start=even.start, stop=even.stop, shares=even.shares)
        kind[EACH + key.partition(":")[2] if key.startswith(f"{number}:") else key] = extent
    return json.dumps(kind), number


class Index(NamedTuple):
    """The `kinds` of a checkpoint's files, and a row of `holders` for each file: its kind and its number."""

    kinds: list[dict[str, Any]]
    holders: np.ndarray

    @classmethod
    def of(cls, files: Iterable[tuple[str, int]]) -> Self:
        """Make the index of files, given `kind_of` each."""
        kinds: dict[str, int] = {}
        holders = [(kinds.setdefault(kind, len(kinds)), number) for kind, number in files]
        return cls([*map(json.loads, kinds)], np.array(holders, np.int64).reshape(-1, 2))


class SavedState:
    """The arrays in the `states` of all ranks, in files or in memory. Without an `index`, it looks into each."""

    def __init__(self, states: Sequence[Mapping[str, Any]], index: Index | None = None):
        self._states, index = states, index or Index.of(map(kind_of, states))
        kinds, self._numbers = index.holders.reshape(-1, 2).T
        self._members = np.split(np.argsort(kinds, kind="stable"), np.cumsum(np.bincount(kinds))[:-1])
        self._holders: dict[tuple[int, ...], tuple[np.ndarray, np.ndarray]] = {}
        self._extents: dict[str, dict[Extent, list[int]]] = {}
        for number, kind in enumerate(index.kinds):
            for key, (dtype, shape, cut, *shares) in kind.items():
                extent = Extent(dtype, tuple(shape), cut and Cut(*cut), *shares)
                self._extents.setdefault(key, {}).setdefault(extent, []).append(number)
        self.keys = {key: key for key in self._extents}  # the key in the files, for each that readers use

    def renamed(self, keys: Mapping[str, str]) -> Self:
        """Return a part of this state: for each of its `keys`, the array that has the given key here."""
        part = copy(self)
        part.keys = {new: self.keys[old] for new, old in keys.items()}
        return part

    def _holders_of(self, kinds: Iterable[int]) -> tuple[np.ndarray, np.ndarray]:
        """Return the numbers of the files of some `kinds`, in ascending order, and the file that has each."""
        if (key := tuple(kinds)) not in self._holders:
            files = np.concatenate([self._members[kind] for kind in key])
            numbers, first = np.unique(self._numbers[files], return_index=True)
            self._holders[key] = numbers, files[first]
        return self._holders[key]

    def replicas(self, keys: Iterable[str]) -> np.ndarray:
        """Return the replicas that have saved any of these `keys`, which begin with `EACH`."""
        kinds = {kind for key in keys for kinds in self._extents[self.keys[key]].values() for kind in kinds}
        return self._holders_of(sorted(kinds))[0] if kinds else np.empty(0, np.int64)

    def find(self, key: str, replica: int = 0) -> "SavedArray | None":
        """Return an array without reading it; that of a `replica`, if each has one. None if any of it is missing."""
        key, found = self.keys.get(key, ""), []
        for extent, kinds in self._extents.get(key, {}).items():
            numbers, files = self._holders_of(kinds)
            if key.startswith(EACH):
                own = slice(*np.searchsorted(numbers, [replica, replica + 1]))
                numbers, files = numbers[own], files[own]
            if len(files):
                found.append(Holding(extent, numbers if extent.shares > 1 else np.zeros(1, np.int64), files))
        if not found or sum(one.size for one in found) != prod(found[0].extent.shape):
            return None
        return SavedArray(self._states, f"{replica}:{key[len(EACH) :]}" if key.startswith(EACH) else key, found)

    def broadcast(self, world: World, keys: Iterable[str]) -> dict[str, np.ndarray]:
        """Return those of the arrays that are there. Only rank 0 reads them. Collective."""
        found = {key: array for key in keys if (array := self.find(key)) is not None}

        def read() -> dict[str, np.ndarray]:
            return {key: np.empty(one.shape, one.dtype) if world.rank else np.array(one) for key, one in found.items()}

        arrays = agreed(world, read)
        for buffer in arrays.values():
            world.bcast(buffer.reshape(-1).view(np.uint8), algorithm=TREE)
        return arrays


class Holding(NamedTuple):
    """The `shares` of an `extent` that are there, in ascending order, and the `files` that have them."""

    extent: Extent
    shares: np.ndarray
    files: np.ndarray

    @property
    def size(self) -> int:
        """The number of their elements."""
        if len(self.shares) == self.extent.shares:
            return len(self.extent._replace(shares=1).held(0))
        return sum(len(self.extent.held(share)) for share in self.shares.tolist())

    def within(self, start: int, stop: int) -> Iterator[tuple[int, range]]:
        """Yield the files that have some of the cut's elements `start:stop`, each with all elements that it has."""
        start, stop = max(start, self.extent.start), min(stop, self.extent.stop)
        if start < stop:
            wanted = self.extent.share_with(start), self.extent.share_with(stop - 1) + 1
            for at in range(*np.searchsorted(self.shares, wanted)):
                if held := self.extent.held(int(self.shares[at])):
                    yield int(self.files[at]), held


class SavedArray(LazyArray):
    """An array that lies under a `key` in some of the `states`. A read looks only into those that have a part of it."""

    def __init__(self, states: Sequence[Mapping[str, Any]], key: str, holdings: Sequence[Holding]):
        self.shape, self.dtype = holdings[0].extent.shape, dtype_named(holdings[0].extent.dtype)
        self._states, self._key, self._holdings = states, key, holdings

    def read(self, box: Box) -> np.ndarray:
        block = np.empty(box_shape(box), self.dtype)
        if not block.size:
            return block
        first, last = (int(np.ravel_multi_index(at, self.shape)) if box else 0 for at in _corners(box))
        for holding in self._holdings:
            cut = holding.extent.cut
            start, stop = (held_before(cut, self.shape, at) for at in (first, last + 1))
            for file, held in holding.within(start, stop):
                span = range(max(start, held.start), min(stop, held.stop))
                if cut is None and stop - start == block.size:
                    block.reshape(-1)[span.start - start : span.stop - start] = self._numbers(file, held, span)
                elif self._reaches(box, cut, span):
                    Joined([Piece(self._numbers(file, held, span), self.shape, cut, span.start)]).copy(box, block)
        return block

    def _reaches(self, box: Box, cut: Cut | None, span: range) -> bool:
        """Return whether any of the elements `span` of a cut lies in a box."""
        places = regions(np.broadcast_to(False, len(span)), self.shape, cut, span.start, len(span))
        return any(min(box_shape(overlap(box, place))) > 0 for place, _ in places)

    def _numbers(self, file: int, held: range, span: range) -> np.ndarray:
        state, span = self._states[file], range(span.start - held.start, span.stop - held.start)
        if isinstance(state, RankFile):
            return state.numbers(self._key, self.dtype, span)
        value = state[self._key]
        return np.ravel(value.array if isinstance(value, Piece) else value)[span.start : span.stop]


def _corners(box: Box) -> tuple[list[int], list[int]]:
    """Return the indices of the first and of the last element of a box."""
    return [side.start for side in box], [side.stop - 1 for side in box]


def required(saved: SavedState, key: str, replica: int = 0) -> SavedArray:
    """Return what `find` does. Raise `UsageError` if a part is missing."""
    if (found := saved.find(key, replica)) is None:
        raise UsageError(f"a part of {key.partition('/')[2]} is not in the checkpoint")
    return found

"""Parameters that several ranks of one replica hold: tied ones on two stages, and what tensor or expert ranks repeat.

The copies get the same gradient within the replica. But each then lies in another flat vector, and a strategy may treat
those differently: a compressor keeps other numbers, and a ring adds them in another order. So the first copy is the
parameter. It is the one that is stored, and wherever the others could leave it, they take its numbers in each step.
"""

import zlib
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.engines.agreement import differs
from mpitrain.nn.boxes import BLOCK
from mpitrain.nn.layout import Layout
from mpitrain.parallel.pieces import Shard
from mpitrain.world import World

IN_ONE_ORDER = ("binomial_tree", "direct", "recursive_doubling")
"""Algorithms that add the ranks in the same order for all elements."""

Sharing = tuple[World, Collection[str]]
"""Some ranks, and the parameters of which each of them has a copy."""


class _Stretch(NamedTuple):
    """A part of the parameter of this `name`: its range of this rank's vector, and of a message."""

    name: str
    own: slice
    sent: slice


class Copies:
    """The copies in vectors of a `layout`, or in this rank's `part` of those if the `replicas` shard them."""

    def __init__(self, sharings: Sequence[Sharing], layout: Layout, replicas: World, part: Shard | None):
        self._sharded = None if part is None else replicas
        part = part or Shard((slice(0, layout.count),))
        self._messages = [(world, *one) for world, names in sharings for one in _messages(layout, names, part)]

    def unify(self, vector: Array) -> None:
        """Give all copies in a `vector` the numbers of the first. Collective."""
        for _, own, first in self._beside_first(vector):
            own[...] = first

    def farthest(self, vector: Array) -> tuple[float, str]:
        """Return the largest distance of a copy from the first, as a share of their size, and its name. Collective."""
        found = [(0.0, "")]
        for name, *pair in self._beside_first(vector):
            own, first = map(to_host, pair)
            if not np.array_equal(own, first, equal_nan=True):
                distance = np.abs(own - first).max() / np.abs([own, first]).max()
                found.append((float(np.nan_to_num(distance, nan=1.0)), name))
        return max(found)

    def _beside_first(self, vector: Array) -> Iterator[tuple[str, Array, Array]]:
        """Yield the name and a view of each part of a later copy, with the first copy's numbers. Collective."""
        for world, length, stretches in self._messages:
            message = namespace(vector).zeros(length, vector.dtype)
            if world.rank == 0:
                for _, own, sent in stretches:
                    message[sent] = vector[own]
                if self._sharded is not None:
                    self._sharded.allreduce(message)  # the shards of the other copies have other borders
            world.bcast(message, root=0)
            if world.rank > 0:
                yield from ((name, vector[own], message[sent]) for name, own, sent in stretches)


def _messages(layout: Layout, names: Collection[str], part: Shard) -> Iterator[tuple[int, list[_Stretch]]]:
    """Pack some parameters into messages of about a block. Yield the length of each, and what this `part` has of it."""
    length, stretches = 0, []
    for slot in (slot for slot in layout.slots if slot.name in names):
        for start in range(slot.offset, slot.span.stop, BLOCK):
            stop = min(start + BLOCK, slot.span.stop)
            for piece in part.pieces:
                low, high = max(start, piece.start), min(stop, piece.stop)
                if low < high:
                    sent = slice(length + low - start, length + high - start)
                    stretches.append(_Stretch(slot.name, part.of(slice(low, high)), sent))
            length += stop - start
            if length >= BLOCK:
                yield length, stretches
                length, stretches = 0, []
    if length:
        yield length, stretches


def misaligned(sharings: Sequence[Sharing], layout: Layout, algorithm: str) -> list[Sharing]:
    """Return those whose ranks have other layouts, so that an `algorithm` may sum in other orders. Collective."""

    def checksum(names: Collection[str]) -> int:
        places = [] if algorithm in IN_ONE_ORDER else [(slot.span, slot.name in names) for slot in layout.slots]
        return zlib.crc32(repr((algorithm, places)).encode())

    return [(world, names) for world, names in sharings if differs(world, checksum(names))]

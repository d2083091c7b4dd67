"""The part of each sequence that a forward gets, when others compute the rest (parallel/sequence.py), or when the
rest is padding (packing.py)."""

from collections.abc import Iterator, Sequence
from typing import Any

from mpitrain.base.array import Array, namespace
from mpitrain.ops.attention import Variant
from mpitrain.ops.gather import Origins

Heads = tuple[Array, Array, Array]
"""Queries, keys and values, or their gradients: each (batch, positions, heads, width of a head)."""

DEVICE_PADDINGS: dict[int, Any] = {}
"""What the host knows of each mask on a device, by its id, as long as it exists. `announce_mask` fills it."""


def spans(pieces: Sequence[range]) -> Iterator[tuple[range, slice]]:
    """Yield each piece that is not empty, with its place in an array that has the pieces back to back."""
    start = 0
    for piece in filter(None, pieces):
        yield piece, slice(start, start + len(piece))
        start += len(piece)


class Positions:
    """Some `pieces` of sequences of this `length`. They lie back to back on axis 1 of what the layers get.

    A subclass reaches the other pieces.
    """

    origins: Origins | None = None  # of packed samples on a device, whose kernels take all pieces in one launch

    def __init__(self, length: int, pieces: Sequence[range]):
        self.length, self.pieces = length, pieces

    def take(self, whole: Any) -> Any:
        """Return the pieces of an array (batch, length, ...), or of each in a tuple. None stays None."""
        if whole is None or isinstance(whole, tuple):
            return whole and tuple(map(self.take, whole))
        return namespace(whole).concatenate([whole[:, piece.start : piece.stop] for piece in self.pieces], axis=1)

    def samples_of(self, number: int) -> slice:
        """Return which samples of the batch have one of the `spans`: by default all."""
        return slice(None)

    def sum(self, own: Array) -> Array:
        """Sum a small array over all parts of the sequences, in place."""
        raise NotImplementedError

    def attend(self, layer: Any, heads: Heads, mask: Array | None, variant: Variant) -> tuple[Array, Array]:
        """Do what `layer.attend` does, for these queries and the keys of all parts. `mask` has the whole length."""
        raise NotImplementedError

    def attend_backward(
        self, layer: Any, heads: Heads, mask: Array | None, variant: Variant, result: Heads, gradients: Heads
    ) -> None:
        """Do what `layer.attend_backward` does. The gradients of keys and values come from the queries of all parts."""
        raise NotImplementedError

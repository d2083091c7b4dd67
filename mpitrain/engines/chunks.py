"""How data are cut into chunks: how long those of one call are, on every rank."""

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, cycle, islice, repeat
from operator import floordiv, sub
from typing import NamedTuple

from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Space


class ChunkLengths(NamedTuple):
    """`lengths` are those of the chunks of the whole; scratch is measured by them, and most collectives know no others.

    Of a gather only the root has an output as a whole, and the others give one chunk each; of a scatter the same holds
    the other way round. `exchanged`, for an alltoall of unequal blocks, are every rank's (given, wanted) lengths
    of blocks. Each block is cut into `block_chunks` chunks.
    """

    collective: str
    root: int
    lengths: Sequence[int]
    exchanged: Sequence[tuple[Sequence[int], Sequence[int]]] | None = None
    block_chunks: int = 1

    def of(self, rank: int, space: Space) -> Sequence[int]:
        """The lengths of this rank's chunks in one space; 0 for those it has no memory for."""
        if space is not SCRATCH and self.exchanged is not None:
            return cut_blocks(self.exchanged[rank][space is OUTPUT], self.block_chunks)
        if self.collective not in ("gather", "scatter") or space is SCRATCH:
            return self.lengths
        if space is (OUTPUT if self.collective == "gather" else INPUT):
            return self.lengths if rank == self.root else [0] * len(self.lengths)
        lengths, own = [0] * len(self.lengths), slice(rank * self.block_chunks, (rank + 1) * self.block_chunks)
        lengths[own] = self.lengths[own]
        return lengths

    def cuts(self, rank: int, space: Space) -> Sequence[int]:
        """Where this rank's chunks begin and end in that space."""
        return cuts_of(self.of(rank, space))


@lru_cache(maxsize=64)
def even_cuts(count: int, chunks: int) -> tuple[int, ...]:
    """Boundaries of `chunks` ranges of `count` elements, as even as can be. Kept: many ranks may share them."""
    return tuple(map(floordiv, accumulate(repeat(count, chunks), initial=0), repeat(chunks)))


@lru_cache(maxsize=64)
def even_lengths(count: int, chunks: int) -> tuple[int, ...]:
    """How long those ranges are."""
    cuts = even_cuts(count, chunks)
    return tuple(map(sub, cuts[1:], cuts))


def cut_blocks(blocks: Sequence[int], chunks: int) -> tuple[int, ...]:
    """Return the lengths of all chunks, if each of these blocks is cut evenly into so many."""
    if chunks == 1:
        return tuple(blocks)
    return tuple(length for block in blocks for length in even_lengths(block, chunks))


def cuts_of(lengths: Sequence[int]) -> tuple[int, ...]:
    return _cuts_of(tuple(lengths))


@lru_cache(maxsize=64)
def _cuts_of(lengths: tuple[int, ...]) -> tuple[int, ...]:
    return (0, *accumulate(lengths))


def scratch_cuts(lengths: Sequence[int], used: int) -> tuple[int, ...]:
    """Where `used` chunks of scratch begin: each is as long as the chunk of its number, modulo their number."""
    return cuts_of([*islice(cycle(lengths), used)])

"""One collective call: its arguments, checked and turned into arrays."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from mpitrain.collectives.algorithm import KINDS
from mpitrain.engines.buffers import buffers_of
from mpitrain.engines.chunks import ChunkLengths, cut_blocks, cuts_of, even_lengths
from mpitrain.engines.formulas import index
from mpitrain.engines.reductions import HOST, OPS, Action, Arithmetic, Op, as_op, check_dtype, divide
from mpitrain.engines.watch.signature import Signature
from mpitrain.errors import ScheduleError
from mpitrain.world import Array, Counts


class Call:
    """What one rank passes to a collective.

    `array` is its buffer, flat, and `received` where its result arrives: the buffer itself for collectives in place.
    `counts` are the ranks' blocks, empty where there are none. `count` and `nbytes`, the size of the whole, are alike
    on all ranks: 0 for an alltoall to which counts were given, of which no rank knows the whole.
    """

    def __init__(
        self,
        collective: str,
        rank: int,
        size: int,
        buffer: Array | None,
        op: str | Op | Callable[[Any, Any], Any] = "sum",
        root: int = 0,
        counts: Counts = None,
        received: Array | None = None,
        received_counts: Counts = None,
    ):
        counts, received_counts = (None if one is None else [*map(index, one)] for one in (counts, received_counts))
        self.collective, self.rank, self.size, self.given_counts = collective, rank, size, counts
        self.root = root = index(root)
        if collective not in KINDS:
            raise ScheduleError(f"no collective {collective!r}: expected one of {', '.join(KINDS)}")
        self.kind = KINDS[collective]
        self.reduces = self.kind.reduces
        if self.kind.rooted and not 0 <= root < size:
            raise ValueError(f"{collective}: root {root}: expected a rank below {size}")
        found = buffers_of(collective, rank, size, root, buffer, counts, received, received_counts)
        self.array, self.received, self.returned, self.counts, self.exchanged = found
        self.op = as_op("max" if collective == "barrier" else op)
        if self.reduces:
            check_dtype(self.op, self.array.dtype)
        self.dtype = self.array.dtype
        self.count = 0 if self.exchanged else sum(self.counts) if self.counts else self.array.size
        self.nbytes = self.count * self.dtype.itemsize
        self.called: Signature | None = None  # what the ranks compare
        self.own_counts = False  # whether this rank knows no counts but its own
        self.known: Sequence[tuple[Sequence[int], Sequence[int]]] | None = None

    def layout(self, chunks: int) -> ChunkLengths:
        """How long the chunks are, if the data are cut into so many (by blocks: a multiple of the ranks).

        Of an alltoall to which counts were given, other ranks' chunks are `known` once the ranks have told each other.
        """
        each = chunks // self.size if self.counts else 1
        lengths = cut_blocks(self.counts, each) or even_lengths(self.array.size, chunks)
        if self.exchanged is None:
            return ChunkLengths(self.collective, self.root, lengths, None, each)
        nothing = [0] * self.size
        known = self.known or [self.exchanged if r == self.rank else (nothing, nothing) for r in range(self.size)]
        return ChunkLengths(self.collective, self.root, lengths, known, each)

    @property
    def buffers(self) -> tuple[np.ndarray, ...]:
        """All memory that the caller gave."""
        return (self.array,) if self.received is self.array else (self.array, self.received)

    @property
    def block(self) -> np.ndarray:
        """This rank's own block of the buffer."""
        cuts = cuts_of(self.counts)
        return self.array[cuts[self.rank] : cuts[self.rank + 1]]

    @property
    def result(self) -> Any:
        """What the call returns, once it is done."""
        if self.collective in ("reduce", "gather") and self.rank != self.root:
            return None
        return self.block if self.collective == "reduce_scatter" else self.returned

    @property
    def divisor(self) -> int:
        """By what this rank divides its result once all is summed, for a mean; 0 where it does not."""
        if not self.reduces or self.op is not OPS["mean"] or self.result is None:
            return 0
        return {"scan": self.rank + 1, "exscan": self.rank}.get(self.collective, self.size)

    def epilogue(self, arithmetic: Arithmetic = HOST) -> list[Action]:
        """What is left to do once all is summed."""
        return [partial(arithmetic.divide, self.result, self.divisor)] if self.divisor else []


def finish(call: Call) -> Callable[[np.ndarray], Any] | None:
    """What is left to do to an array in which such a call was made, and its result; None if it is the result as it is.

    The MPI library has made the call, and has put this rank's block at the beginning.
    """
    divisor = call.divisor
    if call.collective == "reduce" and call.rank != call.root:
        return lambda array: None
    if call.collective != "reduce_scatter" and not divisor:
        return None
    by_blocks = call.collective == "reduce_scatter"
    start, stop = cuts_of(call.counts)[call.rank : call.rank + 2] if by_blocks else (0, 0)

    def finished(array: np.ndarray) -> np.ndarray:
        result = array.reshape(-1)[start:stop] if by_blocks else array
        if start:
            result[...] = array.reshape(-1)[: stop - start]
        if divisor:
            divide(result, divisor)
        return result

    return finished

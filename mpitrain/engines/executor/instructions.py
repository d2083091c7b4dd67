"""Instructions: the rows of a table before the size of the data is known. And the shape of a call, which gives it."""

from collections.abc import Iterator
from fractions import Fraction
from typing import NamedTuple, TypeVar

import numpy as np

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import LEFT, OUTPUT, Chunks, Combine, Copy, Move, Reduce, Space
from mpitrain.engines.binding import schedule_of
from mpitrain.engines.call import Call
from mpitrain.engines.chunks import ChunkLengths
from mpitrain.engines.executor.rows import COMBINE, COPY, DIVIDE, LINE, MIX, SCALE, Memory
from mpitrain.engines.reductions import Op


class Place(NamedTuple):
    """A chunk of a rank's input or output, or a cell of its staging memory."""

    rank: int
    memory: Memory
    number: int


Chunk = tuple[int, Space, int]
"""A chunk as a program names it: rank, space and number."""


class Instruction(NamedTuple):
    """A row of a table, for any size of data: it works on as many bytes as the shortest of its `chunks` has."""

    does: int
    peer: int = 0
    flag: int = 0
    chunks: tuple[Chunk, ...] = ()
    target: Place | None = None
    left: Place | None = None
    right: Place | None = None
    weight: float = 0.0


class Shape(NamedTuple):
    """All that a table depends on. `lengths` count elements; `op` is None where nothing is combined.

    This rank divides its result by `divisor` unless that is 0. If it `meets`, it does so even if it only sends.
    In a `pairwise` call a rank knows the lengths of its own messages only.
    """

    algorithm: Algorithm
    rank: int
    size: int
    lengths: ChunkLengths
    dtype: np.dtype
    op: Op | None
    divisor: int = 0
    meets: bool = False
    pairwise: bool = False

    @property
    def unit(self) -> int:
        """Return the bytes of which a segment is a multiple: a cache line, unless that would cut an element."""
        return LINE if self.op is None or LINE % self.dtype.itemsize == 0 else self.dtype.itemsize


def shape_of(call: Call, algorithm: Algorithm, meets: bool) -> Shape:
    """Return what the table of a call depends on."""
    lengths = call.layout(schedule_of(algorithm, call.size, call.root).chunks)
    if call.collective == "barrier":  # the flags say all that its token would
        lengths = lengths._replace(lengths=(0,) * len(lengths.lengths))
    computes = call.reduces or call.collective == "gossip"
    op, pairwise = call.op if computes else None, call.own_counts or call.exchanged is not None
    return Shape(algorithm, call.rank, call.size, lengths, call.dtype, op, call.divisor, meets, pairwise)


def result_of(schedule: Schedule, rank: int) -> range:
    """Return the output chunks whose values the collective gives to this rank."""
    collective, is_root = schedule.algorithm.collective, rank == schedule.root
    if collective in ("reduce_scatter", "scatter"):
        return schedule.block(rank)
    nothing = {"reduce": not is_root, "gather": not is_root, "bcast": is_root, "exscan": rank == 0}
    return range(0 if nothing.get(collective) else schedule.chunks)


def division_of(shape: Shape, owner: int) -> Iterator[Instruction]:
    """Yield the instructions that turn a sum into a mean, if any. `owner` stands for this rank in their places."""
    if shape.divisor:
        for number in result_of(schedule_of(shape.algorithm, shape.size, shape.lengths.root), shape.rank):
            place = Place(owner, Memory.OUTPUT, number)
            yield Instruction(DIVIDE, 0, 0, ((shape.rank, OUTPUT, number),), place, place, None, shape.divisor)


def instruction_of(
    how: Copy | Reduce | Move | Combine, weight: Fraction | None, chunks: tuple[Chunk, ...], target: Place, own: Place,
    source: Place,
) -> Instruction:  # fmt: skip
    """Return what gives `target` the value of `source`, or that combined with `own`, as `how` and `weight` say."""
    does, left, right = arithmetic_of(how, weight, own, source)
    return Instruction(does, 0, 0, chunks, target, left, right, float(weight or 0))


Value = TypeVar("Value")


def arithmetic_of(
    how: Copy | Reduce | Move | Combine, weight: Fraction | None, own: Value, source: Value
) -> tuple[int, Value, Value | None]:
    """Return what a row does that applies `source` to `own`, and its left and its right operand."""
    if isinstance(how, (Copy, Move)):
        return COPY if weight is None else SCALE, source, None
    if weight is not None:
        return MIX, own, source
    return (COMBINE, source, own) if how.side is LEFT else (COMBINE, own, source)


def pairs_of(source: Chunks, target: Chunks) -> Iterator[tuple[int, int]]:
    """Yield the numbers of chunks that belong together, in an order that is right if the two ranges overlap."""
    pairs = list(zip(range(source.start, source.stop), range(target.start, target.stop), strict=True))
    return reversed(pairs) if source.start < target.start and source.overlaps(target) else iter(pairs)

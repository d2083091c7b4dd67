"""Make the table of one rank's call: its instructions, for the lengths and the type of its data.

Data are cut across their chunks: segment s has the same `step` bytes of every chunk. So the same rows serve every
segment, staging memory is bounded for every collective, and no sum's order depends on the size of a segment.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from mpitrain.base.process.garbage_collection import collector_paused
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Space
from mpitrain.engines.binding import schedule_of
from mpitrain.engines.executor.instructions import (
    Instruction,
    Place,
    Shape,
    division_of,
    instruction_of,
    pairs_of,
    result_of,
)
from mpitrain.engines.executor.rows import (
    COMBINE,
    COPY,
    LEAVE,
    LINE,
    LOOP,
    MEET,
    PAUSE,
    POST,
    RESERVE,
    STREAM,
    TRANSFER,
    WAIT,
    Memory,
    Operand,
    Row,
    Table,
    packed,
    rounded,
)
from mpitrain.engines.formulas import least, most
from mpitrain.engines.shared.lockstep import goes_in_lockstep, lockstep_listing
from mpitrain.engines.shared.lowering import Location, lowered_of
from mpitrain.engines.shared.protocol import HEADER_BYTES, SLOT_DATA
from mpitrain.engines.shared.staging import Listing, staged_listing
from mpitrain.errors import ScheduleError

TILE = 256 << 10
"""Bytes of a chunk that actions in place go through together, while they are in the cache."""

STREAMED_FROM = 8 << 20
"""Bytes of a result from which it may be written past the caches, if the call has not just read that memory."""

TRANSFERRED_FROM = 32 << 10
"""Bytes of a chunk from which one copy by the operating system takes less than two of ours; four times as many where
ranks outnumber cores. Between cores that share a cache ours are a little faster; between others, half as fast."""

LATER_ON_INTEL = {"allgather": 6, "alltoall": 6}
"""Factors of that size on Intel's processors. On a Xeon, the system call and the pinning of pages cost more than a
second copy as long as the data fit the second-level cache."""


class Limits(NamedTuple):
    """What a node allows a table to use.

    `buffer_bytes`: of one staging buffer. `transfer`: the operating system copies between the ranks' processes.
    `crowded`: ranks outnumber cores. `intel`: Intel has made the processor.
    """

    buffer_bytes: int
    transfer: bool = False
    crowded: bool = False
    intel: bool = False


def ordinary_table(shape: Shape, limits: Limits, shifts: tuple[int, int] = (0, 0)) -> Table:
    """Return the table for ordinary arrays. `shifts` are added to all offsets in the input and in the output.

    Data are staged, unless they are only moved, in long chunks that have one reader each: to stage those would double
    the work, so the operating system copies them from array to array, if it may.
    """
    kind, builder = shape.algorithm.kind, _Builder(shape, 0, 0, shifts, transfers=True)
    one_reader = shape.op is None and (shape.size == 2 or not kind.in_place)
    later = LATER_ON_INTEL.get(shape.algorithm.collective, 1) if limits.intel else 1
    if limits.transfer and one_reader and builder.longest >= TRANSFERRED_FROM * (4 if limits.crowded else later):
        listing, only_results = _in_place_listing(shape.algorithm, shape.size, shape.lengths.root, shape.rank)
        if only_results:
            first = _copy_own_block(shape) if kind.by_blocks and kind.in_place else ()
            return builder.in_tiles([*first, *listing.instructions])
    writes_back = not (limits.intel or limits.crowded or builder.streams)  # it is measured only on AMD's processors
    return staged_table(shape, limits.buffer_bytes, shifts, writes_back)


def _copy_own_block(shape: Shape) -> Iterator[Instruction]:
    for chunk in schedule_of(shape.algorithm, shape.size, shape.lengths.root).block(shape.rank):
        target, source = (Place(shape.rank, memory, chunk) for memory in (Memory.OUTPUT, Memory.INPUT))
        yield Instruction(COPY, 0, 0, ((shape.rank, OUTPUT, chunk),), target, source)


def staged_table(shape: Shape, buffer_bytes: int, shifts: tuple[int, int] = (0, 0), writes_back: bool = False) -> Table:
    """Return the table that stages all messages. `ScheduleError` if a buffer cannot hold an element of each cell."""
    listing = _staged_listing(shape.algorithm, shape.size, shape.lengths.root, shape.rank, writes_back)
    return _Builder(shape, listing.cells, buffer_bytes, shifts).in_segments(listing)


def in_place_table(shape: Shape, buffer_bytes: int) -> Table:
    """Return the table for ranks that work in each other's arrays. Scratch and exchanges are staged all the same."""
    listing, _ = _in_place_listing(shape.algorithm, shape.size, shape.lengths.root, shape.rank)
    builder = _Builder(shape, listing.cells, buffer_bytes, (0, 0))
    return builder.in_segments(listing) if listing.cells else builder.in_tiles(listing.instructions)


@lru_cache(maxsize=256)
@collector_paused()
def _staged_listing(algorithm: Algorithm, size: int, root: int, rank: int, writes_back: bool) -> Listing:
    schedule = schedule_of(algorithm, size, root)
    if goes_in_lockstep(algorithm, size):
        return lockstep_listing(schedule, rank, staged=True)
    return staged_listing(schedule, rank, writes_back)


@lru_cache(maxsize=256)
@collector_paused()
def _in_place_listing(algorithm: Algorithm, size: int, root: int, rank: int) -> tuple[Listing, bool]:
    """Return a rank's instructions, and whether all ranks do nothing but copy into chunks of results."""
    schedule = schedule_of(algorithm, size, root)
    if goes_in_lockstep(algorithm, size):
        return lockstep_listing(schedule, rank, staged=False), not algorithm.kind.reduces
    lowered = lowered_of(algorithm, size, root)
    cells: list[dict[tuple[int | None, Space, int], int]] = [{} for _ in range(size)]

    def place(location: Location, number: int) -> Place:
        owner, space = location.rank, location.chunks.space
        if location.staged is None and space is not SCRATCH and not (space is OUTPUT and owner in lowered.kept):
            return Place(owner, Memory.INPUT if space is INPUT else Memory.OUTPUT, number)
        own = cells[owner]
        return Place(owner, Memory.STAGING, own.setdefault((location.staged, space, number), len(own)))

    listings = []
    for groups in lowered.groups:
        listed = []
        for flag, (waits, actions, awaited) in enumerate(groups, 1):
            listed += [Instruction(WAIT, peer, task + 1) for peer, task in waits]
            for source, target, how, weight in actions:
                for first, second in pairs_of(source.chunks, target.chunks):
                    chunks = (source.rank, source.chunks.space, first), (target.rank, target.chunks.space, second)
                    own = place(target, second)
                    either = getattr(how, "weight", None) if weight is None else weight
                    listed.append(instruction_of(how, either, chunks, own, own, place(source, first)))
            listed.append(Instruction(POST if awaited else LOOP, flag=flag))  # either ends the group
        listings.append(listed)
    targets = (each.target for listed in listings for each in listed if each.target is not None)
    only_results = (
        not any(cells)
        and all(each.does <= COPY for listed in listings for each in listed)
        and all(memory is Memory.OUTPUT and number in result_of(schedule, owner) for owner, memory, number in targets)
    )
    return Listing(listings[rank], max(map(len, cells)), max(map(len, lowered.groups))), only_results


class _Builder:
    """Turns instructions into rows."""

    def __init__(self, shape: Shape, cells: int, buffer_bytes: int, shifts: tuple[int, int], transfers: bool = False):
        self._shape, self._shifts, self._cells, self._transfers = shape, shifts, cells, transfers
        self._itemsize = itemsize = shape.dtype.itemsize
        self._cuts = lru_cache(shape.lengths.cuts)
        exchanged = [length for both in shape.lengths.exchanged or () for length in both[0]]
        self.longest = itemsize * most(*exchanged or shape.lengths.lengths)
        self.streams = shape.op is None and itemsize * sum(shape.lengths.lengths) >= STREAMED_FROM
        tile = 32 * TILE if transfers else TILE  # nothing of a transfer stays in the cache
        unit = shape.unit
        self._step, self._in_slot = (buffer_bytes // cells if cells else tile) // unit * unit or unit, 0
        self._stride = rounded(min(self._step, self.longest), LINE if self.longest > LINE else 16)
        if cells and cells * rounded(self.longest, 16) <= SLOT_DATA:
            self._step, self._stride = max(self.longest, 1), rounded(self.longest, 16)
            self._in_slot = HEADER_BYTES if cells * self._stride <= LINE - HEADER_BYTES else LINE
        elif cells * self._step > buffer_bytes:
            raise ScheduleError(
                f"{shape.algorithm} stages {cells} chunks of {shape.dtype} at a time, too many for {buffer_bytes} "
                f"bytes of shared memory: use engine mpi"
            )
        else:
            self._stride = min(self._stride, self._step)

    def in_segments(self, listing: Listing) -> Table:
        """Return a table that runs the whole listing once for each segment."""
        instructions = [each for each in listing.instructions if each.does != LOOP]
        rows = self._rows([*instructions, *division_of(self._shape, self._shape.rank)])
        if self._cells and not self._in_slot:
            rows.insert(0, Row(RESERVE))
        if self.longest > self._step:
            rows += [Row(POST, value=listing.flags + 1), Row(LOOP, 0, self.longest)]
        return self._table(rows, listing.flags + 1)

    def in_tiles(self, instructions: Sequence[Instruction]) -> Table:
        """Return a table that synchronises once; between two flags its rows go through the data tile by tile."""
        rows: list[Row] = []
        actions: list[Instruction] = []
        for instruction in (*instructions, *division_of(self._shape, self._shape.rank), Instruction(LOOP)):
            if instruction.does >= COPY:
                actions.append(instruction)
                continue
            first = len(rows)
            rows += self._rows(actions)
            if (longest := most(0, *(row.value for row in rows[first:]))) > self._step:
                rows.append(Row(LOOP, first, longest))
            rows += self._rows([instruction] if instruction.does != LOOP else [])
            actions = []
        return self._table(rows, 0)

    def _rows(self, instructions: Sequence[Instruction]) -> list[Row]:
        """Return their rows. A copy of what was just combined is fused with that.

        Rows of empty chunks stay, so that one formula serves whichever chunks are empty.
        """
        rows: list[Row] = []
        for does, peer, flag, chunks, *places, weight in instructions:
            if does < COPY:
                rows.append(Row(does, peer, flag))
            elif self.longest:
                nbytes = least(*(self._nbytes(*chunk) for chunk in chunks))
                target, left, right = map(self._operand, places)
                last = rows[-1] if rows else Row(LEAVE)
                if (
                    does == COPY
                    and last.does == COMBINE
                    and (last.target, last.value, last.also) == (left, nbytes, None)
                ):
                    rows[-1] = last._replace(also=target)
                else:
                    kind = self._kind_of_copy(target, left) if does == COPY else does
                    rows.append(Row(kind, 0, nbytes, target, None, left, right, weight))
        return rows

    def _kind_of_copy(self, target: Any, source: Any) -> int:
        if self._transfers and target.rank != source.rank:
            return TRANSFER
        return STREAM if self.streams and target.memory is Memory.OUTPUT else COPY

    def _nbytes(self, rank: int, space: Space, number: int) -> int:
        cuts = self._cuts(rank, space)
        number %= len(cuts) - 1
        return (cuts[number + 1] - cuts[number]) * self._itemsize

    def _operand(self, place: Place | None) -> Operand | None:
        if place is None:
            return None
        rank, memory, number = place
        if memory is Memory.STAGING:
            return Operand(rank, memory, number * self._stride)
        shift = self._shifts[memory is Memory.OUTPUT] if rank == self._shape.rank else 0
        start = self._cuts(rank, INPUT if memory is Memory.INPUT else OUTPUT)[number]
        return Operand(rank, memory, start * self._itemsize + shift)

    def _table(self, rows: list[Row], posts: int) -> Table:
        shape = self._shape
        rows += [Row(MEET), Row(LEAVE)] if shape.meets else [Row(LEAVE)]
        staged = 0 if self._in_slot else self._cells * self._stride
        return packed(
            Table(rows, self._step, posts, self._in_slot, staged, self._shifts), shape.rank, shape.dtype, shape.op
        )


def _without_data(*does: int) -> Table:
    return packed(Table([Row(each) for each in does], 1, 0, LINE))


MEETING = _without_data(MEET, LEAVE)
"""Compare the call with all ranks."""

ANNOUNCING = _without_data(LEAVE)
"""Compare it with those that have entered already, and with the others later."""

NEGOTIATION = _without_data(PAUSE)
"""Compare it with all ranks, and choose a table by what they have written."""

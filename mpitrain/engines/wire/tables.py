"""Make the table of one rank's call by messages: its steps, for the lengths and the type of its data.

As on one node, segment s has the same `step` bytes of every chunk. So staging memory is bounded, a segment is summed
and passed on while it is in the cache, and no sum's order depends on the length of a segment.

Short chunks of a message are copied into a *frame*, behind a stamp. A long chunk travels by itself, from where it is.
Where only the two ranks of a message know its length, they compare it in a greeting, which carries a short block.

A row serves one chunk. Where chunks are many and short, that would be too many rows: see `by_ranges`.
"""

import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from mpitrain.base.process.garbage_collection import collector_paused
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.collectives.steps import INPUT, OUTPUT, Space
from mpitrain.engines.executor.channel import BUFFERS
from mpitrain.engines.executor.instructions import Instruction, Place, Shape, division_of
from mpitrain.engines.executor.rows import (
    AFTER,
    AWAIT,
    COMBINE,
    COPY,
    LINE,
    LOOP,
    POST,
    RECV,
    RECV_FRAME,
    RESERVE,
    SEND,
    SEND_FRAME,
    Memory,
    Operand,
    Row,
    Table,
    packed,
    rounded,
)
from mpitrain.engines.formulas import hashed, least, most
from mpitrain.engines.wire.by_ranges import RangeRows
from mpitrain.engines.wire.lowering import OWN, LoweredStep, Message, lowered_of
from mpitrain.engines.wire.outbox import is_quickly_shared, outbox_of, shared_cells
from mpitrain.engines.wire.protocol import REQUEST_BYTES, STAMP_BYTES
from mpitrain.engines.wire.transport import Link
from mpitrain.tuning.candidates import NODES

OWN_BYTES, SHARED_BYTES = 6 << 20, 8 << 20
"""The most staging memory of a rank, for all its strands: its own, and what it shares with its node. It is more only
where `SHORT` bytes of every chunk need more."""

MANY_CHUNKS, SHORT = 64, 4 << 10
"""More chunks than so many, of at most so many bytes, get their rows by ranges. Nor does a segment of such chunks get
shorter to save staging memory."""

FEW_FRAMES = 3
"""A chunk that so many frames hold travels in frames. One long message would need a greeting and a handshake."""

GREETING_BYTES = 256 << 10
"""A greeting carries at most so many bytes, divided by the number of ranks."""

SAMPLED = 16
"""Up to so many ranks, the length of a segment suits what every rank stages. Of more ranks a sample counts."""


Nodes = tuple[tuple[int, ...], ...]
"""The ranks of each node."""


class Geometry(NamedTuple):
    """Where a world's ranks are. It is alike on all ranks but for `shares`.

    `nodes` has the ranks of each node whose ranks may share memory. Those of this rank's node do if it `shares`.
    """

    link: Link
    nodes: Nodes = ()
    shares: bool = False

    @property
    def buffer_bytes(self) -> int:
        """Return the bytes of one shared staging buffer."""
        chunks = len(self.nodes) * max(map(len, self.nodes), default=0)  # of the hierarchical algorithms
        return max(SHARED_BYTES // (BUFFERS * self.link.strands) // LINE * LINE, SHORT * chunks)


class Needs(NamedTuple):
    """The most chunks that a rank stages: in cells of its own, in the frames of one step, and in shared cells."""

    cells: int
    framed: int
    shared: int


def node_of(rank: int, nodes: Iterable[tuple[int, ...]]) -> tuple[int, ...]:
    """Return the ranks of a rank's node; none if it is in none of these."""
    return next((node for node in nodes if rank in node), ())


@lru_cache(maxsize=256)
def needs_of(algorithm: Algorithm, size: int, root: int, nodes: Nodes) -> Needs:
    """Return what the ranks stage, by a sample that is the same on all of them."""
    offsets = range(size) if size <= SAMPLED else (0, 1, size // 2, size - 1)
    needs = []
    for rank in {*offsets, *((root + offset) % size for offset in offsets)}:
        node = node_of(rank, nodes)
        lowered = lowered_of(algorithm, size, root, rank, node)
        needs.append((lowered.cells, lowered.widest, outbox_of(algorithm, size, root, rank, node).cells))
    return Needs(*map(max, zip(*needs, strict=True)))


@collector_paused()
def table_of(shape: Shape, geometry: Geometry, shifts: tuple[int, int] = (0, 0)) -> tuple[Table, int]:
    """Return the table of a call, and the bytes of a shared buffer that it needs on every rank of this node.

    In a `pairwise` shape no length of a segment depends on the counts, and the two ranks of each message compare its
    length.
    """
    key, link = (shape.algorithm, shape.size, shape.lengths.root), geometry.link
    longest = shape.dtype.itemsize * most(*(most(*shape.lengths.of(shape.rank, space)) for space in Space))
    nodes = () if shape.pairwise else geometry.nodes
    if nodes and not is_quickly_shared(*key, max(nodes, key=len)):
        nodes = ()
    by_ranges = not shape.pairwise and len(shape.lengths.lengths) > MANY_CHUNKS and longest <= min(SHORT, link.segment)
    step, nodes = (longest or 1, nodes) if by_ranges else _segment_of(shape, geometry, nodes, longest)
    node = node_of(shape.rank, nodes) if geometry.shares else ()
    shared = shared_cells(*key, shape.rank, node) * step
    if not 0 < shared <= geometry.buffer_bytes:
        node, shared = (), 0
    if by_ranges:
        return _table_by_ranges(shape, RangeRows(shape, node, link.frame, step, shifts), bool(node), shifts), shared
    return _Builder(shape, link, shifts, step, longest).table(node), shared


def _table_by_ranges(shape: Shape, body: RangeRows, shares: bool, shifts: tuple[int, int]) -> Table:
    """Return a table of one strand and one segment."""
    greetings, staged = _greeting_rows(shape.rank, shape.size, {}, {}, shape.meets)
    rows = [*greetings, *([Row(RESERVE)] if shares else []), *body.rows, Row(LOOP)]
    step = max(1, *(row.value for row in rows))
    table = Table(rows, step, 0, 0, rounded(max(staged, body.staged), LINE), shifts, 1, len(greetings))
    return packed(table, OWN, shape.dtype, shape.op)


def _segment_of(shape: Shape, geometry: Geometry, nodes: Nodes, longest: int) -> tuple[int, Nodes]:
    """Return the bytes of a chunk in one segment, and the `nodes`, or none if it is better not to share memory."""
    key, unit = (shape.algorithm, shape.size, shape.lengths.root), shape.unit
    step = _longest_step(needs_of(*key, nodes), geometry, sys.maxsize if shape.pairwise else longest, unit)
    if nodes and longest > FEW_FRAMES * step and NODES not in dict(shape.algorithm.parameters):
        nodes = ()  # a flat algorithm would need short segments for all its cells; the library copies once
        step = _longest_step(needs_of(*key, nodes), geometry, longest, unit)
    if not shape.pairwise:  # segments of about equal length
        step = rounded(-(-longest // -(-longest // step)), unit) if longest else unit
    return step, nodes


def _longest_step(needs: Needs, geometry: Geometry, longest: int, unit: int) -> int:
    """Return the most bytes of a chunk in one segment, if the longest chunk has so many."""
    link, own = geometry.link, OWN_BYTES // geometry.link.strands
    step = min(link.segment, max(own // needs.cells, SHORT) if needs.cells else link.segment)
    step = min(step, geometry.buffer_bytes // needs.shared if needs.shared else step)
    if longest <= FEW_FRAMES * link.frame:
        step = min(step, link.frame)
    if step <= link.frame:
        step = min(step, max(own // max(needs.cells + needs.framed, 1), SHORT))
    return step // unit * unit or unit


def meeting_table(rank: int, size: int, exchanged: tuple[Sequence[int], Sequence[int]] | None = None) -> Table:
    """Return the table that compares a call with all ranks, and the counts that are `exchanged` with each."""
    given, wanted = ({p: n for p, n in enumerate(counts) if p != rank} for counts in exchanged or ((), ()))
    rows, staged = _greeting_rows(rank, size, given, wanted, meets=True, all_pairs=exchanged is not None)
    return packed(Table(rows, 1, 0, 0, staged))


COUNTING = packed(Table([Row(LOOP)], 1, 0, 0))
"""Only count the call in the chain, which the next calls compare."""


class _Carried(NamedTuple):
    """What greetings carry, at most `limit` bytes each: for each peer, the caller's memory and its bytes."""

    limit: int = 0
    given: Mapping[int, tuple[Operand, int]] = {}
    wanted: Mapping[int, tuple[Operand, int]] = {}


def _greeting_rows(
    rank: int, size: int, given: Mapping[int, int], wanted: Mapping[int, int], meets: bool, all_pairs: bool = False,
    carried: _Carried = _Carried(),  # noqa: B008
) -> tuple[list[Row], int]:  # fmt: skip
    """Return the rows of strand 0, and the bytes that they stage.

    It exchanges frames with these peers. Each vouches for the bytes of both directions, so either rank of a pair
    finds a difference. If it `meets`, it then hears of all ranks in rounds. If `all_pairs` have exchanged
    frames, it may omit one rank, whose partners vouch for it.

    Frames are received last, with room behind them: one of another call may be longer.
    """
    frames, room = max(len(given) + len(wanted), 2), GREETING_BYTES // size
    stride = STAMP_BYTES + rounded(carried.limit, STAMP_BYTES)

    def place(number: int, offset: int = 0) -> Operand:
        return Operand(OWN, Memory.STAGING, frames * REQUEST_BYTES + number * stride + offset)

    def frame(does: int, number: int, peer: int, forth: int = 0, back: int = 0, nbytes: int = 0) -> Row:
        nbytes = room if does == RECV_FRAME else nbytes
        return Row(does, peer, nbytes, target=place(number), left=place(number), weight=hashed(0, forth, back))

    rows = [frame(RECV_FRAME, at, peer, wanted[peer], given.get(peer, 0)) for at, peer in enumerate(wanted, len(given))]
    for at, peer in enumerate(given):
        source, nbytes = carried.given.get(peer, (None, 0))
        rows += [Row(COPY, 0, nbytes, place(at, STAMP_BYTES), None, source)] if source else []
        rows.append(frame(SEND_FRAME, at, peer, given[peer], wanted.get(peer, 0), nbytes))
    rows += (Row(AWAIT, value=count) for count in range(1, len(wanted) + 1))
    rows += [Row(AWAIT)] if rows else []
    for at, (target, nbytes) in enumerate(carried.wanted.values(), len(given)):
        rows.append(Row(COPY, 0, nbytes, target, None, place(at, STAMP_BYTES)))
    distance = 1
    while meets and distance < size - all_pairs:
        rows += frame(SEND_FRAME, 0, (rank + distance) % size), frame(RECV_FRAME, 1, (rank - distance) % size)
        rows.append(Row(AWAIT))
        distance *= 2
    return [*rows, Row(LOOP)], rounded(frames * (REQUEST_BYTES + stride) + room, LINE)


class _Parcel(NamedTuple):
    """What travels as one message of the library: the places of its chunks, with their bytes in all segments."""

    peer: int
    framed: bool
    parts: Sequence[tuple[Place, int]]


class _Builder:
    """Turns steps into rows. A strand's staging memory has its requests, its cells, frames to send, frames to receive.

    Frames are received last, with room behind them: one of another call may be longer, and must harm nothing else.
    """

    def __init__(self, shape: Shape, link: Link, shifts: tuple[int, int], step: int, longest: int):
        self._shape, self._link, self._shifts, self._pairwise = shape, link, shifts, shape.pairwise
        self._step, self._longest, self._short = step, longest, step <= link.frame and longest <= FEW_FRAMES * step
        self._stride = min(step, rounded(longest, shape.unit))
        self._cuts = lru_cache(shape.lengths.cuts)
        self._rows: list[Row] = []
        self._cells = self._outgoing = self._incoming = self._staged = 0  # where each part begins, and where all end

    def table(self, node: tuple[int, ...]) -> Table:
        shape = self._shape
        lowered = lowered_of(shape.algorithm, shape.size, shape.lengths.root, shape.rank, node)
        parcels = [(self._parcels(step.sends), self._parcels(step.receives)) for step in lowered.steps]
        given, wanted = (self._unstamped(step[side] for step in parcels) for side in (0, 1))
        meets = shape.meets or self._pairwise
        all_pairs = self._pairwise and shape.algorithm.collective == "alltoall"
        carried = _Carried()
        if all_pairs and shape.algorithm in CATALOGUE["alltoall"].values():  # these send each block straight, and once
            limit = min(GREETING_BYTES // shape.size, self._link.frame, self._step)
            carried = _Carried(limit, *(self._carry([step[side] for step in parcels], limit) for side in (0, 1)))
        greetings, self._staged = _greeting_rows(shape.rank, shape.size, given, wanted, meets, all_pairs, carried)
        heard = {peer: row for row, peer in enumerate(wanted, len(given) + len(carried.given) + len(wanted))}
        self._cells = rounded(REQUEST_BYTES * max(len(sends) + len(receives) for sends, receives in parcels), LINE)
        self._outgoing = self._cells + rounded(lowered.cells * self._stride, LINE)
        sent = (sum(self._frame(0, parts)[2] for _, framed, parts in sends if framed) for sends, _ in parcels)
        self._incoming = self._outgoing + rounded(most(*sent), LINE)
        self._rows = [Row(RESERVE)] if node else []
        for step, (sends, receives) in zip(lowered.steps, parcels, strict=True):
            self._add_step(step, sends, receives, heard)
        self._add_instructions(division_of(shape, OWN), {})
        rows = [*greetings, *self._rows, Row(LOOP, value=self._longest)]
        strands = min(self._link.strands, -(-self._longest // self._step) or 1)
        table = Table(rows, self._step, 0, 0, rounded(self._staged, LINE), self._shifts, strands, len(greetings))
        return packed(table, OWN, shape.dtype, shape.op)

    def _parcels(self, messages: Iterable[Message]) -> list[_Parcel]:
        """Return how these messages travel. Both ends find the same, since they know the same lengths."""
        parcels = []
        for peer, chunks, places in messages:
            parts = [(place, self._nbytes(*chunk)) for place, chunk in zip(places, chunks, strict=True)]
            if self._pairwise:
                parcels += [_Parcel(peer, False, [part]) for part in parts]
                continue
            groups = [*self._groups(part for part in parts if part[1])]
            if self._short and not groups:  # the stamp travels even without data
                parcels.append(_Parcel(peer, True, []))
            parcels += (_Parcel(peer, self._short or len(group) > 1, group) for group in groups)
        return parcels

    def _carry(self, steps: Iterable[list[_Parcel]], limit: int) -> dict[int, tuple[Operand, int]]:
        """Empty the parcels of at most `limit` bytes. Return the memory and the bytes taken out, for each peer."""
        taken = {}
        for parcels in steps:
            for at, (peer, _, ((place, total),)) in enumerate(parcels):
                rest = total * least(total // (limit + 1), 1)  # a comparison would need a formula for each outcome
                taken[peer], parcels[at] = (self._operand(place), total - rest), _Parcel(peer, False, [(place, rest)])
        return taken

    def _groups(self, parts: Iterable[tuple[Place, int]]) -> Iterator[list[tuple[Place, int]]]:
        """Yield the parts in order: as many together as a frame holds, and a longer one alone."""
        group: list[tuple[Place, int]] = []
        filled = 0
        for part in parts:
            nbytes = least(part[1], self._step)
            if group and filled + nbytes > self._link.frame:
                yield group
                group, filled = [], 0
            group.append(part)
            filled += nbytes
        if group:
            yield group

    @staticmethod
    def _unstamped(steps: Iterable[Sequence[_Parcel]]) -> dict[int, int]:
        """Return the bytes that travel outside frames, for each peer with such messages, in the order of the steps."""
        totals: Counter[int] = Counter()
        for parcel in (parcel for parcels in steps for parcel in parcels if not parcel.framed):
            totals[parcel.peer] += parcel.parts[0][1]
        return totals

    def _add_step(
        self, step: LoweredStep, sends: Sequence[_Parcel], receives: Sequence[_Parcel], heard: dict[int, int]
    ) -> None:
        """Add the rows of a step. `heard` has the row of strand 0 that awaits a peer, until a row waits for that."""
        self._add_instructions(step.before, {})
        at, in_frames = self._outgoing, dict[Place, Operand]()
        for peer, framed, parts in sends:
            if framed:
                operands, nbytes, end = self._frame(at, parts)
                for operand, (place, total) in zip(operands, parts, strict=True):
                    self._add(Row(COPY, 0, total, operand, None, self._operand(place)))
                self._add(Row(SEND_FRAME, peer, nbytes, left=Operand(OWN, Memory.STAGING, at)))
                at = end
            else:
                self._add(Row(SEND, peer, parts[0][1], left=self._operand(parts[0][0])))
        at = self._incoming
        for peer, _, parts in (parcel for parcel in receives if parcel.framed):
            operands, nbytes, end = self._frame(at, parts)
            in_frames |= zip((place for place, _ in parts), operands, strict=True)
            self._add(Row(RECV_FRAME, peer, nbytes, Operand(OWN, Memory.STAGING, at)))
            at = end
        for peer, _, ((place, total), *_) in (parcel for parcel in receives if not parcel.framed):
            if peer in heard:
                self._add(Row(AFTER, value=heard.pop(peer)))
            self._add(Row(RECV, peer, total, self._operand(place)))
        if sends or receives:
            self._add(Row(AWAIT))
        self._staged = most(self._staged, at + self._link.frame)
        self._add_instructions(step.after, in_frames)

    def _frame(self, at: int, parts: Sequence[tuple[Place, int]]) -> tuple[list[Operand], int, int]:
        """Return where the parts are in a frame that begins `at` this byte, their bytes, and where it ends."""
        operands, nbytes = [], 0
        for _, total in parts:
            operands.append(Operand(OWN, Memory.STAGING, at + STAMP_BYTES + nbytes))
            nbytes += least(total, self._step)
        return operands, nbytes, at + rounded(STAMP_BYTES + nbytes, STAMP_BYTES)

    def _add_instructions(self, instructions: Iterable[Instruction], in_frames: dict[Place, Operand]) -> None:
        """Add their rows. The first that reads a place `in_frames` reads what has arrived for it, in its frame."""
        for does, peer, flag, chunks, target, left, right, weight in instructions:
            if does < COPY:
                self._add(Row(does, peer, flag))
            elif nbytes := least(*(self._nbytes(*chunk) for chunk in chunks)):
                first = left and (in_frames.pop(left, None) or self._operand(left))
                second = right and (in_frames.pop(right, None) or self._operand(right))
                result = target and self._operand(target)
                if does != COPY or result != first:
                    self._add(Row(does, 0, nbytes, result, None, first, second, weight))

    def _add(self, row: Row) -> None:
        """Add a row, or let the last one do its work if that is to copy what it has combined."""
        last = self._rows[-1] if self._rows else Row(POST)
        copies_result = (row.does, row.left, row.value) == (COPY, last.target, last.value)
        if copies_result and last.does == COMBINE and last.also is None:
            self._rows[-1] = last._replace(also=row.target)
        else:
            self._rows.append(row)

    def _nbytes(self, rank: int, space: Space, number: int) -> int:
        cuts = self._cuts(rank, space)
        number %= len(cuts) - 1
        return (cuts[number + 1] - cuts[number]) * self._shape.dtype.itemsize

    def _operand(self, place: Place) -> Operand:
        rank, memory, number = place
        if memory is Memory.STAGING:
            return Operand(rank, memory, number * self._stride + (self._cells if rank == OWN else 0))
        start = self._cuts(self._shape.rank, INPUT if memory is Memory.INPUT else OUTPUT)[number]
        return Operand(OWN, memory, start * self._shape.dtype.itemsize + self._shifts[memory is Memory.OUTPUT])

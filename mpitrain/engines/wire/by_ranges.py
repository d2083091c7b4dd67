"""Make the rows of a call whose chunks are many and short, as on thousands of ranks: a row for each range of chunks.

    recursive_halving on 4,096 ranks    12 messages, of 2,048, 1,024, ... chunks: 12 copies and 12 sums, not 8,190

The data are one segment, so a range is contiguous memory, and each chunk has a fixed place. A message through the
library is the bytes of its ranges, cut into frames. Staging memory is about three times the data at most.
"""

from collections.abc import Iterable, Iterator, Sequence
from fractions import Fraction

from mpitrain.collectives.steps import (
    INPUT,
    OUTPUT,
    SCRATCH,
    Chunks,
    Combine,
    Copy,
    Move,
    Reduce,
    Send,
    Space,
    Step,
    chunk_count,
    scratch_chunks,
)
from mpitrain.engines.binding import program_of, schedule_of
from mpitrain.engines.chunks import scratch_cuts
from mpitrain.engines.executor.instructions import Shape, arithmetic_of, pairs_of, result_of
from mpitrain.engines.executor.rows import (
    AWAIT,
    DIVIDE,
    LINE,
    POST,
    RECV_FRAME,
    SEND_FRAME,
    WAIT,
    Memory,
    Operand,
    Row,
    rounded,
)
from mpitrain.engines.wire.lowering import OWN
from mpitrain.engines.wire.outbox import inbox_of, outbox_of
from mpitrain.engines.wire.protocol import REQUEST_BYTES, STAMP_BYTES

Piece = tuple[Operand, int]
"""Contiguous memory: where it begins, and its bytes."""


class RangeRows:
    """The `rows` of one rank's steps, and the bytes that they need `staged`. No chunk is longer than a shared `cell`.

    Staging memory has the requests, the output if not all of it is a result, scratch, and the frames of one step.
    """

    def __init__(self, shape: Shape, node: tuple[int, ...], frame: int, cell: int, shifts: tuple[int, int]):
        algorithm, rank, size, root = shape.algorithm, shape.rank, shape.size, shape.lengths.root
        program = program_of(algorithm, rank, size, root)
        self._shape, self._cell, self._itemsize = shape, cell, shape.dtype.itemsize
        self._frame = frame // self._itemsize * self._itemsize or frame
        self._local = {each: number for number, each in enumerate(node)}
        self._copies = outbox_of(algorithm, size, root, rank, node).copies if node else {}
        self._inbox = inbox_of(algorithm, size, root, rank, node)
        self._cuts = {space: shape.lengths.cuts(rank, space) for space in (INPUT, OUTPUT)}
        self._cuts[SCRATCH] = scratch_cuts(shape.lengths.lengths, scratch_chunks(program))
        self._in_place = algorithm.kind.in_place
        self._written = bytearray(len(shape.lengths.lengths))  # in place: 1 for a chunk that has left the input
        self._results = result_of(schedule_of(algorithm, size, root), rank)
        self.staged = rounded(REQUEST_BYTES * max(map(self._most_frames, program), default=0), LINE)
        self._input, self._output = Operand(OWN, Memory.INPUT, shifts[0]), Operand(OWN, Memory.OUTPUT, shifts[1])
        is_staged = self._in_place and len(self._results) < len(self._written)
        output = self._allocate(OUTPUT) if is_staged else self._output
        self._homes = {INPUT: output if self._in_place else self._input, OUTPUT: output}
        self._homes[SCRATCH] = self._allocate(SCRATCH)
        self._frames = self._next_frame = self.staged
        self.rows: list[Row] = []
        for flag, step in enumerate(program, 1):
            self._add_step(flag, step)
        self._add_result()
        self.staged += frame  # a frame of another call may be longer, and must harm nothing else

    def _most_frames(self, step: Step) -> int:
        far = [entry for entry in (*step.send, *step.recv) if entry.peer not in self._local]
        return sum(not entry.joined for entry in far) + chunk_count(far) * self._cell // self._frame

    def _allocate(self, space: Space) -> Operand:
        start = self.staged
        self.staged += rounded(self._cuts[space][-1] * self._itemsize, LINE)
        return Operand(OWN, Memory.STAGING, start)

    def _add_step(self, flag: int, step: Step) -> None:
        for send, first in self._copies.get(flag, ()):
            source, nbytes = self._read(send.chunks)
            self._add(_COPY, send.weight, nbytes, self._shared(self._shape.rank, first), source, source)
        if flag in self._copies:
            self.rows.append(Row(POST, value=flag))
        self._next_frame = self._frames
        for sends in step.outgoing:
            if sends[0].peer not in self._local:
                self._add_send(sends)
        incoming = [(entries, self._add_receive(entries)) for entries in step.incoming]
        if self._next_frame > self._frames:
            self.rows.append(Row(AWAIT))
        self.staged = max(self.staged, self._next_frame)
        for entries, frames in incoming:
            self._add_arrival(entries, frames)
        for action in step.local:
            self._add_local(action)

    def _add_send(self, sends: Sequence[Send]) -> None:
        sources = [self._read(send.chunks) for send in sends]
        frames = self._new_frames(sum(nbytes for _, nbytes in sources))
        for (source, _), parts in zip(sources, _parts(sources, frames), strict=True):
            for target, done, nbytes in parts:
                self._add(_COPY, sends[0].weight, nbytes, target, source, _moved(source, done))
        self.rows += (Row(SEND_FRAME, sends[0].peer, nbytes, left=frame) for frame, nbytes in frames)

    def _add_receive(self, entries: Sequence[Copy | Reduce]) -> list[Piece]:
        """Post the frames of a message, and return them; none if it comes from this node."""
        if entries[0].peer in self._local:
            return []
        frames = self._new_frames(sum(self._at(self._input, entry.chunks)[1] for entry in entries))
        self.rows += (Row(RECV_FRAME, entries[0].peer, nbytes, frame) for frame, nbytes in frames)
        return frames

    def _new_frames(self, nbytes: int) -> list[Piece]:
        """Return the frames for a message of so many bytes. The stamp travels even without data."""
        frames = []
        for done in range(0, nbytes or 1, self._frame):
            frames.append((Operand(OWN, Memory.STAGING, self._next_frame), min(nbytes - done, self._frame)))
            self._next_frame += rounded(STAMP_BYTES + frames[-1][1], STAMP_BYTES)
        return frames

    def _add_arrival(self, entries: Sequence[Copy | Reduce], frames: Sequence[Piece]) -> None:
        peer, weight = entries[0].peer, getattr(entries[0], "weight", None)
        in_frames = _parts((self._at(self._input, entry.chunks) for entry in entries), frames)
        for entry in entries:
            target, own, nbytes = self._write(entry, entry.chunks)
            if frames:
                for source, done, part in next(in_frames):
                    self._add(entry, weight, part, _moved(target, done), _moved(own, done), source)
                continue
            flag, first = next(self._inbox[peer])
            if not entry.joined:
                self.rows.append(Row(WAIT, self._local[peer], flag))
            self._add(entry, weight, nbytes, target, own, self._shared(peer, first))

    def _add_local(self, action: Move | Combine) -> None:
        ranges = [(action.source, action.target)]
        if action.source.overlaps(action.target):
            ranges = [(action.source.space[i], action.target.space[j]) for i, j in pairs_of(*ranges[0])]
        for read, written in ranges:
            source, available = self._read(read)
            target, own, nbytes = self._write(action, written)
            self._add(action, getattr(action, "weight", None), min(available, nbytes), target, own, source)

    def _add_result(self) -> None:
        """Bring the result into the caller's output, and divide it for a mean."""
        if not self._results:
            return
        chunks = OUTPUT[self._results.start : self._results.stop]
        result, nbytes = self._at(self._output, chunks)
        if self._in_place:
            self._bring_home(chunks)
        if self._homes[OUTPUT] != self._output:
            self._add(_COPY, None, nbytes, result, result, self._at(self._homes[OUTPUT], chunks)[0])
        if self._shape.divisor and nbytes:
            self.rows.append(Row(DIVIDE, 0, nbytes, result, None, result, None, self._shape.divisor))

    def _read(self, chunks: Chunks) -> Piece:
        """Return where the value of these chunks is now."""
        space, start, stop = chunks
        if self._in_place and space is not SCRATCH:
            if self._written.find(1, start, stop) < 0:
                return self._at(self._input, chunks)
            self._bring_home(chunks)
        return self._at(self._homes[space], chunks)

    def _write(self, how: Copy | Reduce | Move | Combine, chunks: Chunks) -> tuple[Operand, Operand, int]:
        """Return the place of these chunks' next value, that of the value to combine with, and their bytes."""
        space, start, stop = chunks
        target, nbytes = self._at(self._homes[space], chunks)
        own = self._read(chunks)[0] if isinstance(how, (Reduce, Combine)) else target
        if self._in_place and space is not SCRATCH:
            self._written[start:stop] = b"\1" * (stop - start)
        return target, own, nbytes

    def _bring_home(self, chunks: Chunks) -> None:
        """Copy those of the chunks that are still in the input to where the others are."""
        _, start, stop = chunks
        while (start := self._written.find(0, start, stop)) >= 0:
            end = self._written.find(1, start, stop)
            unwritten = OUTPUT[start : stop if end < 0 else end]
            target, _, nbytes = self._write(_COPY, unwritten)
            self._add(_COPY, None, nbytes, target, target, self._at(self._input, unwritten)[0])

    def _at(self, memory: Operand, chunks: Chunks) -> Piece:
        """Return these chunks in a memory that holds their whole space."""
        space, start, stop = chunks
        cuts = self._cuts[space]
        return _moved(memory, cuts[start] * self._itemsize), (cuts[stop] - cuts[start]) * self._itemsize

    def _shared(self, rank: int, cell: int) -> Operand:
        return Operand(1 + self._local[rank], Memory.STAGING, cell * self._cell)

    def _add(
        self, how: Copy | Reduce | Move | Combine, weight: Fraction | None, nbytes: int, target: Operand, own: Operand,
        source: Operand,
    ) -> None:  # fmt: skip
        if nbytes:
            does, left, right = arithmetic_of(how, weight, own, source)
            self.rows.append(Row(does, 0, nbytes, target, None, left, right, float(weight or 0)))


_COPY = Copy(0, 0)


def _moved(operand: Operand, nbytes: int) -> Operand:
    return Operand(operand.rank, operand.memory, operand.offset + nbytes) if nbytes else operand


def _parts(pieces: Iterable[Piece], frames: Sequence[Piece]) -> Iterator[list[tuple[Operand, int, int]]]:
    """Yield where each piece is in the frames: for each of its parts the place, the bytes before it, and its bytes."""
    number, filled = 0, 0
    for _, total in pieces:
        parts, done = [], 0
        while done < total:
            frame, capacity = frames[number]
            nbytes = min(total - done, capacity - filled)
            parts.append((_moved(frame, STAMP_BYTES + filled), done, nbytes))
            done += nbytes
            number, filled = (number + 1, 0) if filled + nbytes == capacity else (number, filled + nbytes)
        yield parts

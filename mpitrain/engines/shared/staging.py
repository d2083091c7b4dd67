"""Lower a schedule for ordinary arrays, which other ranks cannot reach: its messages pass through staging memory.

The sender copies a chunk into a *cell* and posts a flag. The receiver waits for the flag, and copies or reduces
straight from that cell. Nobody waits for a reader, since no cell is written while somebody may still read it.

    direct.allreduce on 2 ranks, rank 0
    own cell = chunk 1;  post 1
    wait for rank 1's flag 1;  chunk 0 += rank 1's cell;  rank 1's cell = chunk 0;  post 2
    wait for rank 1's flag 2;  chunk 1 = own cell

- A value that goes to several ranks is copied once.
- A rank that was the only reader of a cell writes its next message there. The cache lines are its own already, so they
  move between the cores half as often.
- If it has no next message, it may *write back* to the cell all the same. Between cores without a common cache, an
  EPYC reuses lines that the reader has written up to three times as fast as lines that it has only read.
- Only chunks of the result are written to the caller's memory. Other values stay in cells, where peers read them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

from mpitrain.analysis.replay import replay
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import INPUT, OUTPUT, Combine, Copy, Move, Reduce, Space, Step
from mpitrain.engines.executor.instructions import Chunk, Instruction, Place, instruction_of, pairs_of, result_of
from mpitrain.engines.executor.rows import COPY, POST, WAIT, Memory


class Listing(NamedTuple):
    """One rank's instructions. No rank has more `cells`, or posts a larger flag than `flags`."""

    instructions: Sequence[Instruction]
    cells: int
    flags: int


@dataclass(eq=False)
class _Cell:
    """One value in staging memory. `home_of`: the chunk that has no other memory; `taken` over by its reader."""

    place: Place
    home_of: Chunk | None = None
    readers: int = 0
    taken: bool = False


class _Staging:
    """A reading of the walk: where every value is. It lists the instructions of one rank."""

    def __init__(self, schedule: Schedule, rank: int):
        self.listed: list[Instruction] = []
        self.cells = [0] * schedule.size
        self._rank, self._in_place = rank, schedule.algorithm.kind.in_place
        self._results = [result_of(schedule, each) for each in range(schedule.size)]
        self._values: dict[Chunk, Place | _Cell] = {}  # of chunks that were written
        self._copies: dict[Chunk, _Cell] = {}  # of values that were sent
        self._read: list[list[_Cell]] = [[] for _ in range(schedule.size)]  # cells that each rank has reduced from
        self._seen = [0] * schedule.size  # flags that the listed rank has waited for
        self._received: dict[int, _Cell] = {}  # cells of other ranks, by the instruction that reads each

    def begin(self, rank: int, number: int, step: Step) -> Sequence[tuple[int, list[_Cell]]]:
        messages = []
        for _, (space, start, stop), weight in step.send:
            chunks = (self._chunk(rank, space, each) for each in range(start, stop))
            messages.append((number + 1, [self._sent(chunk, weight) for chunk in chunks]))
        if messages:
            self._list(rank, Instruction(POST, flag=number + 1))
        return messages

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[tuple[int, list[_Cell]]]) -> None:
        for receive, (flag, cells) in zip(step.recv, arrived, strict=True):
            if rank == self._rank and receive.peer != rank and self._seen[receive.peer] < flag:
                self._seen[receive.peer] = flag
                self.listed.append(Instruction(WAIT, receive.peer, flag))
            for each, cell in enumerate(cells, receive.chunks.start):
                chunk = self._chunk(rank, receive.chunks.space, each)
                if isinstance(receive, Reduce):
                    self._read[rank].append(cell)
                elif not self._is_result(chunk):
                    self._values[chunk] = cell
                    self._copies.pop(chunk, None)
                    continue
                self._write(chunk, cell.place, receive, (chunk,))
                if rank == self._rank != cell.place.rank and self._is_result(chunk):
                    self._received[len(self.listed) - 1] = cell
        for action in step.local:
            for first, second in pairs_of(action.source, action.target):
                source = self._chunk(rank, action.source.space, first)
                target = self._chunk(rank, action.target.space, second)
                self._write(target, self._place(source), action, (source, target))

    def with_write_backs(self) -> Iterator[Instruction]:
        """Yield the instructions, and a write to each cell that nobody needs any more once they have read it."""
        for at, instruction in enumerate(self.listed):
            yield instruction
            cell = self._received.get(at)
            if cell is not None and cell.readers == 1 and cell.home_of is None and not cell.taken:
                yield Instruction(COPY, chunks=instruction.chunks, target=cell.place, left=instruction.target)

    def unchanged(self) -> Iterator[Instruction]:
        """Yield copies of the input that is a part of the result as it is. They do nothing in a call in place."""
        for number in self._results[self._rank] if self._in_place else ():
            if (chunk := (self._rank, OUTPUT, number)) not in self._values:
                target = Place(self._rank, Memory.OUTPUT, number)
                yield Instruction(COPY, chunks=(chunk,), target=target, left=self._place(chunk))

    def _chunk(self, rank: int, space: Space, number: int) -> Chunk:
        return rank, OUTPUT if self._in_place and space is INPUT else space, number

    def _is_result(self, chunk: Chunk) -> bool:
        return chunk[1] is OUTPUT and chunk[2] in self._results[chunk[0]]

    def _place(self, chunk: Chunk) -> Place:
        rank, space, number = chunk
        if chunk not in self._values and space is not (OUTPUT if self._in_place else INPUT):
            self._values[chunk] = self._cell(rank, chunk)  # it has no value yet, and a right program uses none
        value = self._values.get(chunk) or Place(rank, Memory.INPUT, number)
        return value.place if isinstance(value, _Cell) else value

    def _cell(self, rank: int, home_of: Chunk | None = None) -> _Cell:
        while self._read[rank]:
            cell = self._read[rank].pop()
            if cell.readers == 1 and cell.home_of is None:
                cell.taken = True
                return _Cell(cell.place, home_of)
        self.cells[rank] += 1
        return _Cell(Place(rank, Memory.STAGING, self.cells[rank] - 1), home_of)

    def _sent(self, chunk: Chunk, weight: Fraction | None) -> _Cell:
        value = self._values.get(chunk)
        cell = value if isinstance(value, _Cell) and value.home_of == chunk else self._copies.get(chunk)
        if cell is None or cell.taken or weight is not None:
            source, cell = self._place(chunk), self._cell(chunk[0])
            self._list(chunk[0], instruction_of(Copy(0, 0), weight, (chunk,), cell.place, source, source))
            if weight is None:
                self._copies[chunk] = cell
        cell.readers += 1
        return cell

    def _write(
        self, chunk: Chunk, source: Place, how: Copy | Reduce | Move | Combine, chunks: tuple[Chunk, ...]
    ) -> None:
        rank, _, number = chunk
        own = self._place(chunk) if isinstance(how, Reduce | Combine) else source
        value = self._values.get(chunk)
        if self._is_result(chunk):
            self._values[chunk] = Place(rank, Memory.OUTPUT, number)
        elif not (isinstance(value, _Cell) and value.home_of == chunk and not value.readers):
            self._values[chunk] = self._cell(rank, chunk)
        self._copies.pop(chunk, None)
        self._list(rank, instruction_of(how, getattr(how, "weight", None), chunks, self._place(chunk), own, source))

    def _list(self, rank: int, instruction: Instruction) -> None:
        if rank == self._rank:
            self.listed.append(instruction)


def staged_listing(schedule: Schedule, rank: int, writes_back: bool) -> Listing:
    """Return a rank's instructions; a `ScheduleError` of the walk, such as a deadlock, is passed on."""
    staging = _Staging(schedule, rank)
    replay(schedule, staging)
    listed = [*staging.with_write_backs()] if writes_back else staging.listed
    idle = next((at for at, instruction in enumerate(listed) if instruction.does == WAIT), len(listed))
    listed[idle:idle] = staging.unchanged()
    return Listing(listed, max(staging.cells), max(map(len, schedule.programs)))

"""Lower one rank's steps to messages and local actions, for any size of data.

    ring.reduce_scatter on 3 ranks, rank 0
    send input 2;  receive cell 0;  await;  cell 0 = input 1 + cell 0
    send cell 0;   receive cell 1;  await;  output 0 = input 0 + cell 1

- Only chunks of the result are written to the caller's memory. Other values stay in *cells*, which are used again.
- A message to a rank that shares memory with this one is a copy into a shared cell, and a flag. `outbox` says which.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from fractions import Fraction
from functools import lru_cache
from typing import NamedTuple

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import INPUT, OUTPUT, Combine, Copy, Move, Program, Reduce, Send, Space, Step
from mpitrain.engines.binding import program_of, schedule_of
from mpitrain.engines.executor.instructions import Chunk, Instruction, Place, instruction_of, pairs_of, result_of
from mpitrain.engines.executor.rows import COPY, POST, WAIT, Memory
from mpitrain.engines.wire.outbox import inbox_of, outbox_of

OWN = 0
"""The `rank` of a place in this process. The shared cells of rank r of the node have the rank 1 + r."""


class Message(NamedTuple):
    """A message through the MPI library: its chunks, and the place from which each leaves or at which it arrives."""

    peer: int
    chunks: Sequence[Chunk]
    places: Sequence[Place]


class LoweredStep(NamedTuple):
    """One step: do `before`, exchange the messages, and do `after`."""

    before: Sequence[Instruction]
    sends: Sequence[Message]
    receives: Sequence[Message]
    after: Sequence[Instruction]


class Lowered(NamedTuple):
    """A rank's steps. They need so many `cells` of its own, and no step has more than `widest` chunks in messages."""

    steps: Sequence[LoweredStep]
    cells: int
    widest: int


@lru_cache(maxsize=256)
def lowered_of(algorithm: Algorithm, size: int, root: int, rank: int, node: tuple[int, ...] = ()) -> Lowered:
    """Lower the steps of one rank. `node` are the ranks that share memory, this one among them, or none."""
    return _Lowering(schedule_of(algorithm, size, root), rank, node).lowered(program_of(algorithm, rank, size, root))


class _Lowering:
    """Follows where the value of each chunk is."""

    def __init__(self, schedule: Schedule, rank: int, node: tuple[int, ...]):
        self._rank, self._in_place, self._results = rank, schedule.algorithm.kind.in_place, result_of(schedule, rank)
        self._local = {each: number for number, each in enumerate(node)}
        key = schedule.algorithm, schedule.size, schedule.root, rank, node
        self._copies = outbox_of(*key).copies
        self._inbox = inbox_of(*key)
        self._written: set[Chunk] = set()  # chunks of the result that are in the output
        self._held: dict[Chunk, Place] = {}  # other chunks that were written, and their cells
        self._cells = 0
        self._free: list[Place] = []
        self._taken: list[Place] = []

    def lowered(self, program: Program) -> Lowered:
        last_use = {
            self._chunk(space, number): flag
            for flag, step in enumerate(program, 1)
            for space, start, stop in step.named
            for number in range(start, stop)
        }
        steps = []
        for flag, step in enumerate(program, 1):
            steps.append(self._step(flag, step))
            self._held = {chunk: place for chunk, place in self._held.items() if last_use[chunk] > flag}
            self._free_cells()
        steps.append(LoweredStep([*self._unchanged()], (), (), ()))
        widths = (sum(len(message.chunks) for message in (*step.sends, *step.receives)) for step in steps)
        return Lowered(steps, self._cells, max(widths))

    def _step(self, flag: int, step: Step) -> LoweredStep:
        before = [*self._hand_to_node(flag)]
        sends = [self._send(entries, before) for entries in step.outgoing if entries[0].peer not in self._local]
        uses = Counter(self._chunks((*step.send, *step.recv)))
        after: list[Instruction] = []
        receives = []
        for entries in step.incoming:
            if entries[0].peer in self._local:
                after += self._take_from_node(entries)
            else:
                receives.append(self._receive(entries, uses, after))
        for action in step.local:
            for first, second in pairs_of(action.source, action.target):
                source, target = self._chunk(action.source.space, first), self._chunk(action.target.space, second)
                after.append(self._write(target, self._place(source), action, (source, target)))
        return LoweredStep(before, sends, receives, after)

    def _hand_to_node(self, flag: int) -> Iterator[Instruction]:
        for send, first in self._copies.get(flag, ()):
            for number, chunk in enumerate(self._chunks([send]), first):
                yield self._copy(chunk, Place(1 + self._local[self._rank], Memory.STAGING, number), send.weight)
        if flag in self._copies:
            yield Instruction(POST, flag=flag)

    def _take_from_node(self, entries: Sequence[Copy | Reduce]) -> Iterator[Instruction]:
        for entry in entries:
            peer, (flag, first) = self._local[entry.peer], next(self._inbox[entry.peer])
            if not entry.joined:
                yield Instruction(WAIT, peer, flag)
            for number, chunk in enumerate(self._chunks([entry]), first):
                yield self._write(chunk, Place(1 + peer, Memory.STAGING, number), entry, (chunk,))

    def _send(self, entries: Sequence[Send], before: list[Instruction]) -> Message:
        chunks, weight = [*self._chunks(entries)], entries[0].weight
        if weight is None:
            return Message(entries[0].peer, chunks, [*map(self._place, chunks)])
        places = [self._cell() for _ in chunks]
        before += (self._copy(chunk, place, weight) for chunk, place in zip(chunks, places, strict=True))
        return Message(entries[0].peer, chunks, places)

    def _receive(self, entries: Sequence[Copy | Reduce], uses: Counter[Chunk], after: list[Instruction]) -> Message:
        """Return a message. A copy arrives in the result itself, unless the step `uses` that chunk again."""
        how, chunks, places = entries[0], [*self._chunks(entries)], []
        for chunk in chunks:
            direct = isinstance(how, Copy) and self._is_result(chunk) and uses[chunk] == 1
            places.append(Place(OWN, Memory.OUTPUT, chunk[2]) if direct else self._cell())
            after.append(self._write(chunk, places[-1], how, (chunk,), spare=places[-1]))
        return Message(how.peer, chunks, places)

    def _copy(self, chunk: Chunk, target: Place, weight: Fraction | None) -> Instruction:
        source = self._place(chunk)
        return instruction_of(Copy(0, 0), weight, (chunk,), target, source, source)

    def _write(
        self, chunk: Chunk, source: Place, how: Copy | Reduce | Move | Combine, chunks: tuple[Chunk, ...],
        spare: Place | None = None,
    ) -> Instruction:  # fmt: skip
        """Return what gives a chunk its next value. One that is no result goes into the `spare` cell, if given."""
        own = self._place(chunk) if isinstance(how, Reduce | Combine) else source
        if self._is_result(chunk):
            self._written.add(chunk)
        else:
            self._held[chunk] = spare or self._held.get(chunk) or self._cell()
        return instruction_of(how, getattr(how, "weight", None), chunks, self._place(chunk), own, source)

    def _unchanged(self) -> Iterator[Instruction]:
        """Yield copies of the input that is a part of the result as it is. They do nothing in a call in place."""
        for number in self._results if self._in_place else ():
            if (chunk := self._chunk(OUTPUT, number)) not in self._written:
                target = Place(OWN, Memory.OUTPUT, number)
                yield Instruction(COPY, chunks=(chunk,), target=target, left=self._place(chunk))

    def _chunks(self, entries: Iterable[Send | Copy | Reduce]) -> Iterator[Chunk]:
        for entry in entries:
            space, start, stop = entry.chunks
            yield from (self._chunk(space, number) for number in range(start, stop))

    def _chunk(self, space: Space, number: int) -> Chunk:
        return self._rank, OUTPUT if self._in_place and space is INPUT else space, number

    def _is_result(self, chunk: Chunk) -> bool:
        return chunk[1] is OUTPUT and chunk[2] in self._results

    def _place(self, chunk: Chunk) -> Place:
        if chunk in self._written:
            return Place(OWN, Memory.OUTPUT, chunk[2])
        if chunk not in self._held and chunk[1] is not (OUTPUT if self._in_place else INPUT):
            self._held[chunk] = self._cell()  # it has no value yet, and a right program uses none
        return self._held.get(chunk) or Place(OWN, Memory.INPUT, chunk[2])

    def _cell(self) -> Place:
        if not self._free:
            self._free.append(Place(OWN, Memory.STAGING, self._cells))
            self._cells += 1
        self._taken.append(self._free.pop())
        return self._taken[-1]

    def _free_cells(self) -> None:
        needed = set(self._held.values())
        self._free += (place for place in reversed(self._taken) if place not in needed)
        self._taken = [place for place in self._taken if place in needed]

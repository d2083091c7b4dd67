"""Make steps of messages and sums that name values, not chunks.

In MSCCL all chunks are equally long, so a file may keep any value anywhere. Ours differ in length: a value of chunk c
fits only into the output's chunk c, and into some chunks of scratch. So a reader only tells which value comes from
which, and in which step. Memory is then given to the values as a compiler gives registers: a value takes its place in
the output if that is free, a sum overwrites a term that is not needed again, and a local copy is no action at all.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import groupby
from typing import NamedTuple

from mpitrain.collectives.steps import OUTPUT, SCRATCH, Chunks, Combine, Copy, Move, Reduce, Send, Space, Step

SEND, RECEIVE, LOCAL = range(3)
"""The parts of a step, in the order in which they act."""

Slot = tuple[Space, int]
"""One chunk of a rank's memory."""


class Time(NamedTuple):
    """When a rank does something: in which step, in which part of it, and where in that part's list."""

    step: int
    part: int
    place: tuple[int, ...] = ()


START = Time(0, SEND)


@dataclass(eq=False, slots=True)
class ChunkValue:
    """What one rank has of chunk `chunk`, from the time at which it is `made`. In an alltoall it is of rank `origin`.

    `uses` counts its readers, and `last_uses` says when the last two take it. `is_result`: it is needed at the end.
    """

    chunk: int
    origin: int | None
    made: Time
    slot: Slot | None = None
    uses: int = 0
    last_uses: tuple[Time, Time] = START, START
    is_result: bool = False

    def use(self, time: Time) -> None:
        """Record that the value is read at this time."""
        _, second, last = sorted((*self.last_uses, time))
        self.uses, self.last_uses = self.uses + 1, (second, last)


@dataclass(eq=False)
class Additions:
    """Additions of one rank: each of `results` is one of `own` plus one of `others`."""

    time: Time
    own: Sequence[ChunkValue]
    others: Sequence[ChunkValue]
    results: Sequence[ChunkValue]
    line: int


@dataclass(eq=False)
class ValueTransfer:
    """Values that go from one rank to another. Transfers with the same times at both ends make one message.

    `sums` are set if what arrives is added at once, by a `Reduce`.
    """

    sender: int
    receiver: int
    sent_at: Time
    received_at: Time
    sent: Sequence[ChunkValue]
    received: Sequence[ChunkValue]
    lines: tuple[int, int]
    sums: Additions | None = None


def can_add_on_arrival(transfer: ValueTransfer, sums: Additions) -> bool:
    """Return True if the message can be added into the memory of the sums' own terms, when it arrives."""
    arrival = transfer.received_at
    return arrival.step == sums.time.step and all(
        own.made <= arrival and not own.is_result and own.last_uses[0] < Time(arrival.step, RECEIVE) for own in sums.own
    )


class SlotAllocator:
    """The slots of one rank.

    Args:
        homes: the output chunk of each (origin, chunk) that has one on this rank.
        period: chunks of scratch so far apart are equally long.
    """

    def __init__(self, homes: dict[tuple[int | None, int], int], period: int):
        self._homes, self._period = homes, period
        self._taken: set[Slot] = set()
        self._free = defaultdict[int, list[int]](list)
        self._never_used: dict[int, int] = {}
        self.scratch = 0

    def home(self, value: ChunkValue) -> Slot | None:
        """Return the slot of the output that fits a value, if there is one."""
        chunk = self._homes.get((value.origin, value.chunk))
        return None if chunk is None else (OUTPUT, chunk)

    def place(self, value: ChunkValue, slot: Slot | None = None) -> Slot:
        """Put a value into `slot`, or else into the best one that is free. Return that slot."""
        home = self.home(value)
        value.slot = slot = slot or (home if home and home not in self._taken else self._scratch_for(value))
        self._taken.add(slot)
        return slot

    def read(self, value: ChunkValue) -> Slot:
        """Return the slot of a value, and count one of its uses."""
        value.uses -= 1
        assert value.slot is not None
        return value.slot

    def release(self, values: Iterable[ChunkValue]) -> None:
        """Free the slots of those values that are not needed again."""
        for value in values:
            if value.slot is not None and not (value.uses or value.is_result):
                self._taken.discard(value.slot)
                if value.slot[0] is SCRATCH:
                    heappush(self._free[value.chunk % self._period], value.slot[1])
                value.slot = None

    def _scratch_for(self, value: ChunkValue) -> Slot:
        kind = value.chunk % self._period
        if self._free[kind]:
            return SCRATCH, heappop(self._free[kind])
        chunk = self._never_used.get(kind, kind)
        self._never_used[kind] = chunk + self._period
        self.scratch = max(self.scratch, chunk + 1)
        return SCRATCH, chunk


Action = tuple[type[Move] | type[Combine], Slot, Slot]
"""A local action on one chunk: its kind, its source and its target."""


class RankSteps:
    """Collects what one rank does, gives memory to its values, and then makes its steps."""

    def __init__(self, rank: int, memory: SlotAllocator):
        self.rank, self.memory = rank, memory
        self.given: list[ChunkValue] = []
        self.results: list[ChunkValue] = []
        self.transfers: list[ValueTransfer] = []
        self.sums: list[Additions] = []
        self.slots: dict[ValueTransfer, list[Slot]] = {}
        self._actions = defaultdict[int, list[Action]](list)
        self._lines: dict[int, int] = {}

    def time_of(self, event: ValueTransfer | Additions) -> Time:
        """Return when this rank does its part of a transfer, or makes some sums."""
        if isinstance(event, Additions):
            return event.time
        return event.sent_at if event.sender == self.rank else event.received_at

    def allocate(self) -> None:
        """Go through the rank's work in order, and decide where each value is stored."""
        memory = self.memory
        for value in self.given:
            memory.place(value, value.slot)
        memory.release(self.given)
        events: list[ValueTransfer | Additions] = [*self.transfers, *self.sums]
        for event in sorted(events, key=self.time_of):
            step = self.time_of(event).step
            if isinstance(event, Additions):
                self._lines[step] = event.line
                for terms in zip(event.own, event.others, event.results, strict=True):
                    self._actions[step] += self._add(*terms)
            else:
                self._lines[step] = event.lines[event.receiver == self.rank]
                self.slots[event] = self._send(event) if event.sender == self.rank else self._receive(event)
        last = max(self._lines, default=0)
        for value in self.results:
            home = memory.home(value)
            assert home is not None and value.slot is not None
            if value.slot != home:
                self._actions[last].append((Move, value.slot, home))

    def _send(self, transfer: ValueTransfer) -> list[Slot]:
        slots = [self.memory.read(value) for value in transfer.sent]
        self.memory.release(transfer.sent)
        return slots

    def _receive(self, transfer: ValueTransfer) -> list[Slot]:
        memory, sums = self.memory, transfer.sums
        if sums is None:
            slots = [memory.place(value) for value in transfer.received]
        else:
            slots = [memory.place(total, memory.read(own)) for own, total in zip(sums.own, sums.results, strict=True)]
        memory.release(transfer.received if sums is None else sums.results)
        return slots

    def _add(self, own: ChunkValue, other: ChunkValue, total: ChunkValue) -> Iterator[Action]:
        memory = self.memory
        first, second = memory.read(own), memory.read(other)
        spent = [term for term in (own, other) if not (term.uses or term.is_result)]
        if spent:
            overwritten = min(spent, key=lambda term: term.slot != memory.home(total))
            yield Combine, second if overwritten is own else first, memory.place(total, overwritten.slot)
            overwritten.slot = None
        else:
            target = memory.place(total)
            yield Move, first, target
            yield Combine, second, target
        memory.release((own, other, total))

    def steps(self, ranks: Sequence["RankSteps"]) -> Iterator[tuple[Step, int]]:
        """Yield each step with its line. All `ranks` must have allocated: both ends of a message list alike ranges."""
        sends, receives = defaultdict[int, list[Send]](list), defaultdict[int, list[Copy | Reduce]](list)
        for _, group in groupby(sorted(self.transfers, key=self.time_of), _message_of):
            first, *_ = message = list(group)
            ends = [
                pair
                for transfer in message
                for pair in zip(ranks[first.sender].slots[transfer], ranks[first.receiver].slots[transfer], strict=True)
            ]
            sources, targets = zip(*_ranges(ends), strict=True)
            if first.sender == self.rank:
                sends[first.sent_at.step].append(Send(first.receiver, list(sources)))
            else:
                receives[first.received_at.step].append((Reduce if first.sums else Copy)(first.sender, list(targets)))
        for step in sorted({*sends, *receives, *self._actions}):
            local = [
                kind(source, target)
                for kind, actions in groupby(self._actions[step], lambda action: action[0])
                for source, target in _ranges([action[1:] for action in actions], apart=True)
            ]
            yield Step(sends[step], receives[step], local), self._lines.get(step, 0)


def _message_of(transfer: ValueTransfer) -> tuple[object, ...]:
    return transfer.sender, transfer.receiver, transfer.sent_at, transfer.received_at, transfer.sums is None


def _ranges(pairs: Sequence[tuple[Slot, Slot]], apart: bool = False) -> list[tuple[Chunks, Chunks]]:
    """Join pairs of slots that follow each other on both sides. With `apart`, the two sides must not overlap."""
    found: list[tuple[Chunks, Chunks]] = []
    for source, target in pairs:
        if found and [source, target] == [(chunks.space, chunks.stop) for chunks in found[-1]]:
            first, second = (Chunks(space, start, stop + 1) for space, start, stop in found[-1])
            if not (apart and first.overlaps(second)):
                found[-1] = first, second
                continue
        found.append((source[0][source[1]], target[0][target[1]]))
    return found

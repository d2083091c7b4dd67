"""A schedule in parts: what a rank does between one wait and the next, and on which memory.

A part has counts (calls of Python, messages, waits) and touches cells of memory, one for each chunk that a rank holds.
"""

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from mpitrain.analysis.replay import replay
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import (
    INPUT,
    OUTPUT,
    SCRATCH,
    Chunks,
    Combine,
    Copy,
    Program,
    Reduce,
    Send,
    Space,
    Step,
    chunk_count,
)
from mpitrain.engines.shared.lowering import Location, lower

Cell = Hashable
"""One chunk in the memory of one rank."""


class Touch(NamedTuple):
    """`target` becomes `source` (copy; pull: by the kernel, as a message) or combines with it. Bytes of one cell."""

    how: str
    source: tuple[Cell, ...]
    target: tuple[Cell, ...]
    nbytes: float


@dataclass(frozen=True)
class Part:
    """Begins once the rank's last part and the parts `after`, as (rank, number), of others are done."""

    rank: int
    after: tuple[tuple[int, int], ...] = ()
    counts: dict[str, float] = field(default_factory=dict)
    touches: tuple[Touch, ...] = ()


class Placed(NamedTuple):
    """A part in the order of all ranks' parts, and the places in it of what it comes after, but for its own rank's."""

    part: Part
    after: tuple[int, ...]


def in_order(programs: Sequence[Sequence[Part]]) -> list[Placed]:
    """Return all ranks' parts in an order in which each comes after what it waits for."""
    order: list[Placed] = []
    place: dict[tuple[int, int], int] = {}
    at = [0] * len(programs)
    while len(order) < sum(map(len, programs)):
        before = len(order)
        for rank, program in enumerate(programs):
            while at[rank] < len(program) and all(other in place for other in program[at[rank]].after):
                part = program[at[rank]]
                place[rank, at[rank]] = len(order)
                order.append(Placed(part, tuple(place[other] for other in part.after)))
                at[rank] += 1
        assert len(order) > before, "parts wait for each other in a circle"
    return order


def group_parts(schedule: Schedule, nbytes: float, tile: int) -> list[list[Part]]:
    """Return each rank's parts in shared memory, one for each lowered group. A row does `tile` bytes at a time."""
    lowered, in_place = lower(schedule), schedule.algorithm.kind.in_place
    chunk = nbytes / schedule.chunks

    def cells(place: Location) -> tuple[Cell, ...]:
        rank, (space, start, stop), staged = place
        where: Hashable = staged
        if staged is None:
            where = _space(space, in_place and rank not in lowered.kept)
        return tuple((rank, where, number) for number in range(start, stop))

    programs = []
    for rank, groups in enumerate(lowered.groups):
        program = []
        for number, group in enumerate(groups):
            counts: dict[str, float] = {"group": 1, "wait": len(group.waits), "post": group.awaited}
            if number == 0:
                counts["call"] = 1
            touches = []
            for action in group.actions:
                target = cells(action.target)
                combines = isinstance(action.how, Reduce | Combine)
                calls = "combines" if combines else "copies"
                counts[calls] = counts.get(calls, 0) + max(1, math.ceil(len(target) * chunk / tile))
                touches.append(Touch("combine" if combines else "copy", cells(action.source), target, chunk))
            program.append(Part(rank, tuple((w.rank, w.task) for w in group.waits), counts, tuple(touches)))
        programs.append(program)
    return programs


def _space(space: Space, in_place: bool) -> str:
    """Return the name of a space's memory: in place, input and output are one."""
    return str(OUTPUT if in_place and space is INPUT else space)


# What the steps of a program become as messages: three parts a step.
#
# post     begin its messages: what is short is copied out and sent at once
# receive  take what arrives, one after the other. A long message is pulled straight from the sender's memory once
#          both have begun it (in Open MPI: CMA), which is the receiver's work
# finish   once the receivers of its long messages are done with them: sum, and copy

POST, RECEIVE, FINISH = range(3)

Message = tuple[int, int, int]
"""The rank that sends or receives it, the number of the step, and which of the step's entries it is."""


class Matching:
    """A reading of the walk: which message is which."""

    def __init__(self) -> None:
        self.sent: dict[Message, Message] = {}  # by the receiver's
        self.received: dict[Message, Message] = {}  # by the sender's

    def begin(self, rank: int, number: int, step: Step) -> Sequence[Message]:
        return [(rank, number, at) for at in range(len(step.send))]

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[Message]) -> None:
        for at, sent in enumerate(arrived):
            self.sent[rank, number, at] = sent
            self.received[sent] = (rank, number, at)


def message_parts(schedule: Schedule, nbytes: float, eager: int) -> list[list[Part]]:
    """Return each rank's parts by messages. Messages of fewer than `eager` bytes are sent at once."""
    matching = Matching()
    replay(schedule, matching)
    chunk = nbytes / schedule.chunks
    return [
        [
            part
            for number, step in enumerate(program)
            for part in _Stage(schedule, matching, rank, number, step, chunk, eager).parts()
        ]
        for rank, program in enumerate(schedule.programs)
    ]


@dataclass
class _Stage:
    """One step of one rank."""

    schedule: Schedule
    matching: Matching
    rank: int
    number: int
    step: Step
    chunk: float
    eager: int

    def parts(self) -> tuple[Part, Part, Part]:
        return self._post(), self._receive(), self._finish()

    def _post(self) -> Part:
        step = self.step
        counts: dict[str, float] = {"stage" if step.send or step.recv else "local": 1}
        touches: list[Touch] = []
        if self.number == 0:
            counts["call"] = 1
            if self._kept(self.rank):
                counts["copies"] = 1
                for chunk in range(self.schedule.chunks):
                    own = self._cells(self.rank, OUTPUT[chunk])
                    touches.append(Touch("copy", ((self.rank, "the caller's", chunk),), own, self.chunk))
        for message in step.outgoing:
            self._count(counts, "send", chunk_count(message) * self.chunk)
        return Part(self.rank, (), counts, tuple(touches))

    def _receive(self) -> Part:
        counts: dict[str, float] = {}
        after, touches = [], []
        arrivals = self._arrivals()
        for message in self.step.incoming:
            self._count(counts, "receive", chunk_count(message) * self.chunk)
        for at, is_long in enumerate(self._in_long_messages(self.step.incoming)):
            sender, number, which = self.matching.sent[self.rank, self.number, at]
            after.append((sender, 3 * number + POST))
            if is_long:
                source = self.schedule.programs[sender][number].send[which].chunks
                private = source.space is SCRATCH or self._kept(sender)
                how = "pull_private" if private else "pull"
                touches.append(Touch(how, self._cells(sender, source), arrivals[at], self.chunk))
        return Part(self.rank, tuple(after), counts, tuple(touches))

    def _finish(self) -> Part:
        counts: dict[str, float] = {"combines": 0, "copies": 0}
        touches = []
        for at, (receive, arrival) in enumerate(zip(self.step.recv, self._arrivals(), strict=True)):
            if self.step.must_stage(at):
                combines = isinstance(receive, Reduce)
                counts["combines" if combines else "copies"] += 1
                target = self._cells(self.rank, receive.chunks)
                touches.append(Touch("combine" if combines else "copy", arrival, target, self.chunk))
        for action in self.step.local:
            combines = isinstance(action, Combine)
            counts["combines" if combines else "copies"] += 1
            source, target = self._cells(self.rank, action.source), self._cells(self.rank, action.target)
            touches.append(Touch("combine" if combines else "copy", source, target, self.chunk))
        after = []
        for at, is_long in enumerate(self._in_long_messages(self.step.outgoing)):
            if is_long:
                receiver, number, _ = self.matching.received[self.rank, self.number, at]
                after.append((receiver, 3 * number + RECEIVE))
        return Part(self.rank, tuple(after), counts, tuple(touches))

    def _in_long_messages(self, messages: Sequence[Sequence[Send | Copy | Reduce]]) -> list[bool]:
        """Return for each range of these messages whether its message is long."""
        return [chunk_count(message) * self.chunk >= self.eager for message in messages for _ in message]

    def _count(self, counts: dict[str, float], what: str, nbytes: float) -> None:
        """Count a message, as short or as long."""
        short = nbytes < self.eager
        counts[what if short else f"{what}_long"] = counts.get(what if short else f"{what}_long", 0) + 1
        if short:
            counts["short_bytes"] = counts.get("short_bytes", 0) + nbytes

    def _arrivals(self) -> list[tuple[Cell, ...]]:
        """Return where each message arrives: in place, or in the staging memory."""
        found: list[tuple[Cell, ...]] = []
        used = 0
        for at, receive in enumerate(self.step.recv):
            length = receive.chunks.stop - receive.chunks.start
            if self.step.must_stage(at):
                found.append(tuple((self.rank, "staged", used + number) for number in range(length)))
                used += length
            else:
                found.append(self._cells(self.rank, receive.chunks))
        return found

    def _cells(self, rank: int, chunks: Chunks) -> tuple[Cell, ...]:
        space = _space(chunks.space, self.schedule.algorithm.kind.in_place)
        return tuple((rank, space, number) for number in range(chunks.start, chunks.stop))

    def _kept(self, rank: int) -> bool:
        """Whether the rank's program works on a copy, since MPI leaves its caller's memory as it is."""
        program: Program = self.schedule.programs[rank]
        reduce = self.schedule.algorithm.collective == "reduce"
        return reduce and rank != self.schedule.root and any(step.recv for step in program)

"""Walk all ranks' programs to their ends in one process, whatever a value is.

Proving, pricing and counting are three readings of one walk. A reading says what a rank sends when a step begins and
what becomes of what it receives when the step ends. The walk matches messages of each pair of ranks in order, and lets
a step end only once each of its messages has been met by its partner: as if every send were synchronous, so that what
walks through here cannot deadlock under any buffering. A reading gets one payload for each range of a message, so both
ends must list as many ranges.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import Copy, Program, Reduce, Send, Step
from mpitrain.errors import ScheduleError

# Why ranks wait for ever, in words that say what to change.

ONE_STEP = "Put both into one Step(send=[...], recv=[...])."


class Waiting(NamedTuple):
    """A rank that cannot end its step: its messages that no partner has met."""

    step: int
    sends: Sequence[Send]
    receives: Sequence[Copy | Reduce]

    @property
    def peer(self) -> int:
        """For whom it waits, first of all."""
        return (*self.receives, *self.sends)[0].peer


def explained(waiting: Mapping[int, Waiting], programs: Sequence[Program]) -> ScheduleError:
    """The fault of one rank among those that wait: for one that has ended if there is such, else in a cycle."""
    for rank, own in waiting.items():
        if own.peer not in waiting:
            return ScheduleError(
                f"{_waits(rank, own)}, whose program has ended. {_partner(own)}", rank=rank, step=own.step
            )
    cycle = [next(iter(waiting))]
    while cycle[-1] not in cycle[:-1]:
        cycle.append(waiting[cycle[-1]].peer)
    cycle = cycle[cycle.index(cycle[-1]) : -1]
    steps = [waiting[other] for other in cycle]
    one_way = not any(step.receives for step in steps) or not any(step.sends for step in steps)
    never = [rank for rank in cycle if one_way and _never_met(rank, waiting, programs)]
    rank = min(never or cycle)
    own, peer = waiting[rank], waiting[waiting[rank].peer]
    if never:
        why = f", which never {'sends' if own.receives else 'receives'} it. {_partner(own)}"
    elif not any(step.receives for step in steps):
        why = (
            f", which sends to rank {peer.peer}: they all send before they receive. Small messages may get through, "
            f"large ones hang. {ONE_STEP}"
        )
    elif not any(step.sends for step in steps):
        why = f", which waits for one from rank {peer.peer}: they all receive before they send. {ONE_STEP}"
    elif own.receives and peer.sends:
        why = f", but rank {own.peer} sends to rank {peer.sends[0].peer}.{_other_side(rank, own, len(programs))}"
    elif peer.receives:
        why = f", but rank {own.peer} waits for a message from rank {peer.peer}: none of them can continue."
    else:
        why = f", but rank {own.peer} sends to rank {peer.peer}: none of them can continue."
    return ScheduleError(_waits(rank, own) + why, rank=rank, step=own.step)


def _never_met(rank: int, waiting: Mapping[int, Waiting], programs: Sequence[Program]) -> bool:
    """Whether its partner has no message for this rank in the steps to come."""
    own = waiting[rank]
    left = programs[own.peer][waiting[own.peer].step + 1 :]
    return not any(other.peer == rank for step in left for other in (step.send if own.receives else step.recv))


def _waits(rank: int, own: Waiting) -> str:
    if own.receives:
        return f"rank {rank} waits for a message from rank {own.peer}"
    return f"rank {rank} sends to rank {own.peer}"


def _partner(own: Waiting) -> str:
    if own.receives:
        return "Every Copy and Reduce needs a Send at the other rank."
    return "Every Send needs a Copy or a Reduce at the other rank."


def _other_side(rank: int, own: Waiting, size: int) -> str:
    """Where a rank receives from the neighbour to which it sends: the most usual slip in a ring."""
    if not own.sends or own.sends[0].peer != own.receives[0].peer:
        return ""
    distance, receive = (own.peer - rank) % size, type(own.receives[0]).__name__
    if distance == 1:
        to, from_, peer = "its right neighbour", "its left", "rank - 1"
    elif distance == size - 1:
        to, from_, peer = "its left neighbour", "its right", "rank + 1"
    else:
        to, from_, peer = f"rank + {distance}", f"rank - {distance}", f"rank - {distance}"
    return f" If every rank sends to {to}, it receives from {from_}: {receive}(({peer}) % size, ...)."


class Reading(Protocol):
    """What a value is: payloads are made by `begin`, carried by the walk, and consumed by `end`."""

    def begin(self, rank: int, number: int, step: Step) -> Sequence[Any]:
        """The step begins: one payload for each of its sends."""

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[Any]) -> None:
        """The step ends: `arrived` has one payload for each of its receives."""


def replay(schedule: Schedule, reading: Reading) -> None:
    """Run every rank's program through `reading`; `ScheduleError` if they cannot all come to their ends."""
    walk = _Walk(schedule, reading)
    try:
        walk.run()
    except ScheduleError as error:
        raise walk.fault or error from None


class _Walk:
    def __init__(self, schedule: Schedule, reading: Reading):
        self.programs = schedule.programs
        self.size = schedule.size
        self.reading = reading
        self.at = [-1] * self.size  # the step each rank is in
        self.sent: Counter[tuple[int, int]] = Counter()  # (from, to): messages begun so far, by the sender
        self.awaited: Counter[tuple[int, int]] = Counter()  # and by the receiver
        self.wires: dict[tuple[int, int], deque[Any]] = {}
        self.fault: ScheduleError | None = None  # the first message to a rank that is not there, or of unlike ends
        entries = (entry for program in self.programs for step in program for entry in (*step.send, *step.recv))
        self.ends = _Ends() if any(entry.joined for entry in entries) else None

    def run(self) -> None:
        """Move each rank from 0 on, and whoever that sets free, as far as they can go."""
        ready = list(reversed(range(self.size)))
        while ready:
            rank = ready.pop()
            while self._may_end(rank):
                if self.at[rank] >= 0:
                    self._end(rank)
                self.at[rank] += 1
                if self.at[rank] == len(self.programs[rank]):
                    break
                ready += self._begin(rank)
        if self.fault is not None:
            raise self.fault
        if waiting := self.waiting():
            raise explained(waiting, self.programs)

    def _begin(self, rank: int) -> set[int]:
        number = self.at[rank]
        step = self.programs[rank][number]
        partners = {message.peer for message in (*step.send, *step.recv)}
        for peer in partners:
            if not 0 <= peer < self.size or peer == rank:
                self.fault = self.fault or _astray(rank, number, step, peer, self.size)
                partners = partners - {peer}
        if self.ends is not None:
            self.fault = self.fault or self.ends.begin(rank, number, step)
        for send, payload in zip(step.send, self.reading.begin(rank, number, step), strict=True):
            self.wires.setdefault((rank, send.peer), deque()).append(payload)
            self.sent[rank, send.peer] += 1
        for receive in step.recv:
            self.awaited[receive.peer, rank] += 1
        return partners

    def _may_end(self, rank: int) -> bool:
        if self.at[rank] < 0:
            return True
        return self.at[rank] < len(self.programs[rank]) and self._missing(rank) is None

    def _missing(self, rank: int) -> int | None:
        """A partner of the current step who has not met one of its messages yet."""
        step = self.programs[rank][self.at[rank]]
        for send in step.send:
            if self.awaited[rank, send.peer] < self.sent[rank, send.peer]:
                return send.peer
        for receive in step.recv:
            if self.sent[receive.peer, rank] < self.awaited[receive.peer, rank]:
                return receive.peer
        return None

    def _end(self, rank: int) -> None:
        step = self.programs[rank][self.at[rank]]
        arrived = [self.wires[receive.peer, rank].popleft() for receive in step.recv]
        self.reading.end(rank, self.at[rank], step, arrived)

    def waiting(self) -> dict[int, Waiting]:
        """The ranks that have not come to their ends."""
        return {
            rank: self._unmet(rank)
            for rank in range(self.size)
            if self.at[rank] < len(self.programs[rank]) and self._missing(rank) is not None
        }

    def _unmet(self, rank: int) -> Waiting:
        step = self.programs[rank][self.at[rank]]
        return Waiting(
            self.at[rank],
            [send for send in step.send if self.awaited[rank, send.peer] < self.sent[rank, send.peer]],
            [receive for receive in step.recv if self.sent[receive.peer, rank] < self.awaited[receive.peer, rank]],
        )


class _End(NamedTuple):
    """One end of a message: its step, and its entries there."""

    step: int
    entries: Sequence[Send | Copy | Reduce]

    def __str__(self) -> str:
        chunks = ", ".join(str(entry.chunks) for entry in self.entries)
        return f"{len(self.entries)} range{'s' * (len(self.entries) > 1)} of chunks ({chunks})"


class _Ends:
    """Compares the two ends of each message, once both have begun."""

    def __init__(self) -> None:
        self._sent = defaultdict[tuple[int, int], deque[_End]](deque)
        self._awaited = defaultdict[tuple[int, int], deque[_End]](deque)

    def begin(self, rank: int, number: int, step: Step) -> ScheduleError | None:
        """Return the error if a message of this step has another number of ranges at its other end."""
        for sends in step.outgoing:
            self._sent[rank, sends[0].peer].append(_End(number, sends))
        for receives in step.incoming:
            self._awaited[receives[0].peer, rank].append(_End(number, receives))
        for source, target in [(rank, send.peer) for send in step.send] + [(recv.peer, rank) for recv in step.recv]:
            while self._sent[source, target] and self._awaited[source, target]:
                sent, awaited = self._sent[source, target].popleft(), self._awaited[source, target].popleft()
                if len(sent.entries) != len(awaited.entries):
                    return ScheduleError(
                        f"rank {source} sends {sent} in one message, but rank {target} receives {awaited}. "
                        "Both must list the same ranges.",
                        rank=target, step=awaited.step,
                    )  # fmt: skip
        return None


def _astray(rank: int, number: int, step: Step, peer: int, size: int) -> ScheduleError:
    """A message to itself, or to a rank that is not there. It is never met: the walk goes on as far as it can."""
    does = "sends to" if any(send.peer == peer for send in step.send) else "receives from"
    if peer == rank:
        fault = f"rank {rank} {does} itself: expected another rank, since it has its own data"
        return ScheduleError(fault, rank=rank, step=number)
    hint = ""
    # At other sizes it is as likely one that wants a power of two.
    if peer in (-1, size) and size > 1 and size & (size - 1) == 0:
        hint = f" In a ring, take (rank {'-' if peer < 0 else '+'} 1) % size."
    fault = f"rank {rank} {does} rank {peer}, but ranks are 0 to {size - 1}.{hint}"
    return ScheduleError(fault, rank=rank, step=number)


# When each step ends, if every step takes as long as any other: the rounds of a schedule.


def rounds(schedule: Schedule) -> int:
    """The number of steps that must follow each other."""
    return max((ended[-1] for ended in rounds_so_far(schedule)[0] if ended), default=0)


def rounds_so_far(schedule: Schedule) -> tuple[list[list[int]], Mapping[int, Waiting]]:
    """For each rank, for each of its steps: the round in which it ends, counted from 1. Local steps take no time.

    And the ranks that wait for ever: their step that does so is the last one told.
    """
    reading = _Rounds(schedule.size)
    walk = _Walk(schedule, reading)
    with suppress(ScheduleError):
        walk.run()
    stuck = walk.waiting()
    for rank in stuck:
        reading.ended[rank].append(max(reading.ended[rank], default=0) + 1)
    return reading.ended, stuck


class _Rounds:
    def __init__(self, size: int):
        self.ended: list[list[int]] = [[] for _ in range(size)]

    def _now(self, rank: int) -> int:
        return self.ended[rank][-1] if self.ended[rank] else 0

    def begin(self, rank: int, number: int, step: Step) -> Sequence[int]:
        return [self._now(rank) + 1] * len(step.send)

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[int]) -> None:
        self.ended[rank].append(max([self._now(rank) + bool(step.send or step.recv), *arrived]))

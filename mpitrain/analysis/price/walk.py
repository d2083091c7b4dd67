"""Walk every rank's program on a flat network, where there are not too many messages: the price of the schedule.

The rules are those of `price`: a message occupies its sender's port, then its receiver's; a step's messages follow each
other at a port; what is summed takes its time once all have come. But clocks are lines (`Envelope`), programs are not
kept, and nobody waits for a receiver: what has left is there. So 65,536 ranks can be walked.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from mpitrain.analysis.price.message_times import (
    ZERO,
    Arrival,
    Costs,
    Envelope,
    Line,
    highest,
    in_order,
    later,
    never_before,
    plus,
    taken_at_least,
    taken_at_most,
)
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import Combine, Copy, Reduce, Send, Step
from mpitrain.errors import ScheduleError


class Walked(NamedTuple):
    """When the last rank is done. The two differ only if the order of messages at a port depends on their size."""

    lower: Envelope
    upper: Envelope


def walk(schedule: Schedule, costs: Costs) -> Walked:
    """The price of a whole schedule; `ScheduleError` if a rank waits for what nobody sends."""
    ranks = _Ranks(schedule, costs)
    end = ranks.run()
    if not ranks.undecided:
        return Walked(end, end)
    return Walked(*(_Ranks(schedule, costs, take).run() for take in (taken_at_least, taken_at_most)))


class _Ranks:
    """`take` says when a port is done with several messages. None: it takes them in their order, if they have one."""

    def __init__(
        self, schedule: Schedule, costs: Costs, take: Callable[[Envelope, list[Arrival]], Envelope] | None = None
    ):
        self.schedule, self.costs, self.take = schedule, costs, take
        size = schedule.size
        self.programs = [schedule.algorithm(rank, size, **schedule.parameters) for rank in range(size)]
        self.steps: list[Step | None] = [None] * size
        self.sources: list[Sequence[int]] = [()] * size  # of the messages that a rank's step receives
        self.clock: list[Envelope] = [ZERO] * size
        self.out: list[Envelope] = [ZERO] * size  # when all of a rank's step has been sent
        self.arrived: list[list[Arrival]] = [[] for _ in range(size)]
        self.wires: dict[tuple[int, int], deque[Arrival] | Arrival] = {}
        self.awaited: set[tuple[int, int]] = set()
        self.undecided = False

    def run(self) -> Envelope:
        ready = list(reversed(range(self.schedule.size)))
        while ready:
            self._advance(ready.pop(), ready)
        for source, target in sorted(self.awaited):
            raise ScheduleError(f"{self.schedule}: rank {target} waits for ever for a message from rank {source}")
        return highest(line for clock in set(self.clock) for line in clock)

    def _advance(self, rank: int, ready: list[int]) -> None:
        """Go on with a rank's program until it waits; `ready` gets those who waited for what it sends."""
        step, program = self.steps[rank], self.programs[rank]
        arrived = self.arrived[rank]
        while True:
            if step is None:
                step = next(program, None)
                if step is None:
                    return
                if step.send:
                    self._send(rank, step, ready)
                else:
                    self.out[rank] = self.clock[rank]
                self.sources[rank] = [receive.peer for receive in step.recv if not receive.joined]
            for source in self.sources[rank][len(arrived) :]:
                message = self._take((source, rank))
                if message is None:
                    self.steps[rank] = step
                    return
                arrived.append(message)
            self._end(rank, step, arrived)
            self.steps[rank] = step = None

    def _take(self, wire: tuple[int, int]) -> Arrival | None:
        """The next message; who finds none is awaited."""
        found = self.wires.get(wire)
        if found is None:
            self.awaited.add(wire)
            return None
        if isinstance(found, Arrival):
            del self.wires[wire]
            return found
        message = found.popleft()
        if not found:
            del self.wires[wire]
        return message

    def _send(self, rank: int, step: Step, ready: list[int]) -> None:
        out = self.clock[rank]
        for peer, chunks in messages_of(step.send):
            takes = self.costs.message(rank, peer, chunks)
            out = plus(out, takes)
            self._put((rank, peer), Arrival(out, takes))
            if (rank, peer) in self.awaited:
                self.awaited.discard((rank, peer))
                ready.append(peer)
        self.out[rank] = out

    def _put(self, wire: tuple[int, int], message: Arrival) -> None:
        found = self.wires.get(wire)
        if found is None:
            self.wires[wire] = message
        elif isinstance(found, Arrival):
            self.wires[wire] = deque((found, message))
        else:
            found.append(message)

    def _end(self, rank: int, step: Step, arrived: list[Arrival]) -> None:
        clock = self.out[rank]
        if arrived:
            clock = later(clock, self._received(self.clock[rank], arrived))
            arrived.clear()
        summed = combined_chunks(step)
        self.clock[rank] = plus(clock, (0, self.costs.gamma * summed)) if summed else clock

    def _received(self, port: Envelope, arrived: list[Arrival]) -> Envelope:
        if len(arrived) == 1:
            return later(plus(port, arrived[0].takes), arrived[0].left)
        if self.take is not None:
            return self.take(port, arrived)
        # The order by values at one byte is an order at all sizes, if each message is never before the last one.
        last = ZERO
        for left, takes, _ in in_order(arrived):
            if left is not last and not never_before(left, last):
                self.undecided = True
            last = left
            port = later(plus(port, takes), left)
        return port


def combined_chunks(step: Step) -> int:
    """How many chunks a step sums."""
    total = 0
    for receive in step.recv:
        if isinstance(receive, Reduce):
            total += receive.chunks.stop - receive.chunks.start
    for action in step.local:
        if isinstance(action, Combine):
            total += action.target.stop - action.target.start
    return total


# Some ranks' programs, as what they cost: who speaks for all, where all do alike.
#
# Ranks at both ends are among them, where guests and hosts, roots and last nodes are; the others lie between.

LIGHT, HEAVY = 400, 20_000
"""Messages and steps of a program that is quickly made, and of one that takes a good part of a second."""

BUDGET = 500_000
"""Messages and steps of all programs of a sample, about."""

FEWEST, MOST, MOST_IF_LIGHT = 2, 4, 24
"""Ranks of a sample."""


class StepCost(NamedTuple):
    """A step: (peer, chunks) of each message, how many chunks it sums, and how many ranges it sends."""

    sends: tuple[tuple[int, int], ...]
    receives: tuple[tuple[int, int], ...]
    sums: int
    ranges: int


ProgramCost = list[StepCost]

End = tuple[int, int]
"""Of a message: the step, and its place among those of the step."""


def program_cost(schedule: Schedule, rank: int) -> ProgramCost:
    """One rank's steps; those without messages, that sum nothing, are left out."""
    found = []
    for step in schedule.algorithm(rank, schedule.size, **schedule.parameters):
        send, recv, local = step
        sums = combined_chunks(step) if recv or local else 0
        if send or recv or sums:
            found.append(StepCost(messages_of(send), messages_of(recv), sums, len(send)))
    return found


def messages_of(entries: tuple[Send, ...] | tuple[Copy | Reduce, ...]) -> tuple[tuple[int, int], ...]:
    """Return (peer, chunks) of each message. `Step.outgoing` would take too long for a million of them."""
    found: list[tuple[int, int]] = []
    for entry in entries:
        _, start, stop = entry[1]
        found.append((entry[0], stop - start + (found.pop()[1] if entry.joined else 0)))
    return tuple(found)


class Sample:
    """`programs`: of the ranks that were asked."""

    def __init__(self, schedule: Schedule):
        self.schedule = schedule
        self.programs: dict[int, ProgramCost] = {}
        self._ends: dict[tuple[int, bool], dict[int, list[tuple[int, int]]]] = {}
        self._between: dict[tuple[int, int], dict[tuple[bool, int | None], list[tuple[End, End]]]] = {}
        first = self.program(0)
        self.weight = len(first) + sum(part.ranges + len(part.receives) for part in first)
        most = MOST_IF_LIGHT if self.weight <= LIGHT else MOST
        room = max(FEWEST, min(most, BUDGET // (self.weight + 1)))
        for rank in ranks_of(schedule.size, room):
            self.program(rank)

    def program(self, rank: int) -> ProgramCost:
        if rank not in self.programs:
            self.programs[rank] = program_cost(self.schedule, rank)
        return self.programs[rank]

    def others(self, ranks: Iterable[int]) -> dict[int, ProgramCost]:
        """Return the programs of these ranks, without taking them into the sample."""
        return {rank: self.programs.get(rank) or program_cost(self.schedule, rank) for rank in ranks}

    def pairs(self) -> Iterator[tuple[int, int]]:
        """Yield each sampled rank with each rank that it exchanges messages with."""
        for rank, program in self.programs.items():
            for peer in {peer for part in program for peer, _ in (*part.sends, *part.receives)}:
                yield rank, peer

    def ends(self, rank: int, peer: int, outwards: bool) -> list[tuple[int, int]]:
        """The rank's messages to a peer, or from it: the step of each, and its place among those of the step."""
        if (rank, outwards) not in self._ends:
            found: dict[int, list[tuple[int, int]]] = {}
            for number, part in enumerate(self.program(rank)):
                for place, (other, _) in enumerate(part.sends if outwards else part.receives):
                    found.setdefault(other, []).append((number, place))
            self._ends[rank, outwards] = found
        return self._ends[rank, outwards].get(peer, [])

    def between(self, source: int, target: int, sent: int | None, received: int | None) -> list[tuple[End, End]]:
        """Both ends of the messages from one rank to another that leave in a step, or come in a step."""
        found = self._between.get((source, target))
        if found is None:
            found = self._between[source, target] = {}
            for ends in zip(self.ends(source, target, True), self.ends(target, source, False), strict=True):
                found.setdefault((True, ends[0][0]), []).append(ends)
                found.setdefault((False, ends[1][0]), []).append(ends)
        return found.get((True, sent) if sent is not None else (False, received), [])

    @cached_property
    def messages(self) -> int:
        """Estimate the work of a whole walk: the messages of all ranks, each counted once for each of its ranges.

        Ranks at the ends are counted once, others stand for the rest.
        """
        sent = {rank: sum(part.ranges for part in program) for rank, program in self.programs.items()}
        inner = [count for rank, count in sent.items() if rank != self.schedule.root] or [0]
        return sent.get(self.schedule.root, 0) + self.schedule.size * max(1, -(-sum(inner) // len(inner)))


def ranks_of(size: int, count: int) -> Sequence[int]:
    """So many ranks: the last, the first ones, and some between, of which none divides the world evenly."""
    ends = [0, size - 1, 1, size - 2, 2, size - 3, 3]
    between = [size * (2 * at + 1) // (2 * count + 1) for at in range(count)]
    mixed = [rank for pair in zip(ends, between, strict=False) for rank in pair] + between[len(ends) :]
    return list(dict.fromkeys(rank for rank in mixed if 0 <= rank < size))[:count]


# What a step takes a rank if it waits for nobody: its ports' time and its sums.


class Work(NamedTuple):
    """What its messages take at the port out and at the port in, and what it sums."""

    sending: Line
    receiving: Line
    summing: Line

    @property
    def envelope(self) -> Envelope:
        """Both ports are busy at one time."""
        return plus(later((self.sending,), (self.receiving,)), self.summing)


def works_of(rank: int, program: ProgramCost, costs: Costs) -> list[Work]:
    """Return the work of each step. Of a rank with several ports, the busiest one counts each way."""
    alike: dict[Hashable, Work] = {}
    found = []
    for part in program:
        key: Hashable = part
        if costs.wire is not None:  # it does not matter with whom
            key = (len(part.sends), len(part.receives), part.sums, _chunks(part.sends), _chunks(part.receives))
        work = alike.get(key)
        if work is None:
            work = alike[key] = _work(rank, part, costs)
        found.append(work)
    return found


def _chunks(messages: tuple[tuple[int, int], ...]) -> int:
    return messages[0][1] if len(messages) == 1 else sum([chunks for _, chunks in messages])


def _work(rank: int, part: StepCost, costs: Costs) -> Work:
    summing = (0, costs.gamma * part.sums)
    if costs.wire is not None:
        alpha, beta = costs.wire
        sending, receiving = ((alpha * len(messages), beta * _chunks(messages)) for messages in part[:2])
        return Work(sending, receiving, summing)
    out, into = defaultdict[Hashable, list[Line]](list), defaultdict[Hashable, list[Line]](list)
    for peer, chunks in part.sends:
        out[costs.network.ports_of(rank, peer)[0]].append(costs.sending(rank, peer, chunks))
    for peer, chunks in part.receives:
        into[costs.network.ports_of(peer, rank)[1]].append(costs.message(peer, rank, chunks))
    into.pop(None, None)
    alpha, beta = _busiest(out.values())
    if part.sends and all(costs.must_ask(chunks) for _, chunks in part.sends):
        alpha += costs.rendezvous
    return Work((alpha, beta), _busiest(into.values()), summing)


def _busiest(ports: Iterable[list[Line]]) -> Line:
    """Return the time of the port that takes longest for large data."""
    beta, alpha = max(((sum(b for _, b in lines), sum(a for a, _ in lines)) for lines in ports), default=(0, 0))
    return alpha, beta


def one_after_the_other(steps: Iterable[Envelope]) -> Envelope:
    """How long steps take that follow each other."""
    return total_of(Counter(steps))


def alone(works: Iterable[Work]) -> Envelope:
    """How long a rank takes that waits for nobody."""
    envelopes: Counter[Envelope] = Counter()
    for work, times in Counter(works).items():
        envelopes[work.envelope] += times
    return total_of(envelopes)


def total_of(steps: Counter[Envelope]) -> Envelope:
    """Return the time of steps that follow each other, given how often each occurs."""
    total = ZERO
    for envelope, times in steps.items():
        total = highest((a + times * c, b + times * d) for a, b in total for c, d in envelope)
    return total

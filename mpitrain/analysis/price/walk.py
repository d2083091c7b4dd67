"""Walk every rank's program, where there are not too many messages: the price of the whole schedule.

The rules are those of `price`: a message occupies its sender's port, then its receiver's; a step's messages follow each
other at a port; what is summed takes its time once all have come. But clocks are lines (`Envelope`), programs are not
kept, and nobody waits for a receiver: what has left is there. So 65,536 ranks can be walked.
"""

from collections import Counter, deque
from collections.abc import Hashable, Iterable, Sequence
from functools import cached_property
from itertools import repeat
from typing import NamedTuple

from mpitrain.analysis.price.message_times import (
    ZERO,
    Costs,
    Crowd,
    Envelope,
    Flows,
    Line,
    highest,
    later,
    never_before,
    plus,
)
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import Combine, Copy, Reduce, Send, Step
from mpitrain.errors import ScheduleError
from mpitrain.interconnect.topology import Link


class Message(NamedTuple):
    """When it has left its sender, for how long it occupies the receiver's port, and in which turn it travels."""

    sent: Envelope
    occupies: Line
    turn: int


class Walked(NamedTuple):
    """When the last rank is done. At a port where the order of messages depends on their size, some order is taken:
    `upper` is then no more than a bound, and so is `lower`, for which they come together there."""

    lower: Envelope
    upper: Envelope


def walk(schedule: Schedule, costs: Costs) -> Walked:
    """The price of a whole schedule; `ScheduleError` if a rank waits for what nobody sends."""
    ranks = _Ranks(schedule, costs)
    ranks.run()
    upper = ranks.end()
    if not ranks.undecided:
        return Walked(upper, upper)
    ranks = _Ranks(schedule, costs, together=True)
    ranks.run()
    return Walked(ranks.end(), upper)


def flows_of(schedule: Schedule, costs: Costs) -> Flows:
    """How many messages can pass each link at once in each turn: one from every rank that sends over it, one to every
    rank that receives over it, whichever are fewer."""
    ranks = _Ranks(schedule, costs, counting=True)
    ranks.run()
    return {key: min(len(ends) for ends in map(set, zip(*pairs, strict=True))) for key, pairs in ranks.flows.items()}


class Flight(NamedTuple):
    """A message: its ranks, when it leaves the one, and when it has come to the other."""

    source: int
    target: int
    left: Envelope
    came: Envelope


def times(schedule: Schedule, costs: Costs) -> tuple[list[list[Envelope]], list[Flight]]:
    """When each of each rank's steps ends, and all messages, those of a pair of ranks in their order."""
    ranks = _Watched(schedule, costs)
    ranks.run()
    return ranks.ended, [
        Flight(*wire, plus(message.sent, (-message.occupies[0], -message.occupies[1])), ranks.came[id(message)])
        for wire, messages in ranks.flown.items()
        for message in messages
    ]


class _Ranks:
    def __init__(self, schedule: Schedule, costs: Costs, together: bool = False, counting: bool = False):
        self.schedule, self.costs, self.together, self.counting = schedule, costs, together, counting
        size = schedule.size
        self.programs = [schedule.algorithm(rank, size, **schedule.parameters) for rank in range(size)]
        self.steps: list[Step | None] = [None] * size
        self.sources: list[Sequence[int]] = [()] * size  # of the messages that a rank's step receives
        self.clock: list[Envelope] = [ZERO] * size
        self.out: list[Envelope] = [ZERO] * size  # when all of a rank's step has been sent
        self.turn = [0] * size
        self.arrived: list[list[Message]] = [[] for _ in range(size)]
        self.wires: dict[tuple[int, int], deque[Message] | Message] = {}
        self.awaited: set[tuple[int, int]] = set()
        self.undecided = False
        self.flows: dict[tuple[int, Link], list[tuple[int, int]]] = {}

    def end(self) -> Envelope:
        return highest(line for clock in set(self.clock) for line in clock)

    def run(self) -> None:
        for first in range(self.schedule.size):
            ready = [first]
            while ready:
                self._advance(ready.pop(), ready)
        for source, target in sorted(self.awaited):
            raise ScheduleError(f"{self.schedule}: rank {target} waits for ever for a message from rank {source}")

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

    def _take(self, wire: tuple[int, int]) -> Message | None:
        """The next message; who finds none is awaited."""
        found = self.wires.get(wire)
        if found is None:
            self.awaited.add(wire)
            return None
        if isinstance(found, Message):
            del self.wires[wire]
            return found
        message = found.popleft()
        if not found:
            del self.wires[wire]
        return message

    def _send(self, rank: int, step: Step, ready: list[int]) -> None:
        out, turn = self.clock[rank], self.turn[rank] + 1
        for peer, chunks in _messages(step.send):
            occupies = self.costs.message(rank, peer, chunks, turn)
            out = plus(out, occupies)
            self._put((rank, peer), Message(out, occupies, turn))
            if (rank, peer) in self.awaited:
                self.awaited.discard((rank, peer))
                ready.append(peer)
            if self.counting:
                for link in self.costs.network.route(rank, peer).links:
                    self.flows.setdefault((turn, link), []).append((rank, peer))
        self.out[rank] = out

    def _put(self, wire: tuple[int, int], message: Message) -> None:
        found = self.wires.get(wire)
        if found is None:
            self.wires[wire] = message
        elif isinstance(found, Message):
            self.wires[wire] = deque((found, message))
        else:
            found.append(message)

    def _end(self, rank: int, step: Step, arrived: list[Message]) -> None:
        clock = self.out[rank]
        if arrived:
            clock = later(clock, self._received(self.clock[rank], arrived))
            self.turn[rank] = max(self.turn[rank], *(message.turn for message in arrived))
            arrived.clear()
        elif step.send:
            self.turn[rank] += 1
        summed = combined_chunks(step)
        self.clock[rank] = plus(clock, (0, self.costs.gamma * summed)) if summed else clock

    def _received(self, port: Envelope, arrived: list[Message]) -> Envelope:
        if len(arrived) == 1:
            return later(plus(port, arrived[0].occupies), arrived[0].sent)
        if self.together:
            alpha, beta = (sum(message.occupies[part] for message in arrived) for part in (0, 1))
            whole = plus(port, (alpha, beta))
            return highest([*whole, *(line for message in arrived for line in message.sent)])
        # The order by values at one byte is an order at all sizes, if each message is never before the last one.
        arrived.sort(key=lambda message: (max(map(sum, message.sent)), message.occupies))
        last = arrived[0]
        for message in arrived:
            if message.sent is not last.sent and not never_before(message.sent, last.sent):
                self.undecided = True
            last = message
            port = later(plus(port, message.occupies), message.sent)
        return port


class _Watched(_Ranks):
    """Remembers when steps end, and when messages come."""

    def __init__(self, schedule: Schedule, costs: Costs):
        super().__init__(schedule, costs)
        self.ended: list[list[Envelope]] = [[] for _ in range(schedule.size)]
        self.flown: dict[tuple[int, int], list[Message]] = {}
        self.came: dict[int, Envelope] = {}

    def _put(self, wire: tuple[int, int], message: Message) -> None:
        self.flown.setdefault(wire, []).append(message)
        super()._put(wire, message)

    def _received(self, port: Envelope, arrived: list[Message]) -> Envelope:
        end = super()._received(port, arrived)  # brings them into the order in which they come
        for message in arrived:
            port = self.came[id(message)] = later(plus(port, message.occupies), message.sent)
        return end

    def _end(self, rank: int, step: Step, arrived: list[Message]) -> None:
        super()._end(rank, step, arrived)
        self.ended[rank].append(self.clock[rank])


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
            found.append(StepCost(_messages(send), _messages(recv), sums, len(send)))
    return found


def _messages(entries: tuple[Send, ...] | tuple[Copy | Reduce, ...]) -> tuple[tuple[int, int], ...]:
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


def works_of(rank: int, program: ProgramCost, costs: Costs, crowds: Sequence[Crowd] | None = None) -> list[Work]:
    """Of each step. `crowds`: how many share the port of the rank's node meanwhile, if somebody has counted."""
    alike: dict[Hashable, Work] = {}
    found = []
    if costs.wire is None:
        for part, crowd in zip(program, repeat(None) if crowds is None else crowds, strict=crowds is not None):
            work = alike.get((part, crowd))
            if work is None:
                work = alike[part, crowd] = _work(rank, part, costs, crowd)
            found.append(work)
        return found
    for part in program:
        # On a flat network it does not matter with whom.
        key = (len(part.sends), len(part.receives), part.sums, _chunks(part.sends), _chunks(part.receives))
        work = alike.get(key)
        if work is None:
            work = alike[key] = _work(rank, part, costs)
        found.append(work)
    return found


def _chunks(messages: tuple[tuple[int, int], ...]) -> int:
    return messages[0][1] if len(messages) == 1 else sum([chunks for _, chunks in messages])


def _work(rank: int, part: StepCost, costs: Costs, crowd: Crowd | None = None) -> Work:
    out, into = (None, None) if crowd is None else crowd
    return Work(
        _total(costs.message(rank, peer, chunks, crowd=out) for peer, chunks in part.sends),
        _total(costs.message(peer, rank, chunks, crowd=into) for peer, chunks in part.receives),
        (0, costs.gamma * part.sums),
    )


def _total(lines: Iterable[Line]) -> Line:
    alpha = beta = 0
    for a, b in lines:
        alpha, beta = alpha + a, beta + b
    return alpha, beta


def one_after_the_other(steps: Iterable[Envelope]) -> Envelope:
    """How long steps take that follow each other."""
    return _total_of(Counter(steps))


def alone(works: Iterable[Work]) -> Envelope:
    """How long a rank takes that waits for nobody."""
    envelopes: Counter[Envelope] = Counter()
    for work, times in Counter(works).items():
        envelopes[work.envelope] += times
    return _total_of(envelopes)


def _total_of(steps: Counter[Envelope]) -> Envelope:
    total = ZERO
    for envelope, times in steps.items():
        total = highest((a + times * c, b + times * d) for a, b in total for c, d in envelope)
    return total

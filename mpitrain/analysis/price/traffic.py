"""All messages of a schedule on the routes of a network, and the bounds on its time that follow from them.

Where messages share a link, the time of each depends on all others. Two walks through the schedule enclose the time:

    lower   every link is free. Besides, each link must carry all its bytes
    upper   a message shares each link with all that *may* be on it at the same time. Two messages cannot, if they leave
            by one port, or if a chain of steps leads from the end of one to the beginning of the other

Nothing is assumed about ranks keeping in step: a message may be sent long before its receiver wants it. Where no two
messages may meet, both walks give the same time.

    Lamport, Time, clocks, and the ordering of events in a distributed system, CACM 21(7), 1978
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import cache
from itertools import islice
from typing import NamedTuple

import numpy as np

from mpitrain.analysis.price.message_times import (
    ZERO,
    Arrival,
    Costs,
    Envelope,
    Line,
    highest,
    in_order,
    later,
    plus,
    taken_at_least,
    taken_at_most,
)
from mpitrain.analysis.price.walk import combined_chunks, messages_of
from mpitrain.collectives.schedule import Schedule
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Edge, Network, Route
from mpitrain.interconnect.topology import Link

CLOCK_ENTRIES, COMPARED = 10_000_000, 2000
"""Messages times ranks, and messages on one link, beyond which any two messages of different ports may meet."""


class RoutedMessage(NamedTuple):
    """A message of so many `chunks`. `sent` and `received` are the numbers of its steps in the two programs."""

    source: int
    target: int
    chunks: int
    sent: int
    received: int
    route: Route
    port_out: Hashable
    port_in: Hashable | None


class StepMessages(NamedTuple):
    """A step: the numbers of the messages that it sends and receives, and the chunks that it sums."""

    sends: list[int]
    receives: list[int]
    sums: int


class StepTimes(NamedTuple):
    """When each rank begins each step, and ends the last one; when each message has left its sender."""

    starts: list[list[Envelope]]
    left: dict[int, Envelope]

    @property
    def end(self) -> Envelope:
        return highest(line for own in self.starts for line in own[-1])


class Traffic:
    """The `messages` of a schedule, and each rank's `steps`. `ScheduleError` if a message has only one end."""

    def __init__(self, schedule: Schedule, network: Network):
        self.schedule = schedule
        self.messages: list[RoutedMessage] = []
        self.steps: list[list[StepMessages]] = []
        size, sending = schedule.size, []
        awaited = defaultdict[tuple[int, int], deque[int]](deque)
        for rank in range(size):
            program = list(schedule.algorithm(rank, size, **schedule.parameters))
            self.steps.append([StepMessages([], [], combined_chunks(step)) for step in program])
            for number, step in enumerate(program):
                sending += [(rank, peer, chunks, number) for peer, chunks in messages_of(step.send)]
                for peer, _ in messages_of(step.recv):
                    awaited[peer, rank].append(number)
        route, ports = cache(network.route), cache(network.ports_of)
        for source, target, chunks, sent in sending:
            if not awaited[source, target]:
                raise ScheduleError(f"{schedule}: rank {target} never receives a message that rank {source} sends")
            received = awaited[source, target].popleft()
            self.steps[source][sent].sends.append(len(self.messages))
            self.steps[target][received].receives.append(len(self.messages))
            way = route(source, target), *ports(source, target)
            self.messages.append(RoutedMessage(source, target, chunks, sent, received, *way))
        for source, target in sorted(pair for pair, steps in awaited.items() if steps):
            raise ScheduleError(f"{schedule}: rank {target} waits for ever for a message from rank {source}")
        self.on_link = defaultdict[Link, list[int]](list)
        for number, message in enumerate(self.messages):
            for link in message.route.links:
                self.on_link[link].append(number)

    def bounds(self, costs: Costs) -> tuple[Envelope, Envelope]:
        """Return the least and the most that the schedule takes."""
        order = self._order(costs)
        free = [costs.sending(message.source, message.target, message.chunks) for message in self.messages]
        earliest = self._walk(order, costs, free, upper=False)
        slowed = self._slowed(order, costs, free)
        alone = all(len(step.receives) <= 1 for steps in self.steps for step in steps)
        if slowed == free and alone and not any(costs.may_ask(message.chunks) for message in self.messages):
            return earliest.end, earliest.end  # no two messages meet, so the second walk would be the first again
        lower = highest([*earliest.end, *self._link_bounds(costs, earliest, free)])
        return lower, self._walk(order, costs, slowed, upper=True).end

    def likely_times(self, costs: Costs) -> tuple[list[list[Envelope]], list[tuple[Envelope, Envelope]]]:
        """Return when each rank's steps end, and when each message begins to leave and has arrived. For pictures.

        Messages share a link if equally many messages had to come before them. Where none do, the times are exact.
        """
        order, depths = self._order(costs), [[0] for _ in self.steps]
        for rank, number in order:
            step = self.steps[rank][number]
            before = [depths[source][sent] for source, _, _, sent, *_ in map(self.messages.__getitem__, step.receives)]
            depths[rank].append(max([depths[rank][-1], *before]) + bool(step.sends or step.receives))
        sending = [costs.sending(message.source, message.target, message.chunks) for message in self.messages]
        for link, numbers in self.on_link.items():
            turns = [depths[self.messages[number].source][self.messages[number].sent] for number in numbers]
            ports = {(turn, self.messages[number].port_out) for turn, number in zip(turns, numbers, strict=True)}
            sharing = Counter(turn for turn, _ in ports)
            for turn, number in zip(turns, numbers, strict=True):
                alpha, beta = sending[number]
                sending[number] = alpha, max(beta, sharing[turn] * costs.link(link) * self.messages[number].chunks)
        came: dict[int, Envelope] = {}

        def take(start: Envelope, arrivals: list[Arrival]) -> Envelope:
            for arrival in in_order(arrivals):
                start = came[arrival.number] = later(plus(start, arrival.takes), arrival.left)
            return start

        starts, left = self._walk(order, costs, sending, True, take)
        flights = [(plus(left[at], (-a, -b)), came.get(at, left[at])) for at, (a, b) in enumerate(sending)]
        return [own[1:] for own in starts], flights

    def _order(self, costs: Costs) -> list[tuple[int, int]]:
        """Return (rank, number) of all steps, each after those whose end it waits for."""
        order, ended = [], [0] * len(self.steps)
        waiting = defaultdict[tuple[int, int], list[int]](list)
        ready = list(range(len(self.steps)))
        needed: dict[int, list[tuple[int, int]]] = {}
        while ready:
            rank = ready.pop()
            while ended[rank] < len(self.steps[rank]):
                if rank not in needed:
                    needed[rank] = list(self._partners(self.steps[rank][ended[rank]], costs.may_ask))
                begun = needed[rank]
                while begun and ended[begun[-1][0]] >= begun[-1][1]:
                    begun.pop()
                if begun:
                    waiting[begun[-1]].append(rank)
                    break
                del needed[rank]
                order.append((rank, ended[rank]))
                ended[rank] += 1
                ready += waiting.pop((rank, ended[rank]), ())
        for rank, begun in sorted(needed.items()):
            raise ScheduleError(f"{self.schedule}: rank {rank} waits for ever for rank {begun[-1][0]}")
        return order

    def _partners(self, step: StepMessages, asks: Callable[[int], bool]) -> Iterator[tuple[int, int]]:
        """Yield (rank, number) of the steps that must have begun before this one can end."""
        for number in step.receives:
            yield self.messages[number].source, self.messages[number].sent
        for number in step.sends:
            if asks(self.messages[number].chunks):
                yield self.messages[number].target, self.messages[number].received

    def _queues(self, step: StepMessages) -> list[list[int]]:
        """Return the messages that a step sends, by their ports."""
        if len(step.sends) == 1:
            return [step.sends]
        queues = defaultdict[Hashable, list[int]](list)
        for number in step.sends:
            queues[self.messages[number].port_out].append(number)
        return list(queues.values())

    def _walk(
        self,
        order: Sequence[tuple[int, int]],
        costs: Costs,
        sending: Sequence[Line],
        upper: bool,
        take: Callable[[Envelope, list[Arrival]], Envelope] | None = None,
    ) -> StepTimes:
        """Return the latest or the earliest times, if each message needs `sending` to leave its port."""
        messages, starts = self.messages, [[ZERO] for _ in self.steps]
        take = take or (taken_at_most if upper else taken_at_least)
        asks = costs.may_ask if upper else costs.must_ask
        behind: dict[int, Line] = {}  # from when a message may leave until it has left
        busy: dict[tuple[int, int], list[Line]] = {}
        for rank, number in order:
            busy[rank, number] = []
            for queue in self._queues(self.steps[rank][number]):
                total = (0, 0)
                for one in queue:
                    total = behind[one] = total[0] + sending[one][0], total[1] + sending[one][1]
                busy[rank, number].append(total)
                if any(costs.may_ask(messages[one].chunks) for one in queue):  # then they leave in any order
                    behind.update((one, total if upper else sending[one]) for one in queue)
        left: dict[int, Envelope] = {}

        def leave(one: int) -> Envelope:
            if one not in left:
                source, target, chunks, sent, received, *_ = messages[one]
                start = starts[source][sent]
                if asks(chunks):
                    start = plus(later(start, starts[target][received]), (costs.rendezvous, 0))
                left[one] = plus(start, behind[one])
            return left[one]

        for rank, number in order:
            step = self.steps[rank][number]
            end = start = starts[rank][number]
            for total in busy[rank, number]:
                end = later(end, plus(start, total))
            ports = defaultdict[Hashable, list[Arrival]](list)
            for one in step.receives:
                source, target, chunks, *_, port = messages[one]
                if port is None:
                    end = later(end, leave(one))
                else:
                    ports[port].append(Arrival(leave(one), costs.message(source, target, chunks), one))
            for arrivals in ports.values():
                end = later(end, take(start, arrivals))
            for one in step.sends:
                end = later(end, leave(one))
            starts[rank].append(plus(end, (0, costs.gamma * step.sums)))
        return StepTimes(starts, left)

    def _link_bounds(self, costs: Costs, earliest: StepTimes, free: Sequence[Line]) -> Iterator[Line]:
        """Yield for each link: the time until its first byte, that of all its bytes, and what must follow the last."""
        after = []  # what each rank has still to send and to sum, once a step's messages are there
        for steps in self.steps:
            alpha, beta, own = 0, 0, []
            for step in reversed(steps):
                beta += costs.gamma * step.sums
                own.append((alpha, beta))
                totals = [[sum(free[one][part] for one in queue) for part in (1, 0)] for queue in self._queues(step)]
                b, a = max(totals, default=(0, 0))
                alpha, beta = alpha + a, beta + b
            after.append(own[::-1])
        firsts = [(earliest.left[at][-1][0], earliest.left[at][-1][1] - line[1]) for at, line in enumerate(free)]
        rests = [after[message.target][message.received] for message in self.messages]
        for link, numbers in self.on_link.items():
            a, b = (sum(min(lines[one][part] for one in numbers) for lines in (firsts, rests)) for part in (0, 1))
            yield a, b + costs.link(link) * sum(self.messages[one].chunks for one in numbers)

    def _slowed(self, order: Sequence[tuple[int, int]], costs: Costs, free: Sequence[Line]) -> list[Line]:
        """Return the most that each message needs to leave its port.

        Under max-min fairness a message gets at least an equal share of each link. And while a link holds it back, no
        other port gets more through that link than it does, nor more than that port has to send.
        """
        by_share, by_bytes = [beta for _, beta in free], [beta for _, beta in free]
        numbered: dict[Hashable, int] = {}
        ports = np.array([numbered.setdefault(message.port_out, len(numbered)) for message in self.messages])
        shared = {link: on for link, on in self.on_link.items() if costs.link(link) and len(set(ports[on])) > 1}
        if shared:
            table = np.array([message[:5] for message in self.messages]).T
            known = self._clocks(order, costs) if len(self.messages) * len(self.steps) <= CLOCK_ENTRIES else None
        for link, on in shared.items():
            numbers, beta = np.array(on)[np.argsort(ports[on], kind="stable")], costs.link(link)
            rivals, their_chunks = _rivals(numbers, table, ports, known)
            for one, count, chunks in zip(numbers.tolist(), rivals.tolist(), their_chunks.tolist(), strict=True):
                by_share[one] = max(by_share[one], (count + 1) * beta * self.messages[one].chunks)
                by_bytes[one] += beta * chunks
        return [(alpha, min(betas)) for (alpha, _), *betas in zip(free, by_share, by_bytes, strict=True)]

    def _clocks(self, order: Sequence[tuple[int, int]], costs: Costs) -> np.ndarray:
        """Return for each message how many steps of each rank have surely ended when it begins: its vector clock."""
        size = len(self.steps)
        known = np.zeros((len(self.messages), size), np.int32)
        now = [np.zeros(size, np.int32) for _ in range(size)]

        def begin(rank: int, number: int) -> None:
            for step in self.steps[rank][number : number + 1]:
                asking = [one for one in step.receives if costs.must_ask(self.messages[one].chunks)]
                for one in (*step.sends, *asking):
                    np.maximum(known[one], now[rank], out=known[one])

        for rank, number in order:
            step = self.steps[rank][number]
            for one in (*step.receives, *(one for one in step.sends if costs.must_ask(self.messages[one].chunks))):
                np.maximum(now[rank], known[one], out=now[rank])
            now[rank][rank] = number + 1
            begin(rank, number + 1)
        return known


def _rivals(
    numbers: np.ndarray, table: np.ndarray, ports: np.ndarray, known: np.ndarray | None
) -> tuple[np.ndarray, np.ndarray]:
    """Return for each message of a link how many other ports may use the link with it, and the chunks of those.

    `numbers` are sorted by their `ports`. Of each other port only as many chunks count as the message has itself.
    """
    source, target, chunks, sent, received = table[:, numbers]
    _, firsts = np.unique(ports[numbers], return_index=True)
    if known is None or len(numbers) > COMPARED:
        return np.full(len(numbers), len(firsts) - 1), (len(firsts) - 1) * chunks
    clocks = known[numbers]
    follows = (clocks[:, source] > sent) | (clocks[:, target] > received)
    meet = ~(follows | follows.T) & (ports[numbers, None] != ports[numbers])
    by_port = np.add.reduceat(meet * chunks, firsts, axis=1)
    return (by_port > 0).sum(axis=1), np.minimum(by_port, chunks[:, None]).sum(axis=1)


class LinkLoad(NamedTuple):
    """What one direction of a link carries: so many `messages`, which hold `share` times the bytes of the data."""

    edge: Edge
    messages: int
    share: float

    def seconds(self, nbytes: int) -> float:
        """Return the time for which the link is busy, for data of `nbytes` bytes."""
        return self.share * nbytes * float(self.edge.beta)


def busiest_links(schedule: Schedule, network: Network) -> list[LinkLoad]:
    """Return the load of each link that a schedule uses. Those that are busy longest come first."""
    pairs = Counter[tuple[int, int, int]]()
    for rank in range(schedule.size):
        for step in schedule.algorithm(rank, schedule.size, **schedule.parameters):
            pairs.update((rank, peer, chunks) for peer, chunks in messages_of(step.send) if peer != rank)
    messages, chunks = Counter[Link](), Counter[Link]()
    for (source, target, each), count in pairs.items():
        for link in network.path(source, target):
            messages[link] += count
            chunks[link] += count * each
    edges = islice((edge for edge in network.topology.edges(schedule.size) if edge.link in messages), len(messages))
    loads = [LinkLoad(edge, messages[edge.link], chunks[edge.link] / schedule.chunks) for edge in edges]
    return sorted(loads, key=lambda load: (-load.seconds(1), -load.messages))

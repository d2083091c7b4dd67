"""Prices of schedules that go in rounds: all ranks have as many steps, and messages arrive in the step that sent them.

If all messages of a round are alike, and meet equally many others on their fullest links, they all end at one time.
The ranks then keep in step, and the price is exact although links are shared. Otherwise no rank is later than if all
waited for the slowest after each round.

Of many ranks only some are *watched*: enough to see all messages that pass their links. They speak for the others only
if the messages repeat from block to block, or from line to line of a torus. Otherwise they give just a lower bound.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import cache
from itertools import zip_longest
from math import prod
from typing import NamedTuple

from mpitrain.analysis.price import classes
from mpitrain.analysis.price.message_times import Costs, Envelope, Line, highest, later, plus
from mpitrain.analysis.price.walk import ProgramCost, Sample, StepCost, total_of
from mpitrain.interconnect import Network
from mpitrain.interconnect.topology import Dragonfly, Link, Torus

MESSAGES, PASSAGES = 300_000, 3_000_000
"""The most messages of different rounds that are looked at, and the most links that they may pass together."""

SMALL_BLOCK = 256
"""Ranks of a node, switch or group up to which one in the middle is watched, besides the first and the last."""

Round = tuple[tuple[int, int, int], ...]
"""The messages of a round, each as (source, target, chunks)."""

IDLE = StepCost((), (), 0, 0)


class Rounds(NamedTuple):
    """What the watched ranks do.

    Attributes:
        counts: How often each round occurs.
        sums: The chunks that the rank which sums most in a round sums there, added over all rounds.
        even: In each round all ranks take part, and sum equally much.
        whole: The programs of all ranks were read.
        typical: The links of the other ranks carry the same as those of the watched ones.
    """

    counts: Counter[Round]
    sums: int
    even: bool
    whole: bool
    typical: bool


def lines_through(rank: int, sides: Sequence[int]) -> list[int]:
    """Return the ranks of a torus that differ from `rank` in at most one coordinate."""
    found: list[int] = []
    for axis, width in enumerate(sides):
        stride = prod(sides[axis + 1 :])
        first = rank - rank // stride % width * stride
        found += range(first, first + width * stride, stride)
    return list(dict.fromkeys(found))


def rounds_of(programs: Mapping[int, ProgramCost]) -> Iterable[Round]:
    """Yield the messages that these ranks send in each step, and those that they receive from other ranks."""
    for steps in zip_longest(*programs.values(), fillvalue=IDLE):
        messages = []
        for rank, step in zip(programs, steps, strict=True):
            messages += [(rank, peer, chunks) for peer, chunks in step.sends]
            messages += [(peer, rank, chunks) for peer, chunks in step.receives if peer not in programs]
        yield tuple(messages)


def turned_round(step: classes.Turned, ranks: Sequence[int], size: int) -> Round:
    """Return the messages from and to these ranks, if all `size` ranks make this step."""
    senders = ((place, chunks, {*ranks, *((rank - place) % size for rank in ranks)}) for place, chunks in step[0])
    return tuple((rank, (rank + place) % size, chunks) for place, chunks, own in senders for rank in sorted(own))


def find_rounds(sample: Sample, network: Network, most: int) -> Rounds | None:
    """Return the rounds of a schedule; None if it has none, or too many messages.

    Up to `most` messages, the programs of all ranks are read even if all sampled ranks do the same.
    """
    size = sample.schedule.size
    if len(set(map(len, sample.programs.values()))) > 1:
        return None
    turned = classes.turned(sample) if sample.messages > most else None
    steps = Counter(turned or ())
    watch = WatchedRanks(range(size), True)
    if sample.messages > most:
        room = MESSAGES // max(1, sample.weight if turned is None else sum(len(sends) for sends, _ in steps))
        watch = _watch(sample, network, turned, room)
        if len(watch.ranks) > room:
            return None
    whole, programs = turned is None and len(watch.ranks) == size, {}
    if turned is not None:
        counts = Counter({turned_round(step, watch.ranks, size): count for step, count in steps.items()})
    else:
        programs = {rank: sample.program(rank) for rank in watch.ranks} if whole else sample.others(watch.ranks)
        if not _meet_in_rounds(programs) or not (whole or classes.meet_in_rounds(sample)):
            return None
        counts = Counter(rounds_of(programs))
    if watch.lines_of is not None:
        every, counts, inside = counts, Counter(), set(watch.ranks)
        for messages, count in every.items():
            if not all(len(watch.lines_of.legs(source, target)) == 1 for source, target, _ in messages):
                return None
            counts[tuple(one for one in messages if one[0] in inside and one[1] in inside)] += count
    seen = [*sample.programs.values(), *programs.values()]
    if len(set(map(len, seen))) > 1:
        return None
    sums, even = 0, True
    for same_round in zip(*seen, strict=True):
        kinds = {(step.sums, bool(step.sends or step.receives)) for step in same_round}
        sums, even = sums + max(kinds)[0], even and len(kinds) == 1
    return Rounds(counts, sums, even, whole, watch.typical)


class WatchedRanks(NamedTuple):
    """The `ranks` to watch. `typical`: no other link carries more or other messages than theirs.

    `lines_of` is the torus, if only messages along its lines through rank 0 count.
    """

    ranks: Sequence[int]
    typical: bool
    lines_of: Torus | None = None


def _watch(sample: Sample, network: Network, turned: list[classes.Turned] | None, room: int) -> WatchedRanks:
    """Choose the ranks to watch, if there is `room` for the messages of so many."""
    size, topology = sample.schedule.size, network.topology
    if isinstance(topology, Torus) and topology.ranks == size:
        lines = lines_through(0, topology.shape)
        if turned is not None and all(place in (1, size - 1) for sends, _ in set(turned) for place, _ in sends):
            return WatchedRanks(sorted({*lines, *lines_through(size - 1, topology.shape)}), True)
        if len(lines) <= room and _lines_repeat(sample, topology):
            return WatchedRanks(lines, True, topology)
    each = topology.block(size)
    firsts = {rank - rank % each for rank in (0, size // 2 if each <= SMALL_BLOCK else 0, size - 1)}
    ranks = [rank for first in sorted(firsts) for rank in range(first, min(first + each, size))]
    # In a dragonfly the route depends on how far away the other group is, counted round all groups.
    around = topology.ranks if isinstance(topology, Dragonfly) else None
    if turned is not None and around in (None, size):
        return WatchedRanks(ranks, True)
    if size <= room:
        return WatchedRanks(range(size), True)
    return WatchedRanks(ranks, turned is None and len(ranks) <= room and _blocks_repeat(sample, ranks, each, around))


def _blocks_repeat(sample: Sample, ranks: Sequence[int], each: int, around: int | None) -> bool:
    """Return True if these ranks and the sampled ones have the messages of the rank at their place in the first block.

    A peer is known by its place in its block, and whether that is another block; with `around`, by its distance.
    """

    def pattern(rank: int) -> list[list[tuple[Hashable, int]]]:
        def place(peer: int) -> Hashable:
            return (peer - rank) % around if around else (peer % each, peer // each == rank // each)

        return [[(place(peer), chunks) for peer, chunks in way] for way in _ways(sample, rank)]

    first = cache(pattern)
    return all(pattern(rank) == first(rank % each) for rank in [*sample.programs, *ranks] if rank >= each)


def _lines_repeat(sample: Sample, torus: Torus) -> bool:
    """Return True if the sampled ranks send only along lines, and on each as on the parallel line through rank 0."""
    if not all(len(torus.legs(rank, peer)) == 1 for rank, peer in sample.pairs()):
        return False
    legs = cache(torus.legs)

    def along(rank: int, axis: int) -> list[list[tuple[Hashable, int]]]:
        return [
            [(leg, chunks) for peer, chunks in way for leg in legs(rank, peer) if leg[0] == axis]
            for way in _ways(sample, rank)
        ]

    return all(
        along(rank, axis) == along(at * prod(torus.shape[axis + 1 :]), axis)
        for rank in sample.programs
        for axis, at in enumerate(torus.place(rank))
    )


def _ways(sample: Sample, rank: int) -> list[tuple[tuple[int, int], ...]]:
    """Return the sends and the receives of each step of a rank, in turn."""
    return [way for step in sample.others([rank])[rank] for way in (step.sends, step.receives)]


def _meet_in_rounds(programs: Mapping[int, ProgramCost]) -> bool:
    """Return True if these programs are equally long, and their messages to each other stay in their steps."""
    if len(set(map(len, programs.values()))) > 1:
        return False
    for steps in zip(*programs.values(), strict=True):
        own = list(zip(programs, steps, strict=True))
        sent = [(rank, peer) for rank, step in own for peer, _ in step.sends if peer in programs]
        if sorted(sent) != sorted(
            [(peer, rank) for rank, step in own for peer, _ in step.receives if peer in programs]
        ):
            return False
    return True


SharedLinks = Callable[[int, int], tuple[Link, ...]]
"""Gives the shared links from one rank to another."""


class TooManyLinks(Exception):
    """The routes of the watched ranks are too long to be listed."""


def links_of(network: Network) -> SharedLinks:
    """Return a function that lists routes and keeps them, until they are too many."""
    room = PASSAGES

    @cache
    def links(source: int, target: int) -> tuple[Link, ...]:
        nonlocal room
        found = network.route(source, target).links
        if (room := room - len(found)) < 0:
            raise TooManyLinks
        return found

    return links


def in_step(rounds: Rounds, costs: Costs, links: SharedLinks) -> tuple[Envelope, Envelope] | None:
    """Return the least and the most time if all ranks keep in step, else None. They differ only by `rendezvous`."""
    if not (rounds.even and rounds.typical):
        return None
    alpha = beta = asking = 0
    for messages, count in rounds.counts.items():
        if not messages:
            continue
        ports = [costs.network.ports_of(source, target) for source, target, _ in messages]
        for used in ([out for out, _ in ports], [into for _, into in ports if into is not None]):
            if len(set(used)) < len(used):
                return None
        flows = Counter(link for source, target, _ in messages for link in links(source, target))
        kinds = set()
        for source, target, chunks in messages:
            a, b = costs.sending(source, target, 1)
            kinds.add((a, max([b, *(flows[link] * costs.link(link) for link in links(source, target))]), chunks))
            if len(kinds) > 1:
                return None
        a, b, chunks = kinds.pop()
        alpha += count * (a + costs.rendezvous * costs.must_ask(chunks))
        asking += count * costs.rendezvous * (costs.may_ask(chunks) - costs.must_ask(chunks))
        beta += count * b * chunks
    beta += costs.gamma * rounds.sums
    return ((alpha, beta),), ((alpha + asking, beta),)


class Bounded(NamedTuple):
    """What the busiest link needs, the most that the schedule takes, and the senders of the slowest messages.

    `upper` is None if the watched ranks are not typical.
    """

    lower: Envelope
    upper: Envelope | None
    slowest: set[int]


def bounded(rounds: Rounds, costs: Costs, links: SharedLinks) -> Bounded:
    """Return bounds on the time. A message may share a link with every port that ever sends over it."""
    load, senders = Counter[Link](), defaultdict[Link, set[Hashable]](set)
    ports_of = cache(costs.network.ports_of)
    for messages, count in rounds.counts.items():
        for source, target, chunks in messages:
            for link in links(source, target):
                load[link] += count * chunks
                senders[link].add(ports_of(source, target)[0])
    fullest = max((len(ports) * costs.link(link) for link, ports in senders.items()), default=0)
    steps, slowest = Counter[Envelope](), dict[Line, int]()
    for messages, count in rounds.counts.items():
        out, into = defaultdict[Hashable, list[Line]](list), defaultdict[Hashable, list[Line]](list)
        for source, target, chunks in messages:
            a, b = free = costs.sending(source, target, chunks)
            slowest.setdefault(free, source)
            first, last = ports_of(source, target)
            out[first].append((a, max(b, fullest * chunks) if links(source, target) else b))
            if last is not None:
                into[last].append(costs.message(source, target, chunks))
        sending = highest([(0, 0), *(_sum(lines, sum) for lines in out.values())])
        waiting = highest([(0, 0), *(_sum(lines, lambda part: sum(part) - min(part)) for lines in into.values())])
        asking = costs.rendezvous * any(costs.may_ask(chunks) for _, _, chunks in messages)
        end = highest((a + c + asking, b + d) for a, b in sending for c, d in waiting)
        steps[later(end, highest([(0, 0), *(_sum(lines, sum) for lines in into.values())]))] += count
    busiest = max((chunks * costs.link(link) for link, chunks in load.items()), default=0)
    upper = plus(total_of(steps), (0, costs.gamma * rounds.sums)) if rounds.typical else None
    return Bounded(((0, busiest),), upper, {slowest[line] for line in highest(slowest)})


def _sum(lines: Sequence[Line], add: Callable[[Sequence[int]], int]) -> Line:
    alphas, betas = zip(*lines, strict=True)
    return add(alphas), add(betas)

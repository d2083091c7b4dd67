"""Prices of schedules that go in rounds: all ranks have as many steps, and messages arrive in the step that sent them.

If all messages of a round are alike, and meet equally many others on their fullest links, they all end at one time.
The ranks then keep in step, and the price is exact although links are shared. Otherwise no rank is later than if all
waited for the slowest after each round.

Of many ranks only some are *watched*: enough to see all messages that pass their links.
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
from mpitrain.interconnect.topology import Link, Torus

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
    """

    counts: Counter[Round]
    sums: int
    even: bool
    whole: bool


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

    All ranks are watched if they send at most `most` messages.
    """
    size = sample.schedule.size
    if len(set(map(len, sample.programs.values()))) > 1:
        return None
    turned = classes.turned(sample)
    watched, keep = (range(size), None) if sample.messages <= most else _watched(sample, network, turned)
    whole = len(watched) == size and (turned is None or sample.messages <= most)
    if turned is not None and not whole:
        steps = Counter(turned)
        if sum(len(sends) for sends, _ in steps) * len(watched) > MESSAGES:
            return None
        counts = Counter({turned_round(step, watched, size): count for step, count in steps.items()})
    else:
        if sample.weight * len(watched) > MESSAGES:
            return None
        programs = {rank: sample.program(rank) for rank in watched} if whole else sample.others(watched)
        if not _meet_in_rounds(programs) or not (whole or classes.meet_in_rounds(sample)):
            return None
        counts = Counter(rounds_of(programs))
    if keep is not None:
        every, counts = counts, Counter()
        for messages, count in every.items():
            if not all(len(keep.legs(source, target)) == 1 for source, target, _ in messages):
                return None
            inside = set(watched)
            counts[tuple(one for one in messages if one[0] in inside and one[1] in inside)] += count
    seen = [*sample.programs.values(), *(programs.values() if turned is None else ())]
    if len(set(map(len, seen))) > 1:
        return None
    sums, even = 0, True
    for same_round in zip(*seen, strict=True):
        kinds = {(step.sums, bool(step.sends or step.receives)) for step in same_round}
        sums, even = sums + max(kinds)[0], even and len(kinds) == 1
    return Rounds(counts, sums, even, whole)


def _watched(
    sample: Sample, network: Network, turned: list[classes.Turned] | None
) -> tuple[Sequence[int], Torus | None]:
    """Return the ranks to watch; and the torus, if only messages along its lines through rank 0 count."""
    size, topology = sample.schedule.size, network.topology
    if isinstance(topology, Torus) and topology.ranks == size:
        lines = lines_through(0, topology.shape)
        if turned is not None and all(place in (1, size - 1) for sends, _ in set(turned) for place, _ in sends):
            return sorted({*lines, *lines_through(size - 1, topology.shape)}), None
        if all(len(topology.legs(rank, peer)) == 1 for rank, peer in sample.pairs()):
            return lines, topology
    each = topology.block(size)
    firsts = {rank - rank % each for rank in (0, size // 2 if each <= SMALL_BLOCK else 0, size - 1)}
    return [rank for first in sorted(firsts) for rank in range(first, min(first + each, size))], None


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


Links = Callable[[int, int], tuple[Link, ...]]
"""Gives the shared links from one rank to another."""


class TooManyLinks(Exception):
    """The routes of the watched ranks are too long to be listed."""


def links_of(network: Network) -> Links:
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


def in_step(rounds: Rounds, costs: Costs, links: Links) -> tuple[Envelope, Envelope] | None:
    """Return the least and the most time if all ranks keep in step, else None. They differ only by `rendezvous`."""
    if not rounds.even:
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
    """What the busiest link needs, the most that the schedule takes, and the senders of the slowest messages."""

    lower: Envelope
    upper: Envelope
    slowest: set[int]


def bounded(rounds: Rounds, costs: Costs, links: Links) -> Bounded:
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
    upper = plus(total_of(steps), (0, costs.gamma * rounds.sums))
    return Bounded(((0, busiest),), upper, {slowest[line] for line in highest(slowest)})


def _sum(lines: Sequence[Line], add: Callable[[Sequence[int]], int]) -> Line:
    alphas, betas = zip(*lines, strict=True)
    return add(alphas), add(betas)

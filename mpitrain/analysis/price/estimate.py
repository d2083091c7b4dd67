"""The price of an algorithm on any number of ranks, which says of itself how sure it is.

    walked     every rank's program was walked: exact
    alike      some ranks speak for all: no rank can be quicker than its own work, and none of them waits: exact, as far
               as a sample of ranks, and of their partners, tells
    pipeline   two segments were followed, and the time of the others follows from them: exact in all our tests
    bounds     between `lower` and `upper`
    at least   `lower`; `upper` is None, nothing is known of it

On a network with shared links every link is free in `lower`, but for what passes a node's port in all; in `upper` all
who may share a link in a step do. Where the two are equal, as for a ring through nodes, that is exact, too.
"""

from collections.abc import Sequence
from fractions import Fraction
from itertools import chain
from typing import NamedTuple

from mpitrain.analysis.price import classes
from mpitrain.analysis.price.classes import Turned
from mpitrain.analysis.price.message_times import ZERO, Costs, Crowd, Crowds, Envelope, Lines, highest, numbers_of, plus
from mpitrain.analysis.price.walk import (
    ProgramCost,
    Sample,
    Walked,
    alone,
    flows_of,
    one_after_the_other,
    program_cost,
    walk,
    works_of,
)
from mpitrain.collectives.schedule import Schedule, check_schedule
from mpitrain.garbage import collector_paused
from mpitrain.interconnect import Network, Number, read
from mpitrain.interconnect.topology import Flat, Nodes

# Segments that follow each other: two of them are walked, each further one takes as long as the busiest rank's part.
#
# Once the ranks of a chain or of two trees have all got their first segments, they work in step: a segment more costs
# what a rank has to do for it, alpha + beta b out and in at one time, gamma b where it is summed. So for an even
# number s of segments of b bytes
#
#     T(s) = T(2) + (s - 2) c
#
# That it takes no less follows from the programs: who has done two segments has the others still before it. That it
# takes no more, the tests hold against whole walks at every size up to 64 and up to 64 segments.

WALKED = 2
"""Segments."""

STEADY = 16
"""Segments after which a pipeline is surely in step."""


def of_segments(schedule: Schedule, segments: int) -> Schedule:
    """The same with another number of segments."""
    return Schedule(schedule.algorithm, schedule.size, schedule.parameters | {"segments": segments})


def beginning(schedule: Schedule) -> Schedule | None:
    """The first two segments of it alone; None if it has no more, an odd number, or other chunks than segments."""
    segments = schedule.parameters.get("segments")
    if not isinstance(segments, int) or segments <= WALKED or segments % 2 or schedule.chunks != segments:
        return None
    return of_segments(schedule, WALKED)


def pipelined(first: Sample, found: Walked, segments: int, costs: Costs) -> Envelope | None:
    """The price of all segments, if `found` is that of the first two; None if a rank's work is no line."""
    c = (0, 0)
    for rank in first.programs:
        less, more = (
            one_after_the_other(
                work.envelope for work in works_of(rank, program_cost(of_segments(first.schedule, count), rank), costs)
            )
            for count in (STEADY, STEADY + 2)
        )
        if len(less) > 1 or len(more) > 1 or found.lower != found.upper:
            return None
        c = max(c[0], more[0][0] - less[0][0]), max(c[1], more[0][1] - less[0][1])
    pairs = (segments - WALKED) // 2
    return plus(found.upper, (pairs * c[0], pairs * c[1]))


# Who shares a node's port: how many of a node's ranks send to other nodes, or receive from there, about each step.
#
# A rank has one message on its way at a time, so no more leave a node than it has ranks that send to others. Ranks
# need not keep in step: who has stayed in its node may be a step ahead. So who sends a step before or after counts as
# well.
#
# Where the nodes do alike, as many come in as ranks wait for them. Where they do not, a quick node's messages come
# early: then all whom a rank receives from about that step count, and where programs differ in length, in its fullest
# step.
#
# What all ranks of a node send to others passes its port, whatever the order: that is a lower bound of the time.

COUNTED = 60_000
"""Messages and steps of the programs that are made to count, about."""


class Far(NamedTuple):
    """Of a rank's step: whom it sends to in other nodes, whom it receives from there, and how many chunks."""

    targets: frozenset[int]
    sources: frozenset[int]
    out: int
    into: int


class Ports:
    """Those of the sampled ranks' nodes; `turned`: what all ranks do alike, if they do."""

    def __init__(self, sample: Sample, topology: Nodes, turned: list[Turned] | None):
        self.each, self.size = topology.ranks_per_node, sample.schedule.size
        self.of_all: Sequence[Crowd] | None = None
        self.busiest = 0
        """How many chunks pass the busiest port that was looked at, one way."""
        self.nodes: dict[int, list[list[Far]]] = {}
        if turned is not None:
            self.of_all, self.busiest = _turned(turned, self.size, self.each)
            return
        room = COUNTED
        for node in dict.fromkeys(rank // self.each for rank in list(sample.programs)):
            ranks = range(node * self.each, min((node + 1) * self.each, self.size))
            room -= (sample.weight + 1) * len(ranks)
            if room < 0:
                break
            self.nodes[node] = [
                _far(sample.programs.get(rank) or program_cost(sample.schedule, rank), ranks) for rank in ranks
            ]
        alike = {tuple(_crowds(programs)) if _level(programs) else None for programs in self.nodes.values()}
        if len(alike) == 1 and None not in alike:
            (self.of_all,) = alike
        for programs in self.nodes.values():
            every = list(chain.from_iterable(programs))
            self.busiest = max(self.busiest, sum(step.out for step in every), sum(step.into for step in every))

    def crowds(self, rank: int, steps: int) -> Sequence[Crowd]:
        """Who shares the ports of the rank's node, in each of its program's steps."""
        if self.of_all is not None and len(self.of_all) == steps:
            return self.of_all
        programs = self.nodes.get(rank // self.each)
        if programs is None:
            return [(self.each, self.each)] * steps
        seen = [[(_senders(program, at), _sources(program, at)) for at in range(len(program))] for program in programs]
        if _level(programs):
            return [_sum(step) for step in zip(*seen, strict=True)]
        return [_sum([(max((o for o, _ in p), default=0), max((i for _, i in p), default=0)) for p in seen])] * steps


def _level(programs: list[list[Far]]) -> bool:
    return len(set(map(len, programs))) == 1


def _sum(crowds: Sequence[Crowd]) -> Crowd:
    return max(1, sum([out for out, _ in crowds])), max(1, sum([into for _, into in crowds]))


def _crowds(programs: list[list[Far]]) -> list[Crowd]:
    """Where nodes do alike."""
    about = range(len(programs[0]))
    return [_sum([(_senders(p, at), int(_sources(p, at) > 0)) for p in programs]) for at in about]


def _senders(program: list[Far], at: int) -> int:
    return int(any(step.targets for step in program[max(0, at - 1) : at + 2]))


def _sources(program: list[Far], at: int) -> int:
    return len(frozenset().union(*(step.sources for step in program[max(0, at - 1) : at + 2])))


def _far(program: ProgramCost, near: range) -> list[Far]:
    found = []
    for sends, receives, _, _ in program:
        out = [message for message in sends if message[0] not in near]
        into = [message for message in receives if message[0] not in near]
        found.append(
            Far(
                frozenset([peer for peer, _ in out]),
                frozenset([peer for peer, _ in into]),
                sum([chunks for _, chunks in out]),
                sum([chunks for _, chunks in into]),
            )
        )
    return found


def _turned(steps: list[Turned], size: int, each: int) -> tuple[list[Crowd], int]:
    """Crowds and chunks of the first node, which those leave who are less than d places before its end, to go d on."""
    crowds, chunks = [], 0
    known: dict[Turned, tuple[int, int]] = {}
    for step in steps:
        if step not in known:
            leaving = [(_leaving(place, size, each), count) for place, count in step[0]]
            known[step] = min(each, sum(ranks for ranks, _ in leaving)), sum(ranks * count for ranks, count in leaving)
        crowd, passing = known[step]
        crowds.append((crowd, crowd))
        chunks += passing
    return crowds, chunks


def _leaving(place: int, size: int, each: int) -> int:
    if each <= place <= size - each:
        return each
    return sum((rank + place) % size >= each for rank in range(min(each, size)))


QUICK, PER_RANK = 20_000, 5
"""A schedule of so few messages is walked before anything else is tried: in all, or a rank."""

MOST, MOST_SHARED, FIRST_SHARED = 1_200_000, 10_000, 150_000
"""Messages of a schedule that is walked at all: where it is walked once, and where links are shared; there more of them
are walked for the lower bound of a pipeline's first segments."""


Begun = dict[str, Walked]
"""Whole walks of the first segments of pipelines, by their schedules."""


class Limits(NamedTuple):
    """Messages up to which a schedule is walked before anything else is tried, at all, and in its first segments."""

    quick: int
    most: int
    first: int


class Estimate(NamedTuple):
    """Bounds on the seconds that a schedule takes, as functions of the size of the data.

    Args:
        lower: the lower bound; `lower.at(nbytes)` gives the seconds.
        upper: the upper bound; None if none is known.
        how: how they were found, such as "bounds" or "at least".
        steps: the number of steps of the busiest rank that was looked at.
        messages: the number of messages that this rank sends.
    """

    lower: Lines
    upper: Lines | None
    how: str
    steps: int
    messages: int

    @property
    def exact(self) -> bool:
        """Return True if both bounds are equal."""
        return self.lower == self.upper


def estimate(
    schedule: Schedule, network: Network, quick: int | None = None, most: int = MOST, begun: Begun | None = None
) -> Estimate:
    """Return an `Estimate` of the time that a schedule takes on a network, at all sizes of the data.

    Args:
        schedule: an algorithm at one size, such as `ring.allreduce.schedule(4)`.
        network: the model of the network.
        quick: up to so many messages, following all of them is tried first. None: a limit that suits the network.
        most: beyond so many messages, they are never all followed.
        begun: a dictionary that keeps work between estimates of one algorithm on one network.
    """
    flat, begun = isinstance(network.topology, Flat), {} if begun is None else begun
    if quick is None:
        quick = max(QUICK, PER_RANK * schedule.size) if flat else QUICK // 2
    limits = Limits(quick, most, most) if flat else Limits(quick, min(most, MOST_SHARED), min(most, FIRST_SHARED))
    with collector_paused():  # millions of tuples, none in a cycle: to search them takes longer than all else
        sample = Sample(schedule)
        free = Costs(network, schedule.size)
        lower, upper, how = _bounds(sample, free, limits, begun)
        if not flat:
            lower, upper = _shared(sample, free, lower, how, limits, begun)
            how = how if lower == upper else "bounds"
        if upper is None:
            how = "at least"
    lines = [None if found is None else Lines.of(found, free.unit, schedule.chunks) for found in (lower, upper)]
    assert lines[0] is not None
    busiest = max(sample.programs.values(), key=lambda program: sum(len(part.sends) for part in program))
    return Estimate(lines[0], lines[1], how, len(busiest), sum(len(part.sends) for part in busiest))


def _shared(
    sample: Sample, free: Costs, lower: Envelope, how: str, limits: Limits, begun: Begun
) -> tuple[Envelope, Envelope | None]:
    """Lower and upper where links are shared; `lower` and `how`: where they are free."""
    network, schedule = free.network, sample.schedule
    full = Costs(network, schedule.size, shared=True)
    if not isinstance(network.topology, Nodes):
        if how == "walked":
            full = Costs(network, schedule.size, shared=True, flows=flows_of(schedule, free))
        return lower, _bounds(sample, full, limits, begun)[1]
    ports = Ports(sample, network.topology, classes.turned(sample))
    busy = free.whole(network.topology.port) * ports.busiest
    # A walk would take ranks to keep in step; classes know who may share a port with whom.
    few = Limits(quick=0, most=0, first=limits.most)
    upper = _bounds(sample, full, few, begun, ports.crowds)[1]
    if upper is None and sample.messages <= limits.quick:
        upper = walk(schedule, full).upper
    return highest((*lower, (0, busy))), upper


def _bounds(
    sample: Sample, costs: Costs, limits: Limits, begun: Begun, crowds: Crowds | None = None
) -> tuple[Envelope, Envelope | None, str]:
    """Lower, upper, and how they were found."""
    if sample.messages <= limits.quick:
        found = begun[f"{sample.schedule} {costs.shared}"] = walk(sample.schedule, costs)
        return *found, "walked" if found.lower == found.upper else "bounds"
    first, begins = beginning(sample.schedule), ZERO
    if first is not None:
        part, name = Sample(first), f"{first} {costs.shared}"
        if name not in begun and part.messages <= limits.first:
            begun[name] = walk(first, costs)
        begins = begun[name].lower if name in begun else ZERO
        both = pipelined(part, begun[name], sample.schedule.chunks, costs) if name in begun else None
        if both is not None:
            if costs.wire:
                return both, both, "pipeline"
            # Where wires differ, the last rank need not be the busiest: sure is only when the first two have come.
            own = (alone(works_of(rank, program, costs)) for rank, program in sample.programs.items())
            return highest((*begins, *chain.from_iterable(own))), both, "bounds"
    lower, upper = (
        classes.bounds_if_turned(sample, costs, crowds)
        if classes.turned(sample) is not None
        else classes.bounds(sample, costs, crowds)
    )
    if lower == upper:
        return lower, upper, "alike"
    if sample.messages <= limits.most:
        found = begun[f"{sample.schedule} {costs.shared}"] = walk(sample.schedule, costs)
        return *found, "walked" if found.lower == found.upper else "bounds"
    return highest((*lower, *begins)), upper, "bounds"


def price(schedule: Schedule, nbytes: Number, network: Network | str = "flat") -> Number:
    """Return the seconds until the last rank has finished a schedule.

    This is Hockney's model with one port each way at every rank, full duplex: a message of b bytes takes alpha + beta b
    at the sender's port and at the receiver's, and a step's messages follow each other at a port. Once all of a step's
    messages have arrived, combining takes gamma for each byte reduced. Local copies are free. Where ranks share links,
    the result is an upper bound. It is exact if the network's numbers are: in Fractions, the textbooks' closed forms
    come out.

        Hockney, The communication challenge for MPP: Intel Paragon and Meiko CS-2, Parallel Computing 20(3), 1994
        Thakur, Rabenseifner and Gropp, IJHPCA 19(1), 2005

        >>> mpitrain.price(ring.allreduce.schedule(4), nbytes=1 << 20)
        0.00017415072

    Args:
        schedule: an algorithm at one size, such as `ring.allreduce.schedule(4)`.
        nbytes: the size of the data in bytes. They are cut evenly into the schedule's chunks.
        network: a `Network`, a TOML file, or the name of a preset such as "cluster".
    """
    check_schedule(schedule)
    if isinstance(network, str):
        network = read(network)
    found = estimate(schedule, network)
    seconds = (found.upper or found.lower).at(Fraction(nbytes))
    return float(seconds) if any(isinstance(number, float) for number in numbers_of(network)) else seconds

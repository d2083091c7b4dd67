"""Prices at all sizes at once: curves of lines, the cheapest of them, and where it changes.

An algorithm whose segments are fitted to the data is another one for each number of segments: its curve has pieces.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from fractions import Fraction
from itertools import pairwise
from math import ceil, floor, inf
from typing import NamedTuple, TypeVar

from mpitrain.analysis.price.estimate import Begun, Estimate, estimate_between
from mpitrain.analysis.price.message_times import Lines, Straight
from mpitrain.analysis.price.walk import Sample
from mpitrain.base.scalars import native_arguments
from mpitrain.collectives.algorithm import SEGMENTS, Algorithm, segments_of
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.step_table import root_for
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network

NEVER = Lines((Straight(Fraction(10**30), Fraction(10**30)),))
"""Where nothing is known of how long it takes at most."""

ASKING = 20
"""The most lengths of messages at which a curve gets a new piece, since they wait for their receivers from then on."""


class Curve(NamedTuple):
    """The prices of one algorithm at all sizes of the data.

    Args:
        name: the name of the algorithm.
        starts: the size in bytes from which each estimate holds, ascending.
        estimates: an `Estimate` for each of these.
    """

    name: str
    starts: tuple[int, ...]
    estimates: tuple[Estimate, ...]

    def at(self, nbytes: int) -> Estimate:
        """Return the `Estimate` for data of `nbytes` bytes."""
        return self.estimates[bisect_right(self.starts, nbytes) - 1]

    def seconds(self, nbytes: int) -> float:
        """Return the upper bound in seconds for data of `nbytes` bytes; infinity if none is known."""
        found = self.at(nbytes)
        return float(found.upper.at(nbytes)) if found.upper is not None else inf

    def known(self, nbytes: int) -> float:
        """Return the upper bound in seconds for data of `nbytes` bytes; the lower one if only that is known."""
        found = self.at(nbytes)
        return float((found.upper or found.lower).at(nbytes))

    def lines(self) -> Iterator[tuple[int, Straight]]:
        """Yield each straight line of `seconds`, after the first whole number of bytes for which it holds."""
        return _pieces(self.starts, [found.upper or NEVER for found in self.estimates])


def _pieces(starts: Sequence[int], pieces: Sequence[Lines]) -> Iterator[tuple[int, Straight]]:
    for start, stop, lines in zip(starts, (*starts[1:], None), pieces, strict=True):
        for first, line in _lines(lines):
            if stop is None or first < stop:
                yield max(first, start), line


def _lines(lines: Lines) -> Iterator[tuple[int, Straight]]:
    yield 0, lines.lines[0]
    for before, after in pairwise(lines.lines):
        crossing = (before.seconds - after.seconds) / (after.per_byte - before.per_byte)
        yield -(-crossing.numerator // crossing.denominator), after


@native_arguments
def curve(name: str, algorithm: Algorithm, ranks: int, network: Network, nodes: int | tuple[int, ...] = ()) -> Curve:
    """Price an algorithm at all sizes of the data, and return its `Curve`.

    Args:
        name: the name that the curve gets.
        algorithm: the algorithm.
        ranks: the number of ranks.
        network: the interconnect.
        nodes: its parameter `ranks_per_node`, if it has one. If omitted, that of the interconnect.

    Raises:
        ScheduleError: the algorithm does not apply to so many ranks.
    """
    schedules: dict[int, tuple[int, Schedule]] = {}
    fitting = "segments" in dict(algorithm.parameters).keys() - algorithm.given
    for start, _ in SEGMENTS if fitting else SEGMENTS[:1]:
        schedule = schedule_for(algorithm, ranks, start, network, nodes)
        schedules.setdefault(schedule.chunks, (start, schedule))  # as many chunks are the same program
    begun: Begun = {}
    starts, estimates = list[int](), list[Estimate]()
    stops = [*(start for start, _ in schedules.values()), inf][1:]
    for (start, schedule), stop in zip(schedules.values(), stops, strict=True):
        firsts = [start, *(first for first in _asking_from(schedule, network) if start < first < stop)]
        for first, after in zip(firsts, [*firsts[1:], stop], strict=True):
            starts.append(first)
            estimates.append(estimate_between(schedule, network, (first, after - 1), begun=begun))
    return Curve(name, tuple(starts), tuple(estimates))


def schedule_for(
    algorithm: Algorithm, ranks: int, nbytes: int, network: Network, nodes: int | tuple[int, ...] = ()
) -> Schedule:
    """Return the schedule that virtual ranks run for so many bytes. `nodes` replaces the network's ranks per node."""
    fitted = fitted_for(algorithm, ranks, nbytes, network, nodes)
    root = root_for(algorithm) if algorithm.rooted else 0
    return fitted.schedule(ranks, root=root) if root else fitted.schedule(ranks)


def fitted_for(
    algorithm: Algorithm, ranks: int, nbytes: int, network: Network, nodes: int | tuple[int, ...] = ()
) -> Algorithm:
    """Return the algorithm with the parameters that follow from the size of the data and from the network."""
    nodes = nodes or nodes_of(network, ranks) or 1
    return algorithm.fitted(segments=segments_of(nbytes), ranks_per_node=nodes, sides=network.sides(ranks))


def _asking_from(schedule: Schedule, network: Network) -> list[int]:
    """Return sizes of the data from which on more messages are longer than the network's `eager`."""
    if not network.eager:
        return []
    programs = Sample(schedule).programs.values()
    lengths = sorted({chunks for program in programs for part in program for _, chunks in part.sends}, reverse=True)
    lengths = lengths[: ASKING - 1] + lengths[ASKING - 1 :][-1:]
    return sorted({network.eager * schedule.chunks // chunks + 1 for chunks in lengths})


@native_arguments
def curves(collective: str, ranks: int, network: Network) -> list[Curve]:
    """Return the `Curve` of each algorithm of the catalogue that applies, with parameters fitted to the interconnect.

    Args:
        collective: the name of the collective, such as "allreduce".
        ranks: the number of ranks.
        network: the interconnect.
    """
    found = []
    for name, algorithm in CATALOGUE[collective].items():
        with suppress(ScheduleError):
            found.append(curve(name, algorithm, ranks, network, nodes_of(network, ranks)))
    return found


@native_arguments
def nodes_of(network: Network, ranks: int) -> int | tuple[int, ...]:
    """Return the parameter `ranks_per_node` that fits an interconnect; () if every rank is a node of its own.

    Args:
        network: the interconnect.
        ranks: the number of ranks.
    """
    each = network.node_sizes(ranks)
    if max(each) == 1:
        return ()
    return each[0] if all(count == each[0] for count in each[:-1]) else each


def best(curves: Sequence[Curve], nbytes: int) -> Curve:
    """Return the curve with the lowest upper bound at one size.

    Args:
        curves: the curves to compare.
        nbytes: the size of the whole buffer in bytes.
    """
    return min(curves, key=lambda curve: curve.seconds(nbytes))


class Reign(NamedTuple):
    """A range of sizes in which one algorithm is the cheapest. It ends where the next one begins.

    Args:
        first: the size in bytes at which it begins.
        name: the name of the algorithm.
    """

    first: int
    name: str


def reigns(curves: Sequence[Curve]) -> list[Reign]:
    """Find out exactly which algorithm has the lowest upper bound from which size on.

    Args:
        curves: the curves to compare.

    Returns:
        The `Reign`s by ascending size. Of equal curves the one that stays cheapest wins, then the first.
    """
    pieces = {curve.name: list(curve.lines()) for curve in curves}
    edges = sorted({first for lines in pieces.values() for first, _ in lines})
    found: list[Reign] = []
    for start, stop in zip(edges, (*edges[1:], None), strict=True):
        now = {name: _at(lines, start) for name, lines in pieces.items()}
        for reign in _reigns(now, start, stop):
            if not found or found[-1].name != reign.name:
                found.append(reign)
    return found


UNDECIDED = "undecided"
"""In the place of an algorithm's name: the ranges of the cheapest ones overlap."""


def winners(curves: Sequence[Curve]) -> list[Reign]:
    """Return the `reigns`, with `UNDECIDED` wherever another curve's lower bound is below the lowest upper one."""
    uppers = {curve.name: list(curve.lines()) for curve in curves}
    lowers = {curve.name: list(_pieces(curve.starts, [found.lower for found in curve.estimates])) for curve in curves}
    ruling = reigns(curves)
    bends = {first for lines in (*uppers.values(), *lowers.values()) for first, _ in lines}
    edges = sorted(bends.union(reign.first for reign in ruling))
    found: list[Reign] = []
    for start, stop in pairwise((*edges, inf)):
        name = _at(ruling, start)
        mine, first, last = _at(uppers[name], start), start, stop - 1
        for theirs in (_at(lines, start) for other, lines in lowers.items() if other != name):
            lead, gain = theirs.seconds - mine.seconds, theirs.per_byte - mine.per_byte  # it wins if lead + gain n >= 0
            if gain > 0:
                first = max(first, ceil(-lead / gain))
            elif gain < 0:
                last = min(last, floor(-lead / gain))
            elif lead < 0:
                last = -1
        parts = [(start, UNDECIDED), (first, name), (last + 1, UNDECIDED)] if first <= last else [(start, UNDECIDED)]
        for (at, who), (after, _) in pairwise((*parts, (stop, ""))):
            if at < after and not (found and found[-1].name == who):
                found.append(Reign(int(at), who))
    # Without latency all algorithms take no time for no bytes: that is nobody's win.
    return [Reign(0, found[1].name), *found[2:]] if len(found) > 1 and found[1].first == 1 else found


Value = TypeVar("Value")


def _at(pieces: Sequence[tuple[int, Value]], nbytes: float) -> Value:
    return [value for first, value in pieces if first <= nbytes][-1]


def _reigns(lines: Mapping[str, Straight], start: int, stop: int | None) -> Iterator[Reign]:
    """Between two sizes, where every curve is one line."""
    at = start
    while stop is None or at < stop:
        cheapest = min(lines, key=lambda name: (lines[name].seconds + lines[name].per_byte * at, lines[name].per_byte))
        yield Reign(at, cheapest)
        seconds, per_byte = lines[cheapest]
        # The first whole byte at which a flatter line is below this one.
        below: list[Fraction] = [
            (other.seconds - seconds) / (per_byte - other.per_byte)
            for other in lines.values()
            if other.per_byte < per_byte
        ]
        if not below:
            return
        at = max(at, min(below).__floor__()) + 1

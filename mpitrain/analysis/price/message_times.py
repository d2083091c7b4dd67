"""What messages and sums take on a network, in whole numbers, so that arithmetic is exact and quick."""

from collections.abc import Iterable, Iterator
from fractions import Fraction
from functools import cache
from math import inf, lcm
from operator import itemgetter
from typing import NamedTuple

from mpitrain.interconnect import Network, Number
from mpitrain.interconnect.topology import Flat, Link

# Seconds as a function of bytes: the upper envelope of lines.
#
# Times are sums, and the later of two, of terms that grow with the data or do not. Such a function of n is convex and
# piecewise linear: the highest of a few lines a + b n. Kept as that, one walk through a schedule gives its price at
# every size, and where two algorithms cross follows without a search.

Line = tuple[int, int]
"""(a, b): a + b n, in whole units."""

Envelope = tuple[Line, ...]
"""The highest of these lines at any n >= 0: from each to the next a falls and b rises; each is highest somewhere."""

ZERO: Envelope = ((0, 0),)

BY_SLOPE = itemgetter(1, 0)


def plus(envelope: Envelope, line: Line) -> Envelope:
    """Later by so much."""
    if len(envelope) == 1:
        return ((envelope[0][0] + line[0], envelope[0][1] + line[1]),)
    return tuple([(a + line[0], b + line[1]) for a, b in envelope])


def later(first: Envelope, second: Envelope) -> Envelope:
    """Return the later of two times, at each size."""
    if first == second:
        return first
    if len(first) == 1 and len(second) == 1:
        (a, b), (c, d) = first[0], second[0]
        if a >= c and b >= d:
            return first
        if a <= c and b <= d:
            return second
    return highest(first + second)


def never_before(first: Envelope, second: Envelope) -> bool:
    """Whether `first` is at no size earlier than `second`."""
    if len(first) == 1 and len(second) == 1:
        return first[0][0] >= second[0][0] and first[0][1] >= second[0][1]
    return later(first, second) == first


def highest(lines: Iterable[Line]) -> Envelope:
    """Return the envelope of any lines."""
    found: list[Line] = []
    for line in sorted(lines, key=BY_SLOPE):
        while found and (found[-1][0] <= line[0] or (len(found) > 1 and _hidden(found[-2], found[-1], line))):
            found.pop()
        found.append(line)
    return tuple(found)


def _hidden(left: Line, middle: Line, right: Line) -> bool:
    """Whether `middle` is nowhere above both others: where they cross, it is below. Slopes rise from left to right."""
    return (left[0] - right[0]) * (middle[1] - left[1]) <= (left[0] - middle[0]) * (right[1] - left[1])


class Straight(NamedTuple):
    """`seconds` and `per_byte`: seconds + per_byte n."""

    seconds: Fraction
    per_byte: Fraction


class Lines(NamedTuple):
    """Seconds for n bytes: the highest of these lines, the flattest first."""

    lines: tuple[Straight, ...]

    @classmethod
    def of(cls, envelope: Envelope, unit: int, chunks: int) -> "Lines":
        """An envelope in units of 1 / unit seconds, whose data are so many chunks of one byte."""
        return cls(tuple(Straight(Fraction(a, unit), Fraction(b, unit * chunks)) for a, b in envelope))

    def at(self, nbytes: int | Fraction) -> Fraction:
        """Seconds, exactly."""
        return max(seconds + per_byte * nbytes for seconds, per_byte in self.lines)


# A port takes the messages of a step one after the other, in the order in which they have left their senders.


class Arrival(NamedTuple):
    """When a message has `left` its sender, and what it `takes` at the receiver's port."""

    left: Envelope
    takes: Line
    number: int = 0


def in_order(arrivals: Iterable[Arrival]) -> list[Arrival]:
    """Sort messages by when they have left, for chunks of one byte."""
    return sorted(arrivals, key=lambda arrival: (max(map(sum, arrival.left)), arrival.takes))


def taken_at_most(start: Envelope, arrivals: list[Arrival]) -> Envelope:
    """Return the latest end of a port that is free from `start` on, whatever the order of these messages.

    After the last message that it had to wait for, the port takes the others without a pause.
    """
    end, alpha, beta, (least_a, least_b) = start, 0, 0, arrivals[0].takes
    for left, (a, b), _ in in_order(arrivals)[::-1] if len(arrivals) > 1 else arrivals:
        least_a, least_b = (min(least_a, a), min(least_b, b)) if alpha or beta else (a, b)
        alpha, beta = alpha + a, beta + b
        end = later(end, plus(left, (alpha - least_a, beta - least_b)))
    return later(end, plus(start, (alpha, beta)))


def taken_at_least(start: Envelope, arrivals: list[Arrival]) -> Envelope:
    """Return the earliest end of a port that is free from `start` on, whatever the order of these messages."""
    end, alpha, beta, most_a, most_b = start, 0, 0, 0, 0
    following: Envelope | None = None
    ordered = True  # all messages after this one are surely later
    for left, (a, b), _ in in_order(arrivals)[::-1] if len(arrivals) > 1 else arrivals:
        alpha, beta, most_a, most_b = alpha + a, beta + b, max(most_a, a), max(most_b, b)
        ordered = ordered and (following is None or never_before(following, left))
        end = later(end, plus(left, (alpha - most_a, beta - most_b)) if ordered else left)
        following = left
    return later(end, plus(start, (alpha, beta)))


FINE = 1 << 128
"""Units a second, at least: the floats of any network there is are whole numbers of them."""


class Costs:
    """What messages take on free links, for chunks of one byte.

    `chunk_bytes` is the range of the real length of a chunk. It decides which messages first ask their receiver.
    `wire` is the cost of every message, if the network is flat and none asks.
    """

    def __init__(self, network: Network, chunk_bytes: tuple[Number, Number] = (0, inf)):
        self.network = network
        exact = [value.denominator for value in numbers_of(network) if isinstance(value, Fraction)]
        self.unit = lcm(FINE, *exact)
        self.whole = cache(self._whole)
        self.gamma, self.rendezvous = self.whole(network.gamma), self.whole(network.rendezvous)
        self._passage = cache(self._whole_passage)
        self.link = cache(self._link)
        self._surely, self._perhaps = (_most_eager_chunks(network.eager, nbytes) for nbytes in chunk_bytes)
        flat = isinstance(network.topology, Flat) and self._perhaps == inf
        self.wire = self._passage(0, 1)[:2] if flat else None

    def message(self, source: int, target: int, chunks: int) -> Line:
        """Return what a message takes at its receiver's port."""
        alpha, beta = self.wire or self._passage(source, target)[:2]
        return alpha, beta * chunks

    def sending(self, source: int, target: int, chunks: int) -> Line:
        """Return what a message takes to leave its sender: the slowest link on its way holds it back."""
        alpha, _, slowest = self._passage(source, target)
        return alpha, slowest * chunks

    def must_ask(self, chunks: int) -> bool:
        """Return True if such a message waits for its receiver at all sizes."""
        return chunks > self._surely

    def may_ask(self, chunks: int) -> bool:
        """Return True if such a message waits for its receiver at some size."""
        return chunks > self._perhaps

    def _whole(self, seconds: Number) -> int:
        return int(Fraction(seconds) * self.unit)

    def _whole_passage(self, source: int, target: int) -> tuple[int, int, int]:
        alpha, beta, slowest = map(self.whole, self.network.topology.passage(source, target))
        return alpha, beta, slowest

    def _link(self, link: Link) -> int:
        return self.whole(self.network.beta_of(link))


def _most_eager_chunks(eager: int | None, chunk_bytes: Number) -> float:
    """Return the most chunks of a message that leaves without asking."""
    if eager == 0:  # also for the smallest data: empty messages are not sent
        return 0
    if eager is None or chunk_bytes == 0:
        return inf
    return 0 if chunk_bytes == inf else eager // chunk_bytes


def numbers_of(network: Network) -> Iterator[object]:
    """All numbers that a network is made of."""
    yield from (network.gamma, network.rendezvous)
    pending = list(vars(network.topology).values())
    while pending:
        value = pending.pop()
        if isinstance(value, tuple):
            pending += value
        else:
            yield value

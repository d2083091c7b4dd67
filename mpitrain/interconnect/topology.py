"""A network is a graph with routes: ranks and switches, directed links between them, and one path for each two ranks.

The topologies here compute their links and routes when asked, so their size costs nothing. `graph.Graph` lists them.

    Flat       every rank has one link to a switch that is never busy
    Nodes      ranks have a link within their node, and one to a rail: a port of the node, which its ranks share
    Torus      neighbours are joined; messages go dimension by dimension, the shorter way round
    FatTree    a switch joins radix[0] ranks, a switch above radix[1] such switches, and so on; above the highest all
               are joined. A switch's uplink is as wide as all below it, over `oversubscription`
    Dragonfly  all routers of a group are joined, and each two groups by one link; messages take the shortest way

A link between a rank and a switch that carries only this rank's messages is the rank's *own*: its messages follow each
other there. All other links are *shared*, and only those are in `Route.links`.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from fractions import Fraction
from itertools import accumulate, permutations
from math import inf, prod
from operator import mul
from typing import NamedTuple

Number = int | float | Fraction
"""A time or a factor. With integers and fractions, prices are exact."""

Link = tuple[str | int, ...]
"""One direction of a link by its name and place, such as ("out of node", 3)."""

Vertex = int | str
"""A rank by its number, or a switch by its name."""


class Wire(NamedTuple):
    """The cost of a connection between two ranks.

    Args:
        alpha: seconds for each message.
        beta: seconds for each byte that is sent.
    """

    alpha: Number
    beta: Number


class Route(NamedTuple):
    """The cost and the path of a message from one rank to another.

    Args:
        alpha: seconds for each message.
        beta: seconds for each byte, at both ports.
        links: the shared links on the way.
    """

    alpha: Number
    beta: Number
    links: tuple[Link, ...] = ()


class Edge(NamedTuple):
    """One direction of a link.

    Args:
        link: its name.
        source: the rank or switch that it leaves.
        target: the rank or switch that it reaches.
        alpha: its latency in seconds, as the first link of a path.
        beta: seconds for each byte.
        hop: its latency in seconds, as a later link of a path.
    """

    link: Link
    source: Vertex
    target: Vertex
    alpha: Number
    beta: Number
    hop: Number


class NetworkCut(NamedTuple):
    """A part of a network with `inside` ranks, whose links outwards carry `rate` bytes a second together.

    `first`: rank 0 is inside. `parts`: all ranks are in so many parts, none of which has a higher rate outwards.
    """

    inside: int
    rate: float
    first: bool
    parts: int = 1


def rate_of(beta: Number) -> float:
    """Return the bytes a second of a link that takes `beta` seconds for a byte."""
    return 1 / float(beta) if beta else inf


class Topology:
    """What every topology answers. `ranks` as an argument is the size of a job, which takes the first ranks."""

    @property
    def ranks(self) -> int | None:
        """Return the number of ranks that fit; None for any number."""
        return None

    def route(self, source: int, target: int) -> Route:
        """Return the route from one rank to another."""
        raise NotImplementedError

    def passage(self, source: int, target: int) -> tuple[Number, Number, Number]:
        """Return the alpha and the beta of a route, and the beta of the slowest of its links and ports."""
        alpha, beta, links = self.route(source, target)
        return alpha, beta, max([beta, *map(self.beta_of, links)])

    def ends(self, source: int, target: int) -> tuple[Link, Link]:
        """Return the first and the last link from one rank to another, whether they are shared or not."""
        return ("out of rank", source), ("into rank", target)

    def edges(self, ranks: int) -> Iterator[Edge]:
        """Yield all links that the routes of a job may take."""
        raise NotImplementedError

    def links(self, ranks: int) -> Iterator[Link]:
        """Yield the names of the shared links."""
        return (edge.link for edge in self.edges(ranks) if not is_own(edge.link))

    def beta_of(self, link: Link) -> Number:
        """Return the seconds for a byte on a shared link."""
        raise NotImplementedError

    def node(self, rank: int) -> int:
        """Return the number of the machine that a rank is on."""
        return rank

    def block(self, ranks: int) -> int:
        """Return the size of the blocks of consecutive ranks whose links carry only messages from or to the block."""
        return ranks

    def cuts(self, ranks: int) -> Iterator[NetworkCut]:
        """Yield the narrow places of the network."""
        raise NotImplementedError

    def rates(self, ranks: int) -> list[float]:
        """Return the bytes a second of each link that leaves a rank, or more: no rank has more links, or faster."""
        raise NotImplementedError

    def latencies(self, ranks: int) -> tuple[Number, Number]:
        """Return the least alpha of any message, and the least time in which news of rank 0 can reach all ranks.

        News of all ranks need at least as long to reach rank 0.
        """
        raise NotImplementedError

    def slowest(self, ranks: int) -> Wire:
        """Return an alpha that no route exceeds, and a beta that no link exceeds."""
        raise NotImplementedError


def is_own(link: Link) -> bool:
    """Return True if a link carries the messages of only one rank."""
    return link[0] in ("out of rank", "into rank")


def _own_edges(rank: int, switch: str, wire: Wire, *which: str, last: Number = 0) -> Iterator[Edge]:
    """Yield both directions between a rank and its switch. `last` is the latency towards the rank."""
    yield Edge(("out of rank", rank, *which), rank, switch, wire.alpha, wire.beta, wire.alpha)
    yield Edge(("into rank", rank, *which), switch, rank, last, wire.beta, last)


def _block_cuts(ranks: int, each: int, rate: float) -> Iterator[NetworkCut]:
    """Yield the cuts around the first and the last block of `each` ranks, which have `rate` each way."""
    if each < ranks:
        for inside, first in ((each, True), ((ranks - 1) % each + 1, False)):
            yield NetworkCut(inside, rate, first, parts=-(-ranks // each))
            yield NetworkCut(ranks - inside, rate, not first)


@dataclass(frozen=True)
class Flat(Topology):
    """Every pair of ranks is joined alike."""

    wire: Wire

    def route(self, source: int, target: int) -> Route:
        return Route(*self.wire)

    def edges(self, ranks: int) -> Iterator[Edge]:
        for rank in range(ranks):
            yield from _own_edges(rank, "switch", self.wire)

    def beta_of(self, link: Link) -> Number:
        raise LookupError(f"a flat interconnect has no shared links: found {link}")

    def block(self, ranks: int) -> int:
        return 1

    def cuts(self, ranks: int) -> Iterator[NetworkCut]:
        return _block_cuts(ranks, 1, rate_of(self.wire.beta))

    def rates(self, ranks: int) -> list[float]:
        return [rate_of(self.wire.beta)]

    def latencies(self, ranks: int) -> tuple[Number, Number]:
        return self.wire.alpha, self.wire.alpha

    def slowest(self, ranks: int) -> Wire:
        return self.wire

    def __str__(self) -> str:
        return f"flat, {describe(self.wire)}"


@dataclass(frozen=True)
class Nodes(Topology):
    """A node has `rails` ports, each of which takes `port` seconds for a byte. Consecutive ranks share one."""

    ranks_per_node: int
    near: Wire
    far: Wire
    port: Number
    rails: int = 1

    def route(self, source: int, target: int) -> Route:
        if self.node(source) == self.node(target):
            return Route(*self.near)
        return Route(*self.far, links=(("out of node", *self._rail(source)), ("into node", *self._rail(target))))

    def ends(self, source: int, target: int) -> tuple[Link, Link]:
        which = "near" if self.node(source) == self.node(target) else "far"
        return ("out of rank", source, which), ("into rank", target, which)

    def _rail(self, rank: int) -> tuple[int, ...]:
        node, place = divmod(rank, self.ranks_per_node)
        return (node,) if self.rails == 1 else (node, place * self.rails // self.ranks_per_node)

    def edges(self, ranks: int) -> Iterator[Edge]:
        rails = {}
        for rank in range(ranks):
            rail = self._rail(rank)
            rails[rail] = f"port of node {rail[0]}" if self.rails == 1 else f"rail {rail[1]} of node {rail[0]}"
            if self.ranks_per_node > 1:
                yield from _own_edges(rank, f"node {self.node(rank)}", self.near, "near")
            yield from _own_edges(rank, rails[rail], self.far, "far")
        for rail, name in rails.items():
            yield Edge(("out of node", *rail), name, "switch", 0, self.port, 0)
            yield Edge(("into node", *rail), "switch", name, 0, self.port, 0)

    def beta_of(self, link: Link) -> Number:
        return self.port

    def node(self, rank: int) -> int:
        return rank // self.ranks_per_node

    def block(self, ranks: int) -> int:
        return min(ranks, self.ranks_per_node)

    def cuts(self, ranks: int) -> Iterator[NetworkCut]:
        yield from _block_cuts(ranks, 1, sum(self.rates(ranks)))
        outwards = min(self.rails * rate_of(self.port), self.ranks_per_node * rate_of(self.far.beta))
        yield from _block_cuts(ranks, self.ranks_per_node, outwards)

    def _wires(self, ranks: int) -> list[Wire]:
        """Return the wires that a job uses."""
        if ranks <= self.ranks_per_node:
            return [self.near]
        return [self.far] if self.ranks_per_node == 1 else [self.near, self.far]

    def rates(self, ranks: int) -> list[float]:
        return [rate_of(wire.beta) for wire in self._wires(ranks)]

    def latencies(self, ranks: int) -> tuple[Number, Number]:
        wires = self._wires(ranks)
        return min(wire.alpha for wire in wires), wires[-1].alpha

    def slowest(self, ranks: int) -> Wire:
        return Wire(max(self.near.alpha, self.far.alpha), max(self.near.beta, self.far.beta, self.port))

    def __str__(self) -> str:
        ports = "each node's port" if self.rails == 1 else f"each of a node's {self.rails} rails"
        return (
            f"nodes of {self.ranks_per_node} ranks, {describe(self.near)} within, {describe(self.far)} between, "
            f"{_speed(self.port)} for {ports}"
        )


@dataclass(frozen=True)
class Torus(Topology):
    """Ranks lie in `shape` in row-major order, each a node of its own. `hop`: seconds for each link after the first.

    Half way round, a message goes up. So along a side of 2 only one link joins the two ranks.
    """

    shape: tuple[int, ...]
    wire: Wire
    hop: Number

    @property
    def ranks(self) -> int:
        return prod(self.shape)

    def route(self, source: int, target: int) -> Route:
        here, links = self.place(source), list[Link]()
        for axis, way, count in self.legs(source, target):
            for _ in range(count):
                links.append(_along(here, axis, way))
                here[axis] = (here[axis] + way) % self.shape[axis]
        return Route(self.wire.alpha + self.hop * max(0, len(links) - 1), self.wire.beta, tuple(links))

    def passage(self, source: int, target: int) -> tuple[Number, Number, Number]:
        hops = sum([count for _, _, count in self.legs(source, target)])
        return self.wire.alpha + self.hop * max(0, hops - 1), self.wire.beta, self.wire.beta

    def ends(self, source: int, target: int) -> tuple[Link, Link]:
        legs = self.legs(source, target)
        if not legs:
            return super().ends(source, target)
        axis, way, _ = legs[-1]
        before = self.place(target)
        before[axis] = (before[axis] - way) % self.shape[axis]
        return _along(self.place(source), *legs[0][:2]), _along(before, axis, way)

    def place(self, rank: int) -> list[int]:
        """Return the coordinates of a rank."""
        place = []
        for width in reversed(self.shape):
            rank, at = divmod(rank, width)
            place.append(at)
        return place[::-1]

    def legs(self, source: int, target: int) -> list[tuple[int, int, int]]:
        """Return the straight parts of a route: the axis, 1 for up or -1 for down, and the number of links."""
        legs, axis = [], len(self.shape)
        for width in reversed(self.shape):
            axis -= 1
            if ahead := (target - source) % width:
                legs.append((axis, 1, ahead) if 2 * ahead <= width else (axis, -1, width - ahead))
            source, target = source // width, target // width
        return legs[::-1]

    def edges(self, ranks: int) -> Iterator[Edge]:
        for rank in range(self.ranks):
            here = self.place(rank)
            for axis, width in enumerate(self.shape):
                for way in (1, -1)[: width - 1]:
                    target = rank + ((here[axis] + way) % width - here[axis]) * prod(self.shape[axis + 1 :])
                    yield Edge(_along(here, axis, way), rank, target, *self.wire, self.hop)

    def links(self, ranks: int) -> Iterator[Link]:
        """Yield the names of all links, also of those that no route takes along a side of 1 or 2."""
        for rank in range(self.ranks):
            for axis in range(len(self.shape)):
                yield from (_along(self.place(rank), axis, way) for way in (1, -1))

    def beta_of(self, link: Link) -> Number:
        return self.wire.beta

    def cuts(self, ranks: int) -> Iterator[NetworkCut]:
        yield from _block_cuts(ranks, 1, sum(self.rates(ranks)))
        for width in self.shape if ranks == self.ranks else ():
            if width > 1:
                half = width // 2 * ranks // width
                rate = min(2, width - 1) * ranks // width * rate_of(self.wire.beta)
                yield from (
                    NetworkCut(inside, rate, first) for inside in (half, ranks - half) for first in (True, False)
                )

    def rates(self, ranks: int) -> list[float]:
        return [rate_of(self.wire.beta)] * sum(min(2, width - 1) for width in self.shape)

    def latencies(self, ranks: int) -> tuple[Number, Number]:
        farthest = sum(width // 2 for width in self.shape)
        if ranks < self.ranks:
            farthest = max(sum(count for _, _, count in self.legs(0, rank)) for rank in range(ranks))
        return self.wire.alpha, self.wire.alpha + min(self.wire.alpha, self.hop) * max(0, farthest - 1)

    def slowest(self, ranks: int) -> Wire:
        farthest = sum(width // 2 for width in self.shape)
        return Wire(self.wire.alpha + self.hop * max(0, farthest - 1), self.wire.beta)

    def __str__(self) -> str:
        return f"torus {' x '.join(map(str, self.shape))}, {describe(self.wire)} a link"


def _along(place: list[int], axis: int, way: int) -> Link:
    return ("from", *place, "along", axis, "up" if way == 1 else "down")


@dataclass(frozen=True)
class FatTree(Topology):
    """`hop`: seconds for each switch after the first."""

    radix: tuple[int, ...]
    oversubscription: tuple[Number, ...]
    wire: Wire
    hop: Number

    def route(self, source: int, target: int) -> Route:
        up: list[Link] = []
        down: list[Link] = []
        for level, width in enumerate(self.radix):
            source, target = source // width, target // width
            if source == target:
                break
            up.append(("up from switch", level, source))
            down.append(("down to switch", level, target))
        return Route(self.wire.alpha + self.hop * 2 * len(up), self.wire.beta, (*up, *reversed(down)))

    def edges(self, ranks: int) -> Iterator[Edge]:
        for rank in range(ranks):
            yield from _own_edges(rank, f"switch 0.{rank // self.radix[0]}", self.wire)
        for level, below in enumerate(accumulate(self.radix, mul)):
            beta, highest = self._uplink(level), level + 1 == len(self.radix)
            for switch in range((ranks - 1) // below + 1):
                name = f"switch {level}.{switch}"
                above = "top" if highest else f"switch {level + 1}.{switch // self.radix[level + 1]}"
                yield Edge(("up from switch", level, switch), name, above, self.hop, beta, self.hop)
                yield Edge(("down to switch", level, switch), above, name, self.hop, beta, self.hop)

    def beta_of(self, link: Link) -> Number:
        return self._uplink(int(link[1]))

    def _uplink(self, level: int) -> Number:
        over: Number = prod(self.oversubscription[: level + 1])
        return self.wire.beta * over / prod(self.radix[: level + 1])

    def _blocks(self, ranks: int) -> list[int]:
        """Return the number of ranks below a switch, for each level whose uplinks a job uses."""
        return [below for below in accumulate(self.radix, mul) if below < ranks]

    def block(self, ranks: int) -> int:
        return max(self._blocks(ranks), default=1)

    def cuts(self, ranks: int) -> Iterator[NetworkCut]:
        yield from _block_cuts(ranks, 1, rate_of(self.wire.beta))
        for level, below in enumerate(self._blocks(ranks)):
            yield from _block_cuts(ranks, below, rate_of(self._uplink(level)))

    def rates(self, ranks: int) -> list[float]:
        return [rate_of(self.wire.beta)]

    def latencies(self, ranks: int) -> tuple[Number, Number]:
        return self.wire.alpha, self.route(0, ranks - 1).alpha

    def slowest(self, ranks: int) -> Wire:
        uplinks = map(self._uplink, range(len(self._blocks(ranks))))
        return Wire(self.route(0, ranks - 1).alpha, max([self.wire.beta, *uplinks]))

    def __str__(self) -> str:
        return (
            f"fat tree of {' x '.join(map(str, self.radix))}, {describe(self.wire)}, "
            f"oversubscribed {' x '.join(map(str, self.oversubscription))}"
        )


@dataclass(frozen=True)
class Dragonfly(Topology):
    """`groups` of `routers`, each a switch with `each` ranks; if `each` is 0, the ranks are the routers themselves.

    The links between groups are `far`, all others `wire`. The link to the k-th next group leaves router (k - 1) modulo
    `routers`. The latencies of a path's links add up.

        Kim, Dally, Scott and Abts, Technology-driven, highly-scalable dragonfly topology, ISCA 2008
    """

    groups: int
    routers: int
    each: int
    wire: Wire
    far: Wire

    @property
    def ranks(self) -> int:
        return self.groups * self._group

    @property
    def _group(self) -> int:
        return self.routers * (self.each or 1)

    def _gate(self, group: int, other: int) -> int:
        """Return the router of a group that has the link to another group."""
        return (other - group - 1) % self.groups % self.routers

    def route(self, source: int, target: int) -> Route:
        group, router = divmod(source // (self.each or 1), self.routers)
        other, last = divmod(target // (self.each or 1), self.routers)
        links: list[Link] = []
        if group != other:
            if router != (gate := self._gate(group, other)):
                links.append(("in group", group, "from", router, "to", gate))
            links.append(("from group", group, "to", other))
            router = self._gate(other, group)
        if router != last:
            links.append(("in group", other, "from", router, "to", last))
        wires = [self.far if link[0] == "from group" else self.wire for link in links]
        if self.each or not wires:
            wires = [self.wire, *wires, self.wire]
        return Route(sum(wire.alpha for wire in wires), max(wires[0].beta, wires[-1].beta), tuple(links))

    def ends(self, source: int, target: int) -> tuple[Link, Link]:
        if self.each or source == target:
            return super().ends(source, target)
        links = self.route(source, target).links
        return links[0], links[-1]

    def edges(self, ranks: int) -> Iterator[Edge]:
        def vertex(group: int, router: int) -> Vertex:
            return f"router {group}.{router}" if self.each else group * self.routers + router

        for rank in range(self.ranks if self.each else 0):
            router = vertex(*divmod(rank // self.each, self.routers))
            yield from _own_edges(rank, str(router), self.wire, last=self.wire.alpha)
        for group in range(self.groups):
            for one, other in permutations(range(self.routers), 2):
                link = ("in group", group, "from", one, "to", other)
                yield Edge(link, vertex(group, one), vertex(group, other), *self.wire, self.wire.alpha)
        for group, other in permutations(range(self.groups), 2):
            ends = vertex(group, self._gate(group, other)), vertex(other, self._gate(other, group))
            yield Edge(("from group", group, "to", other), *ends, *self.far, self.far.alpha)

    def beta_of(self, link: Link) -> Number:
        return (self.far if link[0] == "from group" else self.wire).beta

    def block(self, ranks: int) -> int:
        return min(ranks, self._group)

    def _router(self, router: int) -> list[float]:
        """Return the rates of a router's links to other routers. The first has most, the last fewest."""
        outwards = len(range(router, self.groups - 1, self.routers))
        return [rate_of(self.wire.beta)] * (self.routers - 1) + [rate_of(self.far.beta)] * outwards

    def cuts(self, ranks: int) -> Iterator[NetworkCut]:
        each, used = self.each or 1, -(-ranks // self._group)
        yield from _block_cuts(ranks, 1, sum(self.rates(ranks)))
        yield from _block_cuts(ranks, each, sum(self._router(0)))
        if ranks >= self._group and self.routers > 1:
            rate = sum(self._router(self.routers - 1))
            yield from (NetworkCut(each, rate, False), NetworkCut(ranks - each, rate, True))
        if used > 1:
            yield from _block_cuts(ranks, self._group, (used - 1) * rate_of(self.far.beta))
            rate = used // 2 * (used - used // 2) * rate_of(self.far.beta)
            yield NetworkCut(used // 2 * self._group, rate, True)

    def rates(self, ranks: int) -> list[float]:
        return [rate_of(self.wire.beta)] if self.each else self._router(0)

    def latencies(self, ranks: int) -> tuple[Number, Number]:
        near, far = self.wire.alpha, self.far.alpha
        least = 2 * near if self.each else min(near, far)
        return least, (2 * near if self.each else 0) + far if ranks > self._group else least

    def slowest(self, ranks: int) -> Wire:
        return Wire((4 if self.each else 2) * self.wire.alpha + self.far.alpha, max(self.wire.beta, self.far.beta))

    def __str__(self) -> str:
        shape = " x ".join(str(side) for side in (self.groups, self.routers, self.each) if side)
        return f"dragonfly {shape}, {describe(self.wire)} a link, {describe(self.far)} between groups"


def describe(wire: Wire) -> str:
    """Return a wire in words, such as "1.5 us and 12.5 GB/s"."""
    return f"{float(wire.alpha) * 1e6:g} us and {_speed(wire.beta)}"


def _speed(beta: Number) -> str:
    return f"{1e-9 / float(beta):g} GB/s" if beta else "0 s a byte"

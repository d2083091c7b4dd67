"""A network whose links are listed one by one: any graph, or a named topology with some links changed.

A message takes a path with the fewest links, and of those one with the lowest latency. Where several are left, the
target's number chooses, so that the targets spread evenly over them (d-mod-k routing). Ranks pass messages on as
switches do. A changed topology keeps its own routes wherever all their links still exist.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from heapq import heappop, heappush
from itertools import zip_longest
from typing import NamedTuple

from mpitrain.interconnect.cuts import narrowest_cuts
from mpitrain.interconnect.topology import (
    Edge,
    Link,
    NetworkCut,
    Number,
    Route,
    Topology,
    Vertex,
    Wire,
    is_own,
    rate_of,
)

MOST_LISTED, MOST_CHANGED = 1 << 10, 1 << 12
"""Ranks of a listed network, where the routes to each rank take a search through all links; and of a changed one."""


class Cable(NamedTuple):
    """A link as a user lists it.

    Args:
        source: the rank or switch at one end.
        target: the rank or switch at the other end.
        alpha: its latency in seconds. None: that of the link which it changes, or else the interconnect's.
        beta: seconds for each byte. None: likewise.
        one_way: it leads only from `source` to `target`. Otherwise it has its full rate in each direction.
        broken: it is taken out of a torus or a dragonfly.
    """

    source: Vertex
    target: Vertex
    alpha: Number | None = None
    beta: Number | None = None
    one_way: bool = False
    broken: bool = False

    def __str__(self) -> str:
        text = "link from {!r} to {!r}" if self.one_way else "link between {!r} and {!r}"
        return text.format(self.source, self.target)


@dataclass(frozen=True)
class Graph(Topology):
    """`size` ranks and the links that are `listed`; `base` is the topology that they were changed from, if any."""

    size: int
    listed: tuple[Edge, ...]
    ranks_per_node: int = 1
    base: Topology | None = None
    changes: int = 0

    @property
    def ranks(self) -> int:
        return self.size

    @cached_property
    def _by_link(self) -> dict[Link, Edge]:
        return {edge.link: edge for edge in self.listed}

    @cached_property
    def _adjacent(self) -> tuple[dict[Vertex, list[Edge]], dict[Vertex, list[Edge]]]:
        """Return the links out of each vertex, and those into it."""
        out, into = defaultdict[Vertex, list[Edge]](list), defaultdict[Vertex, list[Edge]](list)
        for edge in self.listed:
            out[edge.source].append(edge)
            into[edge.target].append(edge)
        return out, into

    @cached_property
    def _searched(self) -> dict[int, dict[Vertex, list[Edge]]]:
        return {}

    def _towards(self, target: int) -> dict[Vertex, list[Edge]]:
        """Return, for each vertex that reaches `target`, the links with which its best paths begin."""
        if target not in self._searched:
            best: dict[Vertex, list[Edge]] = {target: []}
            level: dict[Vertex, Number] = {target: 0}
            while level:
                further: dict[Vertex, list[tuple[Number, Edge]]] = defaultdict(list)
                for vertex, latency in level.items():
                    for edge in self._adjacent[1][vertex]:
                        if edge.source not in best:
                            further[edge.source].append((latency + edge.hop, edge))
                level = {vertex: min(latency for latency, _ in ways) for vertex, ways in further.items()}
                for vertex, ways in further.items():
                    best[vertex] = [edge for latency, edge in ways if latency <= level[vertex] * (1 + 1e-9)]
            self._searched[target] = best
        return self._searched[target]

    def _path(self, source: int, target: int) -> list[Edge]:
        if self.base is not None and source != target:
            usual = path_of(self.base, source, target)
            if all(link in self._by_link for link in usual):
                return [self._by_link[link] for link in usual]
        best, path, choice = self._towards(target), list[Edge](), target
        ways = best[source]
        while ways:
            choice, index = divmod(choice, len(ways))
            path.append(ways[index])
            ways = best[path[-1].target]
        return path

    def route(self, source: int, target: int) -> Route:
        path = self._path(source, target)
        if not path:
            return Route(0, 0)
        alpha = path[0].alpha + sum(edge.hop for edge in path[1:])
        return Route(alpha, max(path[0].beta, path[-1].beta), tuple(e.link for e in path if not is_own(e.link)))

    def ends(self, source: int, target: int) -> tuple[Link, Link]:
        path = self._path(source, target)
        return (path[0].link, path[-1].link) if path else super().ends(source, target)

    def edges(self, ranks: int) -> Iterator[Edge]:
        return iter(self.listed)

    def beta_of(self, link: Link) -> Number:
        return self._by_link[link].beta

    def node(self, rank: int) -> int:
        return rank // self.ranks_per_node

    def cuts(self, ranks: int) -> Iterator[NetworkCut]:
        return narrowest_cuts(self.listed, ranks)

    def rates(self, ranks: int) -> list[float]:
        own = (sorted((rate_of(edge.beta) for edge in self._adjacent[0][rank]), reverse=True) for rank in range(ranks))
        return [max(rates) for rates in zip_longest(*own, fillvalue=0.0)]

    def latencies(self, ranks: int) -> tuple[Number, Number]:
        out, into = self._adjacent
        least = min((edge.alpha for rank in range(ranks) for edge in out[rank]), default=0)
        return least, max(least, min(_farthest(out, ranks, _latency), _farthest(into, ranks, _latency)))

    def slowest(self, ranks: int) -> Wire:
        longest = sum(_farthest(edges, ranks, _one) for edges in self._adjacent)  # of a path through rank 0
        if self.base is not None:
            longest = max(longest, *(2 * len(path_of(self.base, 0, rank)) for rank in range(ranks)))
        alpha = longest * max((max(edge.alpha, edge.hop) for edge in self.listed), default=0)
        return Wire(alpha, max((edge.beta for edge in self.listed), default=0))

    def check_connected(self) -> None:
        """Raise ValueError unless every rank can reach every other."""
        for edges, text in zip(self._adjacent, ("from rank 0 to rank {}", "from rank {} to rank 0"), strict=True):
            reached = _distances(edges, _one)
            for rank in range(self.size):
                if rank not in reached:
                    raise ValueError(f"no path leads {text.format(rank)}: expected links that join all ranks")

    def __str__(self) -> str:
        if self.base is not None:
            return f"{self.base}, {self.changes} of its links changed"
        switches = {edge.source for edge in self.listed if isinstance(edge.source, str)}
        return f"graph of {self.size} ranks, {len(switches)} switches and {self.changes} links"


def _one(edge: Edge) -> int:
    return 1


def _latency(edge: Edge) -> Number:
    return min(edge.alpha, edge.hop)


def _distances(edges: dict[Vertex, list[Edge]], length: Callable[[Edge], Number]) -> dict[Vertex, Number]:
    """Return the least distance between rank 0 and each vertex that these links reach (Dijkstra)."""
    found: dict[Vertex, Number] = {}
    waiting: list[tuple[Number, bool, Vertex]] = [(0, False, 0)]
    while waiting:
        distance, _, vertex = heappop(waiting)
        if vertex not in found:
            found[vertex] = distance
            for edge in edges[vertex]:
                other = edge.target if edge.source == vertex else edge.source
                heappush(waiting, (distance + length(edge), isinstance(other, str), other))
    return found


def _farthest(edges: dict[Vertex, list[Edge]], ranks: int, length: Callable[[Edge], Number]) -> Number:
    distances = _distances(edges, length)
    return max(distances[rank] for rank in range(ranks))


def path_of(topology: Topology, source: int, target: int) -> tuple[Link, ...]:
    """Return all links from one rank to another, the ranks' own included."""
    first, last = topology.ends(source, target)
    return tuple(dict.fromkeys((first, *topology.route(source, target).links, last)))


def listed_graph(
    ranks: int, switches: Sequence[str], cables: Sequence[Cable], usual: Sequence[Number | None], ranks_per_node: int
) -> Graph:
    """Return the graph of these links. `usual` has the alpha and the beta of those that state none."""
    if not 1 <= ranks <= MOST_LISTED:
        raise ValueError(f"ranks {ranks}: expected 1 to {MOST_LISTED}")
    edges = _with_cables({}, cables, {*range(ranks), *switches}, usual)
    neighbours = defaultdict[Vertex, set[Vertex]](set)
    for source, target in edges:
        neighbours[source].add(target)
        neighbours[target].add(source)
    for (source, target), edge in edges.items():
        if isinstance(source, int) and isinstance(target, str) and len(neighbours[source]) == 1:
            edges[source, target] = edge._replace(link=("out of rank", source))
        if isinstance(target, int) and isinstance(source, str) and len(neighbours[target]) == 1:
            edges[source, target] = edge._replace(link=("into rank", target))
    graph = Graph(ranks, tuple(edges.values()), ranks_per_node, changes=len(cables))
    graph.check_connected()
    return graph


def changed(base: Topology, cables: Sequence[Cable], usual: Wire) -> Topology:
    """Return a topology in which these links are added, broken, or have another latency or rate."""
    if not cables:
        return base
    assert base.ranks is not None
    if base.ranks > MOST_CHANGED:
        raise ValueError(f"{cables[0]}: expected at most {MOST_CHANGED} ranks where links differ, found {base.ranks}")
    edges = {(edge.source, edge.target): edge for edge in base.edges(base.ranks)}
    for cable in cables:
        for rank in (cable.source, cable.target):
            own = [ends for ends, edge in edges.items() if is_own(edge.link) and edge.link[1] == rank]
            if own and (cable.source, cable.target) not in own:
                raise ValueError(f"{cable}: rank {rank} has one link, to {own[0][1]!r}; name routers, or list a graph")
    edges = _with_cables(edges, cables, {source for source, _ in edges}, usual)
    graph = Graph(base.ranks, tuple(edges.values()), base=base, changes=len(cables))
    graph.check_connected()
    return graph


def _with_cables(
    edges: dict[tuple[Vertex, Vertex], Edge],
    cables: Sequence[Cable],
    vertices: set[Vertex],
    usual: Sequence[Number | None],
) -> dict[tuple[Vertex, Vertex], Edge]:
    """Apply the cables to the edges, which are known by their ends, and return them."""
    seen = set()
    for cable in cables:
        _check_ends(cable, vertices)
        for ends in ((cable.source, cable.target), (cable.target, cable.source))[: 1 if cable.one_way else 2]:
            if ends in seen:
                raise ValueError(f"{cable} is listed twice: expected one link, with the rates of both added")
            seen.add(ends)
            if not cable.broken:
                edges[ends] = _edge(cable, ends, edges.get(ends), usual)
            elif edges.pop(ends, None) is None:
                raise ValueError(f"{cable} is broken, but the interconnect has no such link: expected two neighbours")
    return edges


def _check_ends(cable: Cable, vertices: set[Vertex]) -> None:
    for end in (cable.source, cable.target):
        if end not in vertices:
            switches = sorted(vertex for vertex in vertices if isinstance(vertex, str))
            switch = f"a switch such as {switches[0]!r}" if switches else "a name from `switches`"
            ranks = len(vertices) - len(switches)
            raise ValueError(f"{cable}: {end!r} is unknown: expected a rank below {ranks}, or {switch}")
    if cable.source == cable.target:
        raise ValueError(f"{cable}: expected two different ends")
    if cable.broken and (cable.alpha, cable.beta) != (None, None):
        raise ValueError(f"{cable} is broken: expected no alpha and no beta")


def _edge(cable: Cable, ends: tuple[Vertex, Vertex], before: Edge | None, usual: Sequence[Number | None]) -> Edge:
    """Return one direction of a cable. What the cable does not state stays as it was `before`, or is `usual`."""
    alpha, beta = usual if before is None else (before.alpha, before.beta)
    alpha = alpha if cable.alpha is None else cable.alpha
    beta = beta if cable.beta is None else cable.beta
    if alpha is None or beta is None:
        missing = "alpha" if alpha is None else "beta"
        raise ValueError(f"{cable}: {missing} is missing: expected it there, or at the top for all links")
    if not (alpha >= 0 and beta >= 0):
        raise ValueError(f"{cable}: alpha {alpha} and beta {beta}: expected seconds, 0 or more")
    hop = before.hop if before is not None and cable.alpha is None else alpha
    return Edge(("link", *ends) if before is None else before.link, *ends, alpha, beta, hop)

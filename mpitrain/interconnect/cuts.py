"""Find the narrow places of a listed network, by maximum flows.

In an allgather, the blocks of all ranks inside a cut must leave it. So the cut with the least rate for each rank inside
bounds the time. Give every rank a supply of x bytes a second: all supplies reach a rank t together unless some cut
without t has less than x for each rank inside. A maximum flow finds that cut; x is lowered to its share, and so on.

    Zhao et al., ForestColl, arXiv:2402.06787
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from math import inf

from mpitrain.interconnect.topology import Edge, NetworkCut, Vertex, rate_of

SEARCHED = 1 << 16
"""Ranks times links up to which all cuts are searched. Beyond, only those around single ranks count."""

Rates = Mapping[Vertex, Mapping[Vertex, float]]
"""The bytes a second from each vertex to each of its neighbours."""


def narrowest_cuts(edges: Sequence[Edge], ranks: int) -> Iterator[NetworkCut]:
    """Yield the cuts around single ranks, and the narrowest for data that spread and for data that are summed."""
    forwards: dict[Vertex, dict[Vertex, float]] = defaultdict(dict)
    backwards: dict[Vertex, dict[Vertex, float]] = defaultdict(dict)
    for edge in edges:
        forwards[edge.source][edge.target] = backwards[edge.target][edge.source] = rate_of(edge.beta)
    for rank in range(ranks if ranks > 1 else 0):
        yield NetworkCut(1, sum(forwards[rank].values()), rank == 0)
        yield NetworkCut(ranks - 1, sum(backwards[rank].values()), rank != 0)
    if ranks > 1 and ranks * len(edges) <= SEARCHED:
        for sources in (range(ranks), range(1)):
            yield from _narrowing(forwards, sources, ranks)
            yield from (
                NetworkCut(ranks - cut.inside, cut.rate, not cut.first) for cut in _narrowing(backwards, sources, ranks)
            )


def _narrowing(rates: Rates, sources: range, ranks: int) -> Iterator[NetworkCut]:
    """Yield cuts with ever less rate for each of the `sources` inside. The last one has the least of all."""
    supply = 2 * sum(rate for own in rates.values() for rate in own.values() if rate < inf)
    for sink in range(ranks):
        while inside := _stuck(rates, dict.fromkeys(sources, supply), sink):
            rate = sum(rate for vertex in inside for other, rate in rates[vertex].items() if other not in inside)
            supply = rate / len(inside.intersection(sources))
            yield NetworkCut(len(inside.intersection(range(ranks))), rate, 0 in inside)


def _stuck(rates: Rates, supplies: dict[Vertex, float], sink: int) -> set[Vertex]:
    """Send the supplies to the sink along shortest paths. Return the vertices that the rest of them can reach."""
    left = defaultdict(dict, {vertex: dict(own) for vertex, own in rates.items()})
    tiny = 1e-9 * max(supplies.values())
    supplies.pop(sink, None)
    while True:
        towards = _reach(left, [sink], tiny * 1e-6, backwards=True)
        sources = [vertex for vertex in towards if supplies.get(vertex, 0) > tiny]
        if not sources:
            return set(_reach(left, [vertex for vertex in supplies if supplies[vertex] > tiny], tiny * 1e-6))
        for source in sources:
            path, vertex = [], source
            while vertex != sink:
                path.append((vertex, towards[vertex]))
                vertex = towards[vertex]
            flow = min(supplies[source], *(left[one][other] for one, other in path))
            supplies[source] -= flow
            for one, other in path:
                left[one][other] -= flow
                left[other][one] = left[other].get(one, 0) + flow


def _reach(left: Rates, starts: Sequence[Vertex], tiny: float, backwards: bool = False) -> dict[Vertex, Vertex]:
    """Search along links that have some rate left. Return for each vertex the one from which it was found."""
    neighbours = defaultdict[Vertex, list[Vertex]](list)
    for source, own in left.items():
        for target, rate in own.items():
            if rate > tiny:
                neighbours[target if backwards else source].append(source if backwards else target)
    found, waiting = {start: start for start in starts}, deque(starts)
    while waiting:
        vertex = waiting.popleft()
        for other in neighbours[vertex]:
            if other not in found:
                found[other] = vertex
                waiting.append(other)
    return found

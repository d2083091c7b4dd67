"""A network as the synthesiser sees it: who may send to whom, and what such a message occupies.

A schedule chooses peers, not routes. Two ranks are *connected* if the route between them passes no third rank of the
job: that rank could as well keep the data, and send them on itself.
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import permutations
from math import floor
from typing import NamedTuple

import numpy as np

from mpitrain.interconnect import Edge, Network
from mpitrain.interconnect.cuts import narrowest_cuts

SLACK = 1 + 1e-9
"""Sums of times that should be equal may differ by this factor."""


class Connection(NamedTuple):
    """The latency of a message, and the seconds for which each byte occupies each port and link, by their numbers."""

    alpha: float
    uses: tuple[tuple[int, float], ...]

    @property
    def beta(self) -> float:
        """Return the seconds for a byte, if no other message is under way."""
        return max(beta for _, beta in self.uses)


@dataclass(frozen=True)
class Connections:
    """`into[target][source]` is a connection. `links` has the ends and the beta of all links that they take."""

    into: tuple[dict[int, Connection], ...]
    links: frozenset[tuple[int | str, int | str, float]]

    @property
    def ranks(self) -> int:
        return len(self.into)

    def __iter__(self) -> Iterator[tuple[int, int, Connection]]:
        return ((source, target, one) for target, own in enumerate(self.into) for source, one in own.items())

    @cached_property
    def distances(self) -> np.ndarray:
        """Return how hard it is to bring data from rank [i] to rank [j]. Slow and shared links count more."""
        sharers = Counter(used for _, _, one in self for used, _ in one.uses)
        lengths = {(s, t): max(beta * sharers[used] for used, beta in one.uses) for s, t, one in self}
        longest = max(lengths.values()) or 1
        return self._closure({ends: length / longest + 1e-6 for ends, length in lengths.items()}, np.add)

    @cached_property
    def latency(self) -> float:
        """Return the seconds in which news of each rank can reach all others."""
        return float(self._closure({(s, t): one.alpha for s, t, one in self}, np.add).max())

    @cached_property
    def needed_beta(self) -> float:
        """Return the beta of the slowest connection without which the ranks would fall apart."""
        return float(self._closure({(s, t): one.beta for s, t, one in self}, np.maximum).max())

    def _closure(self, lengths: dict[tuple[int, int], float], join: np.ufunc) -> np.ndarray:
        """Return the length of the shortest path between each two ranks (Floyd and Warshall)."""
        found = np.full((self.ranks, self.ranks), np.inf)
        np.fill_diagonal(found, 0)
        for ends, length in lengths.items():
            found[ends] = length
        for rank in range(self.ranks):
            np.minimum(found, join.outer(found[:, rank], found[rank]), out=found)
        return found

    def least_rounds(self, limit: float) -> float:
        """Return the rounds that one chunk of each rank needs to pass the narrowest cut, as `spread` fills links."""
        edges = [
            Edge((), source, target, 0, beta and 1 / floor(limit * SLACK / beta), 0)
            for source, target, beta in sorted(self.links, key=str)
            if beta <= limit * SLACK
        ]
        return max(cut.inside / cut.rate for cut in narrowest_cuts(edges, self.ranks))


def connections_of(network: Network, ranks: int, backwards: bool = False) -> Connections:
    """Return the connections of a job of 2 ranks or more.

    `backwards` turns each one round. An allgather on those becomes a reduce-scatter on the network, if it is run from
    its end to its start.
    """
    edges = {edge.link: edge for edge in network.edges(ranks)}
    numbers: dict[Hashable, int] = {}
    into: tuple[dict[int, Connection], ...] = tuple({} for _ in range(ranks))
    links = set()
    for source, target in permutations(range(ranks), 2):
        ends = (target, source) if backwards else (source, target)
        path = [edges[link] for link in network.path(*ends)]
        if any(isinstance(edge.source, int) and edge.source < ranks for edge in path[1:]):
            continue
        route, (out, in_) = network.route(*ends), network.ports_of(*ends)
        betas: dict[Hashable, float] = {("out", out): float(route.beta)}
        betas |= {} if in_ is None else {("in", in_): float(route.beta)}
        betas |= {link: float(network.beta_of(link)) for link in route.links}
        if len(path) == 1 and network.ports == "links":  # the port is the link
            del betas["out", out]
        uses = tuple((numbers.setdefault(used, len(numbers)), beta) for used, beta in betas.items())
        into[target][source] = Connection(float(route.alpha), uses)
        for edge in path:
            links.add((*((edge.target, edge.source) if backwards else (edge.source, edge.target)), float(edge.beta)))
    return Connections(into, frozenset(links))

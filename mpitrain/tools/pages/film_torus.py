"""The torus that a film is drawn on, as plain data. Of a large torus it is the box that the job and its messages use.

shape   the sides of the box, without those of 1
ranks   the ranks in the box, in row-major order; those beyond the job only pass messages on
links   [from, to, seconds a byte relative to the torus's usual link], for each direction; None if it is broken
routes  for "from to" of each message, the numbers of its links in their order
"""

from collections.abc import Iterable
from itertools import product
from typing import Any

import numpy as np

from mpitrain.interconnect import Network
from mpitrain.interconnect.graph import Graph
from mpitrain.interconnect.topology import Torus


def torus_of(network: Network, size: int, pairs: Iterable[tuple[int, int]]) -> dict[str, Any] | None:
    """Return the torus of `size` ranks, with the routes between these `pairs`. None on any other network."""
    torus = network.topology.base if isinstance(network.topology, Graph) else network.topology
    if not isinstance(torus, Torus) or size == 1:
        return None
    paths = {pair: network.path(*pair) for pair in sorted(set(pairs)) if pair[0] != pair[1]}
    edges = {edge.link: edge for edge in network.edges(size)}
    used = {*range(size), *(int(edges[link].target) for path in paths.values() for link in path)}
    sides = [sorted(set(places)) for places in zip(*map(torus.place, used), strict=True)]
    ranks = [int(np.ravel_multi_index(place, torus.shape)) for place in product(*sides)]
    inside = set(ranks)
    broken = [edge for edge in torus.edges(size) if edge.link not in edges] if torus is not network.topology else []
    drawn = [edge for edge in (*edges.values(), *broken) if edge.source in inside and edge.target in inside]
    numbers = {edge.link: number for number, edge in enumerate(drawn)}
    usual = torus.wire.beta
    return {
        "shape": [len(side) for side in sides if len(side) > 1],
        "ranks": ranks,
        "links": [
            (edge.source, edge.target, (float(edge.beta / usual) if usual else 1) if edge.link in edges else None)
            for edge in drawn
        ],
        "routes": {f"{source} {target}": [numbers[link] for link in path] for (source, target), path in paths.items()},
    }

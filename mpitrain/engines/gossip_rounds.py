"""The rounds of the gossips that a world has run. A program names its graph in every call, and may change it."""

import marshal
from collections.abc import Hashable
from typing import Any

import numpy as np

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import GraphLike, gossip_named, own_file, rounds_of
from mpitrain.collectives.graphs import graph_of, is_graph_file

REMEMBERED = 64
"""How many graphs a world remembers at most."""


class GossipRounds:
    """Gives the same object for the same round of the same graph, so that the cache of calls knows it at once."""

    def __init__(self, size: int):
        self._size = size
        self._known: dict[Hashable, tuple[GraphLike, int, dict[int, Algorithm]]] = {}  # graph, period, rounds

    def find(self, graph: GraphLike, number: int | None) -> Algorithm | None:
        """Return a round that was remembered, else None. The `number` None stands for all rounds in turn."""
        known = self._known.get((_value_of(graph), number is None))
        return known and known[2].get(0 if number is None else int(number) % known[1])

    def remember(self, graph: GraphLike, number: int | None, found: Algorithm) -> None:
        """Keep a round, unless the same graph and number may mean another one later."""
        key = _value_of(graph), number is None
        if key[0] is None or not _is_plain(graph):
            return
        if key not in self._known:
            whole = gossip_named(graph)
            if (given := graph_of(whole)) and given.later:
                return
            if len(self._known) >= REMEMBERED:
                self._known.clear()
            self._known[key] = graph, 1 if number is None else max(1, rounds_of(whole, self._size)), {}
        _, period, rounds = self._known[key]
        rounds[(number or 0) % period] = found


def _value_of(graph: Any) -> Hashable:
    """Return what tells a graph from all others, and changes with it; None if that cannot be found quickly."""
    kind = type(graph)
    if kind is str:
        return graph
    if kind is Algorithm:
        return id(graph)
    if kind is np.ndarray:
        return graph.dtype.str, graph.shape, graph.tobytes()
    if kind is list or kind is tuple:
        try:
            return (marshal.dumps(graph, 2),)  # the last version that writes equal lists alike
        except ValueError:
            return None
    if hasattr(graph, "adjacency"):  # of networkx
        return graph.is_directed(), *[(node, *others) for node, others in graph.adjacency()]
    return None


def _is_plain(graph: Any, is_item: bool = False) -> bool:
    """Return False for a file, which may change, and for an array whose numbers or shape `_value_of` does not see."""
    if type(graph) in (list, tuple):
        return all(_is_plain(item, is_item=True) for item in graph)
    if type(graph) is str:
        return not is_graph_file(graph) and own_file(graph) is None
    if is_item:
        return type(graph) in (int, float, bool)
    return not (type(graph) is np.ndarray and graph.dtype.hasobject)

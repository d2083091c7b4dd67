"""A graph that a user gives becomes a gossip, which is then run, proved, priced and drawn like any other.

It may be a file, a graph of networkx, a matrix, a list of edges, a list of any of these with one for each round, or a
function of the round. Its name ends in a hash of its weights: so ranks that have different graphs make different calls,
and a checkpoint knows its graph.
"""

import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from hashlib import blake2b
from inspect import Parameter, signature
from numbers import Real
from pathlib import Path
from typing import Any, TypeGuard

from mpitrain.base.messages.rank_names import numbered
from mpitrain.collectives.algorithm import Algorithm, whole
from mpitrain.collectives.graph_files import content_of, of_table, parsed
from mpitrain.collectives.graph_weights import Edge, Round, both_ways, of_nodes, tree_from, without_gaps
from mpitrain.collectives.source_lines import file_of, in_words, line_raised, seen
from mpitrain.collectives.steps import Step
from mpitrain.errors import ScheduleError

Part = Round | Algorithm
"""One round, or a gossip with all its rounds."""

Lookup = Callable[[Any], Algorithm]
"""What finds the gossip of a name, or of a function of (rank, size)."""

FIRST_ROUNDS, MOST_FIRST_ROUNDS = 32, 1024
"""So many rounds of a function stand for all in proofs and pictures; more, if they do not join all ranks yet."""

KEEP_A_SHARE = "expected weights above 0 on the diagonal, so that ranks keep a share of their own value"


@dataclass(frozen=True)
class GivenGraph:
    """The rounds of a user's graph. It stands in for the function of an `Algorithm`.

    Attributes:
        source: What errors call it, such as its file.
        parts: Its rounds; of a function, the first ones.
        later: Gives any round of a function.
        must_join: Every rank must hear of every other one in the end.
        must_take_means: The later rounds must be doubly stochastic, as the first ones are.
    """

    source: str
    parts: tuple[Part, ...] = field(compare=False, repr=False)
    later: Callable[[int], Part] | None = field(default=None, repr=False)
    must_join: bool = True
    must_take_means: bool = False
    digest: str = field(init=False)
    _others: tuple[Algorithm, ...] = field(init=False, repr=False)  # two functions may have one name

    def __post_init__(self) -> None:
        texts = [one.name if isinstance(one, Algorithm) else one.digest for one in self.parts]
        object.__setattr__(self, "digest", blake2b(repr(texts).encode(), digest_size=16).hexdigest())
        object.__setattr__(self, "_others", tuple(one for one in self.parts if isinstance(one, Algorithm)))
        object.__setattr__(self, "__doc__", f"The graph {self.source}.")  # pages show that

    @property
    def algorithm(self) -> Algorithm:
        """The gossip."""
        name = re.sub(r"[^\w-]", "", Path(self.source).stem)
        return Algorithm("gossip", f"{name}#{self.digest[:8]}", self, whole)

    @cached_property
    def rounds(self) -> list[Round]:
        """The parts that are made of edges or of a matrix. They are right by construction, and need no proof."""
        return [one for one in self.parts if isinstance(one, Round)]

    @property
    def edges(self) -> set[Edge]:
        """The edges of all these rounds."""
        return {edge for one in self.rounds for edge in one.weights}

    @property
    def is_all_rounds(self) -> bool:
        """Whether no part is a name or a function of (rank, size)."""
        return not self._others

    @property
    def size(self) -> int | None:
        """The number of ranks that it is for; None if all its parts suit any number."""
        return max((one.size for one in self.rounds), default=None)

    def periodic(self, size: int) -> str:
        """Say why these rounds never bring `size` ranks to one value, though they join them; "" if they do."""
        return periodic([(one.weights, one.emptied) for one in self.rounds], size)

    def with_means(self) -> "GivenGraph":
        """Return the graph with weights by which ranks take means, in those directed rounds that can have such."""
        parts = tuple(one.with_means if isinstance(one, Round) else one for one in self.parts)
        return replace(self, parts=parts, must_take_means=True)

    def round(self, number: int) -> Algorithm:
        """Return one round of a function of the round."""
        assert self.later is not None
        one = GivenGraph(self.source, (self.later(number),), must_join=False)
        one = one.with_means() if self.must_take_means else one
        if self.must_take_means and not all(part.takes_means for part in one.rounds):
            raise ScheduleError(f"{self.source}({number}): expected doubly stochastic weights, as in the first rounds")
        return one.algorithm

    def __call__(self, rank: int, size: int) -> Iterator[Step]:
        if fault := fault_of(self, size):
            raise ScheduleError(f"{self.source}: {fault}", rank=rank)
        for one in self.parts:
            yield from [one.step(rank)] if isinstance(one, Round) else one.schedule(size).program(rank)


@lru_cache(maxsize=64)
def fault_of(graph: GivenGraph, size: int) -> str:
    """Say why a graph cannot run on `size` ranks; "" if it can."""
    edges = graph.edges
    must_join = graph.must_join and graph.is_all_rounds
    is_from_1 = edges and not any(one.is_sized for one in graph.rounds) and not any(0 in edge for edge in edges)
    remark = "; ranks count from 0" if is_from_1 else ""
    for number, one in enumerate(graph.parts):
        if isinstance(one, Round) and one.size != size:
            if one.is_sized or one.size > size:
                which = f"round {number}" if len(graph.parts) > 1 else "it"
                return f"{which} has {one.size} ranks, expected {size}{remark}"
            if must_join and graph.size != size:
                return f"its edges name {graph.size} ranks, expected {size}"
    if not must_join:
        return ""
    within = f" in the first {len(graph.parts)} rounds" if graph.later else ""
    if fault := apart(edges, size):
        return f"it is disconnected{within}: {fault}; expected a graph that joins all ranks{remark}"
    fault = graph.periodic(size)
    return fault and f"it is periodic{within}, so the ranks never agree: {fault}; {KEEP_A_SHARE}"


def apart(edges: Iterable[Edge], size: int) -> str:
    """Say which ranks never hear of rank 0, or it of them, even by way of others; "" if the edges join all."""
    for neighbours, text in zip(both_ways(edges), ("from rank 0 to {}", "from {} to rank 0"), strict=True):
        reached = tree_from(0, neighbours)
        if missing := [rank for rank in range(size) if rank not in reached]:
            shown = numbered(missing)
            return "no path leads " + text.format(shown if len(shown) < 60 else f"{shown[:60].rpartition(',')[0]}, ...")
    return ""


def periodic(rounds: Sequence[tuple[Collection[Edge], Collection[int]]], size: int) -> str:
    """Say why rounds that join all ranks, repeated for ever, never bring them to one value; "" if they do.

    Each round is its edges, and the ranks that keep nothing of their own value. The product of the matrices must be
    primitive. It may be dense, so this walks a graph with a node for each rank in each round in which it has an edge.
    Nodes below `size` are the ranks before the first round. The cost is that of sorting the edges.
    """
    if not any(emptied for _, emptied in rounds):
        return ""
    latest, paths = list(range(size)), list[Edge]()
    for number, (edges, emptied) in enumerate(rounds, 1):
        nodes = {rank: number * size + rank for edge in edges for rank in edge}
        paths += [(latest[source], nodes[target]) for source, target in edges]
        for rank, node in nodes.items():
            if rank not in emptied:
                paths.append((latest[rank], node))
            latest[rank] = node
    paths += zip(latest, range(size), strict=True)
    if fault := apart(paths, size):
        return f"in any multiple of {len(rounds)} rounds, {fault}"
    repeats = {0: 0}
    for node, parent in [*tree_from(0, both_ways(paths)[0]).items()][1:]:
        repeats[node] = repeats[parent] + (node < size)
    period = math.gcd(*(repeats[a] + (b < size) - repeats[b] for a, b in paths if a in repeats))
    return f"a value returns to its rank only after a multiple of {period * len(rounds)} rounds" if period > 1 else ""


def graph_of(algorithm: object) -> GivenGraph | None:
    """Return the user's graph behind a gossip; None for any other algorithm."""
    steps = getattr(algorithm, "steps", None)
    return steps if isinstance(steps, GivenGraph) else None


def is_endless(algorithm: Algorithm) -> bool:
    """Return whether a gossip is a function of the round, which never begins anew."""
    graph = graph_of(algorithm)
    return graph is not None and graph.later is not None


def is_graph_file(name: str) -> bool:
    """Return whether a text means a file of edges or of a matrix, and neither a name nor a file of Python."""
    if re.search(r"\.(py|xml|XML)(:\w+)?(\(.*\))?$", name):
        return False
    return not re.fullmatch(r"\w*(\(.*\))?", name)


def is_function(graph: object) -> TypeGuard[Callable[..., Any]]:
    """Return whether something is a function or an `Algorithm`. The edges of networkx can be called, but are a list."""
    return callable(graph) and not isinstance(graph, Iterable)


def is_function_of_round(graph: object) -> bool:
    """Return whether something is a function that needs one argument. A gossip's own needs two: rank and size."""
    if not is_function(graph) or isinstance(graph, Algorithm):
        return False
    with suppress(ValueError):  # it is compiled, and has no signature
        plain = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
        return sum(one.default is one.empty and one.kind in plain for one in signature(graph).parameters.values()) == 1
    return False


def given_graph(graph: Any, lookup: Lookup, is_sampled: bool = True) -> GivenGraph:
    """Return the rounds of a graph. Raise `ScheduleError` if it is none.

    Of a function of the round, the first ones are made if it `is_sampled`, and else none.
    """
    if not is_function_of_round(graph):
        is_file = isinstance(graph, str | os.PathLike)
        source = seen(os.fspath(graph)) if is_file else "graph"
        rounds = _parts(graph, source, lookup)
        if is_file and len(rounds) == 1 and isinstance(rounds[0], Round):  # then each rank has an edge
            rounds = (without_gaps(rounds[0]),)
        return GivenGraph(source, rounds)
    later = _Later(graph, lookup)
    parts = [later(number) for number in range(FIRST_ROUNDS if is_sampled else 0)]
    found = GivenGraph(later.name, tuple(parts), later)
    while len(parts) < MOST_FIRST_ROUNDS and found.size:
        is_growing = all(one.size < found.size for one in found.rounds[: len(found.rounds) // 2])
        if not is_growing and not apart(found.edges, found.size) and not found.periodic(found.size):
            break
        parts += map(later, range(len(parts), 2 * len(parts)))
        found = GivenGraph(later.name, tuple(parts), later)
    return found


@dataclass(frozen=True, eq=False)
class _Later:
    """A user's function of the round, whose graphs become rounds."""

    function: Callable[[int], Any]
    lookup: Lookup

    @property
    def name(self) -> str:
        return str(getattr(self.function, "__name__", "function")).strip("<>")

    def __call__(self, number: int) -> Part:
        source = f"{self.name}({number})"
        try:
            graph = self.function(number)
        except Exception as error:
            where = line_raised(error.__traceback__, file_of(self.function))
            raise ScheduleError(f"{where and f'{where}: '}{source} raises {in_words(error)}") from error
        if len(parts := _parts(graph, source, self.lookup)) > 1:
            raise ScheduleError(f"{source} returns {len(parts)} graphs: expected the one of that round")
        return parts[0] if isinstance(parts[0], Round) else parts[0].with_given(round=number)


def _parts(graph: Any, source: str, lookup: Lookup) -> tuple[Part, ...]:
    """Return the rounds of anything but a function of the round."""
    if isinstance(graph, os.PathLike) or (isinstance(graph, str) and is_graph_file(graph)):
        source = seen(os.fspath(graph))
        graph = parsed(content_of(os.fspath(graph)), source)
    if isinstance(graph, Round):
        return (graph,)
    if is_function_of_round(graph):
        raise ScheduleError(f"{source}: found a function of the round: expected that by itself, or a graph here")
    if isinstance(graph, str) or is_function(graph):
        return (lookup(graph),)
    if all(hasattr(graph, name) for name in ("nodes", "edges", "is_directed")):
        return (of_nodes(tuple(graph.nodes), tuple(graph.edges()), graph.is_directed()),)
    for method in ("toarray", "tolist"):  # of SciPy's sparse matrices; of NumPy, PyTorch and CuPy
        graph = getattr(graph, method)() if hasattr(graph, method) else graph
    if isinstance(graph, str | bytes | dict) or not isinstance(graph, Iterable):
        raise ScheduleError(
            f"{source}: found {graph!r:.40}: expected a name such as ring, a file, a graph of networkx, a matrix, a "
            f"list of edges, a list of these, or a function of the round"
        )
    items = [item.tolist() if getattr(item, "ndim", 0) == 1 else item for item in graph]
    if all(isinstance(item, Sequence) and item and all(isinstance(one, Real) for one in item) for item in items):
        return (_of_table(tuple(map(tuple, items)), source),)
    return tuple(part for number, item in enumerate(items) for part in _parts(item, f"{source}[{number}]", lookup))


_of_table = lru_cache(maxsize=64)(of_table)  # a program may give its graph anew in each call, and on each virtual rank

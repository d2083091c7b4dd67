"""How fast a gossip brings all ranks to one value.

Round k multiplies the vector of the ranks' values by a matrix W(k); row r says of what rank r's new value is made. What
is left of any difference after some rounds is at most the norm of the product without the mean of all:

    | W(k) ... W(2) W(1) - 1/p |

It shrinks by a factor of 1 - gap in each round; the larger the spectral gap, the better. With weights whose rows do not
add up to 1, the ranks also mix a weight w that starts at 1, and use x / w (push-sum).

A slow graph needs millions of rounds, so their number is found by repeated squaring. Where every rank does the same,
shifted by its number, the matrices are circulant: then their eigenvalues, a Fourier transform, stand for them.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import lru_cache, partial, reduce
from itertools import cycle, islice
from typing import NamedTuple

import numpy as np

from mpitrain.analysis.prove import check_rounds, prove
from mpitrain.analysis.replay import replay
from mpitrain.analysis.values import Memory, Mixture, Mixtures
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import GraphLike, catalogued, gossip_named, rounds_of
from mpitrain.collectives.graph_weights import ROUNDING, Edge, both_ways
from mpitrain.collectives.graphs import KEEP_A_SHARE, apart, fault_of, graph_of, is_endless, periodic
from mpitrain.collectives.mixing import weights_of
from mpitrain.collectives.schedule import ROUND, Schedule
from mpitrain.collectives.steps import OUTPUT, Step
from mpitrain.errors import UsageError

MOST_SQUARINGS = 40
"""After 2 ** 40 periods of a graph, rounding would decide what is left."""

NEAR = 0.01

TRIAL_ROUNDS = 2000

Mix = Callable[[np.ndarray], np.ndarray]
"""Multiplies a vector with a number for each rank by the matrix of a round."""


class Consensus(NamedTuple):
    """`gap`: the spectral gap of a round, the mean over all of them. `rounds`: until at most 1 % of any difference is
    left, infinite if that never happens. `exact`: none is left then. `why_never`: the reason for infinite rounds."""

    gap: float
    rounds: float
    exact: bool
    why_never: str = "some ranks do not hear of others"

    def __str__(self) -> str:
        if self.exact:
            return f"all ranks have the exact mean after {self.rounds:g} round{'s' * (self.rounds != 1)}"
        if math.isinf(self.rounds):
            return f"differences between the ranks never vanish: {self.why_never}"
        return f"1 % of any difference is left after {self.rounds:g} rounds; spectral gap {self.gap:.2g}"


def rows_of(schedule: Schedule) -> list[dict[int, float]]:
    """Return the rows of `mixed` without their zeros."""
    memory = Memory[Mixture](schedule, Mixtures())
    replay(schedule, memory)
    ends = (memory.result(rank, OUTPUT[0].start) for rank in range(schedule.size))
    return [{own.rank: float(weight) for own, weight in end.weights.items() if weight} if end else {} for end in ends]


def _dense(rows: Sequence[dict[int, float]], size: int) -> np.ndarray:
    weights = np.zeros((len(rows), size))
    for number, row in enumerate(rows):
        weights[number, list(row)] = list(row.values())
    return weights


def mixed(schedule: Schedule) -> np.ndarray:
    """(p, p): row r has the weights of which rank r's value is made at the end. Of its first chunk."""
    return _dense(rows_of(schedule), schedule.size)


def neighbours_of(algorithm: Algorithm, rank: int, size: int) -> tuple[dict[int, float], list[int]]:
    """Return a rank's row of `mixed` without its zeros, and the other ranks that hear it, in one round of means.

    The rank's own step says that if its gossip is made of `mean_of`, so that no rank need go through those of all.
    """
    schedule = algorithm.schedule(size)
    steps = schedule.program(rank) or (Step(),)
    if not _is_ours(algorithm) or len(steps) > 1 or (weights := weights_of(steps[0])) is None:
        rows = rows_of(schedule)
        return dict(sorted(rows[rank].items())), [peer for peer in range(size) if peer != rank and rank in rows[peer]]
    weights[rank] = 1 - sum(weights.values(), Fraction(0))
    row = {peer: float(weight) for peer, weight in sorted(weights.items()) if weight}
    return row, sorted({send.peer for send in steps[0].send})


def _is_ours(algorithm: Algorithm) -> bool:
    """Return whether mpitrain has made the steps of a gossip, so that they need no proof."""
    graph = graph_of(algorithm)
    return graph.is_all_rounds if graph else catalogued(algorithm)


@lru_cache(maxsize=64)
def takes_means(algorithm: Algorithm, size: int) -> bool:
    """Prove each round of a gossip. Return whether what a rank hears replaces as much of its own, else push-sum."""
    if _is_ours(algorithm):
        rounds_of(algorithm, size)  # which says if it is not for this size
        return (graph := graph_of(algorithm)) is None or all(one.takes_means for one in graph.rounds)
    check_rounds(algorithm.schedule(size))
    return all([prove(one).mean for one in each_round(algorithm, size)])


def each_round(algorithm: Algorithm, size: int) -> Iterator[Schedule]:
    """Yield the schedule of each round of a gossip."""
    if ROUND in algorithm.given:
        return iter([algorithm.schedule(size)])
    return (algorithm.schedule(size, round=number) for number in range(rounds_of(algorithm, size)))


@lru_cache(maxsize=16)
def _edges_of(algorithm: Algorithm, size: int) -> set[Edge]:
    programs = enumerate(algorithm.schedule(size).programs)
    return {(rank, send.peer) for rank, program in programs for step in program for send in step.send}


@lru_cache(maxsize=64)
def apart_in(algorithm: Algorithm, size: int) -> str:
    """Say between which ranks a gossip has no path; "" if every rank hears of every other one in the end."""
    return apart(_edges_of(algorithm, size), size)


@lru_cache(maxsize=64)
def periodic_in(algorithm: Algorithm, size: int) -> str:
    """Say why a gossip that joins all ranks never brings them to one value; "" if it does, or if it joins not all."""
    if catalogued(algorithm) or apart_in(algorithm, size):
        return ""
    rounds = []
    for rows in map(rows_of, each_round(algorithm, size)):
        edges = [(peer, rank) for rank, row in enumerate(rows) for peer in row if peer != rank]
        rounds.append((edges, {rank for rank, row in enumerate(rows) if row.get(rank, 0) < ROUNDING}))
    return periodic(rounds, size)


def checked_graph(graph: GraphLike, size: int, average: int | None = None, means: bool = True) -> Algorithm:
    """Return the gossip of a strategy on `size` ranks. Raise `UsageError` if its models would never come together.

    They do so on any graph if the strategy takes the mean of all once in `average` steps. None: it has no such option.
    For a strategy that takes `means`, directed edges get doubly stochastic weights where they can, and not push-sum.
    """
    found = gossip_named(graph)
    if given := graph_of(found):
        given = replace(given, must_join=not average)
        if fault := fault_of(given, size):
            raise UsageError(f"{given.source}: {fault}", agreed=True)
        found = (given.with_means() if means or all(one.takes_means for one in given.rounds) else given).algorithm
    takes_means(found, size)  # by a proof, which says first if it is wrong
    if average or _is_ours(found):
        return found
    if fault := apart_in(found, size):
        what, expected = "some never hear of others", "expected a graph that joins all"
    elif fault := periodic_in(found, size):
        what, expected = "it is periodic", KEEP_A_SHARE
    else:
        return found
    remedy = "" if average is None else ", or average=100, for the mean of all every 100 steps"
    raise UsageError(
        f"graph {graph if isinstance(graph, str) else found.name}: on {size} ranks {what}, so that their models do not "
        f"come together ({fault}): {expected}{remedy}",
        agreed=True,
    )


@lru_cache(maxsize=16)
def links_of(graph: Algorithm, size: int, strategy: str) -> dict[int, list[int]]:
    """Return each rank's neighbours, for a `strategy` that uses the edges of a graph, but not its weights or rounds.

    Raises:
        UsageError: The graph is directed, or a function of the round.
    """
    edges = _edges_of(graph, size)
    one_way = next((f"the edge {a} -> {b} is directed" for a, b in sorted(edges) if (b, a) not in edges), "")
    if fault := "it is a function of the round" if is_endless(graph) else one_way:
        raise UsageError(f"{strategy}(graph={graph.name}): {fault}; expected fixed, undirected edges", agreed=True)
    return both_ways(edges)[0]


def consensus(algorithm: Algorithm, size: int) -> Consensus:
    """Return how fast a gossip, round after round, brings `size` ranks to one value."""
    rounds = [rows_of(one) for one in each_round(algorithm, size)]
    if not rounds:  # nobody hears of anybody
        return Consensus(1.0, 0, exact=True) if size == 1 else Consensus(0.0, math.inf, exact=False)
    if fault := periodic_in(algorithm, size):
        return Consensus(0.0, math.inf, False, f"it is periodic; {fault}")
    if all(map(_is_circulant, rounds)):
        spectra = [np.fft.fft(_dense(rows[:1], size)[0]) for rows in rounds]
        return _until_near(spectra, np.ones(size), np.multiply, lambda spectrum: abs(spectrum[1:]).max(initial=0))

    def left_by(product: np.ndarray) -> float:
        return float(np.linalg.norm(product / product.sum(axis=1, keepdims=True) - 1 / size, 2))

    return _until_near([_dense(rows, size) for rows in rounds], np.eye(size), np.matmul, left_by)


def mixes_of(algorithm: Algorithm, size: int) -> list[Mix]:
    """Return a function for each round of a gossip. A call costs as much as the round has edges."""

    def mix(ranks: np.ndarray, peers: np.ndarray, weights: np.ndarray, values: np.ndarray) -> np.ndarray:
        return np.bincount(ranks, weights * values[peers], size)

    mixes = list[Mix]()
    for rows in map(rows_of, each_round(algorithm, size)):
        entries = [(rank, peer, weight) for rank, row in enumerate(rows) for peer, weight in row.items()]
        mixes.append(partial(mix, *map(np.array, zip(*entries, strict=True))))
    return mixes


def is_stable(mixes: list[Mix], size: int, step: Callable[[Mix, np.ndarray, np.ndarray], None]) -> bool:
    """Return whether random differences between the ranks stay bounded under a method that gossips.

    Its `step` gets a round, and changes in place each rank's model and one more number of its state. This is a trial,
    since eigenvalues would cost the cube of the ranks.
    """
    models, states = np.random.RandomState(0).standard_normal(size), np.zeros(size)
    spreads = [float(models.std())]
    for mix in islice(cycle(mixes), max(TRIAL_ROUNDS, 8 * len(mixes))):
        step(mix, models, states)
        spreads.append(float(models.std()))
        if not 1e-9 < spreads[-1] < 1e3:
            return spreads[-1] < 1
    _, earlier, _, last = np.array_split(spreads, 4)
    return not mixes or bool(last.max() <= 1.01 * earlier.max())


def _is_circulant(rows: Sequence[dict[int, float]]) -> bool:
    shifted = ({(peer - rank) % len(rows): weight for peer, weight in row.items()} for rank, row in enumerate(rows))
    return all(row == rows[0] for row in shifted)


def _until_near(
    rounds: Sequence[np.ndarray], product: np.ndarray, times: np.ufunc, left_by: Callable[[np.ndarray], float]
) -> Consensus:
    """Multiply the identity `product` by the `rounds`, again and again, until less than `NEAR` is left by it."""
    periods = [reduce(lambda earlier, later: times(later, earlier), rounds)]  # the products of 1, 2, 4, ... periods
    while left_by(periods[-1]) >= NEAR:
        if len(periods) > MOST_SQUARINGS:
            return Consensus(0.0, math.inf, exact=False)
        periods.append(times(periods[-1], periods[-1]))
    number = 0
    for power in reversed(range(len(periods) - 1)):
        if left_by(further := times(periods[power], product)) >= NEAR:
            product = further
            number += len(rounds) << power
    for one in cycle(rounds):
        product = times(one, product)
        number += 1
        if (left := float(left_by(product))) < NEAR:
            break
    exact = left < 1e-12
    if exact:
        return Consensus(1.0, number, exact)
    eigenvalues = np.linalg.eigvals(periods[0]) if product.ndim == 2 else periods[0]
    return Consensus(1 - float(np.sort(abs(eigenvalues))[-2]) ** (1 / len(rounds)), number, exact)

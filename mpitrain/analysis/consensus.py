"""How fast a gossip brings all ranks to one value.

Round k multiplies the vector of the ranks' values by a matrix W(k); row r says of what rank r's new value is made. What
is left of any difference after some rounds is at most the norm of the product without the mean of all:

    | W(k) ... W(2) W(1) - 1/p |

It shrinks by a factor of 1 - gap in each round; the larger the spectral gap, the better. With weights whose rows do not
add up to 1, values are divided by what became of 1 (push-sum).
"""

import math
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import replay
from mpitrain.analysis.values import Memory, Mixture, Mixtures
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import catalogued
from mpitrain.collectives.mixing import mean_of
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import OUTPUT, Step

MOST_ROUNDS = 10_000
NEAR = 0.01


class Consensus(NamedTuple):
    """`gap`: the spectral gap of a round, the mean over all of them. `rounds`: until at most 1 % of any difference is
    left, infinite if that never happens. `exact`: none is left then."""

    gap: float
    rounds: float
    exact: bool

    def __str__(self) -> str:
        if self.exact:
            return f"all ranks have the exact mean after {self.rounds:g} round{'s' * (self.rounds != 1)}"
        if math.isinf(self.rounds):
            return "differences between the ranks never vanish: some ranks do not hear of others"
        return f"1 % of any difference is left after {self.rounds:g} rounds; spectral gap {self.gap:.2g}"


def mixed(schedule: Schedule) -> np.ndarray:
    """(p, p): row r has the weights of which rank r's value is made at the end. Of its first chunk."""
    memory = Memory[Mixture](schedule, Mixtures())
    replay(schedule, memory)
    weights = np.zeros((schedule.size, schedule.size))
    for rank in range(schedule.size):
        end = memory.result(rank, OUTPUT[0].start)
        for own, weight in end.weights.items() if end else ():
            weights[rank, own.rank] = weight
    return weights


def neighbours_of(algorithm: Algorithm, rank: int, size: int) -> tuple[dict[int, float], list[int]]:
    """Return a rank's row of `mixed` without its zeros, and the other ranks that hear it, in one round of means.

    The catalogue's gossips say that in the rank's own step, so that no rank need hold p x p weights.
    """
    schedule = algorithm.schedule(size)
    if not catalogued(algorithm) or not all(map(_is_mean, program := schedule.program(rank))):
        weights = mixed(schedule)
        heard = {peer: float(weights[rank, peer]) for peer in np.flatnonzero(weights[rank]).tolist()}
        return heard, [peer for peer in np.flatnonzero(weights[:, rank]).tolist() if peer != rank]
    peers = sorted({rank, *(receive.peer for step in program for receive in step.recv)})
    return dict.fromkeys(peers, 1 / len(peers)), sorted({send.peer for step in program for send in step.send})


def _is_mean(step: Step) -> bool:
    return step == mean_of([send.peer for send in step.send], [receive.peer for receive in step.recv])


def rounds_of(algorithm: Algorithm, size: int) -> int:
    """How many rounds a gossip has before it begins anew."""
    return len(algorithm.schedule(size).program(0))


@lru_cache(maxsize=64)
def takes_means(algorithm: Algorithm, size: int) -> bool:
    """Whether what a rank hears replaces as much of its own; else it needs push-sum."""
    return catalogued(algorithm) or prove(algorithm.schedule(size)).mean


@lru_cache(maxsize=64)
def joins_all(algorithm: Algorithm, size: int) -> bool:
    """Whether every rank hears of every other one in the end: rank 0 reaches all, and all reach rank 0."""
    programs = algorithm.schedule(size).programs
    for side in ("send", "recv"):
        reached, new = {0}, {0}
        while new:
            new = {action.peer for rank in new for step in programs[rank] for action in getattr(step, side)} - reached
            reached |= new
        if len(reached) < size:
            return False
    return True


def consensus(algorithm: Algorithm, size: int) -> Consensus:
    """Of a gossip, round after round."""
    count = rounds_of(algorithm, size)
    if not count:  # nobody hears of anybody
        return Consensus(1.0, 0, exact=True) if size == 1 else Consensus(0.0, math.inf, exact=False)
    each = [mixed(algorithm.schedule(size, round=number)) for number in range(count)]
    product = np.eye(size)
    for number in range(MOST_ROUNDS):
        product = each[number % count] @ product
        left = float(np.linalg.norm(product / product.sum(axis=1, keepdims=True) - 1 / size, 2))
        if left < NEAR:
            exact = left < 1e-12
            return Consensus(1.0 if exact else 1 - left ** (1 / (number + 1)), number + 1, exact)
    return Consensus(0.0, math.inf, exact=False)

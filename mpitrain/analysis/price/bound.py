"""Lower bounds on the time of a collective, whatever its algorithm.

    degree     with d ports, news reach all ranks in ceil(log p / log (d + 1)) messages; a rank's bytes pass its ports
    diameter   news must reach the farthest rank
    cuts       what one part of the network needs of the rest passes the links between them

    Chan, Heimlich, Purkayastha and van de Geijn, Collective communication: theory, practice, and experience,
    Concurrency and Computation: Practice and Experience 19(13), 2007 (section 3.1: alpha, beta and gamma terms)
    Bruck et al., IEEE TPDS 8(11), 1997 (all-to-all: the fewest steps cost more bytes, and the fewest bytes more steps)

These give a time for messages and a time for bytes. Both hold at once: the larger of the two is the bound.
"""

from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import NamedTuple

from mpitrain.base.scalars import native_arguments
from mpitrain.interconnect import Network
from mpitrain.interconnect.topology import Flat, NetworkCut, Torus


class Least(NamedTuple):
    """Multiples of n beta and of n gamma on p ranks, and whether all terms can be met at one time."""

    sent: Callable[[int], Fraction]
    summed: Callable[[int], Fraction]
    together: str


def _share(p: int) -> Fraction:
    return Fraction(p - 1, p)


def _twice(p: int) -> Fraction:
    return 2 * _share(p)


def _all(p: int) -> Fraction:
    return Fraction(p > 1)


def _none(p: int) -> Fraction:
    return Fraction(0)


FEWEST = "no algorithm reaches both: one that sends the fewest messages must put {} the data into each"
WHOLE, HALF = FEWEST.format("all"), FEWEST.format("half of")
ALWAYS = "circulant reaches both, for any number of ranks"
MET = "some algorithms reach both if the number of ranks is a power of two"
LEAST: Mapping[str, Least] = {
    "allreduce": Least(_twice, _share, "no algorithm has both the fewest messages and the fewest bytes"),
    "reduce_scatter": Least(_share, _share, ALWAYS),
    "allgather": Least(_share, _none, ALWAYS),
    "bcast": Least(_all, _none, WHOLE),
    "reduce": Least(_all, _share, WHOLE),
    "gather": Least(_share, _none, MET),
    "scatter": Least(_share, _none, MET),
    "alltoall": Least(_share, _none, HALF),
    "scan": Least(_all, _all, WHOLE),
    "exscan": Least(_all, _none, WHOLE),
    "barrier": Least(_none, _none, "dissemination reaches it"),
}


class Bound(NamedTuple):
    """A lower bound on the time of a collective, which no algorithm can beat.

    Args:
        messages: seconds for the messages.
        sent: seconds for what is sent, per byte of the data.
        summed: seconds for what is summed, per byte of the data.
        together: text that says whether an algorithm reaches these terms together.
    """

    messages: float
    sent: float
    summed: float
    together: str

    @native_arguments
    def at(self, nbytes: int) -> float:
        """Return the bound in seconds, for data of `nbytes` bytes."""
        return max(self.messages, (self.sent + self.summed) * nbytes)


Crossing = Callable[[NetworkCut, int], float]
"""The multiple of n bytes that must leave a cut, on p ranks. The root is rank 0."""

CROSSING: Mapping[str, Crossing] = {
    "allreduce": lambda cut, p: max(1, 2 * (cut.parts - 1) / cut.parts),
    "reduce_scatter": lambda cut, p: (p - cut.inside) / p,
    "allgather": lambda cut, p: cut.inside / p,
    "bcast": lambda cut, p: cut.first,
    "reduce": lambda cut, p: not cut.first,
    "gather": lambda cut, p: 0 if cut.first else cut.inside / p,
    "scatter": lambda cut, p: (p - cut.inside) / p if cut.first else 0,
    "alltoall": lambda cut, p: cut.inside * (p - cut.inside) / p,
    "scan": lambda cut, p: cut.first,
    "exscan": lambda cut, p: cut.first,
    "barrier": lambda cut, p: 0,
}

INWARDS = ("gather", "reduce")
"""The collectives in which no rank's data have to reach all others."""


@native_arguments
def bound(collective: str, ranks: int, network: Network, root: int = 0) -> Bound | None:
    """Compute a lower bound on the time of a collective, from the degree, the diameter and the cuts of an interconnect.

    Args:
        collective: the name of the collective, such as "allreduce".
        ranks: the number of ranks.
        network: the interconnect.
        root: the root, if the collective has one. For another than 0, the bound is one that holds for every root.

    Returns:
        The `Bound`; None for gossip, which promises no result.
    """
    if collective not in LEAST:
        return None
    least, topology = LEAST[collective], network.topology
    if ranks == 1:
        return Bound(0.0, 0.0, 0.0, least.together)
    rates = topology.rates(ranks) if network.ports == "links" else [max(topology.rates(ranks))]
    sent = float(least.sent(ranks)) / sum(rates)
    summed = float(least.summed(ranks)) * float(network.gamma)
    quickest, diameter = map(float, topology.latencies(ranks))
    cuts = list(topology.cuts(ranks))
    by_cuts = [CROSSING[collective](cut, ranks) / cut.rate for cut in cuts]
    if root and not (isinstance(topology, Flat) or (isinstance(topology, Torus) and topology.ranks == ranks)):
        # A topology knows the distances and the cuts only of rank 0. Another root may be on either side of a cut.
        others = [CROSSING[collective](cut._replace(first=not cut.first), ranks) / cut.rate for cut in cuts]
        diameter, by_cuts = quickest, list(map(min, by_cuts, others))
    chain = _rounds(ranks, len(rates)) * quickest
    # With a port for each link, messages arrive side by side, also while their receiver sums.
    if network.ports == "links" and collective in INWARDS:
        chain, sent = 0.0, 0.0
    if network.ports == "links" and collective not in ("allreduce", "reduce_scatter"):
        sent, summed = (sent, 0.0) if sent >= summed else (0.0, summed)
    if max(by_cuts) > (sent + summed) * (1 + 1e-12):
        sent, summed = max(by_cuts), 0.0
    together = least.together if isinstance(topology, Flat) else "perhaps no algorithm reaches both"
    return Bound(max(chain, diameter), sent, summed, together)


def _rounds(ranks: int, degree: int) -> int:
    """Return the rounds in which news reach all ranks, if each rank that has them tells `degree` others in a round."""
    rounds, reached = 0, 1
    while reached < ranks:
        rounds, reached = rounds + 1, reached * (degree + 1)
    return rounds

"""What no algorithm of a collective can do better: messages that follow each other, bytes through one port, sums.

    Chan, Heimlich, Purkayastha and van de Geijn, Collective communication: theory, practice, and experience,
    Concurrency and Computation: Practice and Experience 19(13), 2007 (section 3.1: alpha, beta and gamma terms)
    Bruck et al., IEEE TPDS 8(11), 1997 (all-to-all: the fewest steps cost more bytes, and the fewest bytes more steps)

What is known of a chain of messages, which takes ceil(log2 p) alpha, and of the bytes that some rank has to send or
receive and sum, holds at the same time: the larger of the two is the bound.
"""

from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import NamedTuple

from mpitrain.interconnect import Network
from mpitrain.interconnect.topology import FatTree, Flat, Nodes, Torus, Wire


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

    def at(self, nbytes: int) -> float:
        """Return the bound in seconds, for data of `nbytes` bytes."""
        return max(self.messages, (self.sent + self.summed) * nbytes)


def bound(collective: str, ranks: int, network: Network) -> Bound | None:
    """Compute a lower bound on the time of a collective, on the network's quickest wires, shared with nobody.

    Args:
        collective: the name of the collective, such as "allreduce".
        ranks: the number of ranks.
        network: the model of the network.

    Returns:
        The `Bound`; None for gossip, which promises no result.
    """
    if collective not in LEAST:
        return None
    least, wires = LEAST[collective], _wires(network)
    return Bound(
        (ranks - 1).bit_length() * min(float(wire.alpha) for wire in wires),
        float(least.sent(ranks)) * min(float(wire.beta) for wire in wires),
        float(least.summed(ranks)) * float(network.gamma),
        least.together,
    )


def _wires(network: Network) -> tuple[Wire, ...]:
    topology = network.topology
    if isinstance(topology, Nodes):
        return topology.near, topology.far
    assert isinstance(topology, Flat | Torus | FatTree)
    return (topology.wire,)

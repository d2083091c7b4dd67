"""What a network's routes make of an algorithm, roughly: the one wire on which a flat network would be as fast.

`quick` prices an algorithm from its card, for one latency and one rate. Long routes raise that latency, shared links
lower that rate, and a port for each link raises it. Some ranks' programs show by how much: each round takes as long as
its slowest port or its fullest link.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from functools import cache
from typing import NamedTuple

from mpitrain.analysis.price import classes
from mpitrain.analysis.price.rounds import Round, lines_through, rounds_of, turned_round
from mpitrain.analysis.price.walk import Sample
from mpitrain.collectives.schedule import Schedule
from mpitrain.interconnect import Network, Wire
from mpitrain.interconnect.topology import Flat, Link, Nodes

WATCHED, MESSAGES = 128, 8000
"""The most ranks that are looked at, and about the most messages."""


class RouteCosts(NamedTuple):
    """A route in floats, with the beta of each shared link, and its ports."""

    alpha: float
    beta: float
    links: dict[Link, float]
    port_out: Hashable
    port_in: Hashable | None


class Routes:
    """The routes between the `members` of a world. `sides`: the torus that they fill, if they do."""

    def __init__(self, network: Network, members: Sequence[int]):
        self._network, self._members = network, members
        self.sides = sides_of(network, members)
        ranks = max(members) + 1
        rates = network.topology.rates(ranks)
        rate = sum(rates) if network.ports == "links" else max(rates)
        alpha = float(network.topology.latencies(ranks)[0]) / (len(rates) if network.ports == "links" else 1)
        self.best = Wire(alpha, 1 / rate)
        """No algorithm gets a better wire."""
        self._wires: dict[tuple[str, int], Wire] = {}
        self._way = cache(self._find_way)

    def wire(self, name: str, schedule: Schedule) -> Wire:
        """Return the wire for the schedule of the algorithm with this name."""
        key = f"{name}.{schedule.algorithm.collective}", schedule.chunks
        if key not in self._wires:
            totals = [0.0] * 4
            for messages, count in self._rounds(schedule).items():
                totals = [total + count * part for total, part in zip(totals, self._round(messages), strict=True)]
            latency, sending, most_messages, most_chunks = totals
            self._wires[key] = Wire(latency / most_messages, sending / most_chunks) if most_chunks else self.best
        return self._wires[key]

    def _rounds(self, schedule: Schedule) -> Counter[Round]:
        sample, size = Sample(schedule), schedule.size
        watched = (lines_through(0, self.sides) if self.sides and size > WATCHED else range(size))[:WATCHED]
        turned = classes.turned(sample)
        if turned is None:
            programs = sample.others(watched[: max(8, 2 * MESSAGES // (sample.weight + 1))])
            if schedule.algorithm.collective == "bcast":  # ranks begin when the data reach them, and end together
                programs = {rank: program[::-1] for rank, program in programs.items()}
            return Counter(rounds_of(programs))
        steps, room = Counter(turned), MESSAGES // len(watched)
        every = -(-sum(len(sends) for sends, _ in steps) // room) | 1  # odd, since steps often alternate
        rounds = Counter[Round]()
        for (sends, receives), count in list(steps.items())[:: min(every, len(steps)) or 1]:
            some = sends[:: -(-len(sends) // room) | 1]
            rounds[turned_round((some, receives), watched, size)] += count
        return rounds

    def _find_way(self, source: int, target: int) -> RouteCosts:
        ends = self._members[source], self._members[target]
        alpha, beta, links = self._network.route(*ends)
        betas = {link: float(self._network.beta_of(link)) for link in links}
        return RouteCosts(float(alpha), float(beta), betas, *self._network.ports_of(*ends))

    def _round(self, messages: Round) -> tuple[float, float, int, int]:
        """Return a round's latency and its seconds for chunks of a byte; and the busiest rank's messages and chunks.

        The seconds are half way between two cases: all links are busy without a pause, or each message meets one from
        every other port that uses its links. If each port sends one message, and all are alike, these are equal.
        """
        ways = [self._way(source, target) for source, target, _ in messages]
        ports = Counter(link for link, _ in {(link, way.port_out) for way in ways for link in way.links})
        latency, free, held_up = (defaultdict[Hashable, float](float) for _ in range(3))
        count, volume = Counter[Hashable](), Counter[Hashable]()
        for (source, target, chunks), way in zip(messages, ways, strict=True):
            for port in (("out", way.port_out), ("in", way.port_in))[: 1 if way.port_in is None else 2]:
                latency[port] += way.alpha
                free[port] += way.beta * chunks
            for link, beta in way.links.items():
                free[link] += beta * chunks
            held_up[way.port_out] += chunks * max([way.beta, *(ports[link] * beta for link, beta in way.links.items())])
            for rank in (("out", source), ("in", target)):
                count[rank] += 1
                volume[rank] += chunks
        if not messages:
            return 0.0, 0.0, 0, 0
        least = max(free.values())
        seconds = (least + max(least, *held_up.values())) / 2
        return max(latency.values()), seconds, max(count.values()), max(volume.values())


def sides_of(network: Network, members: Sequence[int]) -> tuple[int, ...]:
    """Return the shape of the torus that these ranks fill in their order; () if they fill none."""
    sides = network.sides(len(members))
    return sides if sides and list(members) == list(range(len(members))) else ()


def routes_between(network: Network, members: Sequence[int]) -> Routes | None:
    """Return the `Routes` of a world; None where `quick` knows the network: flat, or nodes with one port."""
    topology = network.topology
    plain = isinstance(topology, Nodes) and topology.rails == 1 and network.ports == "one"
    return None if plain or isinstance(topology, Flat) or len(members) == 1 else Routes(network, members)

"""What computing and exchanging cost on the ranks of a mesh.

An exchange takes the algorithm that `auto` chooses for it, and has that algorithm's price (`analysis/price/quick.py`).
All groups of a side exchange at the same time, so those that meet on a link share it.
"""

from collections import Counter
from collections.abc import Sequence
from functools import cache, partial
from itertools import groupby, product
from typing import NamedTuple

import numpy as np

from mpitrain.analysis.price.quick import Hop, Links, habits, routed, terms
from mpitrain.analysis.price.routed import routes_between
from mpitrain.analysis.scaling.step import Duration, Progress
from mpitrain.collectives.algorithm import segments_of
from mpitrain.interconnect import Network
from mpitrain.interconnect.graph import Graph
from mpitrain.interconnect.topology import Link, Nodes, Wire
from mpitrain.parallel.mesh import SIDES
from mpitrain.parallel.planning.job import Sides
from mpitrain.tuning import JobShape
from mpitrain.tuning.candidates import Allowed
from mpitrain.tuning.cheapest import CLUSTER, priced


class Processor(NamedTuple):
    """What a real rank spends besides its operations: seconds for a layer's `call`, and for a `byte` of its memory."""

    call: float
    byte: float


CORE, CORE_SPEED = Processor(call=4e-5, byte=1 / 20e9), 6e10
"""A core of a server, and its operations a second. Rounded from `benchmarks/planner.py`."""

GPU, GPU_SPEED = Processor(call=3e-5, byte=1 / 1e12), 2e13
"""A GPU of a data centre, and its operations a second. Assumed, not measured."""


class Group(NamedTuple):
    """Ranks that exchange.

    Attributes:
        size: Their number.
        node_sizes: How many are on each node.
        links: The wires between them.
        sharing: How many such groups use the port of a node at the same time.
        stride: How far apart they are in the world.
        world: The number of all ranks.
    """

    size: int
    node_sizes: tuple[int, ...]
    links: Links
    sharing: float
    stride: int
    world: int


class Price(NamedTuple):
    """The `duration` of an exchange, and the bytes that a rank has `sent` in it."""

    duration: Duration
    sent: float


class Machine:
    """Ranks on a `network`. Without a `processor` they are virtual ranks, which spend time on operations alone."""

    def __init__(self, network: Network, processor: Processor | None = None):
        self.network, self.processor = network, processor
        self.ranks_per_node = network.topology.ranks_per_node if isinstance(network.topology, Nodes | Graph) else 1
        self.group, self.price = cache(self._group), cache(self._price)
        self._hopping, self._slowest = cache(self._wire_of_hop), cache(self._slowest_wire)
        self._routes = cache(partial(routes_between, network))

    @classmethod
    def real(cls, ranks_per_node: int, on_host: bool, network: Network | None = None) -> "Machine":
        """Return real ranks on this `network`; if there is none, on the usual wires within and between nodes."""
        processor, speed = (CORE, CORE_SPEED) if on_host else (GPU, GPU_SPEED)
        gamma = CLUSTER.gamma if on_host else 3 * processor.byte
        return cls(network or Network.nodes(ranks_per_node, CLUSTER.near, CLUSTER.far, gamma, speed=speed), processor)

    def seconds(self, flops: float, nbytes: float = 0.0, calls: float = 0.0) -> float:
        """Return the time of so many operations, which go through `nbytes` of memory in so many `calls`."""
        besides = 0.0 if self.processor is None else calls * self.processor.call + nbytes * self.processor.byte
        return flops / self.network.speed + besides

    def progress(self, group: Group) -> Progress:
        """Return how a group's exchanges move on while its ranks compute. On one node, cores move every byte."""
        if len(group.node_sizes) > 1 or self.processor == GPU:
            return "thread"
        return "layers" if self.processor is None else "none"

    def pair(self, sides: Sides) -> Group:
        """Return the first and the last stage of a pipeline, which may share a parameter."""
        inner = sides.size(SIDES[2:])
        return self.group(Sides(sides.data, 2, inner * (sides.pipeline - 1)), ("pipeline",))

    def to_neighbour(self, group: Group, nbytes: float) -> float:
        """Return the seconds of a message from every rank of a group to the next one."""
        return self._message(self._wire(group, Hop(1, False, 1, 1.0)), nbytes)

    def to_next_stage(self, sides: Sides, stage: int, nbytes: float) -> float:
        """Return the seconds of a message from every rank of a stage to the next stage."""
        inner = sides.size(SIDES[2:])
        pairs = [(stage * inner + rank, (stage + 1) % sides.pipeline * inner + rank) for rank in range(inner)]
        return self._message(self._slowest(tuple(pairs)), nbytes)

    def _message(self, wire: Wire, nbytes: float) -> float:
        return float(wire.alpha) + float(wire.beta) * nbytes + self._asking(nbytes)

    def _asking(self, nbytes: float) -> float:
        eager = self.network.eager
        return float(self.network.rendezvous) if eager is not None and nbytes > eager else 0.0

    def _price(self, collective: str, group: Group, nbytes: int, algorithm: str = "auto") -> Price:
        """Return the price of a collective on a buffer of `nbytes`, by this `algorithm` if it has a price."""
        size, node_sizes, links = group[:3]
        if size == 1:
            return Price(Duration(0.0), 0.0)
        job = size, node_sizes, segments_of(nbytes)
        known = {one.algorithm: one for one in terms(collective, *job, links.routes)}
        if algorithm not in known:
            place = JobShape("planned", size, len(node_sizes), max(node_sizes), False)
            algorithm = priced(collective, nbytes, place, node_sizes, Allowed(("mpi",), False), links).algorithm
        found = known[algorithm]
        summed, hops = habits(collective, algorithm, *job, links.routes)
        links = self._crowded(routed(collective, algorithm, *job, links), group, hops)._replace(gamma=0.0)
        sending = found.seconds(nbytes, links)
        asking = found.steps * self._asking(found.sent * nbytes / max(1.0, found.far + found.near))
        summing = nbytes * group.links.gamma * summed
        return Price(
            Duration(sending + asking + summing, summing, max(1, round(found.steps)), sending), found.sent * nbytes
        )

    def _crowded(self, links: Links, group: Group, hops: Sequence[Hop]) -> Links:
        """Return what becomes of one group's `links` in an algorithm with these `hops`, while all groups use them."""
        topology, far = self.network.topology, links.far
        if links.routes is None and isinstance(topology, Nodes):  # the price knows what its own ranks send
            return links._replace(
                far=Wire(far.alpha, max(topology.port * group.sharing, far.beta / group.node_sizes[0]))
            )
        if links.routes is None or not hops or group.size == group.world:
            return links
        alone, together = (sum(hop.share * self._wire(group, hop, one).beta for hop in hops) for one in (True, False))
        wire = Wire(far.alpha, far.beta * together / alone) if alone else far
        return links._replace(far=wire, near=wire)

    def _wire(self, group: Group, hop: Hop, alone: bool = False) -> Wire:
        """Return the slowest wire when all groups make this hop, or the first one `alone`."""
        span = group.stride * group.size
        senders = range(0, min(span, group.world), group.stride) if alone else range(group.world)
        return self._hopping(senders, group.world, span, group.stride * hop.distance, hop.mutual)

    def _wire_of_hop(self, senders: range, world: int, span: int, distance: int, mutual: bool) -> Wire:
        """Return the slowest wire when each of the senders sends so far, within blocks of `span` ranks."""

        def target(rank: int) -> int:
            block, place = divmod(rank, span)
            return block * span + (place + (-distance if mutual and place // distance % 2 else distance)) % span

        return self._slowest(tuple((rank, target(rank) % world) for rank in senders))

    def _slowest_wire(self, pairs: tuple[tuple[int, int], ...]) -> Wire:
        """Return the slowest wire when all these pairs of ranks send at the same time."""
        routes = [self.network.route(*pair) for pair in pairs]
        flows = Counter[Link](link for route in routes for link in route.links)
        betas = [*(route.beta for route in routes), *(n * self.network.beta_of(link) for link, n in flows.items())]
        return Wire(float(max(route.alpha for route in routes)), float(max(betas)))

    def _group(self, sides: Sides, along: tuple[str, ...]) -> Group:
        """Return the ranks that differ only `along` these sides. It takes those of the first node's last rank, which
        are the first to reach into the next node."""
        network, on_node = self.network, min(self.ranks_per_node, sides.size())
        at = np.unravel_index(on_node - 1, sides)
        places = [range(size) if side in along else (own,) for side, size, own in zip(SIDES, sides, at, strict=True)]
        members = np.ravel_multi_index(tuple(np.array(list(product(*places))).T), sides).tolist()
        if len(members) == 1:
            return Group(1, (1,), Links(Wire(0, 0), Wire(0, 0)), 1, 1, 1)
        node_sizes = tuple(len(list(ranks)) for _, ranks in groupby(map(network.node, members)))
        others = members[node_sizes[0] if len(node_sizes) > 1 else 1], members[1]
        far, near = (Wire(*map(float, network.route(members[0], other)[:2])) for other in others)
        links, sharing = (
            Links(far, near, float(network.gamma), routes=self._routes(tuple(members))),
            max(1, on_node // max(node_sizes)),
        )
        return Group(len(members), node_sizes, links, sharing, members[1] - members[0], sides.size())

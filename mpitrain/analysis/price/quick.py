"""A rough price in a millisecond, by which `auto` chooses: from an algorithm's card, and the programs of some ranks.

`estimate` follows every message, and may take a second for all algorithms of a collective. Here only what follows each
other is added up:

    messages   as many as the card has steps, or as rank 0 sends or receives if those are more. Each costs alpha: that
               of the wires between nodes if some rank sends there in this step, since the others wait for it
    bytes      those that pass the busiest rank's port, and those that it sums. What it exchanges with other nodes
               shares the node's port with what the others of its node do
    local      the bytes that a rank copies or combines between its steps
    steps      what each costs besides, such as the wait for its slowest message

A program may be as long as the job has ranks. So `auto` first takes a lower bound from each card alone (`Claimed`), and
looks at the programs of those algorithms only that may still win.

Hockney, The communication challenge for MPP: Intel Paragon and Meiko CS-2, Parallel Computing 20(3), 1994
"""

from collections import defaultdict
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from mpitrain.analysis import card
from mpitrain.analysis.price.routed import Routes
from mpitrain.analysis.price.walk import combined_chunks
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE, find, trusted
from mpitrain.collectives.steps import Program, Reduce, Step, chunk_count
from mpitrain.errors import ScheduleError
from mpitrain.interconnect.topology import Wire

MEETING = 1.03
"""How much longer data take that arrive from several nodes at once: `direct` measured beside `ring` on slow links."""

BETWEEN_NODES = {
    "allreduce": ("recursive_doubling", "circulant"),
    "reduce_scatter": ("circulant",),
    "allgather": ("circulant",),
}
"""What is priced as the outer algorithm of `hierarchical`, besides the ring that the catalogue's has."""

LEAVING = {"allreduce": 2, "reduce_scatter": 1, "allgather": 1, "bcast": 1, "reduce": 1, "gather": 1, "scatter": 1}
"""How often the other nodes' share of the data passes the port of the first node, whatever the algorithm."""

LONG = 256
"""Programs of more messages are ruled out by `LEAVING`, too. Shorter ones are cheap to read, and their terms decide."""


class Links(NamedTuple):
    """The wires between nodes (far) and within one (near), the seconds to sum a byte, those that a step costs
    besides, and those for a byte of a local action. With `routes`, each algorithm gets its own wire from those."""

    far: Wire
    near: Wire
    gamma: float = 0.0
    step: float = 0.0
    local: float = 0.0
    routes: Routes | None = None


class Port(NamedTuple):
    """Of a rank: bytes for each byte of data."""

    far: float
    near: float
    summed: float


class Terms(NamedTuple):
    """What the time of an algorithm is made of, on so many ranks."""

    algorithm: str
    steps: float
    far: float  # messages
    near: float
    ports: tuple[Port, ...]  # of some ranks
    sent: float  # bytes of the rank that sends most, for each byte of data
    local: float  # bytes of local actions, for each byte of data

    def seconds(self, nbytes: int, links: Links) -> float:
        """Without what steps cost besides."""
        alphas, betas = zip(*(map(float, wire) for wire in links[:2]), strict=True)
        rates = (*betas, links.gamma)
        busiest = max(sum(rate * share for rate, share in zip(rates, port, strict=True)) for port in self.ports)
        return self.far * alphas[0] + self.near * alphas[1] + nbytes * (busiest + self.local * links.local)


class Claimed(NamedTuple):
    """What its card says of an algorithm on so many `ranks`, of which the first node has `node`."""

    name: str
    algorithm: Algorithm
    ranks: int
    node: int
    steps: float
    messages: float  # of rank 0
    sent: float  # as in `Terms`

    def least_seconds(self, nbytes: int, links: Links) -> float:
        """Return a time that `Terms.seconds` does not fall below, without what steps cost besides."""
        alpha, beta = (float(min(both)) for both in zip(links.far, links.near, strict=True))
        messages, leaving = max(self.steps, self.messages), 0.0
        if messages > LONG:
            collective, others = self.algorithm.collective, (self.ranks - self.node) / self.ranks
            leaving = others * (self.node if collective == "alltoall" else LEAVING.get(collective, 0))
        return messages * alpha + nbytes * max(self.sent * beta, leaving * float(links.far.beta))

    def exceeds(self, limit: float, nbytes: int, links: Links) -> bool:
        """Return True if it surely takes more than `limit` seconds. Read rank 0's program only as far as needed."""
        least = self.least_seconds(nbytes, links) + self.steps * links.step
        dearer = float(links.far.alpha - links.near.alpha)
        if least > limit or least + dearer * max(self.steps, self.messages) <= limit:
            return least > limit
        with suppress(ScheduleError):
            for step in card.outline(self.algorithm.schedule(self.ranks), 0):
                if any(message.peer >= self.node for message in (*step.send, *step.recv)):
                    least += dearer * _messages(step)
                if least > limit:
                    return True
        return False

    def terms(self) -> Terms | None:
        """Return the terms, from the programs of some ranks; None if the algorithm does not apply at this size."""
        return _terms(self)


@lru_cache(maxsize=256)
def terms(
    collective: str,
    ranks: int,
    node_sizes: tuple[int, ...] | None = None,
    segments: int = 1,
    routes: Routes | None = None,
) -> tuple[Terms, ...]:
    """Of all algorithms that apply at this size. With `routes`, what ranks share is left to those."""
    found = (candidate.terms() for candidate in claimed(collective, ranks, node_sizes, segments, routes))
    return tuple(terms for terms in found if terms is not None)


@lru_cache(maxsize=256)
def claimed(
    collective: str, ranks: int, node_sizes: tuple[int, ...] | None, segments: int, routes: Routes | None
) -> tuple[Claimed, ...]:
    """Return what the cards say of the algorithms among which `auto` chooses. No program is written out."""
    node = node_sizes[0] if node_sizes and routes is None else 1
    names = list(CATALOGUE[collective] if routes else trusted(collective))
    if node_sizes and 1 < len(node_sizes) < ranks:  # else it would be the outer algorithm alone
        names += (f"hierarchical(outer={outer})" for outer in BETWEEN_NODES.get(collective, ()))
    found = (
        _claims(name, _fitted(collective, name, node_sizes or (), segments, routes), ranks, node) for name in names
    )
    return tuple(claims for claims in found if claims is not None)


def routed(
    collective: str, name: str, ranks: int, node_sizes: tuple[int, ...] | None, segments: int, links: Links
) -> Links:
    """Return the links with the wire that their routes give an algorithm; as they are if they have no routes."""
    if links.routes is None:
        return links
    wire = links.routes.wire(name, _fitted(collective, name, node_sizes or (), segments, links.routes).schedule(ranks))
    return links._replace(far=wire, near=wire)


def _fitted(collective: str, name: str, node_sizes: tuple[int, ...], segments: int, routes: Routes | None) -> Algorithm:
    algorithm = find(collective, name)
    assert isinstance(algorithm, Algorithm)
    return algorithm.fitted(segments=segments, ranks_per_node=node_sizes, sides=routes.sides if routes else ())


@lru_cache(maxsize=1024)
def _claims(name: str, algorithm: Algorithm, ranks: int, node: int) -> Claimed | None:
    """Evaluate a card. The result is kept: most algorithms have no segments, and are alike at all sizes."""
    try:
        schedule = algorithm.schedule(ranks)
        claims = {"messages": "0"} | card.read(algorithm)
        counts = [float(card.evaluate(claims[line], schedule)) for line in ("steps", "messages", "bytes")]
    except ScheduleError:  # it does not apply at this size
        return None
    return Claimed(name, algorithm, ranks, node, *counts)


@lru_cache(maxsize=1024)
def _terms(claims: Claimed) -> Terms | None:
    name, algorithm, ranks, node, steps, _, most = claims
    asked = sorted({0, node // 3, 2 * node // 3, node - 1})
    schedule = algorithm.schedule(ranks)
    try:
        programs = [tuple(card.outline(schedule, rank)) for rank in asked]
    except ScheduleError:
        return None
    away = {
        number
        for program in programs
        for number, step in enumerate(program)
        if any(message.peer >= node for message in (*step.send, *step.recv))
    }
    counts = [*map(_messages, programs[0])]
    own, far = sum(counts), float(sum(count for number, count in enumerate(counts) if number in away))
    waits = max(0.0, steps - own)  # for messages of others
    between = (ranks - 1) // node / max(1, ranks - 1)  # of the hops from rank to rank
    far += waits * max(far / own if own else 1.0, between)
    ports = [_port(program, node, schedule.chunks) for program in programs]
    # The rank that sends most may be another one, and each step has a chunk at least: who sends little waits for it.
    scale = max(1.0, max(most, steps / schedule.chunks) / (max(port.far + port.near for port in ports) or 1))
    if any(sum(first.peer >= node for first, *_ in step.incoming) > 1 for program in programs for step in program):
        scale *= MEETING
    # The first and the last rank of a node often send to others; those between them are many, and alike.
    weights = [1.0 if rank in (0, node - 1) else (node - 2) / (len(asked) - 2) for rank in asked]
    shared = sum(weight * port.far for weight, port in zip(weights, ports, strict=True))
    if algorithm.collective == "alltoall":  # a few ranks may send for the whole node, and may not be among those asked
        shared = max(shared, node * (ranks - node) / ranks / scale)
    return Terms(
        name,
        steps,
        far,
        max(steps, own) - far,
        tuple(Port(scale * shared * (port.far > 0), scale * port.near, scale * port.summed) for port in ports),
        most,
        max(map(_local_chunks, programs)) / schedule.chunks,
    )


class Hop(NamedTuple):
    """Messages of rank 0 to ranks about `distance` away: how many, and their `share` of the data's bytes.

    `mutual`: those ranks answer in the same step. Else they send on, the same way.
    """

    distance: int
    mutual: bool
    messages: int
    share: float


@lru_cache(maxsize=256)
def habits(
    collective: str, name: str, ranks: int, node_sizes: tuple[int, ...], segments: int, routes: Routes | None
) -> tuple[float, tuple[Hop, ...]]:
    """Return the share of the data that rank 0 sums in an algorithm, also in its scratch, and where it sends."""
    schedule = _fitted(collective, name, node_sizes, segments, routes).schedule(ranks)
    summed, hops = 0, defaultdict[tuple[int, bool], list[int]](list)
    for step in schedule.program(0):
        summed += combined_chunks(step)
        answering = {receive.peer for receive in step.recv}
        for message in step.outgoing:
            peer = message[0].peer
            distance = 1 << min(peer, ranks - peer).bit_length() - 1
            hops[distance, peer in answering].append(chunk_count(message))
    found = (Hop(*where, len(chunks), sum(chunks) / schedule.chunks) for where, chunks in hops.items())
    return summed / schedule.chunks, tuple(found)


def _messages(step: Step) -> int:
    return max(len(step.outgoing), len(step.incoming))


def _local_chunks(program: Program) -> int:
    return sum(action.target.stop - action.target.start for step in program for action in step.local)


def _port(program: Program, node: int, chunks: int) -> Port:
    """Return the data that pass the port of a rank. In each step only the busier direction counts."""
    ways = [max(step.send, step.recv, key=chunk_count) for step in program]
    far = sum(chunk_count(message for message in messages if message.peer >= node) for messages in ways)
    summed = sum(chunk_count(receive for receive in step.recv if isinstance(receive, Reduce)) for step in program)
    return Port(far / chunks, (sum(map(chunk_count, ways)) - far) / chunks, summed / chunks)

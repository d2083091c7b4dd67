"""A virtual job: the clock, the network and all ranks, and what they share."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Any

import numpy as np
from greenlet import GreenletExit

from mpitrain.analysis.price.quick import Links
from mpitrain.analysis.price.routed import routes_between, sides_of
from mpitrain.engines.placement import Placement, placement
from mpitrain.engines.virtual.fabric import Fabric
from mpitrain.engines.virtual.kernel import Kernel, RankCrashed
from mpitrain.engines.virtual.rank import Rank
from mpitrain.engines.virtual.silence import Silence
from mpitrain.errors import Deadlock, UsageError
from mpitrain.interconnect import Fault, Network
from mpitrain.interconnect.topology import Link, Wire
from mpitrain.tuning import JobShape, Tuning
from mpitrain.world import Activity

# The ranks of one virtual world, and where they sit: found once, and shared by all of them.


class Group:
    """`members` are ranks by their numbers in the whole job, `context` the number of this world."""

    def __init__(self, network: Network, members: Sequence[int], context: int):
        self.members, self.context = members, context
        first = placement([network.node(member) for member in members], 0)
        sizes = Counter(first.nodes)
        place = JobShape(
            f"virtual, {network.name or network.topology}", len(members), len(sizes), max(sizes.values()), False
        )
        self.tuning = Tuning(place, node_sizes=first.node_sizes)
        self.links = _links(network, members)
        self.sides = sides_of(network, members)
        before: defaultdict[int, int] = defaultdict(int)
        self.placements: list[Placement] = []  # by rank
        for node in first.nodes:
            self.placements.append(Placement(node, before[node], sizes[node], first.node_sizes, first.nodes))
            before[node] += 1


def _links(network: Network, members: Sequence[int]) -> Links:
    """What messages cost between the first rank and others, for the choice of algorithms."""
    first, node = members[0], network.node(members[0])
    near = next((member for member in members[1:] if network.node(member) == node), None)
    far = next((member for member in members[1:] if network.node(member) != node), None)
    wires = [Wire(*map(float, network.route(first, other)[:2])) for other in (far, near) if other is not None]
    if not wires:
        return Links(Wire(0, 0), Wire(0, 0))
    return Links(wires[0], wires[-1], float(network.gamma), routes=routes_between(network, members))


class Job:
    """Ranks on a network. `ValueError` if they do not fit. `activities`: what all have done, of a traced run."""

    def __init__(self, ranks: int, network: Network, seed: int, trace: bool):
        network.check_ranks(ranks)
        self.network = network
        self.activities: list[Activity] | None = [] if trace else None
        self.kernel = Kernel(seed)
        self.kernel.now = 0 * (network.gamma + network.route(0, ranks - 1).alpha)  # of the network's kind of numbers
        self.ranks = [Rank(number, self.kernel, network, seed, self.activities) for number in range(ranks)]
        self.windows: dict[Any, np.ndarray] = {}
        self.duties: dict[Any, Callable[[], None]] = {}  # of the owners of some windows, after each write
        self._groups: dict[Any, Group] = {}
        random = Random(f"faults {seed}")
        self.faults = [fault.settled(random, ranks) for fault in network.faults]
        self.silence = Silence(self.kernel, network, self.ranks, self.faults, seed)
        self.fabric = Fabric(self.kernel, network, self.ranks, self.activities, self.silence)
        for fault in self.faults:
            if fault.kind != "lose":
                self._plan(fault)

    def group(self, name: Any, members: Sequence[int]) -> Group:
        """The ranks of a world, alike for all who name it alike."""
        if name not in self._groups:
            self._groups[name] = Group(self.network, members, len(self._groups))
        return self._groups[name]

    def shield(self, stops: str = "") -> None:
        """Let faults strike only gossips from now on; or all messages, for a training that `stops` for this reason."""
        self.silence.stops = stops if self.silence.faults else ""
        shielded = self.silence.wait is not None and not stops
        if shielded == self.silence.shielded:
            return
        self.silence.shielded = shielded
        self.fabric.sharing.ignore_cuts(shielded)
        for rank in self.ranks:
            if rank.retired is not None:
                self.kernel.at(self.kernel.now, self._crash, rank)

    def recover(self, rank: Rank) -> None:
        """Let a retired rank be heard again if its crashes are over. A step that it will undo must end first."""
        if rank.retired is not None and not rank.in_void_step and self.silence.back_at(rank.number) <= self.kernel.now:
            rank.retired, rank.has_returned = None, True

    def close(self) -> None:
        """End what is left of the ranks' tasks."""
        for rank in self.ranks:
            for task in rank.tasks:
                task.end(GreenletExit)

    def _plan(self, fault: Fault) -> None:
        at, until = fault.span
        factor = fault.factor if fault.kind == "slow" else inf
        where = fault.where
        if fault.kind == "crash":
            assert isinstance(where, int)
            order = int(self.silence.wait is not None)  # so that a training can `shield` the job at time 0
            self.kernel.at(at, self._crash, self.ranks[where], order=order)
            self.kernel.at(until, self.recover, self.ranks[where])
            self.ranks[where].may_return |= until < inf
        elif isinstance(where, int):
            self.ranks[where].pace.changes.append((at, until, factor))
            self.kernel.at(at, lambda: None)  # so that a deadlock comes later, and its report knows who stands still
        elif fault.kind == "cut":
            self.silence.cuts.append((fault, self._links(where)))
            for link in self._links(where):
                self.kernel.at(at, self.fabric.cut, link)
                self.kernel.at(until, self.fabric.sharing.restore, link, factor)
        else:
            for link in self._links(where):
                self.kernel.at(at, self.fabric.sharing.slow, link, factor)
                self.kernel.at(until, self.fabric.sharing.restore, link, factor)

    def _links(self, where: Any) -> list[Link]:
        """Those that a fault names: one of the network's, or the two ways between two ranks."""
        if isinstance(where[0], str):
            return [where]
        source, target = where
        self.fabric.pairs.add((min(where), max(where)))
        return [("between", source, target), ("between", target, source)]

    def _crash(self, rank: Rank) -> None:
        if self.silence.shielded:
            rank.retired = self.kernel.now if rank.retired is None else rank.retired
            return
        if self.silence.back_at(rank.number) < inf:
            self._refuse_return(rank)
            return
        rank.crashed = self.kernel.now if rank.retired is None else rank.retired
        self.fabric.crash(rank.number)
        for task in rank.tasks:
            task.end(RankCrashed)

    def _refuse_return(self, rank: Rank) -> None:
        """End the run, unless all programs have ended: a crash with `lasting` has struck one that cannot go on."""
        if all(one.tasks[0].ended for one in self.ranks):
            return
        crash = f"rank {rank.number} has crashed at {float(self.kernel.now):g} s, and cannot return after `lasting`"
        remedy = "only a training by gossip takes a rank back; omit `lasting`, or use `freeze` for a pause"
        stops = self.silence.stops
        self.kernel.stop(Deadlock(f"{crash}: {stops}") if stops else UsageError(f"{crash}: {remedy}", agreed=True))

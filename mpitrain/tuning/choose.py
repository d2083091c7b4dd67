"""Choose: what was measured here, else the default tables on one node, else the lowest price on a network."""

from collections.abc import Mapping
from functools import lru_cache
from math import inf
from typing import NamedTuple

from mpitrain.analysis.price.quick import Links, claimed, routed
from mpitrain.collectives.algorithm import segments_of
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.errors import ScheduleError
from mpitrain.garbage import collector_paused
from mpitrain.interconnect.topology import Wire
from mpitrain.sizes import KIB, format_size
from mpitrain.tuning.candidates import THE_LIBRARY, Allowed, Candidate, Choice, told
from mpitrain.tuning.defaults import A_CORE_EACH, default
from mpitrain.tuning.measured import JobShape, Measured, PlaceTable

SMALLEST_ONCE = 64 * KIB
"""Bytes. Up to here a call without a plan takes shared memory whatever a measured table says: a call of the library
would have to be compared there first, which takes as long as ours."""

CHOSEN = tuple(collective for collective in CATALOGUE if collective != "gossip")
"""The collectives for which there is a choice."""


class Tuning(NamedTuple):
    """The facts by which a world chooses algorithms. They are the same on all its ranks.

    Args:
        place: the shape of this job.
        measured: the times that were measured in such a job, by collective.
        tables: the measurements of all shapes, for worlds that are split off.
        node_sizes: the number of ranks on each node; None if a node's ranks are not consecutive.
    """

    place: JobShape
    measured: Mapping[str, Measured] = {}  # by collective, at this place
    tables: tuple[PlaceTable, ...] = ()  # of all places: worlds that are split off have others
    node_sizes: tuple[int, ...] | None = (1,)  # ranks of each node; None if they do not follow each other


def choose(
    collective: str,
    nbytes: int,
    tuning: Tuning,
    *,
    engines: tuple[str, ...] = ("shared", "mpi"),
    library: bool = True,
    commutative: bool = True,
    equal_blocks: bool = True,
    once: bool = False,
) -> Choice:
    """Choose the algorithm and the engine for a collective call.

    Tables hold the times of plans in memory from `World.empty`.

    Args:
        collective: the name of the collective, such as "allreduce".
        nbytes: the size of the whole buffer in bytes.
        tuning: what is known of the job, as `World.tuning` has it.
        engines: the engines that may be used, the best first.
        library: the MPI library can do the call, too.
        commutative: contributions may change their order.
        equal_blocks: an alltoall got no counts.
        once: the call has no plan.

    Returns:
        The `Choice`.

    Raises:
        ScheduleError: `auto` does not choose for this collective.
    """
    if collective not in CHOSEN:
        raise ScheduleError(f"no choice for {collective!r}: name an algorithm, or one of {', '.join(CHOSEN)}")
    place, equal = tuning.place, equal_blocks and collective == "alltoall"
    allowed = Allowed(engines, library and "mpi" in engines, commutative, tuning.node_sizes is not None, equal)
    unmeasured = once and "shared" in engines and nbytes <= SMALLEST_ONCE
    choice = None if unmeasured else _measured(tuning.measured.get(collective), collective, nbytes, place, allowed)
    if choice is None and place.nodes == 1 and collective in A_CORE_EACH:
        choice = default(collective, nbytes, place.crowded, allowed)
    if choice is None:
        choice = priced(collective, nbytes, place, tuning.node_sizes, allowed)
    return choice


@lru_cache(maxsize=4096)
def _measured(
    measured: Measured | None, collective: str, nbytes: int, place: JobShape, allowed: Allowed
) -> Choice | None:
    """The least of the predicted times; None if this size lies beyond what was measured. Follows from the arguments."""
    around = None if measured is None else measured.around(nbytes)
    if measured is None or around is None:
        return None
    costs = {
        way: measured.predict(way, nbytes) for way in measured.seconds if allowed.allows(collective, way)
    }  # fmt: skip
    if not costs:
        return None
    below, above = map(format_size, around)
    sizes = f"at {below}" if below == above else f"between {below} and {above}"
    return told(collective, costs, f"measured {sizes}, {place}")


CLUSTER = Links(far=Wire(1.5e-6, 1 / 12.5e9), near=Wire(5e-7, 1 / 10e9), gamma=1 / 20e9)
"""The network `cluster` of `mpitrain price`."""

UNKNOWN = Links(far=Wire(10e-6, 1 / 1.25e9), near=Wire(3e-7, 1 / 10e9), gamma=1 / 20e9, step=1e-6, local=1 / 20e9)
"""What `auto` assumes where no table was measured: TCP at 10 Gb/s. It never assumes what this job has measured,
since the choice fixes the order of a sum."""

BLIND = 1.05
"""How many times longer the MPI library takes than the best algorithm would: its rules do not know the network.
Besides, the ranks must compare its call first."""


@collector_paused()
def priced(
    collective: str,
    nbytes: int,
    place: JobShape,
    node_sizes: tuple[int, ...] | None,
    allowed: Allowed,
    links: Links = UNKNOWN,
) -> Choice:
    """The cheapest by messages. `ScheduleError` where nothing can do it."""
    job = place.ranks, node_sizes, segments_of(nbytes)
    candidates = claimed(collective, *job, links.routes)
    best = links if links.routes is None else links._replace(far=links.routes.best, near=links.routes.best)
    comparison = (place.ranks - 1).bit_length() * (float(links.far.alpha) + links.step)
    costs: dict[Candidate, float] = {}
    for claims in sorted(candidates, key=lambda claims: claims.least_seconds(nbytes, best) + claims.steps * links.step):
        # To write out programs, and to follow their routes, takes time: not for what can be neither first nor second.
        second = [*sorted(costs.values()), inf, inf][1] * (1 + 1e-9)
        found = None if claims.exceeds(second, nbytes, best) else claims.terms()
        if found is None or found.seconds(nbytes, best) > second:
            continue
        seconds = found.seconds(nbytes, routed(collective, claims.name, *job, links)) + found.steps * links.step
        if allowed.allows(collective, way := Candidate("mpi", claims.name)):
            costs[way] = seconds
        if allowed.allows(collective, THE_LIBRARY):
            costs[THE_LIBRARY] = min(costs.get(THE_LIBRARY, inf), seconds * BLIND + comparison)
    ways = [*(Candidate("mpi", claims.name) for claims in candidates), THE_LIBRARY]  # of equals, the first wins
    costs = {way: costs[way] for way in ways if way in costs}
    if not costs:
        raise ScheduleError(
            f"no algorithm of {collective} runs on {place.ranks} ranks with what this call needs: choose one by name"
        )
    where = f"{place.nodes} nodes" if place.nodes > 1 else "1 node"
    alpha, beta = links.far
    bandwidth = 1e-9 / beta if beta else inf  # of a network whose bytes are free, or of one rank alone
    between = " between nodes" if place.nodes > 1 else ""
    network_told = f"{alpha * 1e6:g} us a message, {bandwidth:g} GB/s{between}"
    return told(collective, costs, f"cost model: {place.ranks} ranks on {where}, {network_told}, nothing measured here")

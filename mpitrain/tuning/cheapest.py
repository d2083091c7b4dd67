"""Choose by the cost model where nothing was measured. Only this part of a choice needs the analysis of schedules."""

from math import inf

from mpitrain.analysis.price.quick import Links, claimed, routed
from mpitrain.base.process.garbage_collection import collector_paused
from mpitrain.collectives.algorithm import segments_of
from mpitrain.errors import ScheduleError
from mpitrain.interconnect.topology import Wire
from mpitrain.tuning.candidates import THE_LIBRARY, Allowed, Candidate, Choice, told
from mpitrain.tuning.measured import JobShape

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

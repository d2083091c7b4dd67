"""Choose: what was measured here, else the default tables on one node, else the lowest price on a network."""

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from mpitrain.base.messages.sizes import KIB, format_size
from mpitrain.base.scalars import native_arguments
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.errors import ScheduleError
from mpitrain.tuning.candidates import Allowed, Choice, told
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


def band_of(collective: str, nbytes: int, tuning: Tuning) -> int:
    """Return the width in bytes of the band of sizes around `nbytes`, for which calls without a plan choose alike.

    A band ends at a multiple of its width. It is an octave where the default tables decide, else a quarter of one.
    The smallest sizes are one band: their time is that of the messages' latency.
    """
    by_default = tuning.place.nodes == 1 and collective not in tuning.measured
    top = 1 << max(nbytes - 1, 0).bit_length()
    return max(top // 2, KIB) if by_default else max(top // 8, 2 * KIB)


@native_arguments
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
        from mpitrain.tuning.cheapest import priced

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

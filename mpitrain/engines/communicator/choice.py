"""Which algorithm each collective of a communicator runs, and why; in words for people who ask."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache, lru_cache
from typing import NamedTuple

from mpitrain.base.messages.sizes import KIB, format_size
from mpitrain.collectives.algorithm import KINDS, Algorithm
from mpitrain.collectives.catalogue import LIBRARY, collectives_of, find, full_name
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.scheduled_world import SHARED, ScheduledWorld
from mpitrain.errors import ScheduleError
from mpitrain.tuning import Choice
from mpitrain.world import AlgorithmLike

AUTO = "auto"

COLLECTIVES = tuple(name for name, kind in KINDS.items() if kind.in_mpi)

Algorithms = AlgorithmLike | Mapping[str, AlgorithmLike]
"""One for all collectives that have it, or one for each collective named."""

UNKNOWN_TO_SOME = {"gather": "Gatherv", "scatter": "Scatterv", "alltoall": "Alltoallv"}
"""Calls whose whole size no rank knows, or the root alone."""

SMALLEST_PLAN = 16 * KIB
"""Bytes above which a persistent call in memory that the ranks share is ours."""

SMALLEST_REQUEST = 256 * KIB
"""Bytes from which an Iallreduce on one node is ours, and a persistent call between nodes."""

LARGEST = 1 << 30
"""Bytes up to which `explain` looks."""


def algorithms_of(asked: Algorithms) -> dict[str, AlgorithmLike]:
    """By collective; those that are left to `auto` are missing. `ScheduleError` for a name that nothing has."""
    if _is_gossip(asked):
        raise ScheduleError(
            "gossip is no collective of MPI, so a communicator has none: use world = mpitrain.init(comm), and then "
            "world.gossip(weights, step)"
        )
    if isinstance(asked, Algorithm):
        return {asked.collective: asked}
    if isinstance(asked, str):
        return {} if asked == AUTO else _all_that_have(asked)
    for collective, algorithm in asked.items():
        if collective not in COLLECTIVES:
            raise ScheduleError(f"no collective {collective!r}: expected one of {', '.join(COLLECTIVES)}")
        if isinstance(algorithm, str) and algorithm != AUTO:
            find(collective, algorithm)
    return {collective: algorithm for collective, algorithm in asked.items() if algorithm != AUTO}


def _is_gossip(asked: Algorithms) -> bool:
    """Return True if gossip is asked for: by that word, or by an algorithm that no other collective has."""
    if isinstance(asked, str):
        return asked == "gossip" or collectives_of(asked) == ["gossip"]
    if isinstance(asked, Algorithm):
        return asked.collective == "gossip"
    return "gossip" in (*asked, *asked.values())


def _all_that_have(name: str) -> dict[str, AlgorithmLike]:
    found: dict[str, AlgorithmLike] = {}
    for collective in COLLECTIVES:
        with suppress(ScheduleError):
            find(collective, name)
            found[collective] = name
    if not found:
        raise ScheduleError(
            f"no algorithm {name!r} for any collective: expected auto, or a name that `mpitrain prove` lists"
        )
    return found


class Selection(NamedTuple):
    """What runs a call: an algorithm of ours on an engine, or the library."""

    algorithm: AlgorithmLike
    engine: str = AUTO


BY_LIBRARY = Selection(LIBRARY)


@cache
def _has_persistent_collectives() -> bool:
    """Return whether the library has those of MPI 4; Open MPI 4.1 lacks them."""
    try:
        MPI.Intracomm(MPI.COMM_SELF).Barrier_init().Free()
    except NotImplementedError:
        return False
    return True


class Choices:
    """Of one communicator. Whatever is decided here follows from what all ranks know alike."""

    def __init__(self, world: ScheduledWorld, algorithms: Mapping[str, AlgorithmLike]):
        self._world, self.algorithms = world, algorithms
        self.lent = False
        self._shares = SHARED in world.engines or world.size == 1
        self.way = lru_cache(maxsize=1024)(self._way)  # most calls of a program are alike

    def lend(self) -> None:
        """From now on some rank's data may lie in memory that the ranks share. Collective."""
        self.lent = True
        self.way.cache_clear()

    def _way(
        self, collective: str, nbytes: int | None, commutative: bool, library: bool, kept: bool = False,
        started: bool = False, our_op: bool = True, compiled_op: bool = True,
    ) -> Selection:  # fmt: skip
        """`kept`: for a plan; `started`: for a call that returns before it is done; `our_op`: our engines combine by
        themselves, and not by the library's Reduce_local; `compiled_op`: they need no Python for that."""
        library = library and self._world.has_library and (nbytes or 0) < 1 << 31  # MPI 3 counts no further
        library = library and (not kept or _has_persistent_collectives())
        named = self.algorithms.get(collective)
        if named is not None:
            return BY_LIBRARY if named == LIBRARY else Selection(named)
        # Our requests need a thread wherever the program waits in MPI's own functions, and Startall refuses ours.
        small_plan = kept and not (self.lent and (nbytes or 0) > SMALLEST_PLAN)
        is_large = (nbytes or 0) >= SMALLEST_REQUEST
        slower = (small_plan or not our_op) if len(self._world.engines) > 1 else kept and not (is_large or self._shares)
        large_sum = collective == "allreduce" and is_large and compiled_op and self._world.size > 1
        if library and (nbytes is None or slower or (started and self._shares and not large_sum)):
            return BY_LIBRARY
        engine = "mpi" if started and not large_sum and "mpi" in self._world.engines else AUTO
        choice = self.choice(collective, nbytes or 0, commutative, library, not kept, engine)
        return BY_LIBRARY if choice.algorithm == LIBRARY else Selection(AUTO, engine)

    def choice(
        self, collective: str, nbytes: int, commutative: bool = True, library: bool = True, once: bool = True,
        engine: str = AUTO,
    ) -> Choice:  # fmt: skip
        """Return what `auto` takes."""
        return self._world._choose(collective, nbytes, engine, library=library, commutative=commutative, once=once)

    def explained(self, collective: str, nbytes: int) -> Choice:
        """What a blocking call runs."""
        named = self.algorithms.get(collective)
        if named is None:
            return self.choice(collective, nbytes)
        engine = "mpi" if named == LIBRARY else self._world.engine
        name = full_name(named) if isinstance(named, str) else named.name
        return Choice(collective, name, engine, "requested", "none")

    def told(self) -> Iterator[str]:
        """A line for each collective and range of sizes."""
        width = max(map(len, COLLECTIVES))
        for collective in COLLECTIVES:
            for number, line in enumerate(self._lines(collective)):
                yield f"{'' if number else collective:{width}}  {line}"

    def _lines(self, collective: str) -> Iterator[str]:
        if collective in self.algorithms:
            yield f"any size: {self.explained(collective, 0)}"
            return
        ranges: list[tuple[int, Choice]] = []
        sizes = [0] if collective == "barrier" else [0, *(1 << n for n in range(LARGEST.bit_length()))]
        for nbytes in sizes:
            choice = self.choice(collective, nbytes)
            if not ranges or ranges[-1][1].way != choice.way:
                ranges.append((nbytes, choice))
        for nbytes, choice in ranges:
            start = f"from {format_size(nbytes)}" if nbytes else "any size" if len(ranges) == 1 else "small"
            yield f"{start}: {choice}"
        if collective in UNKNOWN_TO_SOME:
            yield f"{UNKNOWN_TO_SOME[collective]}: library: not all ranks know the size of the data"

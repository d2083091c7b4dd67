"""What `auto` takes, and why, in words."""

from typing import NamedTuple

from mpitrain.collectives.algorithm import Opaque
from mpitrain.collectives.catalogue import LIBRARY, find, full_name

NODES = "ranks_per_node"
"""The parameter of algorithms of nodes, whose ranks must follow each other."""


class Candidate(NamedTuple):
    """An algorithm on an engine. As text it is "shared ring", for example, or "library".

    Args:
        engine: "shared" or "mpi".
        algorithm: the name of the algorithm.
    """

    engine: str
    algorithm: str

    def __str__(self) -> str:
        return self.algorithm if self.algorithm == LIBRARY else f"{self.engine} {self.algorithm}"

    @classmethod
    def of(cls, text: str) -> "Candidate":
        """Return the candidate that `text` names, such as "shared ring". Raise ValueError for other text."""
        if text == LIBRARY:
            return THE_LIBRARY
        engine, _, algorithm = text.partition(" ")
        if engine not in ("shared", "mpi") or not algorithm:
            raise ValueError(f"{text!r}: expected library, or mpi or shared and an algorithm, such as 'shared ring'")
        return cls(engine, full_name(algorithm))


THE_LIBRARY = Candidate("mpi", LIBRARY)
"""The candidate that stands for the MPI library's own algorithm."""


class Choice(NamedTuple):
    """The algorithm that `auto` takes for a call, the reason, and the runner-up.

    Args:
        collective: the name of the collective, such as "allreduce".
        algorithm: the name of the algorithm that runs.
        engine: the name of the engine that it runs on.
        reason: why it was chosen.
        runner_up: the candidate that came second.
        elsewhere: always None: the choice does not depend on where the data are stored.
        seconds: the time that the call is expected to take; None if it is neither measured nor priced.
        runner_up_seconds: the same for the runner-up.
    """

    collective: str
    algorithm: str
    engine: str
    reason: str
    runner_up: str
    elsewhere: "Choice | None" = None
    seconds: float | None = None
    runner_up_seconds: float | None = None

    @property
    def way(self) -> Candidate:
        """Return the chosen engine and algorithm as a `Candidate`."""
        return Candidate(self.engine, self.algorithm)

    def __str__(self) -> str:
        next_best = f"{self.runner_up}{_cost(self.runner_up_seconds)}"
        return f"{self.way}{_cost(self.seconds)}: {self.reason}; next best: {next_best}"


class Allowed(NamedTuple):
    """What a call may take: engines, the best first; whether the MPI library can do it; whether order may change; and
    what algorithms may rely on."""

    engines: tuple[str, ...]
    library: bool = True
    commutative: bool = True
    nodes_follow: bool = True  # whether every node's ranks follow each other
    equal_blocks: bool = False  # whether all blocks are equally long

    def allows(self, collective: str, way: Candidate) -> bool:
        """Algorithms that want equal blocks are left out where blocks may differ: `auto` never fails for a count."""
        if way == THE_LIBRARY:
            return self.library and "mpi" in self.engines
        if way.engine not in self.engines:
            return False
        found = find(collective, way.algorithm)
        if isinstance(found, Opaque) or (found.equal_blocks and not self.equal_blocks):
            return False
        if NODES in dict(found.parameters) and not self.nodes_follow:
            return False
        return self.commutative or found.ordered


def told(collective: str, costs: dict[Candidate, float], reason: str) -> Choice:
    """The cheapest of some ways, with their seconds; of equals the first."""
    first, *others = sorted(costs, key=lambda way: costs[way])
    runner_up = others[0] if others else None
    return Choice(
        collective,
        first.algorithm,
        first.engine,
        reason,
        "none" if runner_up is None else str(runner_up),
        seconds=costs[first],
        runner_up_seconds=None if runner_up is None else costs[runner_up],
    )


def _cost(seconds: float | None) -> str:
    return "" if seconds is None else f" ({seconds * 1e6:,.1f} us)"

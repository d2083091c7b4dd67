"""What all gossip strategies share: the rounds of a graph, planned once for one vector.

The graph is a gossip of the catalogue, such as ring or one_peer_exponential, or any that --topology takes. `mpitrain
draw gossip` shows each, and how fast it brings all ranks to one value. collectives/ has their schedules.
"""

from typing import Any

from mpitrain.base.array import Array
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import GraphLike, gossip_named
from mpitrain.collectives.graphs import is_endless
from mpitrain.errors import UsageError
from mpitrain.world import Work, World


class Mixing:
    """Replaces a `vector` by a weighted mean with those of its neighbours in a `graph`. Methods are collective.

    Args:
        world: The ranks that gossip.
        vector: The vector that is mixed in place.
        graph: The graph, or its name.
        average: The steps between two means over all ranks, which the strategy takes; 0 for none.
        pushes: Whether the strategy divides by the weight of push-sum, so that the ranks need not take means.

    Attributes:
        graph: The graph's algorithm.
        takes_means: Whether the weights that each rank gives to the vectors add up to 1.
        plans: A plan for each round; none if each round has a new graph.
        running_sums: On virtual ranks with faults, what makes up for the lost messages of each mixed vector.

    Raises:
        UsageError: The vectors never come together on this graph.
    """

    def __init__(self, world: World, vector: Array, graph: GraphLike, average: int = 0, pushes: bool = False):
        from mpitrain.analysis.consensus import checked_graph, rounds_of, takes_means

        self._world = world
        self._vector = vector
        self.average = average
        self.pushes = pushes
        self.graph: Algorithm = checked_graph(graph, world.size, average, means=not pushes)
        self.takes_means = takes_means(self.graph, world.size)
        self._is_endless = is_endless(self.graph)
        rounds = range(0 if self._is_endless else rounds_of(self.graph, world.size))
        self.plans = [world.plan("gossip", vector, algorithm=self.graph.with_given(round=one)) for one in rounds]
        self.running_sums = running_sums_of(world, vector)

    @property
    def has_rounds(self) -> bool:
        """Whether there is anything to exchange, which a single rank has not."""
        return self._is_endless or bool(self.plans)

    def mix(self, round: int) -> None:
        """Run a round of the graph. After the last round, the first follows."""
        if self._is_endless:
            self._world.gossip(self._vector, round, algorithm=self.graph)
        elif self.plans:
            self.plans[round % len(self.plans)].run()

    def start(self, round: int) -> Work:
        """Start a round of a graph that `has_rounds`, and return its work."""
        if self._is_endless:
            return self._world.start_gossip(self._vector, round, algorithm=self.graph)
        return self.plans[round % len(self.plans)].start()

    def average_if_due(self, step: int, vector: Array) -> bool:
        """Replace a vector by its mean over all ranks, if that is due after a `step`, from 0. Return True if it was."""
        is_due = self.average > 0 and (step + 1) % self.average == 0
        if is_due:
            self._world.allreduce(vector, "mean")
        return is_due


def mixing_of(strategy: object) -> Mixing | None:
    """Return the `Mixing` of a built-in gossip; None for any other strategy."""
    found = getattr(strategy, "mixing", None)
    return found if isinstance(found, Mixing) else None


def running_sums_of(world: World, vector: Array) -> Any:
    """Let the gossips of a vector make up for lost messages, and return its sums; None without simulated faults."""
    is_faulty = getattr(world, "faulty_job", None) is not None
    return world.running_sums(vector) if is_faulty else None  # type: ignore[attr-defined]


def mixing_with_means(name: str, world: World, vector: Array, graph: GraphLike, average: int = 0) -> Mixing:
    """Return the `Mixing` of the strategy `name`. Raise `UsageError` unless all ranks of its graph take means."""
    mixing = Mixing(world, vector, graph, average)
    if not mixing.takes_means:
        raise UsageError(
            f"{name}(graph={mixing.graph.name}): its ranks do not take means: expected a graph such as ring, or the "
            f"strategy sgp",
            agreed=True,
        )
    return mixing


def no_means(graph: GraphLike) -> UsageError:
    """Return the error of `dpsgd` for a graph whose ranks do not take means."""
    if isinstance(graph, str):
        return UsageError(f"dpsgd(graph={graph}): its ranks do not take means; use sgp(graph={graph})", agreed=True)
    name = gossip_named(graph).name
    return UsageError(f"dpsgd(graph={name}): its ranks do not take means; use the strategy sgp", agreed=True)

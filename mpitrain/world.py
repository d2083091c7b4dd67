"""The World: what a program sees of its ranks. The interface, and nothing behind it.

Every rank calls the same collective calls in the same order. Arrays are one-dimensional or are taken as if they were,
contiguous, of any number of elements, none included. Collectives work in place where MPI allows it.

`allreduce`, `bcast` and `gossip` also take a list, tuple or dict of arrays.
See docs/guides/collectives-on-your-own-arrays.md.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from operator import index
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from mpitrain.base.array import CONTAINERS
from mpitrain.base.messages.python_guesses import WorldGuesses
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import GraphLike, gossip_named, round_of

if TYPE_CHECKING:
    from mpitrain.base.packing import Packing

__all__ = ["Activity", "Envelope", "Event", "Operation", "Plan", "Window", "Work", "World"]

# What a rank does: the records that checks, traces, recorders and metrics share.


@dataclass(frozen=True, slots=True)
class Operation:
    """The description of a collective call. It is the same on all ranks, and for every run of a plan.

    Args:
        collective: the name of the collective, such as "allreduce".
        algorithm: the name of the algorithm that runs.
        engine: the name of the engine that moves the data.
        op: the name of the reduction; None if nothing is reduced.
        dtype: the NumPy type of the elements.
        count: the number of elements.
        nbytes: the size of the data in bytes.
        root: the root rank; None if the collective has none.
    """

    collective: str
    algorithm: str
    engine: str
    op: str | None  # None where nothing is reduced
    dtype: str
    count: int
    nbytes: int
    root: int | None = None  # where the collective has one


@dataclass(slots=True)
class Event:
    """The record of one collective call on one rank. Times are seconds on the clock of `World.now`.

        >>> world = mpitrain.init("solo")
        >>> end = world.observe(lambda event: print(event.operation.collective, event.operation.nbytes))
        >>> _ = world.allreduce(np.ones(3))
        allreduce 24
        >>> end()

    Args:
        operation: what was called.
        begun: when its first messages were posted.
        awaited: when the caller began to wait for it; None if it never had to.
        ended: when its result was there; None until then.
    """

    operation: Operation
    begun: float
    awaited: float | None = None
    ended: float | None = None


class Activity(NamedTuple):
    """A span of time in which a rank, or one of its ports, was busy.

    Args:
        kind: "step", "compute", "reduce", "wait", "send", "receive", "collective", or "data": a wait for data.
        rank: the rank that was busy.
        begun: the start, in seconds on the world's clock.
        ended: the end, on the same clock.
        peer: the other rank of a message.
        nbytes: the size of the data in bytes.
        what: a description of the message or collective.
        ranks: the ranks of a collective; empty if all take part.
    """

    kind: str
    rank: int
    begun: int | float | Fraction
    ended: int | float | Fraction
    peer: int | None = None
    nbytes: int = 0
    what: str = ""
    ranks: tuple[int, ...] = ()


# The collective calls of a world, and what they give back.
#
# `op` is "sum", "prod", "min", "max", "mean" (floats), an `Op`, or a function of (left, right) that need not commute.
# `counts` gives every rank's block, alike on all ranks. `algorithm` is a name of the catalogue, such as "ring" or
# "chain(segments=16)", "auto", "library", or an algorithm of one's own. Calls that start and do not wait return a
# `Work`; the buffers belong to it until it is done.

Counts = Sequence[int] | None
"""How many elements each rank's block has; None: equal blocks, or as equal as can be."""

Array = Any
"""A NumPy array, or whatever offers the buffer protocol, `__array_interface__` or DLPack over host memory."""


AlgorithmLike = str | Algorithm
"""A name of the catalogue, "auto", "library", or an algorithm of one's own."""


class Envelope(NamedTuple):
    """The sender, tag and length of a message.

    Args:
        peer: the rank that sent it.
        tag: its tag.
        nbytes: its length in bytes.
    """

    peer: int
    tag: int
    nbytes: int


class Work:
    """A call that has started and may not have ended. The `start_` methods of a `World` return one.

    Its buffers belong to it until it is done. `event` is its record, if it is a collective.

        >>> work = mpitrain.init("solo").start_allreduce(np.ones(3))
        >>> work.wait()  # after other things have been done
        array([1., 1., 1.])
    """

    event: Event | None = None

    @property
    def envelope(self) -> Envelope | None:
        """Return the envelope of the message that was received; None before it is done, and for other calls."""
        return None

    def test(self) -> bool:
        """Advance the call as far as possible without waiting. Return True if it is done."""
        raise NotImplementedError

    def wait(self) -> Array:
        """Wait until the call is done, and return its result."""
        raise NotImplementedError


class Plan:
    """A collective that is bound to its memory, to run many times. `World.plan` makes one.

    All ranks must make, run and free it together. `algorithm` and `engine` name what runs, and `why` gives the reason
    for that choice.

        >>> gradients = np.ones(3)
        >>> plan = mpitrain.init("solo").plan("allreduce", gradients, op="mean")
        >>> plan.run()  # in every step
        array([1., 1., 1.])
    """

    algorithm: str
    engine: str
    why: str  # the reason why this algorithm was taken

    def start(self) -> Work:
        """Start the collective and return its `Work`. The memory belongs to the plan until the work is done."""
        raise NotImplementedError

    def run(self) -> Array:
        """Run the collective to its end, and return its result."""
        return self.start().wait()

    def free(self) -> None:
        """Release what MPI holds for the plan. To use the plan afterwards is an error."""
        raise NotImplementedError


class Window:
    """Memory on every rank that other ranks read and write without its help. `World.window` makes one.

    `local` is this rank's own part. An access is complete on both ranks once `flush` returns; until then its buffer
    must not change. To see what others have written, first make sure that their accesses are complete, for example by a
    barrier, and then call `flush`.
    """

    local: Array

    def reach(self, peer: int) -> Array | None:
        """Return the memory of rank `peer` as an array; None if it is on another node, real or modelled.

        Take care: between two calls of `flush`, no other rank may write what this one reads.
        """
        return None

    def _fence(self) -> None:
        """Order a duty's reads and writes of this rank's memory before all its later ones."""

    def _attend(self, duty: Callable[[], None]) -> None:
        """Call `duty` beside the program after other ranks have written here, and maybe more often, until `free`.

        It may use this rank's memory, but make no call of a world or a window.
        """
        raise NotImplementedError

    def put(self, data: Array, peer: int, offset: int = 0) -> None:
        """Write an array into the memory of another rank.

        Args:
            data: the array to write.
            peer: the other rank.
            offset: where the access starts in the peer's memory, in elements.
        """
        raise NotImplementedError

    def get(self, buffer: Array, peer: int, offset: int = 0) -> None:
        """Read from the memory of another rank.

        Args:
            buffer: the array to fill.
            peer: the other rank.
            offset: where the access starts in the peer's memory, in elements.
        """
        raise NotImplementedError

    def accumulate(self, data: Array, peer: int, offset: int = 0, op: Any = "sum") -> None:
        """Combine an array into the memory of another rank. Each element is updated atomically.

        Args:
            data: the array to combine.
            peer: the other rank.
            offset: where the access starts in the peer's memory, in elements.
            op: the name of the reduction.
        """
        raise NotImplementedError

    def fetch_add(self, number: float, peer: int, offset: int = 0) -> Any:
        """Add atomically to one element in the memory of another rank.

            >>> counter = mpitrain.init("solo").window(1, "int64")  # to share out work: each rank draws the next number
            >>> counter.fetch_add(1, 0), counter.fetch_add(1, 0)
            (0, 1)

        Args:
            number: what to add.
            peer: the other rank.
            offset: where the access starts in the peer's memory, in elements.

        Returns:
            The element's value before the addition.
        """
        raise NotImplementedError

    def flush(self, peer: int | None = None) -> None:
        """Wait until all accesses to rank `peer` are complete; if it is None, those to all ranks."""
        raise NotImplementedError

    def free(self) -> None:
        """Release the window. Collective. Do not use `local` afterwards."""
        raise NotImplementedError


AT_ONCE = 8
"""How often a rank looks for what others do before it lets go of its core."""


class World(WorldGuesses):
    """A set of ranks that exchange data. `mpitrain.init` returns the world of this process.

    Every rank makes the same collective calls in the same order. All calls come from one thread; `background` runs
    other work beside it.

    `rank` is this rank's number, from 0, and `size` the number of ranks. `node` numbers the hosts; `node_rank` and
    `node_size` place this rank on its own host. With MPITRAIN_RANKS_PER_NODE=k, each k consecutive ranks count as a
    host, so that you can try hierarchical code on one. `is_guest` is True if `mpitrain.init(comm)` has made this
    world, or the one from which it comes: then signals and the end of the job are the program's business.

        >>> with mpitrain.init("solo") as world:
        ...     print(world.rank, world.size, world.allreduce(np.ones(3), algorithm="ring"))
        0 1 [1. 1. 1.]
    """

    rank: int
    size: int
    node: int
    node_rank: int
    node_size: int
    engine: str
    engines: tuple[str, ...]  # that a plan may ask for, the best first
    crowded: bool  # more ranks than cores on some host; alike on all ranks
    tuning: Any  # by which `auto` chooses: a `tuning.Tuning`
    is_guest = False
    _node_rank_in_job: int | None = None  # of a world that was split off: the `node_rank` in the first one

    # Collectives, in place where MPI allows it.

    def allreduce(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Array:
        """Combine the arrays of all ranks, element by element, and give every rank the result.

        Args:
            buffer: this rank's array, contiguous; or a list, tuple or dict of any arrays. The result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            `buffer`.
        """
        if isinstance(buffer, CONTAINERS):
            return self._run_packed("allreduce", buffer, algorithm, op)
        return self._run("allreduce", buffer, algorithm, op)

    def start_allreduce(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Work:
        """Start `allreduce` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: this rank's array, contiguous. The result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `allreduce`.
        """
        return self._start("allreduce", buffer, algorithm, op)

    def reduce(
        self, buffer: Array, op: Any = "sum", root: int = 0, *, algorithm: AlgorithmLike = "auto"
    ) -> Array | None:
        """Combine the arrays of all ranks, element by element, and give the root the result.

        Args:
            buffer: this rank's array, contiguous. On the root the result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            root: the rank that gets the result.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            `buffer` on the root, None on other ranks.
        """
        return self._run("reduce", buffer, algorithm, op, root)

    def start_reduce(self, buffer: Array, op: Any = "sum", root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Work:
        """Start `reduce` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: this rank's array, contiguous. On the root the result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            root: the rank that gets the result.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `reduce`.
        """
        return self._start("reduce", buffer, algorithm, op, root)

    def bcast(self, buffer: Array, root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Array:
        """Copy the root's array to every rank.

        Args:
            buffer: the data on the root, and the array to fill on other ranks; or a list, tuple or dict of such arrays.
            root: the rank that has the data.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            `buffer`.
        """
        if isinstance(buffer, CONTAINERS):
            return self._run_packed("bcast", buffer, algorithm, "sum", root)
        return self._run("bcast", buffer, algorithm, "sum", root)

    def start_bcast(self, buffer: Array, root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Work:
        """Start `bcast` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: the data on the root, and the array to fill on other ranks.
            root: the rank that has the data.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `bcast`.
        """
        return self._start("bcast", buffer, algorithm, "sum", root)

    def reduce_scatter(
        self, buffer: Array, op: Any = "sum", counts: Counts = None, *, algorithm: AlgorithmLike = "auto"
    ) -> Array:
        """Combine the arrays of all ranks, and give each rank one block of the result.

        Args:
            buffer: this rank's array, with a block for each rank. Afterwards the other ranks' blocks are undefined.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            This rank's block of `buffer`.
        """
        return self._run("reduce_scatter", buffer, algorithm, op, 0, counts)

    def start_reduce_scatter(
        self, buffer: Array, op: Any = "sum", counts: Counts = None, *, algorithm: AlgorithmLike = "auto"
    ) -> Work:
        """Start `reduce_scatter` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: this rank's array, with a block for each rank. Afterwards the other ranks' blocks are undefined.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `reduce_scatter`.
        """
        return self._start("reduce_scatter", buffer, algorithm, op, 0, counts)

    def allgather(self, buffer: Array, counts: Counts = None, *, algorithm: AlgorithmLike = "auto") -> Array:
        """Give every rank the blocks of all ranks.

        Args:
            buffer: an array for all blocks, in rank order. Put this rank's block in its place before the call.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            `buffer`, with all blocks.
        """
        return self._run("allgather", buffer, algorithm, "sum", 0, counts)

    def start_allgather(self, buffer: Array, counts: Counts = None, *, algorithm: AlgorithmLike = "auto") -> Work:
        """Start `allgather` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: an array for all blocks, in rank order. Put this rank's block in its place before the call.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `allgather`.
        """
        return self._start("allgather", buffer, algorithm, "sum", 0, counts)

    def gather(
        self,
        buffer: Array,
        received: Array | None = None,
        root: int = 0,
        counts: Counts = None,
        *,
        algorithm: AlgorithmLike = "auto",
    ) -> Array | None:
        """Collect the blocks of all ranks on the root, in rank order.

        Args:
            buffer: this rank's block. On the root it may be the part of `received` in which it ends.
            received: the root's array for all blocks. None: a new one.
            root: the rank that gets the result.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            All blocks on the root, None on other ranks.
        """
        return self._run("gather", buffer, algorithm, "sum", root, counts, received)

    def start_gather(
        self,
        buffer: Array,
        received: Array | None = None,
        root: int = 0,
        counts: Counts = None,
        *,
        algorithm: AlgorithmLike = "auto",
    ) -> Work:
        """Start `gather` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: this rank's block. On the root it may be the part of `received` in which it ends.
            received: the root's array for all blocks. None: a new one.
            root: the rank that gets the result.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `gather`.
        """
        return self._start("gather", buffer, algorithm, "sum", root, counts, received)

    def scatter(
        self,
        buffer: Array | None,
        received: Array,
        root: int = 0,
        counts: Counts = None,
        *,
        algorithm: AlgorithmLike = "auto",
    ) -> Array:
        """Send each rank its block of the root's array.

        Args:
            buffer: on the root, the blocks of all ranks in rank order. Other ranks may pass None.
            received: the array for this rank's block.
            root: the rank that has the data.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            `received`.
        """
        return self._run("scatter", buffer, algorithm, "sum", root, counts, received)

    def start_scatter(
        self,
        buffer: Array | None,
        received: Array,
        root: int = 0,
        counts: Counts = None,
        *,
        algorithm: AlgorithmLike = "auto",
    ) -> Work:
        """Start `scatter` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: on the root, the blocks of all ranks in rank order. Other ranks may pass None.
            received: the array for this rank's block.
            root: the rank that has the data.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `scatter`.
        """
        return self._start("scatter", buffer, algorithm, "sum", root, counts, received)

    def alltoall(
        self,
        buffer: Array,
        received: Array | None = None,
        counts: Counts = None,
        received_counts: Counts = None,
        *,
        algorithm: AlgorithmLike = "auto",
    ) -> Array:
        """Send a block to every rank, and receive a block from every rank.

        Args:
            buffer: the blocks to send. Block d goes to rank d.
            received: the array for the result. None: a new one.
            counts: the number of elements that this rank sends to each rank. None: equal blocks.
            received_counts: the number of elements that it receives from each rank. None: equal blocks.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            The blocks received. Block s comes from rank s.
        """
        return self._run("alltoall", buffer, algorithm, "sum", 0, counts, received, received_counts)

    def start_alltoall(
        self,
        buffer: Array,
        received: Array | None = None,
        counts: Counts = None,
        received_counts: Counts = None,
        *,
        algorithm: AlgorithmLike = "auto",
    ) -> Work:
        """Start `alltoall` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: the blocks to send. Block d goes to rank d.
            received: the array for the result. None: a new one.
            counts: the number of elements that this rank sends to each rank. None: equal blocks.
            received_counts: the number of elements that it receives from each rank. None: equal blocks.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `alltoall`.
        """
        return self._start("alltoall", buffer, algorithm, "sum", 0, counts, received, received_counts)

    def scan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Array:
        """Combine the arrays of the ranks up to and including this one, in rank order.

        Args:
            buffer: this rank's array, contiguous. The result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            `buffer`.
        """
        return self._run("scan", buffer, algorithm, op)

    def start_scan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Work:
        """Start `scan` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: this rank's array, contiguous. The result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `scan`.
        """
        return self._start("scan", buffer, algorithm, op)

    def exscan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Array:
        """Combine the arrays of all lower ranks, in rank order.

        Args:
            buffer: this rank's array, contiguous. The result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            `buffer`. On rank 0 its content is undefined.
        """
        return self._run("exscan", buffer, algorithm, op)

    def start_exscan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Work:
        """Start `exscan` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: this rank's array, contiguous. The result overwrites it.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work`, whose `wait` returns the result of `exscan`.
        """
        return self._start("exscan", buffer, algorithm, op)

    def gossip(
        self, buffer: Array, round: int | None = None, *, algorithm: GraphLike = "one_peer_exponential"
    ) -> Array:
        """Average this rank's array with those of a few neighbours. Between nodes, a rank waits only for these.

        Args:
            buffer: this rank's array, contiguous; or a list, tuple or dict of any arrays. The result overwrites it.
            round: the round of the algorithm, from 0, which decides the neighbours. None: all its rounds in turn.
            algorithm: the graph: a name, a file, a graph of networkx, a matrix, a list of these, a function of the
                round, or an `Algorithm`. See docs/guides/topologies.md.

        Returns:
            `buffer`.
        """
        if isinstance(buffer, CONTAINERS):
            return self._run_packed("gossip", buffer, self._round_of(algorithm, round))
        return self._run("gossip", buffer, self._round_of(algorithm, round))

    def start_gossip(
        self, buffer: Array, round: int | None = None, *, algorithm: GraphLike = "one_peer_exponential"
    ) -> Work:
        """Start `gossip` without waiting. The buffers belong to the call until it is done.

        Args:
            buffer: this rank's array, contiguous. The result overwrites it.
            round: the round of the algorithm, from 0, which decides the neighbours. None: all its rounds in turn.
            algorithm: the graph: a name, a file, a graph of networkx, a matrix, a list of these, a function of the
                round, or an `Algorithm`. See docs/guides/topologies.md.

        Returns:
            A `Work`, whose `wait` returns the result of `gossip`.
        """
        return self._start("gossip", buffer, self._round_of(algorithm, round))

    def _round_of(self, algorithm: GraphLike, number: int | None) -> Algorithm:
        """Of a gossip; None: all of them."""
        return gossip_named(algorithm) if number is None else round_of(algorithm, index(number), self.size)

    def barrier(self, *, algorithm: AlgorithmLike = "auto") -> None:
        """Wait until every rank has called this.

        Args:
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.
        """
        self._run("barrier", None, algorithm)

    def start_barrier(self, *, algorithm: AlgorithmLike = "auto") -> Work:
        """Start a barrier without waiting.

        Args:
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.

        Returns:
            A `Work` that is done once every rank has started the barrier.
        """
        return self._start("barrier", None, algorithm)

    def plan(
        self,
        collective: str,
        buffer: Array,
        *,
        algorithm: AlgorithmLike = "auto",
        op: Any = "sum",
        root: int = 0,
        counts: Counts = None,
        received: Array | None = None,
        received_counts: Counts = None,
        engine: str = "auto",
    ) -> Plan:
        """Bind a collective to its arrays, to run it many times. Collective.

        Args:
            collective: the name of the collective, such as "allreduce".
            buffer: the array, as the method of that name takes it.
            algorithm: a name such as "ring" or "chain(segments=16)", "auto", "library" (MPI's own), or an `Algorithm`.
            op: "sum", "prod", "min", "max", "mean" (of floats), an `Op`, or a function of (left, right) that need not
                commute.
            root: the root, if the collective has one.
            counts: the number of elements in each rank's block, the same on all ranks. None: as equal as possible.
            received: the array for the result of a gather, scatter or alltoall.
            received_counts: in an alltoall, the number of elements from each rank.
            engine: "mpi" for messages, "shared" for shared memory, "plain" in a world of that engine, or "auto".

        Returns:
            The `Plan`.
        """
        return self._bound(
            collective, buffer, algorithm, op, root, counts, received, received_counts, kept=True, engine=engine
        )

    def _run_packed(self, collective: str, container: Any, *arguments: Any) -> Any:
        """Run a collective on all arrays of a list, tuple or dict, and return that container."""
        self._packing(collective, container).run(self._run, *arguments)
        return container

    def _packing(self, collective: str, container: Any) -> "Packing":
        """Return the arrays of a container, grouped into the calls that carry them."""
        from mpitrain.base.packing import Packing

        return Packing(collective, container)

    def _run(self, collective: str, *arguments: Any) -> Any:
        """Bind and run once; the arguments are those of `_bound`, by position."""
        return self._bound(collective, *arguments).run()

    def _start(self, collective: str, *arguments: Any) -> Work:
        """Bind and start once."""
        return self._bound(collective, *arguments, started=True).start()

    def _bound(
        self,
        collective: str,
        buffer: Array | None,
        algorithm: AlgorithmLike,
        *arguments: Any,
        kept: bool = False,
        started: bool = False,
        engine: str = "auto",
        **named: Any,
    ) -> Plan:
        """Any of the collectives above, bound to its memory: to run once, to be `started` once, or `kept` for more.

        The other arguments: `op`, `root`, `counts`, `received`, `received_counts`, as `plan` takes them.
        """
        self._has_no(collective)

    def _has_no(self, call: str) -> NoReturn:
        raise NotImplementedError(f"{type(self).__name__} has no {call}")

    # What became of them, and what comes of the next.

    def observe(self, observer: Callable[[Event], None]) -> Callable[[], None]:
        """Call a function whenever a collective of this rank ends.

        Args:
            observer: gets the `Event`. It runs in the thread in which the collective ends: the calling thread, or one
                that advances calls in the background.

        Returns:
            A function that stops the observing.
        """
        self._has_no("observe")

    def explain(self, collective: str, nbytes: int, once: bool = False) -> Any:
        """Say which algorithm and engine `auto` takes, and why.

        Args:
            collective: the name of the collective, such as "allreduce".
            nbytes: the size of the whole buffer in bytes.
            once: True for a call without a plan, such as `world.allreduce(x)`; False for a plan.

        Returns:
            A `tuning.Choice`, which also names the runner-up.
        """
        self._has_no("explain")

    # Point to point. `tag` separates conversations; messages with one tag arrive in the order in which they were sent.

    def send(self, buffer: Array, peer: int, tag: int = 0) -> None:
        """Send an array to one rank. Return once the array may be changed again.

        Args:
            buffer: the array to send.
            peer: the other rank.
            tag: a number that separates conversations. Messages with one tag arrive in the order in which they were
                sent.
        """
        self.start_send(buffer, peer, tag).wait()

    def recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Array:
        """Wait for a message, and receive it into an array.

        Args:
            buffer: the array to fill. The message may be shorter, but not longer.
            peer: the rank that sends. None: any rank.
            tag: the tag of the message. None: any tag.

        Returns:
            `buffer`.
        """
        return self.start_recv(buffer, peer, tag).wait()

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        """Start to send an array to one rank, without waiting.

        Args:
            buffer: the array to send.
            peer: the other rank.
            tag: a number that separates conversations. Messages with one tag arrive in the order in which they were
                sent.

        Returns:
            A `Work` that is done once `buffer` may be changed again.
        """
        self._has_no("start_send")

    def start_recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Work:
        """Start to receive a message, without waiting.

        Args:
            buffer: the array to fill. The message may be shorter, but not longer.
            peer: the rank that sends. None: any rank.
            tag: the tag of the message. None: any tag.

        Returns:
            A `Work`, whose `wait` returns `buffer`. Then its `envelope` has the sender, tag and length.
        """
        self._has_no("start_recv")

    orders_messages = False
    """Whether `start_send_in_order` and `start_recv_in_order` need their order. If not, tags tell messages apart."""

    def start_send_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        """Start to send a message that the peer receives with `start_recv_in_order`.

        Use it only in a program that would not hang if each of these calls, and each collective, blocked. Both sides
        name the same size. Between GPUs such a message can go by NCCL, which has no tags.

        Args:
            buffer: the array to send.
            peer: the other rank.
            tag: a number that separates conversations. Messages with one tag arrive in the order in which they were
                sent.

        Returns:
            A `Work` that is done once `buffer` may be changed again.
        """
        return self.start_send(buffer, peer, tag)

    def start_recv_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        """Start to receive what `start_send_in_order` sends.

        Args:
            buffer: the array to fill, of the size that is sent.
            peer: the other rank.
            tag: a number that separates conversations. Messages with one tag arrive in the order in which they were
                sent.

        Returns:
            A `Work`, whose `wait` returns `buffer`.
        """
        return self.start_recv(buffer, peer, tag)

    def probe(self, peer: int | None = None, tag: int | None = None) -> Envelope | None:
        """Look for a message that could be received now, without receiving it.

        Args:
            peer: the rank that sends. None: any rank.
            tag: the tag of the message. None: any tag.

        Returns:
            Its `Envelope`, or None if there is no such message.
        """
        self._has_no("probe")

    def _repeated_sum(self, array: Array) -> Callable[[], Array]:
        """Return a function that calls `allreduce(array)`. Unlike a plan, it meets plain calls of other ranks."""
        return partial(self.allreduce, array)

    def _window_of_some(self, count: int, dtype: Any, holds: bool) -> Window:
        """Return a `window` in which only the ranks need memory that say that they hold some. Collective."""
        return self.window(count, dtype)

    def window(self, count: int, dtype: Any = "float32") -> Window:
        """Allocate memory that all ranks can put to, get from and accumulate into. Collective.

        Args:
            count: the number of elements on this rank.
            dtype: the NumPy type of the elements.

        Returns:
            The `Window`, filled with zeros.
        """
        self._has_no("window")

    # Memory, time, threads, life.

    def empty(self, count: int, dtype: Any = "float32") -> Array:
        """Allocate an array that suits this world's engine. Other ranks of the node can `reach` it, in every world.

        Args:
            count: the number of elements.
            dtype: the NumPy type of the elements.

        Returns:
            The flat array, not initialised.
        """
        self._has_no("empty")

    def reach(self, buffer: Array) -> list[Array]:
        """Give this rank direct access to an array of every rank. Collective.

            >>> with mpitrain.init("solo") as world:
            ...     everyones = world.reach(world.empty(3))

        Args:
            buffer: this rank's array, from `empty`.

        Returns:
            The `buffer` of every rank, flat and in rank order, to read and write. Each is valid as long as its own rank
            keeps it.

        Raises:
            UsageError: the ranks are not all on one node.
        """
        self._has_no("reach")

    def note_transfer(self, nbytes: int, sender: int, receiver: int) -> None:
        """Add bytes that moved through memory from `reach` to the count of a strategy. Other worlds ignore this.

        One of the two ranks calls it. Messages, collectives and the calls of a `Window` are counted without it.

        Args:
            nbytes: the size of the data in bytes.
            sender: the rank whose data were read, or that wrote them.
            receiver: the rank that got them.
        """

    def now(self) -> float:
        """Return the time in seconds, on a clock that all ranks share."""
        self._has_no("now")

    def sleep(self, seconds: float) -> None:
        """Do nothing for `seconds` seconds, which are virtual ones on a virtual rank."""
        self._has_no("sleep")

    def until(self, holds: Callable[[], bool]) -> None:
        """Wait until a condition holds. Calls that have started advance meanwhile.

        Args:
            holds: returns True to end the wait. It is called again and again, to look at what others write to a window.
        """
        looks = 0
        while not holds():
            looks += 1
            if looks > AT_ONCE:
                self.sleep(1e-6 * 2 ** min(looks - AT_ONCE, 10))
            self.move_on()  # what others may wait for

    def compute(self, seconds: float | None = None, *, flops: float | None = None) -> None:
        """Charge work to the clock of a virtual rank. On real ranks this does nothing.

        Args:
            seconds: the time that the work takes.
            flops: or its number of floating-point operations.
        """

    def move_on(self) -> None:
        """Advance the calls that have started, as far as possible without waiting.

        Call it between two parts of a long computation. It costs almost nothing if no call is under way, or if a thread
        advances them.
        """

    def wait_for_compute(self) -> None:
        """Return once the device has done all that its current stream was given; works move on meanwhile.

        The host runs ahead of a GPU: without this its clock says nothing of the GPU's work.
        """

    def background(self, function: Callable[[], Any]) -> Work:
        """Run a function beside the program.

        Args:
            function: called without arguments.

        Returns:
            A `Work`, whose `wait` returns the function's result.
        """
        self._has_no("background")

    def split(self, color: int | None, key: int = 0) -> "World | None":
        """Divide the ranks into smaller worlds. Collective.

        Args:
            color: ranks with the same color form a world. None: this rank joins none.
            key: orders the ranks of a new world. Equal keys keep the present order.

        Returns:
            This rank's new world; None if `color` is None.
        """
        self._has_no("split")

    def close(self) -> None:
        """Wait for all calls that have started, then free plans, memory and communicators. Collective.

        On a closed world it does nothing. It raises the error of a work that nobody has waited for: then call it again.
        """
        self._has_no("close")

    def abort(self, code: int = 1) -> NoReturn:
        """End the whole job now, on all ranks, with the exit code `code`."""
        raise SystemExit(code)

    def __deepcopy__(self, memo: dict[int, Any]) -> "World":
        """Return the world itself: a copy of a network that holds one still talks to the same ranks.

        `deepcopy(network, {id(World): other})` puts the world `other` in the place of every world.
        """
        return memo.get(id(World), self)

    def __enter__(self) -> "World":
        return self

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        if kind is None:
            self.close()

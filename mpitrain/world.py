"""The World: what a program sees of its ranks. The interface, and nothing behind it.

Every rank calls the same collective calls in the same order. Arrays are one-dimensional or are taken as if they were,
contiguous, of any number of elements, none included. Collectives work in place where MPI allows it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from operator import index
from typing import Any, NamedTuple, NoReturn

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import gossip_named

# What a rank does: the records that checks, traces, recorders and metrics share.


@dataclass(frozen=True, slots=True)
class Operation:
    """What is called: alike for every run of a plan, and on all ranks."""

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
    """When it was called, in seconds on the world's clock (`World.now`).

    A call has `begun` when its first messages were posted, is `awaited` from when the caller had to wait for it (None
    if it never had to), and has `ended` when its result is there (None before).

        >>> world = mpitrain.init("solo")
        >>> end = world.observe(lambda event: print(event.operation.collective, event.operation.nbytes))
        >>> _ = world.allreduce(np.ones(3))
        allreduce 24
        >>> end()
    """

    operation: Operation
    begun: float
    awaited: float | None = None
    ended: float | None = None


class Activity(NamedTuple):
    """What a rank, or one of its ports, was busy with, in seconds on the world's clock.

    `kind` is step, compute, reduce, wait, send, receive, or collective; the last three say `what`, and with which
    `peer`. `ranks`: those of a collective, if not all.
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
    """Of a message: the rank that sent it, its tag and its length."""

    peer: int
    tag: int
    nbytes: int


class Work:
    """Something under way. `event` is its record, if it is a collective; `envelope`, once it is done, that of a message
    that it received.

    >>> work = mpitrain.init("solo").start_allreduce(np.ones(3))
    >>> work.wait()  # after other things have been done
    array([1., 1., 1.])
    """

    event: Event | None = None

    @property
    def envelope(self) -> Envelope | None:
        return None

    def test(self) -> bool:
        """Move it on as far as it goes without waiting; whether it is done."""
        raise NotImplementedError

    def wait(self) -> Array:
        """Wait until it is done; its result."""
        raise NotImplementedError


class Plan:
    """A collective bound to its memory, to be run many times. Collective to make, run and free.

    >>> gradients = np.ones(3)
    >>> plan = mpitrain.init("solo").plan("allreduce", gradients, op="mean")
    >>> plan.run()  # in every step
    array([1., 1., 1.])
    """

    algorithm: str
    engine: str
    why: str  # the reason why this algorithm was taken

    def start(self) -> Work:
        """Begin; the memory belongs to the plan until the work is done."""
        raise NotImplementedError

    def run(self) -> Array:
        """Begin and wait; the result."""
        return self.start().wait()

    def free(self) -> None:
        """Give back what MPI holds for it. Using it afterwards is an error."""
        raise NotImplementedError


@lru_cache(maxsize=64)
def _rounds(gossip: Algorithm, size: int) -> int:
    """After which it begins anew: so a call of a later round is one that has been made before."""
    return max(1, len(gossip.schedule(size).program(0)))


class Window:
    """Memory of every rank that all others reach, without its program taking part. `local` is this rank's own.

    An access has come to its end, here and there, once `flush` returns; until then its buffer must stay as it is.
    `offset` counts elements. What others have written this rank sees after a `flush` of its own, once it knows that
    theirs have ended: by a barrier, say.
    """

    local: Array

    def reach(self, peer: int) -> Array | None:
        """The peer's memory as an array, where it is on this node and not a modelled one; else None. To be used with
        care: between two calls of `flush` nobody else may write what one reads."""
        return None

    def put(self, data: Array, peer: int, offset: int = 0) -> None:
        """`data` go to the peer's memory."""
        raise NotImplementedError

    def get(self, buffer: Array, peer: int, offset: int = 0) -> None:
        """`buffer` becomes what is in the peer's memory."""
        raise NotImplementedError

    def accumulate(self, data: Array, peer: int, offset: int = 0, op: Any = "sum") -> None:
        """`data` are combined into the peer's memory, element by element in one piece whoever else does so."""
        raise NotImplementedError

    def fetch_add(self, number: float, peer: int, offset: int = 0) -> Any:
        """Add to one number in the peer's memory, in one piece whoever else does so; gives what it was before.

        >>> counter = mpitrain.init("solo").window(1, "int64")  # to share out work: each rank draws the next number
        >>> counter.fetch_add(1, 0), counter.fetch_add(1, 0)
        (0, 1)
        """
        raise NotImplementedError

    def flush(self, peer: int | None = None) -> None:
        """Return once all accesses to this peer, by default to all, have ended."""
        raise NotImplementedError

    def free(self) -> None:
        """Collective. `local` is of no use afterwards."""
        raise NotImplementedError


AT_ONCE = 8
"""How often a rank looks for what others do before it lets go of its core."""


class World:
    """A set of ranks that talk to each other. All calls come from one thread; other threads have `background` for work.

    `node` numbers the hosts, `node_rank` and `node_size` place this rank on its own. With MPITRAIN_RANKS_PER_NODE=k,
    k consecutive ranks make believe that they are a host, to try hierarchical code on one.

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

    # Collectives, in place where MPI allows it.

    def allreduce(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Array:
        """Every rank's `buffer` becomes the combination of all; returns it."""
        return self._run("allreduce", buffer, algorithm, op)

    def start_allreduce(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Work:
        return self._start("allreduce", buffer, algorithm, op)

    def reduce(
        self, buffer: Array, op: Any = "sum", root: int = 0, *, algorithm: AlgorithmLike = "auto"
    ) -> Array | None:
        """The root's `buffer` becomes the combination of all; returns it there, None elsewhere."""
        return self._run("reduce", buffer, algorithm, op, root)

    def start_reduce(self, buffer: Array, op: Any = "sum", root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Work:
        return self._start("reduce", buffer, algorithm, op, root)

    def bcast(self, buffer: Array, root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Array:
        """Every rank's `buffer` becomes the root's; returns it."""
        return self._run("bcast", buffer, algorithm, "sum", root)

    def start_bcast(self, buffer: Array, root: int = 0, *, algorithm: AlgorithmLike = "auto") -> Work:
        return self._start("bcast", buffer, algorithm, "sum", root)

    def reduce_scatter(
        self, buffer: Array, op: Any = "sum", counts: Counts = None, *, algorithm: AlgorithmLike = "auto"
    ) -> Array:
        """Returns this rank's block of `buffer`, combined over all ranks. The other blocks hold nothing of use then."""
        return self._run("reduce_scatter", buffer, algorithm, op, 0, counts)

    def start_reduce_scatter(
        self, buffer: Array, op: Any = "sum", counts: Counts = None, *, algorithm: AlgorithmLike = "auto"
    ) -> Work:
        return self._start("reduce_scatter", buffer, algorithm, op, 0, counts)

    def allgather(self, buffer: Array, counts: Counts = None, *, algorithm: AlgorithmLike = "auto") -> Array:
        """`buffer` has room for the blocks of all ranks. Put this rank's block in its place; afterwards all blocks are
        there. Returns `buffer`."""
        return self._run("allgather", buffer, algorithm, "sum", 0, counts)

    def start_allgather(self, buffer: Array, counts: Counts = None, *, algorithm: AlgorithmLike = "auto") -> Work:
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
        """`buffer` is this rank's block; the root gets all of them in rank order, in `received` if it brings that.

        Returns them there, None elsewhere. The root's own block may be the part of `received` in which it ends.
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
        """The root's `buffer` holds all ranks' blocks; each arrives in its rank's `received`, which is returned."""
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
        """Block d of `buffer` goes to rank d; block s of the result, `received` if given, comes from rank s.

        Blocks are equal, or as long as this rank's `counts` (given) and `received_counts` say.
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
        return self._start("alltoall", buffer, algorithm, "sum", 0, counts, received, received_counts)

    def scan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Array:
        """`buffer` becomes the combination of all ranks' up to this one, in rank order."""
        return self._run("scan", buffer, algorithm, op)

    def start_scan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Work:
        return self._start("scan", buffer, algorithm, op)

    def exscan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Array:
        """`buffer` becomes the combination of all lower ranks', in rank order; rank 0's is not defined."""
        return self._run("exscan", buffer, algorithm, op)

    def start_exscan(self, buffer: Array, op: Any = "sum", *, algorithm: AlgorithmLike = "auto") -> Work:
        return self._start("exscan", buffer, algorithm, op)

    def gossip(
        self, buffer: Array, round: int | None = None, *, algorithm: str | Algorithm = "one_peer_exponential"
    ) -> Array:
        """`buffer` becomes a mean of this rank's and of those that the algorithm lets it hear in that round, from 0;
        None: in all its rounds, one after the other. No rank waits for any but those that it hears."""
        return self._run("gossip", buffer, self._round_of(algorithm, round))

    def start_gossip(
        self, buffer: Array, round: int | None = None, *, algorithm: str | Algorithm = "one_peer_exponential"
    ) -> Work:
        return self._start("gossip", buffer, self._round_of(algorithm, round))

    def _round_of(self, algorithm: str | Algorithm, number: int | None) -> Algorithm:
        """Of a gossip; None: all of them."""
        found = gossip_named(algorithm) if isinstance(algorithm, str) else algorithm
        return found if number is None else found.with_given(round=index(number) % _rounds(found, self.size))

    def barrier(self, *, algorithm: AlgorithmLike = "auto") -> None:
        """Returns once every rank has called it."""
        self._run("barrier", None, algorithm)

    def start_barrier(self, *, algorithm: AlgorithmLike = "auto") -> Work:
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
        """Bind a collective to `buffer`, to run it many times. Collective. `engine` insists on "mpi" or "shared".

        `received` is where the result of a gather, scatter or alltoall arrives.
        """
        return self._bound(
            collective, buffer, algorithm, op, root, counts, received, received_counts, kept=True, engine=engine
        )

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
        """From now on `observer` hears of every collective of this rank, as it ends, in the thread in which it ends:
        the calling one, or one that moves works on meanwhile. Call what it returns to end that."""
        self._has_no("observe")

    def explain(self, collective: str, nbytes: int, once: bool = False) -> Any:
        """Which algorithm and engine `auto` takes for a plan, why, and the runner-up: a `tuning.Choice`. `once`: for a
        call without a plan, such as `world.allreduce(x)`."""
        self._has_no("explain")

    # Point to point. `tag` separates conversations; messages with one tag arrive in the order in which they were sent.

    def send(self, buffer: Array, peer: int, tag: int = 0) -> None:
        """Returns once `buffer` may be used again."""
        self.start_send(buffer, peer, tag).wait()

    def recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Array:
        """Returns `buffer` once a message of at most its size is in it: from `peer`, or from whoever sends first; None
        takes any tag."""
        return self.start_recv(buffer, peer, tag).wait()

    def start_send(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        self._has_no("start_send")

    def start_recv(self, buffer: Array, peer: int | None = None, tag: int | None = 0) -> Work:
        self._has_no("start_recv")

    orders_messages = False
    """Whether `start_send_in_order` and `start_recv_in_order` need their order. If not, tags tell messages apart."""

    def start_send_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        """Start a message of a program that would not hang if each of these calls, and each collective, blocked.

        Both sides name the same size. Between GPUs such a message can go by NCCL, which has no tags.
        """
        return self.start_send(buffer, peer, tag)

    def start_recv_in_order(self, buffer: Array, peer: int, tag: int = 0) -> Work:
        """Start to receive what `start_send_in_order` sends."""
        return self.start_recv(buffer, peer, tag)

    def probe(self, peer: int | None = None, tag: int | None = None) -> Envelope | None:
        """That of a message that could be received now, None if there is none."""
        self._has_no("probe")

    def window(self, count: int, dtype: Any = "float32") -> Window:
        """Memory that all ranks can put to, get from and accumulate into, zeros at first. Collective."""
        self._has_no("window")

    # Memory, time, threads, life.

    def empty(self, count: int, dtype: Any = "float32") -> Array:
        """Memory that suits this world's engine, not initialised. On one node others may reach it, in every world."""
        self._has_no("empty")

    def reach(self, buffer: Array) -> list[Array]:
        """The `buffer` of every rank, flat, in rank order, to read and to write: memory that `empty` gave, as long as
        its own rank keeps it. Collective; `UsageError` unless all ranks are on one node.

        >>> with mpitrain.init("solo") as world:
        ...     everyones = world.reach(world.empty(3))
        """
        self._has_no("reach")

    def now(self) -> float:
        """Seconds on a clock that all ranks share."""
        self._has_no("now")

    def sleep(self, seconds: float) -> None:
        """Do nothing for so long."""
        self._has_no("sleep")

    def until(self, holds: Callable[[], bool]) -> None:
        """Return once `holds()`, which looks at what others write to a window. It is asked again and again."""
        looks = 0
        while not holds():
            looks += 1
            if looks > AT_ONCE:
                self.sleep(1e-6 * 2 ** min(looks - AT_ONCE, 10))
            self.move_on()  # what others may wait for

    def compute(self, seconds: float | None = None, *, flops: float | None = None) -> None:
        """Say that this much work was done: charged on a virtual clock; a real world's time passes by itself."""

    def move_on(self) -> None:
        """Between two parts of a computation: what was started moves on as far as it goes without waiting. Costs next
        to nothing where nothing is under way, or where a thread moves it on by itself."""

    def wait_for_compute(self) -> None:
        """Return once the device has done all that its current stream was given; works move on meanwhile.

        The host runs ahead of a GPU: without this its clock says nothing of the GPU's work.
        """

    def background(self, function: Callable[[], Any]) -> Work:
        """Run `function` beside the program; the work's result is what it returns."""
        self._has_no("background")

    def split(self, color: int | None, key: int = 0) -> "World | None":
        """A world for each color, ranks ordered by (key, rank); None where color is None. Collective."""
        self._has_no("split")

    def close(self) -> None:
        """Wait for all that was started, then free plans, memory and communicators. Collective; on a closed world it
        does nothing. It raises the error of a work that nobody has waited for: then call it again."""
        self._has_no("close")

    def survivors(self, error: Exception) -> "World | None":
        """The world of the ranks that are left, if the error comes from the death of others, and this job is to go on
        without them (`mpitrain run --survive`). Collective for those that are left."""
        return None

    def abort(self, code: int = 1) -> NoReturn:
        """End the whole job now, on all ranks."""
        raise SystemExit(code)

    def __enter__(self) -> "World":
        return self

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        if kind is None:
            self.close()

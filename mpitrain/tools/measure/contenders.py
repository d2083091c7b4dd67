"""Ways to run one collective on one size, ours and the MPI library's: bound to memory, and checked to be right.

What is timed are zeros, which any number of sums leaves as they are.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, listed
from mpitrain.engines.agreement import first_text
from mpitrain.engines.chunks import even_cuts
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.world import Event, World

# What to measure: a line for each collective. A new one needs no more than its line here.
#
# Bus factors are those of nccl-tests: what a perfect algorithm must carry over each rank's link, as a share of the
# whole buffer; for a scan, which nccl-tests do not have, its data.
#
#     https://github.com/NVIDIA/nccl-tests/blob/master/doc/PERFORMANCE.md
#
# What is asked of a result is told in terms of what the ranks brought: a table of 251 small whole numbers for each
# rank, repeated. Sums are exact in every type, and since 251 is a prime no chunk looks like another.

PERIOD = 251
ROOT = 0


@dataclass(frozen=True)
class Given:
    """What the ranks brought to a collective of `count` elements, as one rank needs it to tell what it must get."""

    rank: int
    count: int
    numbers: np.ndarray  # a row a rank

    @classmethod
    def seeded(cls, rank: int, size: int, count: int, seed: int) -> "Given":
        return cls(rank, count, np.random.default_rng(seed).integers(0, 4, (size, PERIOD)))

    def of(self, rank: int, part: slice = slice(None)) -> np.ndarray:
        """Return what one rank has brought, or a part of it."""
        start, stop, _ = part.indices(self.count)
        return np.resize(np.roll(self.numbers[rank], -start), stop - start)

    def sum(self, ranks: int | None = None) -> np.ndarray:
        """Of the first so many ranks, or of all."""
        return np.resize(self.numbers[:ranks].sum(0), self.count)

    def block(self, rank: int) -> slice:
        start, stop = even_cuts(self.count, len(self.numbers))[rank : rank + 2]
        return slice(start, stop)

    def gathered(self) -> np.ndarray:
        """Every rank's own block."""
        blocks = pairwise(even_cuts(self.count, len(self.numbers)))
        return np.concatenate([self.of(rank, slice(*ends)) for rank, ends in enumerate(blocks)])

    def exchanged(self) -> np.ndarray:
        """This rank's block of every rank."""
        block = self.block(self.rank)
        return np.concatenate([self.of(rank, block) for rank in range(len(self.numbers))])


class Share(Enum):
    """Of the whole buffer: what a rank gives, or gets in memory apart."""

    WHOLE = "whole"
    BLOCK = "its own block"
    AT_ROOT = "the whole at the root, nothing elsewhere"
    NOTHING = "nothing"

    def of(self, whole: np.ndarray, rank: int, size: int) -> np.ndarray | None:
        """This part of a whole buffer, or of numbers that might lie in it."""
        if self is Share.NOTHING or (self is Share.AT_ROOT and rank != ROOT):
            return None
        start, stop = even_cuts(whole.size, size)[rank : rank + 2] if self is Share.BLOCK else (0, whole.size)
        return whole[start:stop]


class Benched(NamedTuple):
    """`bus` is the bus factor at so many ranks, None for a collective without data; `wanted` what this rank must get,
    None where nothing is promised to it. What a rank `gives`, and what it `gets` in memory apart from that; nothing
    for collectives in place. `equal`: all ranks' blocks must be equally long."""

    bus: Callable[[int], float] | None
    wanted: Callable[[Given], np.ndarray | None]
    gives: Share = Share.WHOLE
    gets: Share = Share.NOTHING
    equal: bool = False

    def elements(self, nbytes: int, itemsize: int, ranks: int) -> int:
        """Elements that make so many bytes; or a few more, so that blocks are equally long."""
        count = 0 if self.bus is None else nbytes // itemsize
        return count + -count % ranks if self.equal else count

    def room(self, count: int) -> int:
        """Elements of memory for `count` elements of data, alike on all ranks."""
        return count if self.gets is Share.NOTHING else 2 * count


BENCHED: dict[str, Benched] = {
    "allreduce": Benched(lambda p: 2 * (p - 1) / p, lambda given: given.sum()),
    "reduce_scatter": Benched(lambda p: (p - 1) / p, lambda given: given.sum()[given.block(given.rank)]),
    "allgather": Benched(lambda p: (p - 1) / p, lambda given: given.gathered()),
    "bcast": Benched(lambda p: 1, lambda given: given.of(ROOT)),
    "reduce": Benched(lambda p: 1, lambda given: given.sum() if given.rank == ROOT else None),
    "gather": Benched(
        lambda p: (p - 1) / p, lambda given: given.gathered() if given.rank == ROOT else None,
        Share.BLOCK, Share.AT_ROOT, equal=True,
    ),
    "scatter": Benched(
        lambda p: (p - 1) / p, lambda given: given.of(ROOT)[given.block(given.rank)], Share.AT_ROOT, Share.BLOCK,
        equal=True,
    ),
    "alltoall": Benched(lambda p: (p - 1) / p, lambda given: given.exchanged(), Share.WHOLE, Share.WHOLE, equal=True),
    "scan": Benched(lambda p: 1, lambda given: given.sum(given.rank + 1)),
    "exscan": Benched(lambda p: 1, lambda given: given.sum(given.rank) if given.rank else None),
    "barrier": Benched(None, lambda given: None, Share.NOTHING),
}  # fmt: skip


@dataclass(frozen=True)
class Memory:
    """What a rank gives to a collective of `count` elements, and where it gets its result if not there."""

    given: np.ndarray | None
    received: np.ndarray | None
    count: int
    dtype: np.dtype

    @classmethod
    def of(cls, world: World, collective: str, room: np.ndarray, count: int) -> "Memory":
        """In memory for `KINDS[collective].room(count)` elements."""
        kind, place = BENCHED[collective], (world.rank, world.size)
        return cls(
            kind.gives.of(room[:count], *place), kind.gets.of(room[count : 2 * count], *place), count, room.dtype
        )

    @property
    def arrays(self) -> list[np.ndarray]:
        """The arrays that this rank has in the call."""
        return [array for array in (self.given, self.received) if array is not None]

    @property
    def nbytes(self) -> int:
        """Of the whole buffer."""
        return self.count * self.dtype.itemsize


class Contender(NamedTuple):
    """Something to run on memory. What the collective promises to this rank lies in `result` then, or is what `run`
    returns where that is None."""

    algorithm: str
    engine: str
    why: str
    run: Callable[[], Any]
    memory: Memory
    result: np.ndarray | None
    free: Callable[[], None]


def named(world: World, collective: str, algorithm: str, adhoc: bool, library: bool) -> list[tuple[str, str]]:
    """(algorithm, engine) of all that is asked for. A call without a plan takes the world's engine."""
    engines = (world.engine,) if adhoc else world.engines
    every = [(name, engine) for engine in engines for name in CATALOGUE[collective]]
    if library and "mpi" in engines:
        every.append((LIBRARY, "mpi"))
    names = listed(algorithm)
    others = engines[1:] if "all" in names else ()  # on which the catalogue's run, too
    return [
        way
        for name in names
        for way in (every if name == "all" else [(name, "auto"), *((name, engine) for engine in others)])
    ]


def our_contender(world: World, collective: str, memory: Memory, algorithm: str, engine: str, adhoc: bool) -> Contender:
    """A plan to run, or a call without one. Collective. `UsageError` if it is not possible."""
    try:
        plan = world.plan(collective, memory.given, received=memory.received, algorithm=algorithm, engine=engine)
    except ScheduleError as error:
        raise UsageError(str(error), agreed=True) from None
    way = Contender(plan.algorithm, plan.engine, plan.why, plan.run, memory, None, plan.free)
    if not adhoc:
        return way
    kind, both = BENCHED[collective], (memory.given, memory.received)
    arguments = both[: (kind.gives is not Share.NOTHING) + (kind.gets is not Share.NOTHING)]
    asked = {} if algorithm == "auto" else {"algorithm": algorithm}
    run, heard = partial(getattr(world, collective), *arguments, **asked), list[Event]()
    clear(memory)
    stop = world.observe(heard.append)  # without a plan `auto` may choose otherwise
    run()
    stop()
    taken = heard[0].operation if heard else plan
    return way._replace(algorithm=taken.algorithm, engine=taken.engine, why="a call without a plan", run=run)


def our_contenders(
    world: World, collective: str, memory: Memory, names: list[tuple[str, str]], adhoc: bool = False
) -> list[Contender]:
    """Those that are possible: of all, some do not apply at this number of ranks. Collective."""
    ways = []
    for algorithm, engine in names:
        try:
            ways.append(our_contender(world, collective, memory, algorithm, engine, adhoc))
        except UsageError:
            if engine == "auto":  # it is asked for by name
                raise
    return ways


def library_contender(world: World, collective: str, memory: Memory) -> Contender:
    """mpi4py's own method, bare. `ScheduleError` says why there is nothing to compare with."""
    if world.size == 1:
        raise ScheduleError("one rank alone sends nothing; start more, with mpitrain run -n 2")
    from mpitrain.engines.mpi.library import bare_call
    from mpitrain.engines.mpi.world import MPIWorld

    assert isinstance(world, MPIWorld)
    bare = bare_call(collective, memory.given, ROOT, world.library_comm, memory.received)
    return Contender(LIBRARY, "mpi", "to compare with", bare.run, memory, bare.result, lambda: None)


def check(world: World, collective: str, way: Contender, seed: int) -> None:
    """Run a contender once on numbers, and leave zeros. Raise `RuntimeError` on all ranks if a result is wrong."""
    fault = fault_of(world, collective, way, seed)
    if first := first_text(world, fault and f"{fault} on rank {world.rank}"):  # until now, others may read this buffer
        raise RuntimeError(first)
    clear(way.memory)


def clear(memory: Memory) -> None:
    for array in memory.arrays:
        array[:] = 0


def time_contenders(world: World, ways: Sequence[Contender], rounds: int, calls: int, uncounted: int = 0) -> np.ndarray:
    """Return the seconds of a call on freshly written arrays, a row a round and a column a way. Collective."""
    written = [way.memory.arrays for way in ways]
    return take_turns(world, [way.run for way in ways], rounds, calls, uncounted, written)


def fault_of(world: World, collective: str, way: Contender, seed: int) -> str:
    """Run it once on numbers: what this rank gets that NumPy does not, nothing if all is well."""
    kind, memory = BENCHED[collective], way.memory
    given = Given.seeded(world.rank, world.size, memory.count, seed)
    if memory.given is not None:
        memory.given[:] = kind.gives.of(given.of(world.rank), world.rank, world.size)
    returned = way.run()
    result, wanted = returned if way.result is None else way.result, kind.wanted(given)
    if wanted is not None:
        wrong = np.flatnonzero(result != wanted.astype(memory.dtype))
        if wrong.size:
            return (
                f"{collective} of {memory.nbytes} bytes by {way.engine} {way.algorithm}: element {wrong[0]} is "
                f"{result[wrong[0]]}, expected {wanted[wrong[0]]}"
            )
    return ""


# Bandwidths of a collective as nccl-tests define them, in GB/s (1e9 bytes).
#
# The algorithm bandwidth is size / time. The size is that of the whole buffer: what every rank holds and gets in an
# allreduce, the whole input of a reduce-scatter, the whole output of an allgather. The bus bandwidth multiplies it by
# what a perfect algorithm must carry over each rank's link, so that it can be compared with the hardware's at any
# number of ranks.
#
# https://github.com/NVIDIA/nccl-tests/blob/master/doc/PERFORMANCE.md


def algorithm_bandwidth(nbytes: int, seconds: float) -> float:
    return nbytes / seconds / 1e9


def bus_bandwidth(collective: str, ranks: int, nbytes: int, seconds: float) -> float | None:
    """None for a collective without data."""
    factor = BENCHED[collective].bus
    return None if factor is None else algorithm_bandwidth(nbytes, seconds) * factor(ranks)


class Link(NamedTuple):
    """Seconds a message, and seconds a byte."""

    alpha: float
    beta: float


def fitted(nbytes: Sequence[int], seconds: Sequence[float]) -> Link:
    """Least squares of the relative errors, so that small messages count as much as large ones; none below zero."""
    sizes, times = np.array(nbytes, float), np.array(seconds)
    matrix = np.stack([1 / times, sizes / times], axis=1)
    alpha, beta = np.linalg.lstsq(matrix, np.ones(len(times)), rcond=None)[0]
    return Link(max(float(alpha), 0.0), max(float(beta), 0.0))


def ping_pong(world: World, sizes: Sequence[int], rounds: int = 9) -> Link | None:
    """Fitted to half the time of messages there and back between ranks 0 and 1, of one byte and of these sizes.

    None for a single rank. Collective.
    """
    if world.size == 1:
        return None
    from mpitrain.engines.mpi.library import bare_ping_pong

    tried = sorted({1, *sizes})
    seconds = []
    for nbytes in tried:
        data = np.zeros(nbytes, np.uint8)
        calls = max(1, min(50, (16 << 20) // nbytes))
        there_and_back = take_turns(world, [partial(bare_ping_pong, data)], rounds, calls, written=[[data]])
        seconds.append(float(np.median(there_and_back)) / 2)
    return fitted(tried, seconds)

"""Random programs of collective calls and messages, each the same on every rank but for the order in which a rank asks.

A program is a list of steps, in an order in which every rank may make them: blocking calls, calls that only start, and
messages, in worlds that are split from each other. A rank need not keep to that order. It may start a later call of
another world first, and wait, test and pause whenever it likes. One rule holds, and keeps the program itself free of
deadlocks: before a rank blocks in a step, or waits for one, it has begun all that come earlier.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from math import inf
from random import Random
from typing import Any

import numpy as np
from cases import case, contributions

from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY

DTYPES = ("float64", "float32", "int64", "int32")
OPS = ("sum", "max", "min")
REDUCE = ("allreduce", "reduce", "reduce_scatter", "scan", "exscan")
ROOTED = ("reduce", "bcast", "gather", "scatter")
COLLECTIVES = (*REDUCE, "bcast", "allgather", "gather", "scatter", "alltoall")
MOST = 150_010

SMALL = 64 << 10
"""Bytes up to which the MPI library's own calls are compared in checked mode only."""


@dataclass(frozen=True)
class Step:
    """What the ranks of one world do, or two of them. `world` numbers a split: every rank is in one of its parts."""

    number: int
    world: int
    what: str  # a collective, "message" or "split"
    waits: bool  # a blocking call
    count: int = 0
    dtype: str = "float64"
    op: str = "sum"
    root: int = 0
    algorithm: str = "auto"
    shared: bool = False  # in memory that the ranks share
    planned: bool = False
    colors: tuple[int | None, ...] = ()  # of a split, by the ranks of the whole job
    data: int = 0  # a seed


def program(seed: int, ranks: int, length: int, algorithms: Callable[[str], tuple[str, ...]], most: int) -> list[Step]:
    """The steps of a seed. `most`: elements of a buffer, below `MOST`."""
    random = Random(f"program {seed}")
    steps: list[Step] = []
    worlds = 1
    while len(steps) < length or sum(_may_differ(step, ranks) for step in steps) < 2:
        number, world = len(steps), random.randrange(worlds)
        if worlds < 4 and random.random() < 0.15:
            colors = tuple(random.choice((0, 0, 1, None)) for _ in range(ranks))
            steps.append(Step(number, world, "split", True, colors=colors))
            worlds += 1
            continue
        if random.random() < 0.25:
            steps.append(Step(number, 0, "message", random.random() < 0.5, _count(random, ranks, most), root=number))
            continue
        collective = random.choice(COLLECTIVES)
        steps.append(Step(
            number, world, collective, random.random() < 0.4, _count(random, ranks, most) + number % 7,
            random.choice(DTYPES), random.choice(OPS) if collective in REDUCE else "sum", random.randrange(ranks),
            random.choice((*algorithms(collective), "auto", "auto", "auto")), random.random() < 0.4,
            random.random() < 0.2, data=number,
        ))  # fmt: skip
    return steps


def _may_differ(step: Step, ranks: int) -> bool:
    """Whether it is a call in which a rank may disagree with all others, and data must move."""
    return step.what in COLLECTIVES and step.world == 0 and step.count > ranks


def _count(random: Random, ranks: int, most: int) -> int:
    return min(most, random.choice((0, 1, ranks - 1, ranks + 1, 1003, 1003, 9000, 20_000, 150_000)))


@dataclass
class Begun:
    """A step under way: its work, and what must have come of it."""

    step: Step
    work: Any
    check: Callable[[Any], None]


class WrongResult(AssertionError):
    """The worst that can happen."""


@dataclass
class Player:
    """Plays a program on one rank. `pause()` lets some time pass. `counts` what it has done."""

    world: Any
    random: Random
    pause: Callable[[], None]
    worlds: dict[int, Any] = field(default_factory=dict)  # this rank's part of each split, with its members
    plans: list[Any] = field(default_factory=list)

    def play(self, steps: list[Step]) -> None:
        self.worlds = {0: (self.world, tuple(range(self.world.size)))}
        left = list(steps)
        under_way: list[Begun] = []
        splits = [step.number for step in steps if step.what == "split"]  # world k + 1 is made by the k-th
        while left or under_way:
            if self.random.random() < 0.3:
                self.pause()
            if under_way and self.random.random() < 0.5:
                self._ask(under_way, min((step.number for step in left), default=inf))
                continue
            if left:
                step = self._next(left, splits)
                left.remove(step)
                if (begun := self._begin(step)) is not None:
                    under_way.append(begun)
        for plan in self.plans:
            plan.free()
        for number, (world, _) in sorted(self.worlds.items(), reverse=True):
            if number and world is not None:
                world.close()

    def _ask(self, under_way: list[Begun], first_left: float) -> None:
        """Test something, or wait for it if all that come earlier have begun."""
        begun = self.random.choice(under_way)
        if (begun.step.number < first_left and self.random.random() < 0.5) or begun.work.test():
            begun.check(begun.work.wait())
        else:
            return
        under_way.remove(begun)

    def _next(self, left: list[Step], splits: list[int]) -> Step:
        """Mostly the earliest; or the next of another world, if nothing waits there."""
        if self.random.random() < 0.6:
            return left[0]
        first: dict[Any, Step] = {}
        for step in left:
            first.setdefault((step.world, step.what == "message"), step)
        remaining = {step.number for step in left}
        free = [
            step
            for step in first.values()
            if not step.waits and not step.planned and (step.world == 0 or splits[step.world - 1] not in remaining)
        ]
        return self.random.choice(free) if free else left[0]

    def _begin(self, step: Step) -> Begun | None:
        """Returns what is under way then, None if nothing is."""
        world, members = self.worlds[step.world]
        if world is None:
            if step.what == "split":
                self.worlds[len(self.worlds)] = (None, ())
            return None
        if step.what == "split":
            self._split(step, world)
            return None
        if step.what == "message":
            return self._message(step, world)
        return self._collective(step, world, members)

    def _split(self, step: Step, world: Any) -> None:
        made = world.split(step.colors[self.world.rank], key=-world.rank if step.number % 2 else 0)
        members: tuple[int, ...] = ()
        if made is not None:
            everyone = np.full(made.size, -1)
            everyone[made.rank] = self.world.rank
            members = tuple(made.allgather(everyone).tolist())
        self.worlds[len(self.worlds)] = (made, members)

    def _message(self, step: Step, world: Any) -> Begun | None:
        source, target = step.root % world.size, (step.root // 3 + 1) % world.size
        data = contributions(1, step.count, step.number)[0]
        if source == target or world.rank not in (source, target):
            return None
        if world.rank == source:
            work, check = world.start_send(data, target, step.number), lambda got: None
        else:
            buffer = np.empty_like(data)
            work, check = world.start_recv(buffer, source, step.number), _compared(step, data)
        if not step.waits:
            return Begun(step, work, check)
        check(work.wait())
        return None

    def _collective(self, step: Step, world: Any, members: tuple[int, ...]) -> Begun | None:
        root = step.root % world.size
        data = contributions(world.size, MOST, step.data % 3, np.dtype(step.dtype))[:, : step.count]
        blocks = step.algorithm in CATALOGUE[step.what] and CATALOGUE[step.what][step.algorithm].equal_blocks
        given, room, arguments, wanted = case(step.what, data, world.rank, root, blocks, step.op)
        buffer = None if given is None else self._memory(step, world, given.size)
        if buffer is not None:
            buffer[:] = given
        if room is not None:
            arguments = {**arguments, "received": self._memory(step, world, room)}
        if step.what in REDUCE:
            arguments = {**arguments, "op": step.op}
        check = _compared(step, wanted)
        if step.planned:
            plan = world.plan(step.what, buffer, algorithm=step.algorithm, **arguments)
            self.plans.append(plan)
            call, start = plan.run, plan.start
        else:
            arguments["algorithm"] = step.algorithm
            methods = getattr(world, step.what), getattr(world, f"start_{step.what}")
            call, start = (partial(method, buffer, **arguments) for method in methods)
        if not step.waits:
            return Begun(step, start(), check)
        for _ in range(step.data % 3):  # these come from the cache of calls
            check(call())
            if buffer is not None:
                buffer[:] = given
        check(call())
        return None

    def _memory(self, step: Step, world: Any, count: int) -> np.ndarray:
        return (world.empty if step.shared else np.empty)(count, step.dtype)


def _compared(step: Step, wanted: np.ndarray | None) -> Callable[[Any], None]:
    def check(got: Any) -> None:
        if wanted is not None and not np.array_equal(got, wanted):
            raise WrongResult(f"{step}: found {np.asarray(got)[:5]}, expected {wanted[:5]}")

    return check


def named(steps: list[Step]) -> list[Step]:
    """The same without the MPI library's own small calls, which by messages are compared in checked mode only."""
    return [
        replace(step, algorithm=next(iter(CATALOGUE[step.what])))
        if step.what in COLLECTIVES and step.algorithm in ("auto", LIBRARY) and 4 * step.count <= SMALL
        else step
        for step in steps
    ]


def spoilt(steps: list[Step], ranks: int, seed: int) -> tuple[list[Step], str]:
    """The steps of a rank that disagrees with the others, and how."""
    random = Random(f"spoilt {seed}")
    calls = [at for at, step in enumerate(steps) if _may_differ(step, ranks)]
    at, after = random.choice(list(pairwise(calls)))
    step, other, changed = steps[at], steps[after], list(steps)
    ways = {
        # Blocks of an alltoall may still fit each other, with other data in them.
        "count": {"count": step.count + 1} if step.what != "alltoall" else None,
        "dtype": {"dtype": DTYPES[DTYPES.index(step.dtype) - 1]},
        "op": {"op": OPS[OPS.index(step.op) - 1]} if step.what in REDUCE else None,
        "root": {"root": step.root + 1} if step.what in ROOTED else None,
        # Plans, calls that wait and calls that only start go their own ways: in either order they are right.
        "swap": {} if (other.waits, other.planned) == (step.waits, step.planned) else None,
        "skip": {},
    }
    way = random.choice([name for name, change in ways.items() if change is not None])
    if way == "swap":
        changed[at], changed[after] = (
            replace(other, number=step.number), replace(step, number=other.number)
        )  # fmt: skip
    elif way == "skip":
        del changed[at]
    else:
        changed[at] = replace(step, **ways[way])
    return changed, f"{way} of {step}"

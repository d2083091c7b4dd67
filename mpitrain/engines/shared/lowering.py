"""Lower a schedule for arrays that all ranks reach: who reads and writes whose memory, and who waits for whom.

In shared memory nothing need be sent. What a message did becomes one action on the memory of two ranks, done by one of
them: the receiver *pulls*, or the sender *pushes*. Waiting takes the place of the message (`Conflicts`).

    direct.allreduce on 2 ranks, rank 0's groups
    0  enters
    1  once rank 1 has entered:  tile by tile  0 += rank 1's 0, then rank 1's 0 = 0
    2  once rank 1 is done with its group 1:   leaves

- Who does it is chosen so that values are used while they are in a cache, and that work is shared (`Tasks`).
- Where a step both sends and overwrites a chunk, partners would overwrite what the other is still to read (the exchange
  race). Such a message is *staged*: read to staging memory, acknowledged by what follows from the conflicts, combined.
- Actions of a rank that follow each other on the same chunk are fused into a *group*: it is done tile by tile, so that
  a tile is summed and handed to all while it is in cache.

The caller takes part: its memory is its own before its rank enters, and again once the rank has left.
"""

import heapq
from collections.abc import Hashable, Iterable, Iterator, Sequence
from fractions import Fraction
from functools import lru_cache
from graphlib import CycleError, TopologicalSorter
from itertools import count, pairwise
from typing import NamedTuple

from mpitrain.analysis.replay import replay
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import (
    INPUT,
    OUTPUT,
    Chunks,
    Combine,
    Copy,
    Move,
    Program,
    Reduce,
    Send,
    Space,
    Step,
)
from mpitrain.engines.binding import schedule_of

# Where ranks must wait for each other when they work in each other's memory, and nowhere else.
#
# Tasks are told in an order in which they would be right if they ran one after the other, each with the memory that it
# reads and writes. Two tasks conflict if one of them writes what the other one uses; the later must then wait:
#
#     read after write    the value is there
#     write after read    nobody needs the old value any more
#     write after write   the last value stays
#
# A rank does its own tasks in order, so only conflicts between ranks cost anything. What follows from other conflicts
# and from the ranks' own order is left out: the least that ranks must do. A happened-before clock for each task finds
# it.
#
#     Lamport, Time, clocks, and the ordering of events in a distributed system, CACM 21(7), 1978
#     Mattern, Virtual time and global states of distributed systems, 1989


class Conflicts:
    """What each task must wait for. Tasks are numbers; memory is any set of cells."""

    def __init__(self) -> None:
        self.before: dict[int, set[int]] = {}
        self._writer: dict[Hashable, int] = {}
        self._readers: dict[Hashable, set[int]] = {}

    def reads(self, task: int, cells: Iterable[Hashable]) -> None:
        """The task reads these cells as they are now."""
        before = self.before.setdefault(task, set())
        for cell in cells:
            if cell in self._writer:
                before.add(self._writer[cell])
            self._readers.setdefault(cell, set()).add(task)
        before.discard(task)

    def writes(self, task: int, cells: Iterable[Hashable]) -> None:
        """The task writes these cells, after all that was told so far."""
        before = self.before.setdefault(task, set())
        for cell in cells:
            before |= self._readers.pop(cell, set())
            if cell in self._writer:
                before.add(self._writer[cell])
            self._writer[cell] = task
        before.discard(task)


class Wait(NamedTuple):
    """Until `rank` is done with its task number `task`."""

    rank: int
    task: int


def least_waits(order: Sequence[Sequence[int]], before: dict[int, set[int]]) -> list[list[tuple[Wait, ...]]]:
    """For each rank, for each of its tasks: the waits on other ranks that nothing else implies.

    `order[rank]` are its tasks, in the order in which it does them. `graphlib.CycleError` if ranks would wait for each
    other in a circle.
    """
    place = {task: Wait(rank, at) for rank, tasks in enumerate(order) for at, task in enumerate(tasks)}
    follows = {task: set(before.get(task, ())) for task in place}
    for tasks in order:
        for earlier, later in pairwise(tasks):
            follows[later].add(earlier)
    clocks: dict[int, list[int]] = {}  # for each task, of every rank: the last task that is surely done by then
    waits: dict[int, tuple[Wait, ...]] = {}
    for task in TopologicalSorter(follows).static_order():
        rank, at = place[task]
        latest: dict[int, int] = {}  # of each rank's tasks, only the last counts
        for earlier in follows[task]:
            peer, number = place[earlier]
            latest[peer] = max(number, latest.get(peer, -1))
        known = {peer: clocks[order[peer][number]] for peer, number in latest.items()}
        waits[task] = tuple(
            Wait(peer, number)
            for peer, number in sorted(latest.items())
            if peer != rank and not any(known[other][peer] >= number for other in known if other != peer)
        )
        clock = [max(steps) for steps in zip(*known.values(), strict=True)] or [-1] * len(order)
        clock[rank] = at
        clocks[task] = clock
    return [[waits[task] for task in tasks] for tasks in order]


# Ranks whose caller's memory must stay as it is though their programs write: they work in staging memory.
#
# MPI promises so on all ranks of a reduce but the root. Only chunks that the program writes need it; all others
# are read where the caller has them.


def kept_chunks(schedule: Schedule, rank: int) -> frozenset[int]:
    """Return the output chunks that this rank stages; mostly none. Chunks that are named together stay together."""
    if schedule.algorithm.collective != "reduce" or rank == schedule.root:
        return frozenset()
    program = schedule.programs[rank]
    kept = {chunk for step in program for chunks in step.written for chunk in _output(chunks)}
    while more := {c for chunks in _named(program) if (named := _output(chunks)) & kept for c in named - kept}:
        kept |= more
    return frozenset(kept)


def moves(program: Program, kept: frozenset[int]) -> Iterator[Chunks]:
    """What to copy from the input first, as the program names it, so that it can be fused with what follows."""
    left = set(kept)
    for chunks in _named(program):
        if _output(chunks) <= left:
            left -= _output(chunks)
            if _output(chunks):
                yield chunks
    yield from (OUTPUT[chunk] for chunk in sorted(left))


def _output(chunks: Chunks) -> set[int]:
    return set(range(chunks.start, chunks.stop)) if chunks.space is OUTPUT else set()


def _named(program: Program) -> Iterator[Chunks]:
    for step in program:
        yield from step.named


# What the messages of a schedule become in shared memory: tasks, each done by one rank on the memory of two.
#
# Whoever reduces *pulls*. A copy is *pushed* by a sender that made the value itself, while it is in its cache. What a
# caller gave is pulled by a receiver that passes it on, or copied by the side that has less to do, so that a
# broadcast's work is shared.
#
# Where a step both sends and overwrites a chunk, partners would overwrite what the other is still to read (the
# exchange race). Such a message is *staged*: read to staging memory, and combined once what follows from the conflicts
# allows it.

Cell = tuple[int, Space, int] | tuple[int, int]
"""One chunk of a rank's memory, or a message that it staged."""


class Location(NamedTuple):
    """Chunks in the memory of one rank; `staged` numbers a message in that rank's staging memory instead."""

    rank: int
    chunks: Chunks
    staged: int | None = None

    def cells(self) -> Iterator[Cell]:
        if self.staged is not None:
            yield (self.rank, self.staged)
        else:
            space, start, stop = self.chunks
            for chunk in range(start, stop):
                yield (self.rank, space, chunk)

    def __str__(self) -> str:
        return f"message {self.staged}" if self.staged is not None else f"rank {self.rank}'s {self.chunks}"


class Action(NamedTuple):
    """`target` becomes `source`, or combines with it as `how` says; `weight` scales the source first."""

    source: Location
    target: Location
    how: Copy | Reduce | Move | Combine
    weight: Fraction | None = None

    def __str__(self) -> str:
        return f"{self.target} {'+=' if isinstance(self.how, Reduce | Combine) else '='} {self.source}"


class Tasks:
    """A reading of the walk: every action, who does it, and the conflicts between them."""

    def __init__(self, schedule: Schedule, direct: bool):
        self.schedule, self.direct = schedule, direct
        self.conflicts = Conflicts()
        self.ranks: list[int] = []  # who does each task
        self.actions: list[Action | None] = []
        self.turns: list[int] = []  # when it ends in the walk
        self._turn = count()
        self.made: set[Cell] = set()  # cells whose value is no longer the caller's
        self._movable: list[int] = []  # copies of what a caller gave: they are no better pushed than pulled
        self.moved = [kept_chunks(schedule, rank) for rank in range(schedule.size)]
        for rank in range(schedule.size):
            self._own_all(rank)
        for rank, program in enumerate(schedule.programs):
            for chunks in moves(program, self.moved[rank]):
                source, target = Location(rank, INPUT[chunks.start : chunks.stop]), Location(rank, chunks)
                self._write(self._read(source), rank, Action(source, target, Move(source.chunks, chunks)))

    def leave(self) -> None:
        """All callers have their memory again. Until now nobody had to know who does what: the work is evened out."""
        work = [0] * self.schedule.size
        for rank, action in zip(self.ranks, self.actions, strict=True):
            work[rank] += _length(action) if action is not None else 0
        for task in self._movable:
            action = self.actions[task]
            assert action is not None
            if work[action.source.rank] >= work[action.target.rank] + 2 * _length(action):
                self.ranks[task] = action.target.rank
                work[action.source.rank] -= _length(action)
                work[action.target.rank] += _length(action)
        for rank in range(self.schedule.size):
            self._own_all(rank)

    def begin(self, rank: int, number: int, step: Step) -> Sequence[tuple[int, Location, Send, bool]]:
        messages = []
        for send in step.send:
            source = self._place(rank, send.chunks)
            messages.append((self._read(source), source, send, not self.made.isdisjoint(source.cells())))
        return messages

    def end(self, rank: int, number: int, step: Step, arrived: Sequence[tuple[int, Location, Send, bool]]) -> None:
        for receive, (task, source, send, made) in zip(step.recv, arrived, strict=True):
            target = self._place(rank, receive.chunks)
            if self._must_stage(step, receive, send):
                staged = Location(rank, receive.chunks, staged=task)
                self._write(task, rank, Action(source, staged, Copy(source.rank, receive.chunks), send.weight))
                self._write(self._read(staged), rank, Action(staged, target, receive))
            else:
                later = self.schedule.programs[rank][number + 1 :]
                pushed = isinstance(receive, Copy) and (made or not _is_sent(receive.chunks, later))
                self._write(task, source.rank if pushed else rank, Action(source, target, receive))
                if pushed and not made:
                    self._movable.append(task)
        for action in step.local:
            source, weight = self._place(rank, action.source), getattr(action, "weight", None)
            self._write(self._read(source), rank, Action(source, self._place(rank, action.target), action, weight))

    def in_order(self) -> list[list[int]]:
        """Each rank's tasks, in an order without circles, as near to the walk's as can be."""
        sorter = TopologicalSorter(self.conflicts.before)
        sorter.prepare()
        order: list[list[int]] = [[] for _ in range(self.schedule.size)]
        ready: list[tuple[int, int]] = []
        while sorter.is_active():
            for task in sorter.get_ready():
                heapq.heappush(ready, (self.turns[task], task))
            _, task = heapq.heappop(ready)
            order[self.ranks[task]].append(task)
            sorter.done(task)
        return order

    def _place(self, rank: int, chunks: Chunks) -> Location:
        kept_input = self.moved[rank] and chunks.space is OUTPUT and chunks.start not in self.moved[rank]
        return Location(rank, INPUT[chunks.start : chunks.stop] if kept_input else chunks)

    def _must_stage(self, step: Step, receive: Copy | Reduce, send: Send) -> bool:
        return (
            not self.direct
            or send.weight is not None
            or (isinstance(receive, Reduce) and receive.weight is not None)
            or _is_sent(receive.chunks, (step,))
        )

    def _task(self, rank: int) -> int:
        self.ranks.append(rank)
        self.actions.append(None)
        self.turns.append(next(self._turn))
        return len(self.ranks) - 1

    def _own_all(self, rank: int) -> None:
        """The caller may have written, or may write, everything. What the rank's program never names, nobody uses."""
        task = self._task(rank)
        named = set(_named(self.schedule.programs[rank]))
        named |= {chunks._replace(space=INPUT) for chunks in named if self.moved[rank] and chunks.space is OUTPUT}
        self.conflicts.writes(task, {cell for chunks in named for cell in Location(rank, chunks).cells()})

    def _read(self, source: Location) -> int:
        task = self._task(source.rank)
        self.conflicts.reads(task, source.cells())
        return task

    def _write(self, task: int, rank: int, action: Action) -> None:
        self.ranks[task], self.actions[task] = rank, action
        self.turns[task] = next(self._turn)
        self.conflicts.writes(task, action.target.cells())
        self.made.update(action.target.cells())


def _length(action: Action) -> int:
    """In chunks."""
    return action.target.chunks.stop - action.target.chunks.start


def _is_sent(chunks: Chunks, steps: Iterable[Step]) -> bool:
    return any(send.chunks.overlaps(chunks) for step in steps for send in step.send)


class Group(NamedTuple):
    """What a rank does in one go: wait, act on tile after tile, and say so if somebody waits for it (`awaited`)."""

    waits: tuple[Wait, ...]
    actions: tuple[Action, ...]
    awaited: bool


class Lowered(NamedTuple):
    """Every rank's groups: the first is its entry and the last its leaving, without actions.

    Ranks in `kept` have staging memory as their output, and their caller's memory, as their input, stays as it
    is.
    """

    groups: tuple[tuple[Group, ...], ...]
    kept: frozenset[int]


def lower(schedule: Schedule) -> Lowered:
    """All ranks' groups; a `ScheduleError` of the walk (such as a deadlock) is passed on.

    Where a step takes messages that come at very different times, ranks might wait in a circle unless its messages are
    staged; then all are. A schedule that can be walked never waits in a circle so.
    """
    try:
        return _lower(schedule, direct=True)
    except CycleError:
        return _lower(schedule, direct=False)


@lru_cache(maxsize=64)
def lowered_of(algorithm: Algorithm, size: int, root: int) -> Lowered:
    """Return all ranks' groups. They are kept, since training calls the same collectives again and again."""
    return lower(schedule_of(algorithm, size, root))


def _lower(schedule: Schedule, direct: bool) -> Lowered:
    tasks = Tasks(schedule, direct)
    replay(schedule, tasks)
    tasks.leave()
    groups, before = _grouped(tasks)
    waits = least_waits([[group.number for group in own] for own in groups], before)
    awaited = {wait for of_rank in waits for of_group in of_rank for wait in of_group}
    return Lowered(
        tuple(
            tuple(
                Group(wait, tuple(group.actions), Wait(rank, at) in awaited)
                for at, (group, wait) in enumerate(zip(own, waits[rank], strict=True))
            )
            for rank, own in enumerate(groups)
        ),
        frozenset(rank for rank in range(schedule.size) if tasks.moved[rank]),
    )


def _grouped(tasks: Tasks) -> tuple[list[list["_Growing"]], dict[int, set[int]]]:
    """Each rank's groups, and what each group, by number, must wait for.

    An action joins a group only if it brings no conflict but with entries, so that nobody is kept waiting.
    """
    groups: list[list[_Growing]] = []
    group_of: dict[int, int] = {}
    entries = set(range(tasks.schedule.size))
    for rank, own in enumerate(tasks.in_order()):
        mine: list[_Growing] = []
        for task in own:
            action = tasks.actions[task]
            others = {earlier for earlier in tasks.conflicts.before[task] if tasks.ranks[earlier] != rank}
            if action is None or not mine or others - entries - mine[-1].waits or not mine[-1].fits(action):
                mine.append(_Growing(task))
            mine[-1].waits |= others
            if action is not None:
                mine[-1].add(action)
            group_of[task] = mine[-1].number
        groups.append(mine)
    before: dict[int, set[int]] = {}
    for task, earlier in tasks.conflicts.before.items():
        before.setdefault(group_of[task], set()).update({group_of[other] for other in earlier} - {group_of[task]})
    return groups, before


class _Growing:
    """A group that actions may still join: for tiles to go through them in turn, they share memory exactly or not."""

    def __init__(self, number: int):
        self.number = number
        self.actions: list[Action] = []
        self.waits: set[int] = set()
        self._touched: dict[tuple[int, Space], set[Chunks]] = {}

    def fits(self, action: Action) -> bool:
        """Whether it shares memory with the group. Not the second half of a staged message: it must wait."""
        if action.source.staged is not None:
            return False
        shares = False
        for rank, chunks in _in_shared_memory(action):
            for other in self._touched.get((rank, chunks.space), ()):
                if other == chunks:
                    shares = True
                elif other.overlaps(chunks):
                    return False
        return shares

    def add(self, action: Action) -> None:
        self.actions.append(action)
        for rank, chunks in _in_shared_memory(action):
            self._touched.setdefault((rank, chunks.space), set()).add(chunks)


def _in_shared_memory(action: Action) -> list[tuple[int, Chunks]]:
    return [(place.rank, place.chunks) for place in (action.source, action.target) if place.staged is None]

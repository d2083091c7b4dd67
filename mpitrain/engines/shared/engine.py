"""The engine of one node: schedules run in memory that all ranks share.

A program is lowered once: who reads and writes whose memory, and who waits for whom (`lowering`). Here its
groups are bound to the ranks' buffers and replayed; ranks wait for each other by flags (`lanes`).

A buffer that lies in the arena (`World.empty`) is worked on where it is. Any other is shown in the arena as far as
others use it: copied there before the rank enters, and back once it has left. That is a rank's own affair: to the
others, all buffers lie in the arena.
"""

import os
import platform
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np

from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.plan import EngineWork, ReplayedPlan
from mpitrain.engines.progress import Progress
from mpitrain.engines.reductions import Action
from mpitrain.engines.shared import arena
from mpitrain.engines.shared.arena import Arena
from mpitrain.engines.shared.binding import Arrays, BoundGroup
from mpitrain.engines.shared.lanes import LANE, STRIDE, Lane, Room, Shown
from mpitrain.engines.shared.lowering import Wait
from mpitrain.errors import CollectiveFailed, CollectiveMismatch
from mpitrain.world import Operation

# Replay bound groups: wait for flags, act, post one's own flag, until no group is left.


class SharedPlan(ReplayedPlan):
    """A collective bound to memory that all ranks share.

    `before` and `after` are this rank's own affair. `groups` is a list that an action of the first group may extend: a
    call without a plan learns what the others do once they have entered.
    """

    def __init__(
        self, engine: "SharedEngine", lane: Lane, buffers: Arrays, operation: Operation, why: str, result: Any
    ):
        super().__init__(engine.progress, operation, why, result)
        self.shared, self.lane, self.buffers = engine, lane, buffers  # whose memory is not lent anew meanwhile
        self.before: Sequence[Action] = ()
        self.groups: list[BoundGroup] = []
        self.after: Sequence[Action] = ()

    def replay(self) -> None:
        self.set_out()
        self.shared.replay(self.lane, self.groups)
        for action in self.after:
            action()

    def begin(self) -> "SharedWork":
        self.check_may_start()
        self.work = SharedWork(self)
        return self.work

    def set_out(self) -> None:
        """All that comes before the groups."""
        self.lane.base += STRIDE
        for action in self.before:
            action()

    def free(self) -> None:
        self.check_idle("it is freed")
        if not self.freed:
            self.shared.give_back(self.lane)
        self.before, self.groups, self.after, self.buffers, self.result = (), [], (), (), None
        self.freed, self.ready = True, False


class SharedWork(EngineWork):
    """A plan under way; it sets out once the `earlier` work in its lane, if there is one, is done."""

    def __init__(self, plan: SharedPlan, earlier: "SharedWork | None" = None):
        super().__init__(plan)
        self._plan, self._shared, self._lane = plan, plan.shared, plan.lane
        self._earlier, self._at, self._base = earlier, -1, 0
        self.move_on()

    def wait_and_move(self) -> None:
        missing = self._missing() if self._at >= 0 else None
        if missing is not None and not self.done:
            with suppress(CollectiveFailed):  # which `_missing` sees, too
                self._shared.wait(self._lane, self._base, *missing)
        elif self._at < 0:
            self._shared.pause()
        self.move_on()

    def move_on(self) -> None:
        if self._at < 0 and (self._earlier is None or self._earlier.done) and self._lane.may_enter():
            self.guarded(self._set_out)
        while self._at >= 0 and not self.done and self._missing() is None:
            self.guarded(self._step)

    def _set_out(self) -> None:
        self._at, self._earlier = 0, None
        self._plan.set_out()
        self._base = self._lane.base

    def end(self) -> None:
        latest = self._shared.latest
        if self in latest:  # which would keep the caller's arrays
            latest[latest.index(self)] = None
        if self._error is not None and not isinstance(self._error, CollectiveMismatch):  # which all ranks raise
            self._lane.fail(self._base)
            if self._lane.planned:
                self._plan.fail()
        super().end()

    def _missing(self) -> tuple[int, int] | None:
        """A wait of the next group that is not met yet."""
        for rank, number in self._plan.groups[self._at].waits:
            try:
                if not self._lane.reached(rank, self._base, number):
                    return rank, number
            except CollectiveFailed as error:
                self._error = error
                self.end()
                return rank, number
        return None

    def _step(self) -> None:
        """The next group; nothing that it waits for is missing."""
        _, actions, done = self._plan.groups[self._at]
        self._shared.fence()
        self._act(actions)
        if done:
            self._shared.fence()
            self._lane.own[0] = self._base + done
        self._at += 1
        if self._at == len(self._plan.groups):
            self._act(self._plan.after)
            self.end()

    @staticmethod
    def _act(actions: Sequence[Action]) -> None:
        for action in actions:
            action()


LANES = 8
"""How many nonblocking calls without a plan may move at once; the next one sets out after the oldest."""

SPINS = 2000
"""How often to look at a flag before letting others have the core: some 0.1 ms."""

POLLS = 64
"""How often to look at a flag before MPI gets a moment: others may wait for messages of ours."""


@cache
def fence() -> Callable[[], None]:
    """Return a memory barrier: what this rank wrote before it can be seen before what it writes after it."""
    if platform.machine() == "x86_64":  # which keeps that order by itself; and Open MPI may print errors for a window
        return tuple  # type: ignore[return-value]
    window = MPI.Win.Allocate_shared(1, 1, comm=MPI.COMM_SELF)
    window.Lock_all(MPI.MODE_NOCHECK)
    return window.Sync


class SharedEngine:
    """Runs programs on the ranks of `comm`, which share a node. Collective to make.

    `crowded`: ranks outnumber cores, so that who waits lets others run at once. `OSError` on all
    ranks if the system does not let one reach the others' memory.
    """

    def __init__(self, comm: MPI.Intracomm, progress: Progress, crowded: bool):
        self.comm, self.progress, self.fence = comm, progress, fence()
        self.rank = comm.Get_rank()
        self._spins = 0 if crowded else SPINS
        lanes_end = (1 + LANES) * LANE
        lines = arena.zeros(lanes_end + comm.Get_size())  # then a byte for each rank, which it sets when it leaves
        told = comm.allgather((arena.this_process(), arena.place_of(lines)))
        everyone, fault = [lines], ""
        try:
            self.arena = Arena([process for process, _ in told])
            everyone = self._lines(lines, [position for _, position in told])
        except OSError as error:
            fault = f"rank {self.rank}: {error}"
        if faults := [*filter(None, comm.allgather(fault))]:
            raise OSError(faults[0])
        self.call_lanes = [
            Lane([lines[at : at + LANE].view(np.int64) for lines in everyone], self.rank, Room())
            for at in range(0, lanes_end, LANE)
        ]
        self._left = [lines[lanes_end:] for lines in everyone]
        self.latest: list[SharedWork | None] = [None] * LANES
        self.calls = 0
        self._given_back: list[np.ndarray] = []
        self._failed: list[np.ndarray] = []
        others = tuple(Wait(rank, 0) for rank in range(comm.Get_size()) if rank != self.rank)
        self.entry = (BoundGroup((), (), 1), BoundGroup(others, (), 0))

    def plan_lane(self, room: Room, shown: Shown) -> tuple[Lane, tuple[Shown, ...]]:
        """A lane for a plan, and what every rank shows of it. Collective."""
        line = self._given_back.pop() if self._given_back else arena.zeros(LANE).view(np.int64)
        with self.progress.works.blocked():
            told = self.comm.allgather((arena.place_of(line), int(line[0]), shown))
        positions, flags, everyone = zip(*told, strict=True)
        base = -(-max(flags) // STRIDE) * STRIDE
        return Lane(self._lines(line, positions), self.rank, room, base, planned=True), everyone

    def give_back(self, lane: Lane) -> None:
        """A plan was freed: the next may have its line. A slow rank may still look at the flag, which only grows."""
        if lane.own[0] >= 0:
            self._given_back.append(lane.line)
        else:
            self._failed.append(lane.line)  # which others may look at for ever

    def leave(self) -> bool:
        """Tell the others that this rank reads their memory no more; return whether all have said so to us."""
        own = self._left[self.rank]
        if not own[self.rank]:  # only once: after that, their memory may serve something else
            self.fence()
            for marks in self._left:
                marks[self.rank] = 1
        return bool(own.all())

    def release(self) -> None:
        """Give back the memory of calls, which no rank reads any more. Else it would wait for the garbage collector."""
        for lane in self.call_lanes:
            lane.room = Room()

    def _lines(self, own: np.ndarray, positions: Sequence[int]) -> list[np.ndarray]:
        """Every rank's, like our `own`."""
        return [
            own if rank == self.rank else self.arena.view(rank, position, own.size, own.dtype)
            for rank, position in enumerate(positions)
        ]

    def replay(self, lane: Lane, groups: Sequence[BoundGroup]) -> None:
        """Wait, act and post, group after group."""
        base, flags, own, fence = lane.base, lane.flags, lane.own, self.fence
        try:
            for waits, actions, done in groups:
                if waits:
                    for rank, number in waits:
                        if flags[rank][0] <= base + number:
                            self.wait(lane, base, rank, number)
                    fence()
                for action in actions:
                    action()
                if done:
                    fence()
                    own[0] = base + done
        except CollectiveMismatch:
            raise  # as all ranks do
        except BaseException:
            lane.fail(base)
            raise

    def wait(self, lane: Lane, base: int, rank: int, number: int) -> None:
        """Return once this rank is done with its group of that number in the call that counts from `base`; works under
        way move on meanwhile, and so do MPI's messages."""
        turns, flag, value = 0, lane.flags[rank], base + number
        while flag[0] <= value:
            if flag[0] < 0 and lane.reached(rank, base, number):
                return
            turns += 1
            if turns > self._spins:
                os.sched_yield()
            if self.progress.under_way:
                self.progress.works.move_on()
            if turns % POLLS == 0:
                self.progress.works.polled()

    def pause(self) -> None:
        """Nothing of a work can move on just now: others do."""
        self.progress.works.move_on()
        self.progress.works.polled()
        os.sched_yield()

"""Calls in shared memory: what the others call, and where their buffers lie, is learned once they have entered.

Every rank shows a signature of its call, and positions. Where signatures differ, the ranks tell each other what they
call, and all raise `CollectiveMismatch`, before any data is touched.
"""

from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import numpy as np

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.engines.call import Call, finish
from mpitrain.engines.mpi.library import AlikeLibraryCalls
from mpitrain.engines.plan import Again, EnginePlan
from mpitrain.engines.shared.arena import LINE, position_of
from mpitrain.engines.shared.binding import (
    ELSEWHERE,
    STAND_IN_BYTES,
    Arrays,
    BoundGroup,
    CallMemory,
    Copies,
    bind_groups,
    may_be_segmented,
    segment_room,
    segmented_groups,
)
from mpitrain.engines.shared.engine import LANES, SharedEngine, SharedPlan, SharedWork
from mpitrain.engines.shared.lanes import STRIDE, Lane, Room, Shown
from mpitrain.engines.shared.lowering import Wait
from mpitrain.engines.watch.signature import Mismatch, Signature
from mpitrain.engines.watch.whereabouts import call_site
from mpitrain.world import Operation

WHOLE = STAND_IN_BYTES
"""Bytes up to which a buffer elsewhere is copied to its stand-in as a whole, rather than as far as others use it: that
costs less than binding the groups to the buffer itself."""

KEPT = 64
"""For how many combinations of buffers the copies and the bound groups of one kind of call are kept."""

Groups = list[BoundGroup] | None
Kept = TypeVar("Kept")


def _keep(known: dict[Any, Kept], key: object, value: Kept) -> Kept:
    if len(known) >= KEPT:
        known.clear()
    known[key] = value
    return value


class AlikeCalls:
    """Calls that are alike but for their buffers: most calls of a program are made by the thousand.

    `library` is the call that `run` makes instead if some rank's buffer is not in the arena. `mismatch` makes the error
    of what all ranks call.
    """

    def __init__(
        self, shared: SharedEngine, call: Call, algorithm: Algorithm, operation: Operation, mismatch: Mismatch,
        library: AlikeLibraryCalls | None, once: bool,
    ):  # fmt: skip
        """`once`: to run without a plan."""
        assert call.called is not None
        self.shared, self.operation, self.finish = shared, operation, finish(call)
        self.library, self._arena_only = library, library is not None
        self._call, self._algorithm, self._called, self._mismatch = call, algorithm, call.called, mismatch
        self._call_on = partial(
            Call, call.collective, call.rank, call.size, op=call.op, root=call.root, counts=None, received=None
        )
        self._signature, self._once = call.called.number, once
        self._note = shared.progress.tally.note(operation)
        self._away = Shown(self._signature, ELSEWHERE, ELSEWHERE, 0), Copies()
        self._whole, self._segmented = once and call.nbytes <= WHOLE, may_be_segmented(call)
        self._memory = CallMemory(call, algorithm, shared.arena)
        self._room_bytes = self._memory.room_bytes(stand_ins=not self._segmented)
        if self._segmented:
            self._room_bytes = max(self._room_bytes, segment_room(call, algorithm, shared.arena))
        self._bound: dict[tuple[Shown, ...], Groups] = {}
        self._prepared: dict[tuple[object, ...], tuple[Shown, Copies]] = {}

    def prepare(self, room: Room, buffers: Arrays) -> tuple[Shown, Copies]:
        """What this rank shows, and what it must copy."""
        own = tuple(map(position_of, buffers))
        if None in own and self._arena_only:
            return self._away
        counts = self._call.exchanged
        at = 0 if counts is None else -(-np.size(counts) * 8 // LINE) * LINE
        room.widen(at + self._room_bytes)
        if counts is not None:
            room.memory[: 8 * np.size(counts)].view(np.int64)[:] = np.ravel(counts)
        if known := self._prepared.get((own, room.position)):
            return known
        if None in own and self._segmented:
            return Shown(self._signature, ELSEWHERE, ELSEWHERE, room.position), Copies()
        shown = Shown(self._signature, *self._memory.positions(own, room.position + at), room.position)
        copies = self._memory.copies(own, room.position + at, self._whole)
        return _keep(self._prepared, (own, room.position), (shown, copies))

    def groups(self, buffers: Arrays, lane: Lane, everyone: tuple[Shown, ...], site: str = "") -> Groups:
        """What this rank does once it knows what all show; after their entry, for calls that run `once`. None:
        another engine does it. What is kept saves time only: no rank depends on it."""
        if everyone in self._bound:
            return self._bound[everyone]
        if any(signature != self._signature for signature, *_ in everyone):
            return self._disagreement(lane, site)
        if any(given == ELSEWHERE for _, given, *_ in everyone):
            if self._arena_only:
                return _keep(self._bound, everyone, None)
            call = self._call_on(buffer=buffers[0])
            return segmented_groups(call, self._algorithm, self.shared.arena, everyone, first=int(self._once))
        memory = self._memory
        if self._call.exchanged is not None:
            given, wanted = self._all_counts(everyone)
            if (given != wanted.T).any():
                self._called = self._called.once_told(given[:, self._call.rank].tolist())
                return self._disagreement(lane, site)
            self._call.known = list(zip(given.tolist(), wanted.tolist(), strict=True))
            memory = CallMemory(self._call, self._algorithm, self.shared.arena)
        private = {} if self._whole else memory.private(buffers, tuple(map(position_of, buffers)))
        groups = bind_groups(memory.groups, memory.view(everyone, private), self._call.op)[int(self._once) :]
        return groups if private or self._call.exchanged is not None else _keep(self._bound, everyone, groups)

    def run(self, buffers: Arrays) -> Any:
        """One blocking call; the result as `finish` gives it."""
        shared, progress = self.shared, self.shared.progress
        lane, first, operation = shared.call_lanes[0], buffers[0], self.operation
        noted = self._note.begin()
        begun = progress.now() if progress.observers else None
        try:
            while not lane.may_enter():
                shared.pause()
            lane.base += STRIDE
            shown, copies = self.prepare(lane.room, buffers)
            for number, part, stand_in in copies.there:
                stand_in[...] = buffers[number][part]
            lane.show(shown)
            shared.replay(lane, shared.entry)
            groups = self.groups(buffers, lane, lane.shown())
            if groups is None:
                assert self.library is not None
                operation = self.library.operation
                result = self.library.make(self.library.shows(first), first)
            else:
                shared.replay(lane, groups)
                for number, part, stand_in in copies.back:
                    buffers[number][part] = stand_in
                result = first if self.finish is None else self.finish(first)
        finally:
            self._note.end(noted)
        if begun is not None:
            progress.tell_of(operation, begun)
        return result

    def forget_buffers(self) -> None:
        """Of the first call: they are the caller's, and may be large."""
        self._call.array = self._call.received = self._call.returned = np.empty(0, self._call.dtype)

    def only_start(self) -> None:
        """Never by the library, which would block."""
        self._arena_only = False

    def plan(self, why: str, arena_only: bool) -> EnginePlan | None:
        """A plan to keep; if it is for the `arena_only`, None where some rank's buffer lies elsewhere. Collective."""
        call, room, self._arena_only = self._call, Room(), arena_only
        shown, copies = self.prepare(room, call.buffers)
        before, after = copies.bound(call.buffers)
        lane, everyone = self.shared.plan_lane(room, shown)
        groups = self.groups(call.buffers, lane, everyone)
        if groups is None:
            self.shared.give_back(lane)
            return None
        plan = SharedPlan(self.shared, lane, call.buffers, self.operation, why, call.result)
        plan.before, plan.groups, plan.after = before, groups, [*after, *call.epilogue()]
        return plan

    def _all_counts(self, everyone: tuple[Shown, ...]) -> tuple[np.ndarray, np.ndarray]:
        """Of an alltoall: what every rank gives and wants. Each has it at the beginning of its room."""
        size, view = len(everyone), self.shared.arena.view
        tables = [view(rank, room, 2 * size, np.int64).copy() for rank, (*_, room) in enumerate(everyone)]
        return np.array([table[:size] for table in tables]), np.array([table[size:] for table in tables])

    def _disagreement(self, lane: Lane, site: str) -> list[BoundGroup]:
        """Ranks call different things: each says what and where, and once all have, raises."""

        def say() -> None:
            own = replace(self._called, site=site or call_site()).encoded()
            lane.say(np.frombuffer(len(own).to_bytes(8, "little") + own, np.uint8))

        def disagree() -> None:
            view, calls = self.shared.arena.view, []
            for rank, at in enumerate(lane.said()):
                length = int(view(rank, at, 1, np.int64)[0])
                calls.append(Signature.decoded(view(rank, at + 8, length).tobytes()))
            raise self._mismatch(calls)

        others = tuple(Wait(rank, 1) for rank in range(self._call.size) if rank != self._call.rank)
        return [BoundGroup((), (say,), 2), BoundGroup(others, (disagree,), 0)]


class CallPlan(SharedPlan):
    """One call, to be run or started once."""

    def __init__(self, alike: AlikeCalls, buffers: Arrays, why: str, result: Any):
        super().__init__(alike.shared, alike.shared.call_lanes[0], buffers, alike.operation, why, result)
        self._alike = alike

    def run(self) -> Any:
        self._alike.run(self.buffers)
        return self.result

    def begin(self) -> SharedWork:
        """In the next lane, once what was started there before is done."""
        shared = self.shared
        self._alike.only_start()
        number = shared.calls % LANES
        shared.calls += 1
        self.lane, self._site = shared.call_lanes[1 + number], call_site()
        work = SharedWork(self, shared.latest[number])
        shared.latest[number] = None if work.done else work
        return work

    def set_out(self) -> None:
        self.lane.base += STRIDE
        shown, copies = self._alike.prepare(self.lane.room, self.buffers)
        before, after = copies.bound(self.buffers)
        for action in before:
            action()
        self.lane.show(shown)
        finish = self._alike.finish
        self.after = [*after, partial(finish, self.buffers[0])] if finish else after
        self.groups = [*self.shared.entry, BoundGroup((), (self._bind,), 0)]

    def _bind(self) -> None:
        """All have entered: the rest of the groups is known."""
        self.groups += self._alike.groups(self.buffers, self.lane, self.lane.shown(), self._site) or ()

    def free(self) -> None:
        """Nothing to give back: the lane serves the next call."""

    def again(self, started: bool) -> Again | None:
        whole = self.result is not None and self.result.size == self.buffers[0].size
        if len(self.buffers) > 1 or (started and not whole):
            return None
        alike, run, why = self._alike, self._alike.run, self.why
        alike.forget_buffers()

        def again(array: np.ndarray) -> Any:
            flat = array if array.ndim == 1 else array.reshape(-1)
            result = run((flat,))
            return array if result is flat else result

        return (lambda array: CallPlan(alike, (array.reshape(-1),), why, array).start()) if started else again

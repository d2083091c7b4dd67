"""Bind a lowered program to the arena. Its chunks lie in the callers' buffers, in stand-ins for those that lie
elsewhere, and in the room that each rank has in its lane.

    room:  output of ranks whose caller's memory must stay | scratch | stand-in of the input | of the output
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Combine, Reduce, Space
from mpitrain.engines.binding import Piece, schedule_of
from mpitrain.engines.call import Call
from mpitrain.engines.chunks import cuts_of, scratch_cuts
from mpitrain.engines.reductions import Action, Op, combining, copying, mix, scale
from mpitrain.engines.shared.arena import LINE, Arena
from mpitrain.engines.shared.lanes import Shown
from mpitrain.engines.shared.lowering import Action as LoweredAction
from mpitrain.engines.shared.lowering import Group, Location, Lowered, Wait, lower

# Bind lowered groups to memory: from places to arrays, and from an action to one call for each tile.
#
# A group's actions go through a tile together, while it is in the cache, before the next tile's turn comes.

TILE = 256 << 10
"""Bytes. A tile of each of two ranks fits a core's first two caches; calls cost little beside it."""


class BoundGroup(NamedTuple):
    """Wait, act, and then post `done`, one more than the group's number, if anybody waits for it (else 0)."""

    waits: tuple[Wait, ...]
    actions: tuple[Action, ...]
    done: int


def bind_groups(
    groups: Iterable[Group], memory: Callable[[Location], np.ndarray], op: Op, tile: int = TILE
) -> list[BoundGroup]:
    """One rank's groups over `memory`; `tile` is in bytes."""
    staged: dict[int, np.ndarray] = {}

    def view(place: Location, like: np.ndarray | None = None) -> np.ndarray:
        if place.staged is None:
            return memory(place)
        if like is not None:
            staged[place.staged] = np.empty_like(like)
        return staged[place.staged]

    bound = []
    for number, (waits, actions, awaited) in enumerate(groups):
        pairs = []
        for action in actions:
            source = view(action.source)
            pairs.append((action, source, view(action.target, source)))
        calls: list[Action] = []
        count = pairs[0][1].size if pairs else 0
        step = max(1, tile // pairs[0][1].itemsize) if pairs else 1
        for start in range(0, count, step):
            part = slice(start, start + step)
            calls += [_bound(action, source[part], target[part], op) for action, source, target in pairs]
        bound.append(BoundGroup(waits, tuple(calls), number + 1 if awaited else 0))
    return bound


def _bound(action: LoweredAction, source: np.ndarray, target: np.ndarray, op: Op) -> Action:
    how = action.how
    if action.weight is not None:
        return partial(scale, source, target, float(action.weight))
    if isinstance(how, Reduce) and how.weight is not None:
        return partial(mix, target, source, float(how.weight))
    if isinstance(how, Reduce | Combine):
        return combining(op, target, source, how.side)
    return copying(source, target)


@lru_cache(maxsize=64)
def lowered_of(algorithm: Algorithm, size: int, root: int) -> Lowered:
    """All ranks' groups. Kept, since training calls the same collectives again and again."""
    return lower(schedule_of(algorithm, size, root))


Arrays = tuple[np.ndarray, ...]
"""What a rank's caller gave: one flat array, or an input and an output."""

StandIn = tuple[int, slice, np.ndarray]
"""The number of a caller's buffer, a part of it, and the memory in the arena that stands in for this part."""


class Copies(NamedTuple):
    """What is copied to stand-ins before a rank enters, and back once it has left. Keeps no caller's buffer alive."""

    there: Sequence[StandIn] = ()
    back: Sequence[StandIn] = ()

    def bound(self, buffers: Arrays) -> tuple[list[Action], list[Action]]:
        there = [copying(buffers[number][part], stand_in) for number, part, stand_in in self.there]
        return there, [copying(stand_in, buffers[number][part]) for number, part, stand_in in self.back]


class CallMemory:
    """The memory of calls that are alike but for their buffers, as one rank sees it."""

    def __init__(self, call: Call, algorithm: Algorithm, memories: Arena):
        self._rank, self._memories = call.rank, memories
        self.dtype = call.dtype
        self.lowered = lowered_of(algorithm, call.size, call.root)
        self.groups = self.lowered.groups[call.rank]
        self.most_groups = max(len(groups) for groups in self.lowered.groups)
        schedule = schedule_of(algorithm, call.size, call.root)
        self._layout = layout = call.layout(schedule.chunks)
        self._scratch = scratch_cuts(layout.lengths, self.lowered.scratch)
        in_place = INPUT if call.rank in self.lowered.kept else OUTPUT
        self._spaces = (in_place,) if algorithm.kind.in_place else (INPUT, OUTPUT)
        given, gotten = (max(sum(layout.of(rank, space)) for rank in range(call.size)) for space in (INPUT, OUTPUT))
        parts = (gotten if self.lowered.kept else 0, self._scratch[-1], given, 0 if algorithm.kind.in_place else gotten)
        self._room = cuts_of([-(-part * self.dtype.itemsize // LINE) * LINE for part in parts])

    def room_bytes(self, stand_ins: bool) -> int:
        """How much room a rank must have, with stand-ins or without."""
        return self._room[4 if stand_ins else 2]

    def positions(self, own: Sequence[int | None], room: int) -> tuple[int, int]:
        """Where a rank's input and output lie, or their stand-ins, if its room is at `room`."""
        found = [room + self._room[2 + number] if position is None else position for number, position in enumerate(own)]
        return found[0], found[-1]  # which are one, unless the output has memory of its own

    def copies(self, own: Sequence[int | None], room: int, whole: bool) -> Copies:
        """All that the caller's value matters of, or gets a value, if `whole`; else only as far as others use it."""
        there: list[StandIn] = []
        back: list[StandIn] = []
        caller = self.lowered.callers[self._rank]
        for number, (space, at) in enumerate(zip(self._spaces, self.positions(own, room), strict=False)):
            if own[number] is None:
                cuts = self._layout.cuts(self._rank, space)
                memory = self._memories.view(self._rank, at, cuts[-1], self.dtype)
                for copies, cells in ((there, caller.read), (back, caller.written)):
                    parts = _runs(cuts, space, cells if whole else cells & caller.shared)
                    copies.extend((number, part, memory[part]) for part in parts)
        return Copies(there, back)

    def view(self, everyone: Sequence[Shown], private: Mapping[Space, np.ndarray]) -> Callable[[Location], np.ndarray]:
        """From a place to its elements. `private` are buffers elsewhere, used themselves where no other rank does."""
        shared = self.lowered.callers[self._rank].shared
        pieces: dict[tuple[int, Space], Piece] = {}

        def piece(rank: int, space: Space) -> Piece:
            _, given, output, room = everyone[rank]
            if space is SCRATCH:
                view = self._memories.view(rank, room + self._room[1], self._scratch[-1], self.dtype)
                return Piece(view, self._scratch)
            kept = space is OUTPUT and rank in self.lowered.kept
            position = room if kept else output if space is OUTPUT else given
            cuts = self._layout.cuts(rank, space)
            return Piece(self._memories.view(rank, position, cuts[-1], self.dtype), cuts)

        def view(place: Location) -> np.ndarray:
            rank, chunks, _ = place
            space = chunks.space
            if private and rank == self._rank and space in private and (space, chunks.start) not in shared:
                return Piece(private[space], self._layout.cuts(rank, space)).view(chunks)
            if (rank, space) not in pieces:
                pieces[rank, space] = piece(rank, space)
            return pieces[rank, space].view(chunks)

        return view

    def private(self, buffers: Arrays, own: Sequence[int | None]) -> dict[Space, np.ndarray]:
        """This rank's buffers that lie elsewhere."""
        return {s: b for s, b, position in zip(self._spaces, buffers, own, strict=True) if position is None}


def _runs(cuts: Sequence[int], space: Space, cells: frozenset[tuple[Space, int]]) -> list[slice]:
    """Ranges of elements that hold these chunks of one space."""
    runs: list[slice] = []
    for chunk in sorted(chunk for of, chunk in cells if of is space):
        start, stop = cuts[chunk], cuts[chunk + 1]
        if runs and runs[-1].stop == start:
            start = runs.pop().start
        runs.append(slice(start, stop))
    return runs


# Much data from elsewhere, in segments: a small stand-in that stays in the cache serves one after the other.
#
# A collective that treats every element alike may be done piece by piece. Each segment is the whole program again, on
# the same flags, its groups numbered on from the last; so ranks whose buffers lie in the arena and others go together.

STAND_IN_BYTES = 1 << 20
"""The most that is expected to stay in the cache."""

ELSEWHERE = -1
"""What a rank shows in the place of a position if its buffer is not in the arena."""


def may_be_segmented(call: Call) -> bool:
    """Alike on all ranks."""
    return call.kind.by_element and call.array.nbytes > STAND_IN_BYTES


def segment_room(call: Call, algorithm: Algorithm, memories: Arena) -> int:
    """How much room a rank must have."""
    first = call.part(slice(0, STAND_IN_BYTES // call.array.itemsize))
    return CallMemory(first, algorithm, memories).room_bytes(stand_ins=True)


def segmented_groups(
    call: Call, algorithm: Algorithm, memories: Arena, everyone: Sequence[Shown], first: int
) -> list[BoundGroup]:
    """This rank's groups of all segments, numbered from `first` on."""
    groups: list[BoundGroup] = []
    everyone = [Shown(*shown) for shown in everyone]
    step = STAND_IN_BYTES // call.array.itemsize
    for start in range(0, call.array.size, step):
        part = call.part(slice(start, start + step))
        memory = CallMemory(part, algorithm, memories)
        offset = start * call.array.itemsize
        own = [None if shown.input == ELSEWHERE else shown.input + offset for shown in everyone]
        places = [
            Shown(shown.signature, *memory.positions([position], shown.room), shown.room)
            for shown, position in zip(everyone, own, strict=True)
        ]
        mine, room = [own[call.rank]], everyone[call.rank].room
        there, back = memory.copies(mine, room, whole=False).bound(part.buffers)
        entry, *others, leave = bind_groups(
            memory.groups, memory.view(places, memory.private(part.buffers, mine)), call.op
        )
        shift = first + start // step * memory.most_groups
        for waits, actions, done in (
            entry._replace(actions=(*there, *entry.actions)), *others, leave._replace(actions=(*leave.actions, *back))
        ):  # fmt: skip
            shifted = tuple(Wait(rank, number + shift) for rank, number in waits)
            groups.append(BoundGroup(shifted, actions, done + shift if done else 0))
    return groups

"""What a pipeline's schedule takes, and how it looks: every action begins as soon as it can."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from mpitrain.errors import Deadlock
from mpitrain.parallel.pipeline_schedules import (
    Action,
    Backward,
    BackwardInput,
    BackwardWeights,
    Forward,
    ScheduleEntry,
    named,
)


class Timed(NamedTuple):
    """An action of a stage, and when it begins and ends."""

    stage: int
    action: Action
    begun: float
    ended: float


class Costs(NamedTuple):
    """Seconds of a microbatch in a stage: forward, and backward for the input and for the weights."""

    forward: float = 1.0
    input: float = 1.0
    weights: float = 1.0

    def of(self, action: Action) -> float:
        if isinstance(action, Forward):
            return self.forward
        return self.input * (not isinstance(action, BackwardWeights)) + self.weights * (
            not isinstance(action, BackwardInput)
        )


def timeline(entry: ScheduleEntry, stages: int, microbatches: int, costs: Sequence[Costs] = ()) -> list[Timed]:
    """`Deadlock` if some action never can begin. `costs` of each stage, all its parts together."""
    turns = _turns(entry, stages, microbatches)
    parts = [Costs(*(seconds / entry.parts for seconds in whole)) for whole in costs or [Costs()] * stages]
    times = _times(turns, stages, parts * entry.parts, [0.0] * stages * entry.parts)
    return [Timed(turn.stage, turn.action, *span) for turn, span in zip(turns, times, strict=True)]


def stage_ends(
    entry: ScheduleEntry, stages: int, microbatches: int, costs: Sequence[Costs], travel: Sequence[float]
) -> list[float]:
    """Return when each stage ends its last action.

    `costs` are those of each part of the network, from the input on. `travel` are the seconds of a message between
    each part and the next one.
    """
    turns, ends = _kept_turns(entry, stages, microbatches), [0.0] * stages
    for turn, (_, ended) in zip(turns, _times(turns, stages, costs, travel), strict=True):
        ends[turn.stage] = ended
    return ends


class Turn(NamedTuple):
    """An action of a stage on the part at `place` in the network.

    It needs the result of the turn with the number `after`, which crosses the gap behind the part `gap`: -1 if it
    needs nothing from another part.
    """

    stage: int
    action: Action
    place: int
    after: int
    gap: int


def _turns(entry: ScheduleEntry, stages: int, microbatches: int) -> list[Turn]:
    """Return the actions of all stages, each behind those that it needs."""
    programs = [list(entry.schedule(stage, stages, microbatches)) for stage in range(stages)]
    turns, at = _possible_turns(programs, entry.parts)
    for stage, program in enumerate(programs):
        if at[stage] < len(program):
            raise Deadlock(f"stage {stage} waits for ever in its action {at[stage]}, {program[at[stage]]}")
    return turns


def finished_actions(programs: Sequence[Sequence[Action]]) -> list[int]:
    """Return how many actions each stage finishes, if it has one part: all, unless it waits for ever."""
    return _possible_turns(programs, 1)[1]


def _possible_turns(programs: Sequence[Sequence[Action]], parts: int) -> tuple[list[Turn], list[int]]:
    """Return the turns of the actions that can begin, and how many they are in each stage."""
    stages = len(programs)
    done: dict[Needed, int] = {}
    turns, at = list[Turn](), [0] * stages
    while moved := [stage for stage in range(stages) if _may_begin(programs, at, done, stage, stages, parts)]:
        for stage in moved:
            action = programs[stage][at[stage]]
            place, needed = action.part * stages + stage, _needed(action, stage, stages, parts)
            gap = -1 if needed is None or needed[2] == place else min(place, needed[2])
            if not isinstance(action, BackwardWeights):
                done[isinstance(action, Forward), action.microbatch, place] = len(turns)
            turns.append(Turn(stage, action, place, -1 if needed is None else done[needed], gap))
            at[stage] += 1
    return turns, at


_kept_turns = lru_cache(maxsize=64)(_turns)


def _times(
    turns: Sequence[Turn], stages: int, costs: Sequence[Costs], travel: Sequence[float]
) -> list[tuple[float, float]]:
    """Return when each turn begins and ends.

    A stage sends one message at a time. A message leaves only once its receiver has come to the action before.
    """
    kinds = (Forward, Backward, BackwardInput, BackwardWeights)
    seconds = [{kind: part.of(kind(0)) for kind in kinds} for part in costs]
    gaps = [0.0, *travel[: len(costs) - 1], 0.0]
    sending = [dict(zip(kinds, (behind, before, before, 0.0), strict=True)) for before, behind in pairwise(gaps)]
    times, delivered = list[tuple[float, float]](), list[float]()
    free, posted, port = [0.0] * stages, [0.0] * stages, [0.0] * stages
    for stage, action, place, after, gap in turns:
        begun = free[stage] if gap < 0 else max(free[stage], delivered[after], posted[stage] + travel[gap])
        posted[stage] = free[stage]
        free[stage] = begun + seconds[place][type(action)]
        port[stage] = max(port[stage], free[stage]) + sending[place][type(action)]
        times.append((begun, free[stage]))
        delivered.append(port[stage])
    return times


Needed = tuple[bool, int, int]
"""Whether it is a forward, of which microbatch, and through which of all parts, counted from the input."""


def _may_begin(
    programs: Sequence[Sequence[Action]], at: Sequence[int], ended: Mapping[Needed, int], stage: int, stages: int,
    parts: int,
) -> bool:  # fmt: skip
    if at[stage] == len(programs[stage]):
        return False
    needed = _needed(programs[stage][at[stage]], stage, stages, parts)
    return needed is None or needed in ended


def _needed(action: Action, stage: int, stages: int, parts: int) -> Needed | None:
    """What must have ended before; None: it may begin at once."""
    place = action.part * stages + stage
    if isinstance(action, Forward):
        return (True, action.microbatch, place - 1) if place else None
    if isinstance(action, BackwardWeights):
        return False, action.microbatch, place
    last = place == stages * parts - 1
    return (True, action.microbatch, place) if last else (False, action.microbatch, place + 1)


@lru_cache(maxsize=16)
def arrivals(entry: ScheduleEntry, stages: int, microbatches: int, own: int) -> tuple[tuple[Action, ...], ...]:
    """Return, for each action of stage `own`, the actions whose inputs it starts to receive just before.

    All messages of a pass are put into one order, by when their senders end in the timeline. If every stage starts its
    sends and receives in that order, no two wait for each other, even if each call blocks, as NCCL's do in a stream.
    """
    found = sorted(timeline(entry, stages, microbatches), key=lambda timed: (timed.ended, timed.stage))
    program = [timed.action for timed in found if timed.stage == own]
    waiting = {_needed(one, own, stages, entry.parts): one for one in program if not isinstance(one, BackwardWeights)}
    before, sent = list[tuple[Action, ...]](), list[Action]()
    for stage, action, _, _ in found:
        made = isinstance(action, Forward), action.microbatch, action.part * stages + stage
        if stage == own:
            before.append(tuple(sent))
            sent.clear()
        elif not isinstance(action, BackwardWeights) and made in waiting:
            sent.append(waiting[made])
    return tuple(before)


def bubble(found: Sequence[Timed]) -> float:
    """How long each stage does nothing, from the first action to the end of all."""
    busy: dict[int, float] = {}
    for timed in found:
        busy[timed.stage] = busy.get(timed.stage, 0.0) + timed.ended - timed.begun
    return max(timed.ended for timed in found) - max(busy.values())


def drawn(name: str, stages: int, microbatches: int) -> str:
    """A line for each stage, a column for each unit of time: forward, input and weights take one each."""
    entry = named(name)
    found = timeline(entry, stages, microbatches)
    letters = {Forward: "F", Backward: "B", BackwardInput: "I", BackwardWeights: "W"}
    unit, width = 1 / entry.parts, 1 + len(str(microbatches - 1)) + (entry.parts > 1)
    end = round(max(timed.ended for timed in found) / unit)
    rows = [["." * width] * end for _ in range(stages)]
    for timed in found:
        part = "abcdefgh"[timed.action.part] if entry.parts > 1 else ""
        cell = f"{letters[type(timed.action)]}{timed.action.microbatch}{part}"
        for at in range(round(timed.begun / unit), round(timed.ended / unit)):
            rows[timed.stage][at] = cell.ljust(width)
    lines = [f"stage {stage}  {' '.join(row)}".rstrip() for stage, row in enumerate(rows)]
    idle = bubble(found) / max(timed.ended for timed in found)
    title = f"{name}, {stages} stages, {microbatches} microbatches: {idle:.0%} of the time idle"
    split = any(isinstance(timed.action, BackwardInput) for timed in found)
    legend = "I: gradient of the input  W: gradients of the weights" if split else "B: backward"
    return "\n".join([title, f"  F: forward  {legend}", "", *lines])

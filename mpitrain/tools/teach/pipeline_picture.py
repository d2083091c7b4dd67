"""A student's pipeline as far as it gets: who waits for whom, and its picture, in text and as a film."""

from collections.abc import Sequence
from functools import cached_property
from typing import Any

from mpitrain.parallel.pipeline_schedules import Action, Forward, ScheduleEntry
from mpitrain.parallel.pipeline_timeline import Timed, bubble, finished_actions, timeline

COLUMNS = 34
"""Units of time that fit into a terminal of 120 letters."""


def name_of(action: Action) -> str:
    return f"{'F' if isinstance(action, Forward) else 'B'}{action.microbatch}"


class Pipeline:
    """Each stage's actions, and the place where each is yielded, as `file.py:line`."""

    def __init__(self, programs: Sequence[Sequence[Action]], lines: Sequence[Sequence[str]]):
        self.programs, self.lines = programs, lines
        self.stages, self.microbatches = len(programs), len(programs[0]) // 2
        self.finished = finished_actions(programs)
        self.stuck = {stage: own[at] for stage, own in enumerate(programs) if (at := self.finished[stage]) < len(own)}

    @cached_property
    def timeline(self) -> list[Timed]:
        """The actions that come to their end."""
        entry = ScheduleEntry(lambda stage, stages, microbatches: iter(self.programs[stage][: self.finished[stage]]))
        return timeline(entry, self.stages, self.microbatches)

    @property
    def end(self) -> int:
        return round(max((timed.ended for timed in self.timeline), default=0))

    def awaited(self, stage: int) -> int:
        """Return the stage for which one that is stuck waits: itself, if it has not done the forward of a backward."""
        action = self.stuck[stage]
        if isinstance(action, Forward):
            return stage - 1
        done = map(name_of, self.programs[stage][: self.finished[stage]])
        return stage + 1 if f"F{action.microbatch}" in done else stage

    def cycle(self) -> list[int]:
        """Return stages each of which waits for the next, and the last for the first. Some must be stuck."""
        path = [min(self.stuck)]
        while (following := self.awaited(path[-1])) not in path:
            path.append(following)
        return path[path.index(following) :]

    def drawn(self) -> str:
        """Return a line for each stage, with a column for each unit of time."""
        rows = [[".."] * self.end for _ in range(self.stages)]
        for stage, action, begun, ended in self.timeline:
            rows[stage][round(begun) : round(ended)] = [name_of(action)] * round(ended - begun)
        lines = ["  F3, B3: forward and backward of microbatch 3", "  ..: waits"]
        lines += ["  ✗: waits for ever"] * bool(self.stuck) + [""]
        for stage, row in enumerate(rows):
            cells = row[:COLUMNS] + ["and so on"] * (self.end > COLUMNS)
            stuck = [f"✗ {name_of(self.stuck[stage])}"] if stage in self.stuck else []
            lines.append(f"stage {stage}  {' '.join([*cells, *stuck])}")
        return "\n".join(lines)

    def film(self, name: str, fault: str) -> dict[str, Any]:
        """Return the data for a page. One more unit of time shows the actions that never begin."""
        programs: list[list[Any]] = [[] for _ in range(self.stages)]
        for stage, action, begun, ended in self.timeline:
            words = f"{name_of(action)}, at {self.lines[stage][len(programs[stage])]}"
            programs[stage].append([begun, ended, None, type(action).__name__, action.microbatch, 0, words])
        for stage, action in self.stuck.items():
            words = f"{name_of(action)}, at {self.lines[stage][self.finished[stage]]}: waits for ever"
            kind = type(action).__name__
            programs[stage].append([self.end, self.end + 1, None, kind, f"{action.microbatch} ✗", 1, words])
        end = self.end + bool(self.stuck)
        return {
            "kind": "pipeline", "name": name, "size": self.stages, "microbatches": self.microbatches, "parts": 1,
            "about": "", "programs": programs, "end": end, "idle": bubble(self.timeline) / end if self.timeline else 1,
            "code": [], "fault": {"text": fault, "round": end, "rank": self.cycle()[0] if self.stuck else 0},
        }  # fmt: skip

"""The task that asks for a pipeline's schedule. It must end, as soon as 1F1B, and keep no more microbatches."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, islice
from typing import Any

from mpitrain.parallel.pipeline_schedules import Backward, Forward
from mpitrain.tools.teach.marking import RIGHT, Mark, counted, hinted, over_cases
from mpitrain.tools.teach.pipeline_picture import Pipeline, name_of
from mpitrain.tools.teach.submission import Answer

NO_OVERLAP = 0.4
"""The part of the points for a schedule in which no two stages work at the same time."""


@dataclass(frozen=True)
class Stages:
    """What each stage of a pipeline does: "F0", "B0", ... A backward takes two units of time, a forward one."""

    name: str
    points: int
    hints: Mapping[str, str] = field(default_factory=dict)
    sizes: Sequence[tuple[int, int]] = ((4, 8), (2, 4), (3, 9), (2, 1), (1, 2))
    """Stages and microbatches."""

    def question(self) -> Mapping[str, Any]:
        cases = [(stage, stages, count) for stages, count in self.sizes for stage in range(stages)]
        return {"kind": "alone", "function": self.name, "cases": cases}

    def mark(self, answer: Answer) -> Mark:
        results, places = iter(answer["results"]), iter(answer["lines"])
        marks = [
            self._mark_size(list(islice(results, stages)), list(islice(places, stages)), count)
            for stages, count in self.sizes
        ]
        return over_cases(marks, [stages for stages, _ in self.sizes])

    def _mark_size(self, texts: Sequence[Any], lines: Sequence[list[str]], count: int) -> Mark:
        lines = [own + own[-1:] * 2 * count for own in lines]  # a list that is returned has one line for all
        pipeline, found = None, _malformed(texts, lines, count)
        if found is None:
            made = [[(Forward if text[0] == "F" else Backward)(int(text[1:])) for text in own] for own in texts]
            pipeline = Pipeline(made, lines)
            found = _deadlock(pipeline) or _slowness(pipeline) or _crowding(pipeline)
        if found is None:
            return Mark(self.name, self.points, self.points, "right, and as fast as can be")
        share, line, fault = found
        text = hinted(f"{counted(len(texts), 'stage')}, {counted(count, 'microbatch', 'es')}: {fault}", self.hints)
        return Mark(self.name, round(share * self.points, 1), self.points, f"{line}, {text}", pipeline)


Fault = tuple[float, str, str]
"""The part of the points that is left, the student's line, and what is wrong."""


def _malformed(programs: Sequence[Any], lines: Sequence[Sequence[str]], count: int) -> Fault | None:
    wanted = [f"{kind}{number}" for kind in "FB" for number in range(count)]
    for stage, (program, own) in enumerate(zip(programs, lines, strict=True)):
        if not isinstance(program, list):
            return 0, own[-1], f"stage {stage} yields nothing, expected texts such as F0 and B0"
        done = [str(text) for text in program]
        if (at := next((at for at, text in enumerate(done) if text not in wanted), None)) is not None:
            expected = f"expected F0 to F{count - 1} and B0 to B{count - 1}"
            return 0, own[min(at, len(own) - 1)], f"stage {stage} yields {done[at]}, {expected}"
        if other := next((text for text in wanted if done.count(text) != 1), None):
            at = max((at for at, text in enumerate(done) if text == other), default=len(own))
            times = counted(done.count(other), "time")
            return 0, own[min(at, len(own) - 1)], f"stage {stage} yields {other} {times}, expected once"
    return None


def _deadlock(pipeline: Pipeline) -> Fault | None:
    if not pipeline.stuck:
        return None
    cycle, links = pipeline.cycle(), []
    for stage in cycle:
        action, other = pipeline.stuck[stage], pipeline.awaited(stage)
        awaited = f"its own F{action.microbatch}" if other == stage else f"{name_of(action)} of stage {other}"
        links.append(f"stage {stage} waits in {name_of(action)} for {awaited}")
    return 0, pipeline.lines[cycle[0]][pipeline.finished[cycle[0]]], f"deadlock: {', '.join(links)}"


def _slowness(pipeline: Pipeline) -> Fault | None:
    """Return the fault of a slow schedule, at the action for which a stage waits longest.

    GPipe is as fast as 1F1B. From their time to that without any overlap, the points fall along a straight line.
    """
    best = 3 * (pipeline.microbatches + pipeline.stages - 1)
    serial = 3 * pipeline.microbatches * pipeline.stages
    if pipeline.end <= best:
        return None
    waits = []  # of equal ones, the first counts
    for stage in range(pipeline.stages):
        own = [timed for timed in pipeline.timeline if timed.stage == stage]
        waits += [(own[at].begun - own[at - 1].ended, stage, at) for at in range(1, len(own))]
    wait, stage, at = max(waits, key=lambda found: found[0])
    waiting = f"stage {stage} waits {wait:g} of them for {name_of(pipeline.programs[stage][at])}"
    fault = f"it takes {pipeline.end} units of time, {best} are enough; {waiting}"
    if pipeline.end == serial:
        fault = f"no two stages ever work at the same time: {fault}"
    return RIGHT - (RIGHT - NO_OVERLAP) * (pipeline.end - best) / (serial - best), pipeline.lines[stage][at], fault


def _crowding(pipeline: Pipeline) -> Fault | None:
    for stage, program in enumerate(pipeline.programs):
        kept = list(accumulate(1 if isinstance(action, Forward) else -1 for action in program))
        if max(kept) > pipeline.stages:
            fault = f"stage {stage} keeps {max(kept)} microbatches at one time, {pipeline.stages} are enough"
            return RIGHT, pipeline.lines[stage][kept.index(pipeline.stages + 1)], fault
    return None

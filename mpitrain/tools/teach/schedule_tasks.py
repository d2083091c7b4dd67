"""Tasks that ask for a schedule. The proof marks it, and its rounds and bytes are compared with what is possible."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

from mpitrain.analysis.card import bytes_sent, evaluate
from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import rounds
from mpitrain.collectives.algorithm import KINDS, Algorithm
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.step_table import StepsWithLines
from mpitrain.collectives.steps import Step
from mpitrain.errors import ScheduleError
from mpitrain.tools.teach.marking import RIGHT, Mark, counted, faulty, hinted, over_cases, with_hint
from mpitrain.tools.teach.submission import Answer, decoded

NODE = 4
"""Ranks that share a node, in exercises about nodes."""


@dataclass(frozen=True)
class Steps:
    """An algorithm for a collective. `rounds` and `bytes` are formulas of cards: what is possible, and what to say to
    those who need more. `far`: the same for the messages into a node. `hints` by a pattern."""

    name: str
    collective: str
    points: int
    rounds: tuple[str, str] | None = None
    bytes: tuple[str, str] | None = None
    far: tuple[str, str] | None = None
    peers: tuple[str, str] | None = None
    """The same for the ranks that one rank sends to."""
    hints: Mapping[str, str] = field(default_factory=dict)
    sizes: Sequence[int] = (1, 2, 3, 4, 5, 7, 8, 16)
    any_start: bool = False
    """Whether rank r may have chunk r + s in the place of chunk r, with one s for all ranks: half a ring may."""

    def question(self) -> Mapping[str, Any]:
        cases = [(size, root) for size in self.sizes for root in self._roots(size)]
        return {"kind": "schedules", "function": self.name, "collective": self.collective, "cases": cases}

    def _roots(self, size: int) -> list[int]:
        return sorted({0, size // 2, size - 1}) if KINDS[self.collective].rooted else [0]

    def mark(self, answer: Answer) -> Mark:
        cases = self.question()["cases"]
        marks = [self._mark_case(answer, made, *case) for made, case in zip(answer["schedules"], cases, strict=True)]
        worst = over_cases(marks, [size for size, _ in cases])
        return worst if worst.points < self.points else marks[-1]

    def _mark_case(self, answer: Answer, made: Answer, size: int, root: int) -> Mark:
        if "fault" in made:
            return faulty(self, made)
        programs = [[(decoded(step), line) for step, line in program] for program in made["programs"]]
        steps = Written(answer["file"], self.name, answer["line"], programs)
        algorithm = Algorithm(self.collective, self.name, steps, lambda size, **_: made["chunks"])
        schedule = algorithm.schedule(size, **({"root": root} if algorithm.rooted else {}))
        try:
            prove(schedule)
        except ScheduleError as error:
            if not (self.any_start and _is_right_if_rotated(schedule)):
                return Mark(self.name, 0, self.points, hinted(str(error), self.hints), schedule, made["printed"])
        sent = max(bytes_sent(schedule, rank) for rank in range(size))
        for costs, limit, unit in (
            (rounds(schedule), self.rounds, "rounds"),
            (_at_one_rank(schedule), self.rounds, "messages at one rank"),
            (sent, self.bytes, "times the data from one rank"),
            (_into_nodes(schedule), self.far, f"messages into a node of {NODE} ranks"),
            (_receivers(schedule), self.peers, "receivers for one rank"),
        ):
            if limit is not None and costs > (least := evaluate(limit[0], schedule)):
                enough = f"{float(least):.3g} {'is' if least == 1 else 'are'} enough"
                text = f"right, but it takes {float(costs):.3g} {unit}, with {size} ranks: {enough}"
                points = round(RIGHT * self.points, 1)
                return Mark(self.name, points, self.points, with_hint(text, limit[1]), schedule, made["printed"])
        return Mark(self.name, self.points, self.points, f"right: {counted(rounds(schedule), 'round')} on {size} ranks")


def _is_right_if_rotated(schedule: Schedule) -> bool:
    """Return whether the schedule is proved once all ranks have moved the same number of places around the ring."""
    size = schedule.size

    def moved(messages: Sequence[Any], shift: int) -> list[Any]:
        # A peer that is no rank stays wrong.
        return [one._replace(peer=(one.peer + shift) % size) if 0 <= one.peer < size else one for one in messages]

    for shift in range(1, size):

        def steps(rank: int, size: int, shift: int = shift) -> Iterator[Step]:
            for step in schedule.programs[rank - shift]:
                yield Step(moved(step.send, shift), moved(step.recv, shift), step.local)

        with suppress(ScheduleError):
            prove(replace(schedule.algorithm, steps=steps).schedule(size))
            return True
    return False


def _at_one_rank(schedule: Schedule) -> int:
    """The most that a rank sends, or receives: one after the other, even in one step."""
    return max(
        sum(len(getattr(step, part)) for step in program)
        for program in schedule.programs
        for part in ("outgoing", "incoming")
    )


def _receivers(schedule: Schedule) -> int:
    """The most ranks that one sends to."""
    return max(len({send.peer for step in program for send in step.send}) for program in schedule.programs)


def _into_nodes(schedule: Schedule) -> int:
    """The most messages that come into a node from others."""
    into = [0] * (1 + (schedule.size - 1) // NODE)
    for rank, program in enumerate(schedule.programs):
        for step in program:
            for send, *_ in step.outgoing:
                into[send.peer // NODE] += send.peer // NODE != rank // NODE
    return max(into)


Line = tuple[Step, int | None]
"""A step, and the line that yields it."""


class Written:
    """Stands for the function that yielded steps in another process. `made_of` has each rank's steps."""

    def __init__(self, file: str, name: str, line: int, made_of: Sequence[Sequence[Line]]):
        self.__code__ = SimpleNamespace(co_filename=file, co_firstlineno=line, co_name=name)
        self.__name__, self.__doc__, self.made_of = name, None, made_of

    def __call__(self, rank: int, size: int, root: int = 0, **parameters: object) -> Iterator[Step]:
        return StepsWithLines(self.made_of[rank])

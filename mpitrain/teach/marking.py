"""How exercises are marked: a task asks questions of a student's file, and marks the answers.

A schedule is marked by the proof, and its rounds and bytes are compared with what is possible. What a function returns
is compared with NumPy. A wrong answer that many give gets the hint that is meant for it.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol

import numpy as np

from mpitrain.analysis.card import bytes_sent, evaluate
from mpitrain.analysis.consensus import mixed
from mpitrain.analysis.prove import prove
from mpitrain.analysis.replay import rounds
from mpitrain.collectives.algorithm import KINDS, Algorithm
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import Step
from mpitrain.errors import Deadlock, ScheduleError
from mpitrain.parallel.pipeline_schedules import Backward, Forward, ScheduleEntry
from mpitrain.parallel.pipeline_timeline import in_flight, timeline
from mpitrain.teach.brackets import bracket_hint
from mpitrain.teach.submission import LIMITS, Answer, Limits, arrays, ask, decoded, plain

RIGHT = 0.7
"""The part of a task's points for what is right, but costs too much."""


NODE = 4
"""Ranks that share a node, in exercises about nodes."""


class Mark(NamedTuple):
    """`points` of `most`; what is wrong, if anything, and a hint; `failed`: the schedule to draw, if there is one;
    `printed`: by the student's function, in that case or the last one."""

    task: str
    points: float
    most: int
    text: str
    failed: Schedule | None = None
    printed: str = ""


class Task(Protocol):
    """One function to fill in."""

    @property
    def name(self) -> str: ...

    @property
    def points(self) -> int: ...

    @property
    def hints(self) -> Mapping[str, str]: ...

    def question(self) -> Mapping[str, Any]:
        """For the student's process."""

    def mark(self, answer: Answer) -> Mark: ...


def mark(path: Path, tasks: Sequence[Task], limits: Limits = LIMITS) -> list[Mark]:
    """All tasks of a file."""
    answers, marks = ask(path, [task.question() for task in tasks], limits), dict[str, Mark]()
    for task, answer in zip(tasks, answers, strict=True):
        found = _faulty(task, answer) if "fault" in answer else task.mark(answer)
        if not found.points and (hint := bracket_hint(path, task.name)):
            found = found._replace(text=hinted(found.text.partition("\nHint: ")[0], {"": hint}))
        wrong = next((name for name in answer.get("used", ()) if name in marks and not marks[name].points), None)
        if wrong is not None and not found.points:
            found = found._replace(
                text=with_hint(found.text.partition("\nHint: ")[0], f"{wrong} is still wrong: correct it first.")
            )
        marks[task.name] = found._replace(printed=found.printed or answer.get("printed", ""))
    return list(marks.values())


def _faulty(task: Task, answer: Answer) -> Mark:
    text = answer["fault"]
    if "NotImplementedError" in text:
        where = re.match(r"[\w.]+:(\d+)", text)
        line = where[1] if where else "?"
        text = f"line {line} raises NotImplementedError: write the function, and delete that line"
    return Mark(task.name, 0, task.points, hinted(text, task.hints))


def hinted(fault: str, hints: Mapping[str, str]) -> str:
    """With the hint of the first pattern that is found in the fault, in the place of one for all programs."""
    hint = next((hint for pattern, hint in hints.items() if re.search(pattern, fault)), "")
    return with_hint(re.split(" (?:If every rank|To replace what|In a ring, take) ", fault)[0] if hint else fault, hint)


def with_hint(text: str, hint: str) -> str:
    return f"{text}\nHint: {hint}" if hint else text


# Schedules.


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
    weights: Callable[[int], np.ndarray] | None = None
    """Of a gossip, for so many ranks: row r says how much of each rank's value is in what rank r ends with."""
    hints: Mapping[str, str] = field(default_factory=dict)
    sizes: Sequence[int] = (1, 2, 3, 4, 5, 7, 8, 16)

    def question(self) -> Mapping[str, Any]:
        cases = [(size, root) for size in self.sizes for root in self._roots(size)]
        return {"kind": "schedules", "function": self.name, "collective": self.collective, "cases": cases}

    def _roots(self, size: int) -> list[int]:
        return sorted({0, size // 2, size - 1}) if KINDS[self.collective].rooted else [0]

    def mark(self, answer: Answer) -> Mark:
        cases = [tuple(case) for case in self.question()["cases"]]
        programs = {
            case: [[(decoded(step), line) for step, line in program] for program in made["programs"]]
            for case, made in zip(cases, answer["schedules"], strict=True)
        }
        chunks = {case[0]: made["chunks"] for case, made in zip(cases, answer["schedules"], strict=True)}
        steps = Written(answer["file"], self.name, answer["line"], programs)
        algorithm = Algorithm(self.collective, self.name, steps, lambda size, **_: chunks[size])
        made = [algorithm.schedule(size, **({"root": root} if algorithm.rooted else {})) for size, root in cases]
        printed = [one["printed"] for one in answer["schedules"]]
        for schedule, said in zip(made, printed, strict=True):
            try:
                prove(schedule)
                if self.weights is not None:
                    _compare(mixed(schedule), self.weights(schedule.size))
            except ScheduleError as error:
                return Mark(self.name, 0, self.points, hinted(str(error), self.hints), schedule, said)
        for schedule, said in zip(made, printed, strict=True):
            sent = max(bytes_sent(schedule, rank) for rank in range(schedule.size))
            for costs, limit, unit in (
                (rounds(schedule), self.rounds, "rounds"),
                (_at_one_rank(schedule), None if self.weights else self.rounds, "messages at one rank"),
                (sent, self.bytes, "times the data from one rank"),
                (_into_nodes(schedule), self.far, f"messages into a node of {NODE} ranks"),
                (_receivers(schedule), self.peers, "receivers for one rank"),
            ):
                if limit is not None and costs > (least := evaluate(limit[0], schedule)):
                    enough = f"{float(least):.3g} {'is' if least == 1 else 'are'} enough"
                    text = f"right, but it takes {float(costs):.3g} {unit}, with {schedule.size} ranks: {enough}"
                    points = round(RIGHT * self.points, 1)
                    return Mark(self.name, points, self.points, with_hint(text, limit[1]), schedule, said)
        told = f"right: {counted(rounds(made[-1]), 'round')} on {made[-1].size} ranks"
        return Mark(self.name, self.points, self.points, told)


def _compare(found: np.ndarray, wanted: np.ndarray) -> None:
    """`ScheduleError` for the first rank that ends with another mixture."""
    for rank, (own, expected) in enumerate(zip(found, wanted, strict=True)):
        if not np.allclose(own, expected):
            shares = [", ".join(str(Fraction(w).limit_denominator(1000)) for w in row) for row in (own, expected)]
            raise ScheduleError(
                f"{len(found)} ranks: of the values of all, rank {rank} ends with {shares[0]}: expected {shares[1]}"
            )


def counted(number: int, what: str, several: str = "s") -> str:
    return f"{number} {what}{several if number != 1 else ''}"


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
    """In the place of the function that yielded steps in another process. `made_of`: by size and root, each rank's."""

    def __init__(self, file: str, name: str, line: int, made_of: Mapping[tuple[int, int], Sequence[Sequence[Line]]]):
        self.__code__ = SimpleNamespace(co_filename=file, co_firstlineno=line, co_name=name)
        self.__name__, self.__doc__, self.made_of = name, None, made_of

    def __call__(self, rank: int, size: int, root: int = 0, **parameters: object) -> Iterator[Step]:
        return _Read(self.made_of[size, root][rank])


class _Read(Iterator[Step]):
    """One rank's steps; `line`: that of the last one."""

    def __init__(self, steps: Sequence[Line]):
        self._steps = iter(steps)
        self.line: int | None = None

    def __next__(self) -> Step:
        step, self.line = next(self._steps)
        return step


# Functions.


class Slip(NamedTuple):
    """What many return instead: made from the arguments of all ranks, a result for each; and the hint for them."""

    results: Callable[[Any], Sequence[Any]]
    hint: str


@dataclass(frozen=True)
class OnRanks:
    """A function of (comm, ...) that runs on each rank. `given(size)`: each rank's arguments. `results`: from those of
    all ranks, what each returns. `only`: the calls of MPI that it may make, if not all."""

    name: str
    points: int
    given: Callable[[int], Sequence[Sequence[Any]]]
    results: Callable[[Any], Sequence[Any]]
    slips: Sequence[Slip] = ()
    hints: Mapping[str, str] = field(default_factory=dict)
    only: Sequence[str] = ()
    sizes: Sequence[int] = (3, 2, 4, 5, 8, 1)

    def question(self) -> Mapping[str, Any]:
        return {
            "kind": "on_ranks",
            "function": self.name,
            "cases": plain([list(self.given(size)) for size in self.sizes]),
        }

    def mark(self, answer: Answer) -> Mark:
        for size, case in zip(self.sizes, answer["cases"], strict=True):
            others = [call for call in case["calls"] if self.only and not re.match("|".join(self.only), call.lower())]
            if others:
                text = f"uses comm.{others[0]}: here you may use {', '.join(self.only[:3]).title()} only"
                return Mark(self.name, 0, self.points, text)
            given = self.given(size)
            expected, found = self.results(given), [arrays(result) for result in case["results"]]
            wrong = next((rank for rank in range(size) if not alike(found[rank], expected[rank])), None)
            if wrong is not None:
                text = f"{counted(size, 'rank')}: {_difference(f'rank {wrong}', found[wrong], expected[wrong])}"
                shown = ", ".join(map(_shown, given[wrong]))
                text += f"; it was given {shown}" if len(shown) <= MOST_SHOWN else ""
                hint = _slip(self.slips, given, found)
                told = with_hint(text, hint) if hint else hinted(text, self.hints)
                return Mark(self.name, 0, self.points, told, printed=case["printed"])
        return Mark(self.name, self.points, self.points, f"right on {', '.join(map(str, sorted(self.sizes)))} ranks")


@dataclass(frozen=True)
class Alone:
    """A function that needs no ranks. `cases`: its arguments. `results`: from all of them, what it returns."""

    name: str
    points: int
    cases: Sequence[Sequence[Any]]
    results: Callable[[Any], Sequence[Any]]
    slips: Sequence[Slip] = ()
    hints: Mapping[str, str] = field(default_factory=dict)

    def question(self) -> Mapping[str, Any]:
        return {"kind": "alone", "function": self.name, "cases": plain([list(case) for case in self.cases])}

    def mark(self, answer: Answer) -> Mark:
        found = [arrays(result) for result in answer["results"]]
        for case, result, wanted in zip(self.cases, found, self.results(self.cases), strict=True):
            call = f"{self.name}({', '.join(map(_shown, case))})"
            if not alike(result, wanted):
                hint = _slip(self.slips, self.cases, found)
                text = _difference(call, result, wanted)
                return Mark(self.name, 0, self.points, with_hint(text, hint))
        return Mark(self.name, self.points, self.points, f"right in {len(self.cases)} cases")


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
        results = iter(answer["results"])
        for stages, count in self.sizes:
            if fault := self._fault([next(results) for _ in range(stages)], count):
                text = f"{counted(stages, 'stage')}, {counted(count, 'microbatch', 'es')}: {fault}"
                points = round(RIGHT * self.points, 1) if fault.endswith("enough") else 0
                return Mark(self.name, points, self.points, hinted(text, self.hints))
        return Mark(self.name, self.points, self.points, "right, and as fast as can be")

    def _fault(self, programs: Sequence[Any], count: int) -> str:
        stages, wanted = len(programs), [f"{kind}{number}" for kind in "FB" for number in range(count)]
        for stage, program in enumerate(programs):
            if not isinstance(program, list):
                return f"stage {stage} yields nothing, expected texts such as F0 and B0"
            done = [str(text) for text in program]
            if strange := next((text for text in done if text not in wanted), None):
                return f"stage {stage} yields {strange}, expected F0 to F{count - 1} and B0 to B{count - 1}"
            if other := next((text for text in wanted if done.count(text) != 1), None):
                return f"stage {stage} yields {other} {counted(done.count(other), 'time')}, expected once"
        made = [[(Forward if text[0] == "F" else Backward)(int(text[1:])) for text in program] for program in programs]
        entry = ScheduleEntry(lambda stage, stages, microbatches: iter(made[stage]))
        try:
            end = max(timed.ended for timed in timeline(entry, stages, count))
        except Deadlock as error:
            return ACTION.sub(r"at \1\2", str(error))
        kept = max(in_flight(entry, stage, stages, count) for stage in range(stages))
        if end > (best := 3 * (count + stages - 1)):
            return f"it takes {end:g} units of time, {best} are enough"
        return f"a stage keeps {kept:g} microbatches at one time, {stages} are enough" if kept > stages else ""


ACTION = re.compile(r"in its action \d+, ([FB])\w+\(microbatch=(\d+), part=0\)")
"""As `timeline` tells it."""


def alike(found: Any, expected: Any) -> bool:
    """The same numbers, up to rounding, in the same shape."""
    if expected is None or found is None:
        return found is expected
    try:
        a, b = np.asarray(found, np.float64), np.asarray(expected, np.float64)
    except (TypeError, ValueError):
        return False
    return a.shape == b.shape and np.allclose(a, b, rtol=1e-5, atol=1e-8)


MOST_SHOWN = 40
"""Letters of arguments."""


def _slip(slips: Sequence[Slip], given: Any, found: Sequence[Any]) -> str:
    for slip in slips:
        with suppress(ValueError, IndexError, ZeroDivisionError):  # it may not apply here
            if all(alike(one, other) for one, other in zip(found, slip.results(given), strict=True)):
                return slip.hint
    return ""


def _difference(who: str, found: Any, expected: Any) -> str:
    if found is None:
        hint = "is a `return` missing? (Recv and Allreduce write into an array, and return nothing.)"
        return f"{who} returns nothing, expected {_shown(expected)}: {hint}"
    if isinstance(found, dict):
        return f"{who} returns {found['other']}, expected {_shown(expected)}"
    try:
        a, b = np.asarray(found, np.float64), np.asarray(expected, np.float64)
    except (TypeError, ValueError):
        return f"{who} returns a list of unlike things, expected {_shown(expected)}"
    if a.ndim and b.ndim and a.shape != b.shape:
        return f"{who} returns an array of shape {_shape(a)}, expected {_shape(b)}"
    if a.size > SHORT and a.shape == b.shape:
        at = tuple(int(place[0]) for place in np.nonzero(~np.isclose(a, b, rtol=1e-5)))
        return f"{who} returns {a[at]:.4g} at {list(at)}, expected {b[at]:.4g}"
    return f"{who} returns {_shown(found)}, expected {_shown(expected)}"


SHORT = 6
"""Numbers that are shown together."""


def _shape(array: np.ndarray) -> str:
    return " x ".join(map(str, array.shape))


def _shown(value: Any) -> str:
    """On one line."""
    return (
        "nothing"
        if value is None
        else " ".join(np.array2string(np.asarray(value), precision=4, threshold=12, edgeitems=2).split())
    )

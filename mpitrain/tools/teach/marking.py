"""How exercises are marked: a task asks questions of a student's file, and marks the answers.

The kinds of tasks are in schedule_tasks.py, function_tasks.py and pipeline_task.py. A wrong answer that many give gets
the hint that is meant for it.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple, Protocol

from mpitrain.collectives.schedule import Schedule
from mpitrain.tools.teach.pipeline_picture import Pipeline
from mpitrain.tools.teach.source import bracket_hint
from mpitrain.tools.teach.submission import LIMITS, Answer, Limits, ask

RIGHT = 0.7
"""The part of a task's points for what is right, but costs too much."""

TELLING = 3
"""The fewest ranks on which a right result earns points: on 1 or 2, most wrong programs are right, too."""


class Mark(NamedTuple):
    """A task's `points` of `most`, and a `text` that says what is wrong, with a hint.

    `failed` is the schedule to draw, if there is one. `printed` is the output of the student's function, in the wrong
    case or the last one. The points of an `extra` task are counted apart.
    """

    task: str
    points: float
    most: float
    text: str
    failed: Schedule | Pipeline | None = None
    printed: str = ""
    extra: bool = False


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
        found = faulty(task, answer) if "fault" in answer else task.mark(answer)
        if is_wrong(found) and (hint := bracket_hint(path, task.name)):
            found = found._replace(text=hinted(found.text.partition("\nHint: ")[0], {"": hint}))
        wrong = next((name for name in answer.get("used", ()) if name in marks and is_wrong(marks[name])), None)
        if wrong is not None and is_wrong(found):
            found = found._replace(
                text=with_hint(found.text.partition("\nHint: ")[0], f"{wrong} is still wrong: correct it first.")
            )
        marks[task.name] = found._replace(printed=found.printed or answer.get("printed", ""))
    return list(marks.values())


def is_wrong(found: Mark) -> bool:
    """Return whether a mark is below that of a solution which is right, but costs too much."""
    return found.points < round(RIGHT * found.most, 1)


def over_cases(marks: Sequence[Mark], sizes: Sequence[int]) -> Mark:
    """Return a task's mark from those of its cases, which have `sizes` ranks: the first of the worst.

    A function that is right in some cases only gets their share of `RIGHT`, so always less than a slow one.
    """
    worst = min(marks, key=lambda found: found.points)
    right = [size for found, size in zip(marks, sizes, strict=True) if found.points]
    if worst.points or max(right, default=0) < TELLING:
        return worst
    points = round(RIGHT * fmean(found.points for found in marks), 1)
    return worst._replace(points=points, text=f"right in {len(right)} of {len(marks)} cases, but {worst.text}")


def faulty(task: Task, answer: Answer) -> Mark:
    """Return the mark for an answer, or for one of its cases, that is a `fault`."""
    text = answer["fault"]
    if "NotImplementedError" in text:
        where = re.match(r"[^:]+:(\d+)", text)
        line = where[1] if where else "?"
        text = f"line {line} raises NotImplementedError: write the function, and delete that line"
    return Mark(task.name, 0, task.points, hinted(text, task.hints), printed=answer.get("printed", ""))


def hinted(fault: str, hints: Mapping[str, str]) -> str:
    """With the hint of the first pattern that is found in the fault, in the place of one for all programs."""
    hint = next((hint for pattern, hint in hints.items() if re.search(pattern, fault)), "")
    return with_hint(re.split(" (?:If every rank|To replace what|In a ring, take) ", fault)[0] if hint else fault, hint)


def with_hint(text: str, hint: str) -> str:
    return f"{text}\nHint: {hint}" if hint else text


def counted(number: int, what: str, several: str = "s") -> str:
    return f"{number} {what}{several if number != 1 else ''}"

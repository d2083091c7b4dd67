"""Grading a folder of submissions: every student has a row, also one whose file cannot be marked.

A student is a subfolder, or the first part of a file's name, as in `Ana_my_ring (1).py`. Folders that hold
several students, such as sections or an unpacked download, are looked into.
"""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.messages.escaping import csv_text
from mpitrain.base.process.resource_limits import cores
from mpitrain.errors import UsageError
from mpitrain.tools.teach.lessons import LESSONS, lesson_of
from mpitrain.tools.teach.marking import Mark

STEMS = [stem for lesson in LESSONS.values() for stem in (Path(lesson.file).stem, lesson.folder)]
"""How the files of lessons are called; what stands before one is a student's name."""

NOBODYS = (".csv", ".json", ".md")
"""Files beside the submissions that are no student's: marks, and notes."""

MOST_NAMED = 3
"""Files that a reason names."""


class Graded(NamedTuple):
    """A student's marks in one `lesson`, or by the tests of that name; `file` is None if there was none to mark."""

    student: str
    file: str | None
    lesson: float | str
    marks: Sequence[Mark]

    @property
    def points(self) -> float:
        return round(sum(found.points for found in self.marks if not found.extra), 2)

    @property
    def most(self) -> float:
        return round(sum(found.most for found in self.marks if not found.extra), 6)

    @property
    def reason(self) -> str:
        """Why points were lost, a line for each task; one line if all tasks have lost them for the same reason."""
        lost = {found.task: found.text.partition("\n")[0] for found in self.marks if found.points < found.most}
        if len(lost) == sum(found.most > 0 for found in self.marks) and len(set(lost.values())) == 1:
            return next(iter(lost.values()))
        return "\n".join(f"{task}: {text}" for task, text in lost.items())

    def as_json(self) -> Mapping[str, Any]:
        tasks = [
            {"task": m.task, "points": m.points, "most": m.most, "text": m.text, **({"extra": True} if m.extra else {})}
            for m in self.marks
        ]
        return {
            "student": self.student,
            "file": self.file,
            "lesson": self.lesson,
            "points": self.points,
            "most": self.most,
            "reason": self.reason,
            "tasks": tasks,
        }


def grade_folder(folder: Path, ignored: Collection[Path] = ()) -> list[Graded]:
    """Mark every exercise in `folder`. Who has none for the lesson that most have handed in gets 0 points in it.

    `ignored` files belong to no student. `UsageError` if there is no exercise at all.
    """
    students = files_by_student(folder, ignored)
    lessons = {path: lesson_or_0(path) for paths in students.values() for path in paths}
    exercises = [
        (student, path, lessons[path]) for student, paths in students.items() for path in paths if lessons[path]
    ]
    if not exercises:
        raise UsageError(f"{folder}: no exercises there: expected files such as {folder}/NAME/my_ring.py")

    def graded(student: str, path: Path, lesson: float) -> Graded:
        return Graded(student, str(path), lesson, LESSONS[lesson].mark(path))

    with ThreadPoolExecutor(cores()) as pool:
        found = list(pool.map(graded, *zip(*exercises, strict=True)))
    handed_in = {(student, lesson): None for student, _, lesson in exercises}
    ((usual, _),) = Counter(lesson for _, lesson in handed_in).most_common(1)
    found += [
        _missing(student, paths, usual) for student, paths in students.items() if (student, usual) not in handed_in
    ]
    return sorted(found, key=lambda one: (one.lesson, one.student.casefold()))


def files_by_student(
    folder: Path, ignored: Collection[Path], modules: Sequence[str] | None = None
) -> dict[str, list[Path]]:
    """Return each student's files, without those that Macs, Jupyter and Python add.

    `modules` are the names of what they were to write, if that is no lesson's exercise. If it is empty, nothing shows
    whether a folder holds several students: then each top folder is one.
    """
    left_out = {path.resolve() for path in ignored}
    paths = [
        path
        for path in sorted(folder.rglob("*"))
        if not any(part.startswith((".", "__")) and part != "__init__.py" for part in path.relative_to(folder).parts)
        and path.resolve() not in left_out
    ]
    return _students_in(folder, paths, modules or (), has_sections=modules is None or bool(modules))


def _students_in(
    folder: Path, paths: Sequence[Path], modules: Sequence[str], has_sections: bool = True
) -> dict[str, list[Path]]:
    """Return the students of a folder and their files. `paths` are all that lie below it."""
    below = {
        top: [path for path in paths if top in path.parents] for top in paths if top.parent == folder and top.is_dir()
    }
    groups = {top: _students_in(top, inside, modules) for top, inside in below.items()}
    of_sections = has_sections and any(_is_a_class(found, top, modules) for top, found in groups.items())
    students: dict[str, list[Path]] = {}
    for top, inside in below.items():
        if of_sections and groups[top] and not _has_own_exercise(top, inside, modules):
            students |= {f"{top.name}/" * (len(below) > 1) + name: files for name, files in groups[top].items()}
        else:
            students[top.name] = [path for path in inside if not path.is_dir()]
    loose = [path for path in paths if path.parent == folder and not path.is_dir() and path.suffix not in NOBODYS]
    for path in sorted(loose, key=lambda path: not lesson_or_0(path)):
        before, *rest = re.split("|".join(modules or STEMS), path.name, flags=re.IGNORECASE)
        student = before.rstrip("_- ") if rest else ""
        if not student and not lesson_or_0(path):  # Ana.ipynb may lie beside Ana_my_ring.py
            student = path.stem if path.stem in students else ""
        students.setdefault(student or path.name, []).append(path)
    return students


def _is_a_class(students: Mapping[str, Sequence[Path]], folder: Path, modules: Sequence[str]) -> bool:
    """Return whether `folder` holds several students: a single one has each lesson once, or in `folder` itself."""
    named = [files for name, files in students.items() if not name.endswith((".py", ".ipynb"))]
    working = [files for files in named if _work(files, modules)]
    lessons = {lesson_or_0(path) for files in working for path in files} - {0}
    every = [path for files in students.values() for path in files]
    return len(working) > max(1, len(lessons)) and not _has_own_exercise(folder, every, modules)


def _work(files: Sequence[Path], modules: Sequence[str]) -> bool:
    code = [path.name.lower() for path in files if path.suffix in (".py", ".ipynb")]
    if modules:  # a project's folders of tests and plots are no further students
        return any(module.lower() in name and not name.startswith("test_") for name in code for module in modules)
    return bool(code)


def _has_own_exercise(folder: Path, paths: Sequence[Path], modules: Sequence[str]) -> bool:
    stems = tuple(stem.lower() for stem in modules or STEMS)
    return any(path.parent == folder and path.name.lower().startswith(stems) for path in paths)


def lesson_or_0(path: Path) -> float:
    """Return the lesson whose exercise the file is; 0 if it is none."""
    try:
        return lesson_of(path) if path.suffix.lower() == ".py" else 0
    except UsageError:
        return 0


def _missing(student: str, paths: Sequence[Path], lesson: float) -> Graded:
    reason = not_marked(LESSONS[lesson].file, paths)
    return Graded(student, None, lesson, [Mark(task.name, 0, task.points, reason) for task in LESSONS[lesson].tasks])


def not_marked(wanted: str, paths: Sequence[Path]) -> str:
    """Return the reason for a student who has these files, but not the one that is `wanted`."""
    names = ", ".join(
        [path.name + " (unreadable)" * (not path.exists()) for path in paths[:MOST_NAMED]]
        + ["..."] * (len(paths) > MOST_NAMED)
    )
    notebooks = bool(paths) and all(path.suffix == ".ipynb" for path in paths)
    found = f"only a notebook, {names}" if notebooks else names or "no file"
    return f"not marked: expected {wanted}, found {found}"


def as_csv(found: Sequence[Graded]) -> str:
    """Return a row for each student and lesson, with a column for each task."""
    tasks = list(dict.fromkeys(own.task for one in found for own in one.marks))
    rows: list[Sequence[Any]] = [("student", "lesson", "points", "most", *tasks, "file", "reason")]
    for one in found:
        points = {own.task: round(own.points, 2) for own in one.marks}
        reason = one.reason.replace("\n", "; ")
        rows.append((one.student, one.lesson, one.points, one.most, *map(points.get, tasks), one.file, reason))
    return csv_text(rows)

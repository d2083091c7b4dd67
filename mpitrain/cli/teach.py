"""`mpitrain teach`: the course's exercises, to begin, to check, and to grade."""

import json
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.messages.escaping import one_line
from mpitrain.errors import UsageError
from mpitrain.tools.teach.grading import Graded, as_csv, grade_folder
from mpitrain.tools.teach.lessons import LESSONS, Lesson, lesson_of
from mpitrain.tools.teach.marking import Mark
from mpitrain.tools.teach.pipeline_picture import Pipeline


def teach(
    action: Literal["start", "check", "grade", "gradescope"] | None = None,
    what: str = "",
    *,
    html: Annotated[Path | None, Parameter(negative="")] = None,
    json: Annotated[Path | None, Parameter(negative="")] = None,
    csv: Annotated[Path | None, Parameter(negative="")] = None,
) -> int:
    """Learn how collectives and distributed training work, in twelve lessons: mpitrain teach start 3

    Exercises are Python files with functions to fill in. Schedules are proved; functions run on virtual ranks. No
    mpirun is needed.

    Parameters
    ----------
    action
        start: write the exercise and the notebook of a lesson into this folder. check: mark a file, and show what is
        wrong. grade: mark all files in a folder and in its subfolders. gradescope: write autograder.zip for a lesson.
    what
        The lesson, 1 to 12; or the file; or the folder.
    html
        check: draw the first wrong schedule as a page, too.
    json
        grade: write the results to this file.
    csv
        grade: write a row for each student to this file, for a spreadsheet.
    """
    if action is None:
        raise UsageError("teach: expected start, check, grade or gradescope, as in teach start 3")
    if not what:
        lesson = f"a lesson, 1 to {len(LESSONS)}"
        expected = {"check": "a file, such as my_ring.py", "grade": "a folder of exercises"}.get(action, lesson)
        raise UsageError(f"teach {action}: expected {expected}")
    if action == "start":
        return start(lesson_named(what))
    if action == "check":
        return check(Path(what), html)
    if action == "grade":
        return grade(Path(what), json, csv)
    from mpitrain.tools.teach.gradescope import write_autograder

    lesson_named(what)
    write_autograder(Path("autograder.zip"), int(what))
    print("autograder.zip: upload it in Gradescope, under Configure Autograder")
    return 0


def lesson_named(text: str) -> Lesson:
    if not text.isdigit() or int(text) not in LESSONS:
        raise UsageError(f"teach {text}: expected a lesson, 1 to {len(LESSONS)}")
    return LESSONS[int(text)]


def start(lesson: Lesson) -> int:
    notebook = f"{lesson.folder}.ipynb"
    for name in (lesson.file, notebook):
        if Path(name).exists():
            raise UsageError(f"{name} is there already: rename it, or work in another folder")
    write_asked("teach start:", Path(lesson.file), [lesson.read(lesson.file)])
    write_asked("teach start:", Path(notebook), [lesson.read("lesson.ipynb")])
    print(f"{lesson.title}\n  {notebook}: read this first (jupyter lab {notebook})")
    print(f"  {lesson.file}: fill in its functions, then: mpitrain teach check {lesson.file}")
    return 0


def check(path: Path, html: Path | None) -> int:
    """0 if all is right."""
    lesson = LESSONS[lesson_of(path)]
    check_outputs({"--html": html}, [path])
    marks = lesson.mark(path)
    print(f"{lesson.title}: {path}")
    width, drawn, before = max(len(found.task) for found in marks), False, ""
    for found in marks:
        full, text = found.points == found.most, found.text.splitlines()
        sign, points = "✓" if full else "✗", f"{found.points:g} of {found.most}{' extra' * found.extra}"
        print(f"\n{sign} {found.task:{width}}  {points}{f'  {text[0]}' * full}")
        for line in [] if full else ["as above"] if found.text == before else text:
            print(f"    {line}")
        before = found.text
        printed = found.printed.splitlines()
        if printed:
            print("    it prints:", *printed[:PRINTED], *["..."] * (len(printed) > PRINTED), sep="\n      ")
        if found.failed is not None and not drawn:
            drawn = True  # one at a time
            show(found, html)
    if html is not None and not drawn:
        print(f"\nno page: there is no wrong schedule to draw, so {html} is not written")
    if waiting := [task.name for task in lesson.extras if task.name not in {found.task for found in marks}]:
        print(f"\nextra, and not begun: {', '.join(waiting)}")
    main, extra = ([found for found in marks if found.extra == kind] for kind in (False, True))
    total = f"{sum(found.points for found in main):g} of {sum(found.most for found in main)} points"
    if extra:
        total += f", and {sum(found.points for found in extra):g} of {sum(task.points for task in lesson.extras)} extra"
    print(f"\n{total}")
    return int(any(found.points < found.most for found in marks))


PRINTED = 12
"""Lines."""


def show(found: Mark, html: Path | None) -> None:
    from mpitrain.analysis.draw import drawn

    assert found.failed is not None
    if isinstance(found.failed, Pipeline):
        return show_pipeline(found, found.failed, html)
    grid, _ = drawn(found.failed)
    if found.failed.size <= 8 and any(found.failed.programs):
        print("\n" + "\n".join(f"    {line}".rstrip() for line in grid.splitlines()[1:]))
    if html is not None:
        from mpitrain.cli.draw import write_page
        from mpitrain.interconnect import read
        from mpitrain.tools.pages.film import film
        from mpitrain.tools.pages.page import films

        schedule = found.failed
        made, _ = film(schedule.algorithm, schedule.size, read("flat"), schedule.root)
        if made["fault"] is not None:
            made["fault"]["text"] = found.text  # with the hint of this exercise
        write_page(html, films(made["name"], [made]))


def show_pipeline(found: Mark, pipeline: Pipeline, html: Path | None) -> None:
    print("\n" + "\n".join(f"    {line}".rstrip() for line in pipeline.drawn().splitlines()))
    if html is not None:
        from mpitrain.cli.draw import write_page
        from mpitrain.tools.pages.page import films

        write_page(html, films(found.task, [pipeline.film(found.task, found.text)]))


def grade(folder: Path, json_file: Path | None, csv_file: Path | None) -> int:
    outputs = {option: path for option, path in (("--json", json_file), ("--csv", csv_file)) if path is not None}
    check_outputs(outputs, (path for path in folder.rglob("*") if path.suffix.lower() in (".py", ".ipynb")))
    found = grade_folder(folder, outputs.values())
    if json_file is not None:
        write_asked("--json", json_file, f"{json.dumps([one.as_json() for one in found], indent=2)}\n")
    if csv_file is not None:
        write_asked("--csv", csv_file, [as_csv(found).encode()])
    for number in sorted({one.lesson for one in found}):
        print(f"\nLesson {number}: {LESSONS[number].title}")
        table([one for one in found if one.lesson == number])
    return 0


WIDE = 160
"""Columns of the table in a file."""


def table(found: Sequence[Graded]) -> None:
    """Print the marks of one lesson."""
    from rich.table import Table

    from mpitrain.base.messages.console import Console

    rows, files = Table(), Counter(one.student for one in found)
    names = [one_line(one.student + f" ({one.file})" * (files[one.student] > 1)) for one in found]
    rows.add_column("student", overflow="fold", min_width=min(max(map(len, names)), 20))
    tasks = {own.task: f"{own.most}{' extra' * own.extra}" for one in found for own in one.marks}
    for task, most in tasks.items():
        rows.add_column(f"{task}\n({most})".replace("_", "_\n"), justify="right", no_wrap=True)
    rows.add_column("points", justify="right", no_wrap=True)
    rows.add_column("why points were lost", overflow="fold")
    for name, one in zip(names, found, strict=True):
        points = {own.task: f"{own.points:g}" for own in one.marks}
        rows.add_row(name, *(points.get(task, "") for task in tasks), f"{one.points:g}", one.reason)
    Console(width=None if sys.stdout.isatty() else WIDE, highlight=False).print(rows)

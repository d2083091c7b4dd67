"""`mpitrain teach`: the course's exercises, to begin, check, time and grade; and a lecturer's own."""

import json
import os
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.messages.escaping import one_line
from mpitrain.cli.arguments import Sizes, check_picture, sizes_of
from mpitrain.errors import UsageError
from mpitrain.tools.teach.assignment import Assignment
from mpitrain.tools.teach.grading import Graded, as_csv, grade_folder
from mpitrain.tools.teach.lessons import LESSONS, NUMBERS, lesson_of
from mpitrain.tools.teach.lessons.sendrecv import SENDRECV, gradients
from mpitrain.tools.teach.marking import Mark, is_wrong, mark
from mpitrain.tools.teach.pipeline_picture import Pipeline

RANKS = "1,3,8"

SIZES = ("1K", "4K", "16K", "64K", "256K", "1M", "4M", "16M", "64M")


def teach(
    action: Literal["start", "check", "time", "grade", "gradescope"] | None = None,
    what: str = "",
    *,
    html: Annotated[Path | None, Parameter(negative="")] = None,
    json: Annotated[Path | None, Parameter(negative="")] = None,
    csv: Annotated[Path | None, Parameter(negative="")] = None,
    tests: str | None = None,
    ranks: Annotated[str | None, Parameter(name=["-n", "--ranks"], alias="-np")] = None,
    nbytes: Sizes = SIZES,
    plot: Annotated[Path | None, Parameter(negative="")] = None,
) -> int:
    """Learn how collectives and distributed training work, in twelve lessons: mpitrain teach start 3

    Exercises are Python files with functions to fill in. Schedules are proved; functions run on virtual ranks. Only
    `time` starts real ranks.

    Parameters
    ----------
    action
        start: write the exercise and the notebook of a lesson into this folder. check: mark a file, and show what is
        wrong. time: measure the ring and the tree of my_sendrecv.py on real ranks. grade: mark all files in a folder
        and in its subfolders. gradescope: write autograder.zip for a lesson, or for --tests.
    what
        The lesson, 1 to 12, or 3.2 for the second part of lesson 3; or the file; or the folder.
    html
        check: draw the first wrong schedule as a page, too.
    json
        grade: write the results to this file.
    csv
        grade: write a row for each student to this file, for a spreadsheet.
    tests
        grade, gradescope: mark by your own pytest file, and not by a lesson. Add the files that it needs, except
        conftest.py: test_heat.py,rod.npy. A test gives 1 point, or those of @pytest.mark.points(3).
    ranks
        With --tests: the numbers of virtual ranks for tests with the mark mpi (default: 1,3,8).
        time: the number of real ranks (default: 4).
    nbytes
        time: the sizes of the array.
    plot
        time: the picture, .svg, .png or .pdf. Default: the file's name with .png.
    """
    if action is None:
        raise UsageError("teach: expected start, check, time, grade or gradescope, as in teach start 3")
    if tests is not None and not (action == "grade" or (action == "gradescope" and not what)):
        raise UsageError(f"--tests {tests}: expected it with teach grade FOLDER, or teach gradescope without a lesson")
    if ranks is not None and tests is None and action != "time":
        raise UsageError(f"--ranks {ranks}: expected --tests with it, since a lesson has its own ranks; or omit it")
    if not what and (action, tests is None) != ("gradescope", False):
        files = {"check": "a file, such as my_ring.py", "time": "a file, such as my_sendrecv.py"}
        expected = (files | {"grade": "a folder of exercises"}).get(action, f"a lesson, 1 to {max(LESSONS)}")
        raise UsageError(f"teach {action}: expected {expected}")
    if action == "start":
        return start(lesson_named(what))
    if action == "check":
        return check(Path(what), html)
    if action == "time":
        return time(Path(what), ranks or "4", nbytes, plot)
    assignment = None if tests is None else Assignment([*map(Path, tests.split(","))], ranks or RANKS)
    if action == "grade":
        return grade(Path(what), assignment, json, csv)
    from mpitrain.tools.teach.gradescope import write_autograder

    write_autograder(Path("autograder.zip"), assignment or lesson_named(what))
    print("autograder.zip: upload it in Gradescope, under Configure Autograder")
    return 0


def lesson_named(text: str) -> float:
    if text not in NUMBERS:
        raise UsageError(f"teach {text}: expected a lesson, 1 to {max(LESSONS)}")
    return NUMBERS[text]


def start(number: float) -> int:
    """Write a lesson's notebook, and the exercises of its parts from this one on."""
    lesson = LESSONS[number]
    notebook = f"{lesson.folder}.ipynb"
    files = [part.file for other, part in LESSONS.items() if part.folder == lesson.folder and other >= number]
    for name in (*files, notebook):
        if Path(name).exists():
            raise UsageError(f"{name} is there already: rename it, or work in another folder")
    write_asked("teach start:", Path(notebook), [lesson.read("lesson.ipynb")])
    print(f"{lesson.title}\n  {notebook}: read this first (jupyter lab {notebook})")
    for name in files:
        write_asked("teach start:", Path(name), [lesson.read(name)])
        print(f"  {name}: fill in its functions, then: mpitrain teach check {name}")
    return 0


def time(path: Path, ranks: str, nbytes: Sizes, plot: Path | None) -> int:
    """Time on real ranks those functions of lesson 3.2 that are right on as many virtual ones: others might hang."""
    from mpitrain.launch.job import AskedJob
    from mpitrain.launch.launcher import survey
    from mpitrain.launch.record import say

    if lesson_of(path) != 3.2:
        raise UsageError(f"teach time {path}: expected my_sendrecv.py, which `mpitrain teach start 3` writes")
    if not ranks.isdecimal() or int(ranks) < 2:
        raise UsageError(f"--ranks {ranks}: expected one number, 2 or more")
    sizes = sizes_of(nbytes)
    if sizes[0] < 8:
        raise UsageError(f"--nbytes {' '.join(nbytes)}: expected sizes from 8 on, which is one float64")
    plot = plot or Path(f"{path.stem}.png")
    check_picture(plot)
    check_outputs({"--plot": plot}, [path])
    # Short arrays, whose chunks are unequal if those of a timed array are.
    given = partial(gradients, length=int(ranks) + max(size // 8 % int(ranks) for size in sizes))
    marks = mark(path, [replace(task, sizes=[int(ranks)], given=given) for task in SENDRECV])
    wrong = {found.task: found.text.partition("\n")[0] for found in marks if is_wrong(found)}
    if len(wrong) == len(marks):
        raise UsageError(f"{path}: no function is right on {ranks} ranks; to see why: mpitrain teach check {path}")
    for name, reason in wrong.items():
        print(f"{name} is not timed: {reason}")
    functions = [found.task for found in marks if found.task not in wrong]
    asked = json.dumps({"path": str(path), "functions": functions, "sizes": sizes, "plot": str(plot)})
    command = (sys.executable, "-m", "mpitrain.tools.teach.timing", asked)
    code, line = AskedJob(survey(os.environ), command, reads=False, saves="", ranks=int(ranks)).run_once()
    if line:
        say(line)
    return code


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


def grade(folder: Path, assignment: Assignment | None, json_file: Path | None, csv_file: Path | None) -> int:
    outputs = {option: path for option, path in (("--json", json_file), ("--csv", csv_file)) if path is not None}
    inputs = [path for path in folder.rglob("*") if path.suffix.lower() in (".py", ".ipynb")]
    check_outputs(outputs, inputs + (assignment.paths if assignment else []))
    found = (assignment.grade_folder if assignment else grade_folder)(folder, outputs.values())
    if json_file is not None:
        write_asked("--json", json_file, f"{json.dumps([one.as_json() for one in found], indent=2)}\n")
    if csv_file is not None:
        write_asked("--csv", csv_file, [as_csv(found).encode()])
    for number in sorted({one.lesson for one in found}):
        print(f"\n{number}" if isinstance(number, str) else f"\nLesson {number}: {LESSONS[number].title}")
        table([one for one in found if one.lesson == number])
    return 0


WIDE = 160
"""Columns of the table in a file."""

MOST_TASKS = 8
"""That have a column each in the table. The CSV file has one for any number."""


def table(found: Sequence[Graded]) -> None:
    """Print the marks of one lesson."""
    from rich.table import Table

    from mpitrain.base.messages.console import Console

    rows, files = Table(), Counter(one.student for one in found)
    names = [one_line(one.student + f" ({one.file})" * (files[one.student] > 1)) for one in found]
    rows.add_column("student", overflow="fold", min_width=min(max(map(len, names)), 20))
    tasks = {own.task: f"{own.most}{' extra' * own.extra}" for one in found for own in one.marks}
    tasks = tasks if len(tasks) <= MOST_TASKS else {}
    for task, most in tasks.items():
        rows.add_column(f"{task}\n({most})".replace("_", "_\n"), justify="right", no_wrap=True)
    rows.add_column("points", justify="right", no_wrap=True)
    rows.add_column("why points were lost", overflow="fold")
    for name, one in zip(names, found, strict=True):
        points = {own.task: f"{round(own.points, 2):g}" for own in one.marks}
        rows.add_row(name, *(points.get(task, "") for task in tasks), f"{one.points:g}", one.reason)
    Console(width=None if sys.stdout.isatty() else WIDE, highlight=False).print(rows)

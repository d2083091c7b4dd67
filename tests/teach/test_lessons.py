"""Every lesson: its model solution gets all points, its exercise none, and typical mistakes their hints."""

import re
import subprocess
from pathlib import Path

import pytest
from mistakes import MISTAKES

from mpitrain.teach.lessons import LESSONS, lesson_of
from mpitrain.teach.marking import mark
from mpitrain.teach.submission import Limits

pytestmark = pytest.mark.busy

COURSE = Path(__file__).parents[2] / "docs/course"


@pytest.mark.parametrize("number", LESSONS)
def test_a_model_solution_is_right(number):
    lesson = LESSONS[number]
    marks = mark(COURSE / lesson.folder / "solution.py", lesson.tasks)
    assert [(found.task, found.points) for found in marks] == [(task.name, task.points) for task in lesson.tasks]
    assert sum(task.points for task in lesson.tasks) == 10


@pytest.mark.parametrize("number", LESSONS)
def test_an_exercise_is_not_written_yet(number):
    lesson = LESSONS[number]
    path = COURSE / lesson.folder / lesson.file
    assert lesson_of(path) == number
    for found in mark(path, lesson.tasks):
        assert found.points == 0 and re.fullmatch(r"line \d+ raises NotImplementedError: write .*", found.text)


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: f"{mistake.lesson}-{mistake.task}")
def test_a_typical_mistake_gets_the_hint_that_is_meant_for_it(mistake, tmp_path, monkeypatch):
    lesson = LESSONS[mistake.lesson]
    path = tmp_path / lesson.file
    path.write_text(f"{(COURSE / lesson.folder / 'solution.py').read_text()}\n{mistake.code}")
    monkeypatch.chdir(tmp_path)  # paths are shown as seen from here
    (found,) = [found for found in mark(path, lesson.tasks) if found.task == mistake.task]
    assert found.text == mistake.told.strip("\n")
    assert found.points < found.most


def test_a_weight_may_be_a_plain_number(tmp_path):
    lesson = LESSONS[8]
    path = tmp_path / lesson.file
    path.write_text((COURSE / lesson.folder / "solution.py").read_text().replace("Fraction(1, 2)", "0.5"))
    assert "0.5" in path.read_text() and all(found.points == found.most for found in mark(path, lesson.tasks))


def marked(tmp_path, code, number=3, **limits):
    lesson = LESSONS[number]
    path = tmp_path / lesson.file
    path.write_text(code)
    return [found.text for found in mark(path, lesson.tasks, Limits(**limits))]


def test_finished_algorithms_cannot_be_imported(tmp_path):
    (tmp_path / "helper.py").write_text("from mpitrain.collectives.ring import allreduce\n")
    for line in (
        "from mpitrain.collectives.ring import allreduce as my_allreduce",
        "from mpitrain.collectives import ring",
        "import mpitrain.collectives.catalogue",
        "import importlib; importlib.import_module('mpitrain.collectives.ring')",
        "import importlib; importlib.import_module('docs.course.3_ring.solution')",
        "from helper import *",
    ):
        assert "cannot be imported in an exercise" in marked(tmp_path, line)[0]
    assert "AttributeError" in marked(tmp_path, "import mpitrain\nmpitrain.collectives.ring.allreduce")[0]


def test_what_students_leave_in_a_file_does_no_harm(tmp_path):
    """A film at the end, as in the notebook; ranks that are numbers of NumPy; a process that would go on."""
    code = (COURSE / "3_ring/solution.py").read_text().replace("(rank + 1) % size", "np.int64((rank + 1) % size)")
    code = f"import subprocess\nimport numpy as np\nimport mpitrain\n{code}\nmpitrain.play(my_allreduce, ranks=4)\n"
    code += 'subprocess.Popen(["sleep", "98765"])\n'
    assert all(text.startswith("right") for text in marked(tmp_path, code))
    assert subprocess.run(["pgrep", "-f", "sleep 98765"]).returncode == 1


def test_a_file_that_never_ends_or_wants_too_much_is_stopped(tmp_path):
    told = marked(tmp_path, "while True:\n    pass\n", seconds=2)
    assert told == ["my_ring.py: it takes longer than 2 s: does a loop never end?"] * 3
    too_much = marked(tmp_path, "import numpy\nnumpy.ones(1 << 40)\n")[0]
    assert too_much == "it needs more memory than it may have"
    endless = """\
from mpitrain.collectives.algorithm import collective, per_rank
from mpitrain.collectives.steps import Step


@collective("reduce_scatter", chunks=per_rank)
def my_reduce_scatter(rank, size):
    while True:
        yield Step()
"""
    assert "rank 0's program does not end: it has yielded more than" in marked(tmp_path, endless)[0]


def test_a_function_that_never_ends_costs_its_own_points_only(tmp_path):
    code = (COURSE / "1_messages/solution.py").read_text() + "\n\ndef running_sum(comm, mine):\n    while True: pass\n"
    first, second, third = marked(tmp_path, code, 1, seconds=4)
    assert first.startswith("right") and third.startswith("right")
    assert second == "my_messages.py in running_sum: it takes longer than 4 s: does a loop never end?"


def test_only_data_come_back(tmp_path):
    """What is unpickled or evaluated could do anything; this is neither."""
    for returned, told in (
        ("lambda: exit()", "a function"),
        ("mine, 1", "a list of unlike things"),
        ("[None]", "an array of shape 1"),
    ):
        code = (COURSE / "1_messages/solution.py").read_text() + f"\n\ndef shift(comm, mine):\n    return {returned}\n"
        assert f"rank 0 returns {told}, expected" in marked(tmp_path, code, 1)[0]

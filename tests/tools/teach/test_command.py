"""`mpitrain teach`, as a student and a lecturer use it."""

import csv
import json
import re
from pathlib import Path

import pytest

from mpitrain.cli.teach import teach
from mpitrain.errors import UsageError
from mpitrain.tools.teach.gradescope import results
from mpitrain.tools.teach.grading import files_by_student
from mpitrain.tools.teach.lessons import LESSONS, lesson_of

COURSE = Path(__file__).parents[3] / "docs/course"

WRONG = """
@collective("allgather", chunks=per_rank)
def my_allgather(rank, size):
    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(size - 1):
        yield Step(send=[Send(right, rank)], recv=[Copy(left, left)])
"""

TOLD = """\
Ring allreduce: my_ring.py

✓ my_reduce_scatter  4 of 4  right: 15 rounds on 16 ranks

✗ my_allgather       0 of 3
    my_ring.py, 3 ranks, at the end: rank 0's chunk 1 lacks the data of rank 1
    Hint: Forward what has come in the step before, size - 1 times.

      0→1: send chunk 0 to rank 1
      2←2: replace chunk 2 by what rank 2 sent
      ✗: wrong, or waits for ever

    round  rank 0   rank 1   rank 2
    1      0→1 2←2  1→2 0←0  2→0 1←1
    2      0→1 2←2  1→2 0←0  2→0 1←1
    end    ✗        .        .
"""


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.thorough
def test_one_starts_a_lesson_and_checks_it(capsys):
    assert teach("start", "3") == 0
    assert sorted(path.name for path in Path().iterdir()) == ["3_ring.ipynb", "my_ring.py", "my_sendrecv.py"]
    with pytest.raises(UsageError, match=r"my_ring\.py is there already: rename it, or work in another folder"):
        teach("start", "3")
    capsys.readouterr()
    assert teach("check", "my_ring.py") == 1
    assert capsys.readouterr().out.endswith("\n0 of 10 points\n")
    Path("my_ring.py").write_bytes((COURSE / "3_ring/solution.py").read_bytes())
    assert teach("check", "my_ring.py", html=Path("page.html")) == 0
    assert "\nno page: there is no wrong schedule to draw, so page.html is not written\n" in capsys.readouterr().out


def test_a_wrong_schedule_is_explained_and_drawn(capsys):
    Path("my_ring.py").write_text((COURSE / "3_ring/solution.py").read_text() + "\n" + WRONG)
    assert teach("check", "my_ring.py", html=Path("wrong.html")) == 1
    assert capsys.readouterr().out.startswith(TOLD)
    assert "yield Step(send=[Send(right, rank)]" in Path("wrong.html").read_text()


def test_a_schedule_without_steps_is_not_drawn(capsys):
    code = (COURSE / "2_trees/solution.py").read_text()
    Path("my_trees.py").write_text(re.sub(r"(def my_bcast.*\n)", r"\1    return\n", code))
    assert teach("check", "my_trees.py") == 1
    out = capsys.readouterr().out
    assert "✗ my_bcast" in out and "✓ my_reduce" in out and "round  rank 0" not in out


@pytest.mark.thorough
def test_a_page_shows_the_code_of_the_file_that_was_checked(capsys):
    Path("ann").mkdir()
    Path("ann/my_ring.py").write_text((COURSE / "3_ring/solution.py").read_text() + "\n" + WRONG)
    Path("my_ring.py").write_text("# another file\n" * 40)
    assert teach("check", "ann/my_ring.py", html=Path("wrong.html")) == 1
    assert "    ann/my_ring.py, 3 ranks" in capsys.readouterr().out
    assert "yield Step(send=[Send(right, rank)]" in Path("wrong.html").read_text()


HANGS = """
def my_pipeline(stage, stages, microbatches):
    for microbatch in range(microbatches):
        if stage < 2:
            yield from (f"F{microbatch}", f"B{microbatch}")
        else:
            yield f"F{microbatch}"
    if stage >= 2:
        yield from (f"B{microbatch}" for microbatch in range(microbatches))
"""

CYCLE = """\
✗ my_pipeline  0 of 4
    my_parallel.py:5, 4 stages, 8 microbatches: deadlock: stage 1 waits in B0 for B0 of stage 2, stage 2 waits in F1 \
for F1 of stage 1
"""

PICTURE = """\
    stage 0  F0 .. .. .. ✗ B0
    stage 1  .. F0 .. .. ✗ B0
    stage 2  .. .. F0 .. ✗ F1
    stage 3  .. .. .. F0 ✗ F1
"""


@pytest.mark.thorough
def test_a_pipeline_that_hangs_gets_its_cycle_and_its_picture(capsys):
    Path("my_parallel.py").write_text(HANGS)
    assert teach("check", "my_parallel.py", html=Path("wrong.html")) == 1
    out = capsys.readouterr().out
    assert CYCLE in out and PICTURE in out
    assert "F1, at my_parallel.py:7: waits for ever" in Path("wrong.html").read_text()


@pytest.mark.thorough
def test_extra_tasks_leave_the_points_of_a_lesson_as_they_were(capsys):
    solution, exercise = ((COURSE / "6_sgd" / name).read_text() for name in ("solution.py", "my_sgd.py"))
    earlier = solution.partition("def bucket_sum")[0]
    files = {
        "earlier": earlier,
        "not begun": earlier + exercise[exercise.index("def bucket_sum") :],
        "tried": solution.replace("if waiting:", "if False:"),
    }
    for student, text in files.items():
        (Path("all") / student).mkdir(parents=True)
        (Path("all") / student / "my_sgd.py").write_text(text)
    assert teach("grade", "all", csv=Path("marks.csv")) == 0
    with open("marks.csv", newline="") as file:
        rows = [(row["points"], row["most"], row["bucket_sum"], row["overlapped"]) for row in csv.DictReader(file)]
    assert rows == [("10", "10", "", ""), ("10", "10", "", ""), ("10", "10", "2", "0.3")]
    assert sum(test["score"] for test in results(6, Path("all/tried"))["tests"]) == 10
    capsys.readouterr()
    assert teach("check", "all/not begun/my_sgd.py") == 0
    assert capsys.readouterr().out.endswith("\nextra, and not begun: bucket_sum, overlapped\n\n10 of 10 points\n")


@pytest.mark.parametrize("number", LESSONS)
def test_a_renamed_exercise_is_known_by_its_first_line_or_its_functions(number):
    teach("start", str(number))
    text = Path(LESSONS[number].file).read_text()
    for kept in (text.partition("\n")[0], text.partition("\n")[2]):
        Path("final.py").write_text(kept)
        assert lesson_of(Path("final.py")) == number


@pytest.mark.thorough
def test_a_folder_is_graded(capsys):
    for student, number, file in (("ann", 3, "solution.py"), ("bob", 3, "my_ring.py"), ("ann", 6, "solution.py")):
        folder = Path("all") / student
        folder.mkdir(parents=True, exist_ok=True)
        (folder / LESSONS[number].file).write_bytes((COURSE / LESSONS[number].folder / file).read_bytes())
    (Path("all") / "eve_my_ring.py").write_text('"""Lesson 3"""\nimport nothing_like_this\n')
    (Path("all") / "Joe_My_Ring (1).py").write_text("")  # as browsers and people name them
    (Path("all") / "kim/.ipynb_checkpoints").mkdir(parents=True)
    (Path("all") / "kim/.ipynb_checkpoints/my_ring-checkpoint.py").touch()
    (Path("all") / "notes.py").write_text("")
    assert teach("grade", "all", json=Path("marks.json")) == 0
    marks = {(one["student"], one["lesson"]): one["points"] for one in json.loads(Path("marks.json").read_text())}
    assert marks == {("ann", 3): 10, ("bob", 3): 0, ("ann", 6): 10, ("eve", 3): 0, ("Joe", 3): 0} | {
        ("kim", 3): 0, ("notes.py", 3): 0,
    }  # fmt: skip
    out = capsys.readouterr().out
    assert "│ ann " in out and " reduce_ ┃" in out and "…" not in out


@pytest.mark.thorough
def test_every_student_has_a_row_with_the_reason(capsys):
    solution = (COURSE / "3_ring/solution.py").read_text()
    files = {
        "Cy [late]/my_ring.py": solution.replace("(rank - k - 1) % size)]", "rank - k - 2 % size)]", 1),
        "Di/ring final.py": solution.partition("\n")[2],
        "Ed/3_ring.ipynb": "{}",
        "=HYPERLINK(1)/my_ring.py.txt": solution,
        "Fay\x1b[2J\n:smile:/my_ring.py": "raise ValueError('[/late] \\x1b[31m')",
        "Gus_3_ring.ipynb": "{}",
        "marks.csv": "of last time",
    }
    for name, text in files.items():
        (Path("all") / name).parent.mkdir(parents=True, exist_ok=True)
        (Path("all") / name).write_text(text)
    assert teach("grade", "all", json=Path("marks.json"), csv=Path("all/marks.csv")) == 0
    found = {one["student"]: (one["points"], one["reason"]) for one in json.loads(Path("marks.json").read_text())}
    points, reason = found.pop("Cy [late]")
    assert (points, [line.split(":")[0] for line in reason.splitlines()]) == (3, ["my_reduce_scatter", "my_allreduce"])
    assert found == {
        "=HYPERLINK(1)": (0, "not marked: expected my_ring.py, found my_ring.py.txt"),
        "Di": (10, ""),
        "Ed": (0, "not marked: expected my_ring.py, found only a notebook, 3_ring.ipynb"),
        "Fay\x1b[2J\n:smile:": (0, "my_ring.py:1: ValueError: [/late] \x1b[31m"),
        "Gus": (0, "not marked: expected my_ring.py, found only a notebook, Gus_3_ring.ipynb"),
    }
    with open("all/marks.csv", newline="") as file:
        rows = {row["student"]: row for row in csv.DictReader(file)}
    assert list(rows) == ["'=HYPERLINK(1)", "Cy [late]", "Di", "Ed", "Fay\\x1b[2J\n:smile:", "Gus"]
    assert [rows["Cy [late]"][name] for name in ("points", "most", "my_allgather")] == ["3", "10", "3"]
    assert rows["Ed"]["reason"] == found["Ed"][1]
    out = capsys.readouterr().out
    for text in ("Cy [late]", "Fay\\x1b[2J\\n:smile:", "[/late] \\x1b[31m", found["Ed"][1]):
        assert text in out


@pytest.mark.parametrize(
    ("files", "students"),
    [
        ("hw/Ana/my_ring.py hw/Bo/my_ring.py hw/Cy/3_ring.ipynb README.md", "Ana Bo Cy"),
        ("hw/Ana_my_ring.py hw/Bo_my_ring.py", "Ana Bo"),
        ("a/Ana/my_ring.py a/Bo/3_ring.ipynb b/Cy/my_ring.py", "a/Ana a/Bo b/Cy"),
        ("Ana/3/my_ring.py Ana/6/my_sgd.py Bo/my_ring.py Bo/old/my_ring.py Bo/older/my_ring.py", "Ana Bo"),
    ],
)
def test_students_are_found_in_sections_and_downloads(files, students):
    for name in files.split():
        (Path("all") / name).parent.mkdir(parents=True, exist_ok=True)
        (Path("all") / name).touch()
    assert list(files_by_student(Path("all"), ())) == students.split()


@pytest.mark.thorough(except_for=["rank + 1 % size"])
@pytest.mark.parametrize(
    ("lesson", "right", "wrong", "hint"),
    [
        (3, "(rank - k - 1) % size", "rank - k - 2 % size", "2 alone. Write (rank - k - 2) % size."),
        (3, "(rank + 1) % size", "rank + 1 % size", "1 alone. Write (rank + 1) % size."),
        (1, "(comm.rank + 1) % comm.size", "comm.rank + 1 % comm.size", "1 alone. Write (comm.rank + 1) % comm.size."),
    ],
)
def test_missing_brackets_are_named(capsys, lesson, right, wrong, hint):
    text = (COURSE / LESSONS[lesson].folder / "solution.py").read_text()
    Path("mine.py").write_text(text.replace(right, wrong, 1))
    assert teach("check", "mine.py") == 1
    line = text[: text.index(right)].count("\n") + 1
    assert f"Hint: Brackets are missing in line {line}: in {wrong}, % applies to {hint}\n" in capsys.readouterr().out


def test_what_is_wrong_is_one_line():
    for arguments, told in (
        ((), "teach: expected start, check, time, grade or gradescope, as in teach start 3"),
        (("start", "13"), "teach 13: expected a lesson, 1 to 12"),
        (("time",), "teach time: expected a file, such as my_sendrecv.py"),
        (("check", "my_ring.py"), "cannot read my_ring.py: No such file or directory"),
        (("grade", "."), r"\.: no exercises there: expected files such as \./NAME/my_ring.py"),
    ):
        with pytest.raises(UsageError, match=told):
            teach(*arguments)
    Path("other.py").write_text("")
    with pytest.raises(UsageError, match=r'other\.py: expected "Lesson 1" to "Lesson 12" in its first line'):
        teach("check", "other.py")

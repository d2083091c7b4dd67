"""`teach grade --tests`: a lecturer's own pytest file marks a folder of students."""

import csv
import json
from pathlib import Path

import pytest

from mpitrain.cli.teach import teach
from mpitrain.errors import UsageError
from mpitrain.tools.teach.assignment import Assignment
from mpitrain.tools.teach.grading import files_by_student
from mpitrain.tools.teach.submission import Limits

COURSE = Path(__file__).parents[3] / "docs/course"

TESTS = """\
import pytest
from sums import double, total


@pytest.mark.points(3)
def test_total(comm):
    assert total(comm, comm.rank) == comm.size * (comm.size - 1) // 2


def test_double():
    assert double(2) == 4
"""

DOUBLE = "def double(x):\n    return 2 * x\n\n\n"


def sums(body="return comm.allreduce(x)"):
    return f"import os, sys, pytest\n{DOUBLE}def total(comm, x):\n    {body}\n"


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def graded(ranks, tests="test_sums.py"):
    assert teach("grade", "all", tests=tests, ranks=ranks, json=Path("marks.json"), csv=Path("marks.csv")) == 0
    return {one["student"]: (one["points"], one["reason"]) for one in json.loads(Path("marks.json").read_text())}


@pytest.mark.thorough
def test_a_deadlock_costs_one_test_on_its_ranks_and_has_its_reason():
    hangs = "return comm.allreduce(x) if comm.size < 5 else comm.recv(source=(comm.rank + 1) % comm.size)"
    write({"test_sums.py": TESTS, "all/Ana/sums.py": sums(), "all/=1+1/sums.py": sums(hangs)})
    found = graded("1,2,3,5,8")
    assert found["Ana"] == (4, "")
    points, reason = found["=1+1"]
    assert points == 1 + 3 * 3 / 5 and reason.startswith("test_total: 5 ranks: deadlock")
    assert "rank 0 waits for rank 1" in reason
    with open("marks.csv", newline="") as file:
        rows = [(row["student"], row["most"], row["test_total"], row["test_double"]) for row in csv.DictReader(file)]
    assert rows == [("'=1+1", "4", "1.8", "1"), ("Ana", "4", "3", "1")]


@pytest.mark.thorough
def test_a_students_files_change_neither_the_tests_nor_the_marks_of_others():
    wrong = sums("return -1")
    write({
        "test_sums.py": TESTS, "sums.py": sums(),
        "all/Ana/work/sums.py": sums(), "all/Ana/work/conftest.py": "raise SystemExit", "all/Ana/work/__init__.py": "?",
        "all/Ana/work/pytest.ini": "[pytest]\naddopts = -k nothing",
        "all/Bo/sums.py": wrong, "all/Bo/test_sums.py": "def test_total(): pass\ndef test_more(): pass",
        "all/Cy/notes.txt": "", "all/Di_sums (1).py": sums(), "all/Ed/sums.py": "def double(:",
        "all/Fay/sums.py": sums("[open(name, 'w').close() for name in os.listdir() if name.startswith('test_')]"),
    })  # fmt: skip
    found = graded("2")
    assert {student: points for student, (points, _) in found.items()} == {
        "Ana": 4, "Bo": 1, "Cy": 0, "Di": 4, "Ed": 0, "Fay": 0,
    }  # fmt: skip
    assert found["Cy"][1] == "not marked: expected sums.py, found notes.txt"
    assert 'File "sums.py", line 1' in found["Ed"][1] and "SyntaxError" in found["Ed"][1]
    assert found["Fay"][1] == "not marked: the code has changed its copy of test_sums.py"
    assert Path("test_sums.py").read_text() == TESTS


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("while True: print('more' * 99); print('more' * 9, file=sys.stderr)", "it computes for more than 4 s"),
        ("sys.exit(0)", "sums.py:7, 2 ranks: SystemExit: 0"),
        ("os._exit(0)", "the process ended with code 0"),
        ("__import__('ctypes').string_at(0)", "it has crashed, with signal 11"),
        ("bytearray(1 << 40)", "MemoryError"),
        ("pytest.skip('later')", "Skipped: later"),
        ("pytest.exit('done', 0)", "it has not run to its end"),
    ],
    ids=["flood", "exit", "hard exit", "crash", "memory", "skip", "end of pytest"],
)
def test_a_function_that_ends_badly_costs_its_own_test(body, reason):
    write({"test_sums.py": TESTS, "Ana/sums.py": sums(body)})
    marks = Assignment([Path("test_sums.py")], "2", Limits(seconds=4)).grade("Ana", [Path("Ana/sums.py")]).marks
    assert [found.points for found in marks] == [0, 1] and reason in marks[0].text


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("line", "reason"),
    [("raise SystemExit('needs 3')", "sums.py:2, 2 ranks: SystemExit: needs 3"), ("MPI.COMM_WORLD.recv()", "deadlock")],
    ids=["exit", "deadlock"],
)
def test_an_import_that_ends_badly_has_its_reason(line, reason):
    write({"test_sums.py": TESTS.partition("def test_double")[0], "all/Ana/sums.py": f"from mpi4py import MPI\n{line}"})
    points, told = graded("2")["Ana"]
    assert points == 0 and reason in told


@pytest.mark.thorough
def test_the_lecturers_helpers_fixtures_and_skips_are_kept():
    tests = """\
import pytest
from mpi4py import MPI
from reference import WANTED

SIZE = MPI.COMM_WORLD.Get_size()


@pytest.mark.mpi
@pytest.mark.skipif(SIZE == 1, reason="needs a partner")
def test_total(module):
    assert module.total(MPI.COMM_WORLD, 1) == WANTED * SIZE


@pytest.mark.skip
def test_next_year():
    pass
"""
    fixture = "import pytest\nimport sums\n\n\n@pytest.fixture\ndef module():\n    return sums\n"
    write({"own/test_sums.py": tests, "own/conftest.py": fixture, "own/reference.py": "WANTED = 1"})
    write({"all/Ana/sums.py": sums(), "all/Bo/sums.py": sums("return 0"), "all/Bo/reference.py": "WANTED = 0"})
    found = graded("1,3", "own/test_sums.py,own/reference.py")
    assert (found["Ana"], found["Bo"][0]) == ((1, ""), 0)


@pytest.mark.parametrize(
    ("files", "students"),
    [
        ("hw/Ana/heat.py hw/Bo/heat.py hw/Cy/notes.txt", "Ana Bo Cy"),
        ("Ana_heat.py Bo_12_Heat.py", "Ana Bo_12"),
        ("Ana/src/heat.py Ana/tests/test_heat.py Ana/plots/plot.py Bo/heat.py", "Ana Bo"),
    ],
)
def test_students_are_found_by_the_tested_module(files, students):
    write({f"all/{name}": "" for name in files.split()})
    assert list(files_by_student(Path("all"), (), ["heat"])) == students.split()


def test_without_a_known_module_each_top_folder_is_a_student():
    write({"all/Ana/src/heat.py": "", "all/Ana/docs/conf.py": "", "all/Bo/heat.py": ""})
    assert list(files_by_student(Path("all"), (), [])) == ["Ana", "Bo"]


@pytest.mark.thorough
def test_serial_tests_find_their_data_and_imports_and_a_skipped_one_counts_for_nobody():
    tests = """\
import pytest

try:
    import optional_package
except ImportError:
    pass


def test_double():
    from sums import double

    assert double(int(open("data/five.txt").read())) == 10


@pytest.mark.skipif(True, reason="not here")
def test_elsewhere():
    pass
"""
    write({"own/test_sums.py": tests, "own/data/five.txt": "5", "all/Bo/notes.txt": ""})
    write({"all/Ana/src/sums.py": DOUBLE, "all/Ana/src/data": "", "all/Ana/docs/conf.py": ""})
    found = graded("1", "own/test_sums.py,own/data/five.txt")
    assert (found["Ana"], found["Bo"][0]) == ((1, ""), 0)
    assert [one["most"] for one in json.loads(Path("marks.json").read_text())] == [1, 1]


@pytest.mark.thorough
def test_a_file_runs_on_the_given_ranks_only_and_an_exit_costs_one_number_of_them():
    header = "from mpi4py import MPI\nassert MPI.COMM_WORLD.size > 1\n"
    write({"test_sums.py": TESTS.partition("def test_double")[0], "conftest.py": "import sums"})
    write({"all/Ana/sums.py": header + sums("return os._exit(1) if comm.size == 2 else comm.allreduce(x)")})
    assert graded("2,3") == {"Ana": (1.5, "2 ranks: test_sums.py in test_total: the process ended with code 1")}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "stub", "points"),
    [
        ("heat", "exchange = diffuse = lambda comm, mine, *steps: mine", [0, 1, 0, 0]),  # 0 steps change nothing
        ("sorting", "partner = sort = lambda comm, mine, *number: mine", [0, 0, 0, 0]),
        ("kmeans", "from solution import nearest\nmove = lambda comm, points, centres: centres", [1, 0]),
    ],
    ids=["heat", "sorting", "kmeans"],
)
def test_a_function_that_does_nothing_fails_an_example_assignment(name, stub, points):
    folder = COURSE / "assignments" / name
    write({f"Ana/{name}.py": stub, "Ana/solution.py": (folder / "solution.py").read_text()})
    marks = Assignment([folder / f"test_{name}.py"], "3").grade("Ana", list(Path("Ana").iterdir())).marks
    assert [found.points for found in marks] == points


def test_wrong_options_are_one_line():
    for arguments, options, told in (
        (("grade", "all"), {"tests": "none.py"}, "--tests none.py: No such file or directory: expected a file for"),
        (("grade", "all"), {"tests": "none.py", "ranks": "0,2"}, "--ranks 0,2: expected numbers from 1 on"),
        (("grade", "all"), {"ranks": "2"}, "--ranks 2: expected --tests with it"),
        (("gradescope", "3"), {"tests": "none.py"}, "--tests none.py: expected it with teach grade FOLDER, or"),
    ):
        with pytest.raises(UsageError, match=told):
            teach(*arguments, **options)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("tests", "told"),
    [
        ("import sums", "--tests test_sums.py: pytest finds no tests"),
        ("def test(:", "--tests test_sums.py: .*SyntaxError"),
        (TESTS.replace("(3)", "('all')"), r"test_total: points\(all\): expected one number, 0 or more"),
        (TESTS, "all: no submissions there: expected files such as all/NAME/sums.py"),
        ("import other\ndef test(): pass", "no test would run on 2 ranks: add @pytest.mark.mpi to .* or use --ranks 1"),
        (
            "import other, absent\ndef test(comm): pass",
            "it imports absent, which is not installed and in no submission",
        ),
    ],
    ids=["no tests", "syntax", "points", "no students", "no mark", "no package"],
)
def test_the_lecturers_own_mistakes_give_no_marks(tests, told):
    write({"test_sums.py": tests, "all/Ana/other.py": ""})
    with pytest.raises(UsageError, match=told):
        graded("2")

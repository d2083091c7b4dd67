"""`make quick` takes the tests of what has changed, the closest first, and without the slow cases."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from durations import TABLE, file_of, read_table, updated
from mirror import IMPORTS_IT, ITSELF, SAME_FOLDER, SAME_NAME, mirrors
from quick import changed_files, choose, main

ROOT = Path(__file__).parents[2]

TESTS = {
    "tests/nn/test_linear.py": "from mpitrain.nn import Linear",
    "tests/nn/test_dropout.py": "",
    "tests/kernels/test_dropout.py": "",
    "tests/kernels/native/test_products.py": "",
    "tests/cli/test_price.py": "def test():\n    from mpitrain.nn import linear",
    "tests/engines/watch/test_stacks.py": "",
    "tests/mpi/test_world.py": "from suite_world import *",
    "tests/test_files.py": "",
}


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (
            "mpitrain/nn/linear.py",
            {"nn/test_linear": SAME_NAME, "cli/test_price": IMPORTS_IT, "nn/test_dropout": SAME_FOLDER},
        ),
        ("mpitrain/files.py", {"test_files": SAME_NAME}),
        ("mpitrain/errors.py", {"mpi/test_world": IMPORTS_IT}),
        ("mpitrain/engines/watch/new/a.py", {"engines/watch/test_stacks": SAME_FOLDER, "mpi/test_world": SAME_FOLDER}),
        ("kernels/dropout.cu", {"kernels/test_dropout": SAME_NAME, "kernels/native/test_products": SAME_FOLDER}),
        ("kernels/native/matmul.c", {"kernels/native/test_products": SAME_FOLDER}),
        ("tests/nn/test_dropout.py", {"nn/test_dropout": ITSELF}),
        ("tests/support/suite_world.py", {"mpi/test_world": IMPORTS_IT}),
        ("LICENSE", {}),
    ],
)
def test_which_tests_mirror_a_file(tmp_path, changed, expected):
    write(tmp_path, TESTS | {"tests/support/suite_world.py": "import mpitrain.errors"})
    assert mirrors(tmp_path, [changed], TESTS) == {f"tests/{name}.py": way for name, way in expected.items()}


def test_the_closest_files_are_taken_while_they_fit():
    closeness = {"far": SAME_FOLDER, "near": SAME_NAME, "long": IMPORTS_IT, "tests/mpi/a": IMPORTS_IT}
    table = {"far": 2, "near": 8, "long": 12, "tests/mpi/a": 4}  # two workers share all but the last
    assert choose(closeness, table, 10) == (["near", "tests/mpi/a", "far"], ["long"])


def test_changed_files_are_the_uncommitted_ones_or_else_those_of_the_last_commit(tmp_path, capfd):
    def commit(files):
        write(tmp_path, files)
        for words in ("init -q", "add .", "-c user.name=a -c user.email=a@example.org commit -qm a"):
            subprocess.run(["git", *words.split()], cwd=tmp_path, check=True)

    commit({"old": "", ".gitignore": "ignored"})
    commit({"a b": "1"})
    assert changed_files(tmp_path) == ["a b"]
    write(tmp_path, {"new": "", "ignored": ""})
    (tmp_path / "old").unlink()
    assert changed_files(tmp_path) == ["old", "new"]
    assert changed_files(tmp_path, "HEAD~") == ["a b", "old", "new"]
    assert main(tmp_path, "nowhere") == 2 and "cannot compare with nowhere" in capfd.readouterr().err


def test_a_table_lists_slow_cases_and_sums_the_others(tmp_path):
    write(tmp_path, {"a.py": "", "b.py": ""})
    old = {"a.py": 9, "a.py::was_slow": 3, "b.py": 1, "b.py::slow": 2, "deleted.py": 1}
    measured = {"a.py::was_slow": 0.25, "a.py::fast": 0.5, "a.py::slow[x::y]": 1.5}
    assert updated(old, measured, tmp_path) == {"a.py": 0.75, "a.py::slow[x::y]": 1.5, "b.py": 1, "b.py::slow": 2}


@pytest.mark.thorough
def test_pytest_omits_exactly_the_cases_of_the_table(tmp_path):
    tests = "def test_slow():\n    assert False\n\ndef test_slower():\n    pass\n"
    write(tmp_path, {"test_a.py": tests, TABLE: "0.1\ttest_a.py\n7.0\ttest_a.py::test_slow\n", "pytest.ini": ""})
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = sys.executable, "-m", "pytest", "-p", "durations", "--omit-slow", "--store-durations"
    done = subprocess.run(command, cwd=tmp_path, env=variables, text=True, capture_output=True)
    assert done.returncode == 0 and "1 passed, 1 deselected" in done.stdout
    assert "test_a.py" in read_table(tmp_path / TABLE) and "7.0" not in (tmp_path / TABLE).read_text()


def test_the_stored_table_names_files_that_exist():
    files = set(map(file_of, read_table(ROOT / TABLE)))
    assert files and [name for name in files if not (ROOT / name).exists()] == [], f"rename or delete them in {TABLE}"

"""Each test is in exactly one suite, and a marker cannot drop one from all of them."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from coverage_by_folder import table

HERE = Path(__file__).parent
MOVED = """
import pytest

@pytest.mark.thorough(except_for=["{kept}"])
@pytest.mark.parametrize("case", ["fp16", "fp32"])
def test_it(case):
    pass
"""


@pytest.fixture
def collect(tmp_path):
    """Collects a test file with the project's conftest.py; gives the exit code, and all that is printed."""
    shutil.copy(HERE / "conftest.py", tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = thorough\n")
    variables = os.environ | {"PYTHONPATH": str(HERE / "support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run(text, suite, *options, full="", how="--collect-only"):
        (tmp_path / "test_a.py").write_text(text)
        command = sys.executable, "-m", "pytest", how, "--quiet", f"--suite={suite}", *options
        done = subprocess.run(command, cwd=tmp_path, env=variables | {"FULL": full}, text=True, capture_output=True)
        return done.returncode, done.stdout + done.stderr

    return run


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize(("suite", "case"), [("plain", "fp32"), ("thorough", "fp16")])
def test_an_exception_stays_plain_and_the_other_cases_move(collect, suite, case):
    code, printed = collect(MOVED.format(kept="32"), suite)
    assert code == 0 and printed.startswith(f"test_a.py::test_it[{case}]\n\n1/2 tests collected")


def test_an_exception_that_matches_no_case_is_refused(collect):
    code, printed = collect(MOVED.format(kept="fp64"), "plain")
    assert code and "test_a.py::test_it: except_for has 'fp64', which is in the id of no case" in printed


def test_a_marker_that_its_suite_would_not_find_is_refused(collect):
    code, printed = collect("import pytest\n@getattr(pytest.mark, 'thorough')\ndef test_it(): pass", "plain")
    assert code and "--suite=thorough would skip this file" in printed


@pytest.mark.thorough
def test_the_shares_have_every_case_once(collect):
    text = "import pytest\n@pytest.mark.parametrize('n', range(31))\ndef test_it(n): pass"
    shares = [re.findall(r"test_it\[(\d+)", collect(text, "plain", f"--share={k}/3")[1]) for k in (1, 2, 3)]
    assert all(shares) and sorted(int(case) for cases in shares for case in cases) == list(range(31))
    assert "invalid share value: '4/3'" in collect(text, "plain", "--share=4/3")[1]


@pytest.mark.thorough
def test_a_thinned_grid_keeps_each_value_of_each_argument_and_is_whole_with_full(collect):
    text = """
import pytest
@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("letter", [["a"], ["b"], ["c"]], ids="abc")
@pytest.mark.parametrize("ranks", [1, 2, 3, 5])
def test_it(ranks, letter): pass
"""
    thinned, whole = (re.findall(r"test_it\[(.)-(.)", collect(text, "thorough", full=full)[1]) for full in ("", "1"))
    assert (len(thinned), len(whole)) == (4, 12)
    assert [set(values) for values in zip(*thinned, strict=True)] == [set("1235"), set("abc")]


@pytest.mark.thorough
def test_a_suite_fails_if_all_its_tests_are_skipped(collect):
    text = "import pytest\ndef test_it(): pytest.skip('needs root')\n"
    code, printed = collect(text, "plain", how="-rs")
    assert code == 1 and "all tests were skipped" in printed
    assert collect(f"{text}def test_more(): pass", "plain", how="-rs")[0] == 0


def test_coverage_is_summed_by_folder():
    keys = ("covered_lines", "num_statements", "covered_branches", "num_branches")
    files = {"a/x.py": (1, 6, 1, 4), "a/b/y.py": (2, 2, 0, 0)}
    report = {"files": {name: {"summary": dict(zip(keys, counts, strict=True))} for name, counts in files.items()}}
    lines = [" ".join(line.split()) for line in table(report)]
    assert lines[1:] == ["a 37.5% of 8 25.0% of 4", "a/b 100.0% of 2 100.0% of 0"]


def test_pre_commit_has_the_ruff_of_the_gate():
    (pin,) = re.findall("^ruff==.*", (HERE / "constraints.txt").read_text(), re.MULTILINE)
    assert f"[{pin}]" in (HERE.parent / ".pre-commit-config.yaml").read_text()

"""Each test is in exactly one suite, and a marker cannot drop one from all of them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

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

    def run(text, suite):
        (tmp_path / "test_a.py").write_text(text)
        command = sys.executable, "-m", "pytest", "--collect-only", "--quiet", f"--suite={suite}"
        done = subprocess.run(command, cwd=tmp_path, env=variables, text=True, capture_output=True)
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

"""The zip for Gradescope, as Gradescope uses it: its scripts run in an environment with nothing else."""

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from deadlines import LIMIT

from mpitrain.tools.teach.assignment import Assignment
from mpitrain.tools.teach.gradescope import results, write_autograder

pytestmark = pytest.mark.course

COURSE = Path(__file__).parents[3] / "docs/course"


def test_a_submission_without_a_file_is_told_so(tmp_path):
    assert results(3, tmp_path) == {"score": 0, "output": "No Python file was submitted: expected my_ring.py."}


@pytest.mark.parametrize(
    ("tests", "solution", "name", "scores"),
    [
        (None, "3_ring/solution.py", "ring_by_ann.py", [4, 3, 3]),
        ("assignments/heat/test_heat.py", "assignments/heat/solution.py", "heat.py", [1, 1, 1, 1]),
    ],
    ids=["lesson", "assignment"],
)
def test_the_scripts_run_by_themselves(tmp_path, tests, solution, name, scores):
    """Slow: it installs what mpitrain needs."""
    write_autograder(tmp_path / "autograder.zip", Assignment([COURSE / tests], "1,3") if tests else 3)
    for folder in ("source", "submission", "results"):
        (tmp_path / folder).mkdir()
    with zipfile.ZipFile(tmp_path / "autograder.zip") as archive:
        archive.extractall(tmp_path / "source")
    (tmp_path / "submission" / name).write_bytes((COURSE / solution).read_bytes())
    (tmp_path / "submission/my_sendrecv.py").write_bytes((COURSE / "3_ring/my_sendrecv.py").read_bytes())
    python = Path(sys.base_prefix) / "bin"
    clean = {"PATH": f"{python}:/usr/bin:/bin", "HOME": str(tmp_path), "AUTOGRADER": str(tmp_path)}
    clean |= {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "XDG_CONFIG"))}
    for script in ("setup.sh", "run_autograder"):
        subprocess.run(["bash", tmp_path / "source" / script], env=clean, cwd="/", check=True, timeout=LIMIT)
    found = json.loads((tmp_path / "results/results.json").read_text())
    assert [test["score"] for test in found["tests"]] == scores

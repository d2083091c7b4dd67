"""The zip for Gradescope, as Gradescope uses it: its scripts run in an environment with nothing else."""

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from deadlines import LIMIT

from mpitrain.tools.teach.gradescope import results, write_autograder

pytestmark = pytest.mark.course

COURSE = Path(__file__).parents[3] / "docs/course"


def test_a_submission_without_a_file_is_told_so(tmp_path):
    assert results(3, tmp_path) == {"score": 0, "output": "No Python file was submitted: expected my_ring.py."}


def test_the_scripts_run_by_themselves(tmp_path):
    """Slow: it installs what mpitrain needs."""
    write_autograder(tmp_path / "autograder.zip", 3)
    for folder in ("source", "submission", "results"):
        (tmp_path / folder).mkdir()
    with zipfile.ZipFile(tmp_path / "autograder.zip") as archive:
        archive.extractall(tmp_path / "source")
    (tmp_path / "submission/ring_by_ann.py").write_bytes((COURSE / "3_ring/solution.py").read_bytes())
    python = Path(sys.base_prefix) / "bin"
    clean = {"PATH": f"{python}:/usr/bin:/bin", "HOME": str(tmp_path), "AUTOGRADER": str(tmp_path)}
    clean |= {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "XDG_CONFIG"))}
    for script in ("setup.sh", "run_autograder"):
        subprocess.run(["bash", tmp_path / "source" / script], env=clean, cwd="/", check=True, timeout=LIMIT)
    found = json.loads((tmp_path / "results/results.json").read_text())
    assert [test["score"] for test in found["tests"]] == [4, 3, 3]

"""The course's assignments in plain mpi4py: their tests pass with the solutions, on virtual ranks and on real ones."""

import shutil
from pathlib import Path

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.course

ASSIGNMENTS = Path(__file__).parents[2] / "docs/course/assignments"


@pytest.mark.parametrize("name", ["heat", "sorting", "kmeans"])
def test_an_assignment_runs_unchanged(name, launch, tmp_path):
    for file in (f"test_{name}.py", f"{name}.py"):
        shutil.copy(ASSIGNMENTS / name / file, tmp_path)
    virtual = ("-m", "pytest", "-q", "--ranks", "1,3,8")
    empty = launch(0, *virtual)
    told, _ = empty.communicate(timeout=LIMIT)
    assert empty.returncode == 1 and "NotImplementedError" in told
    shutil.copy(ASSIGNMENTS / name / "solution.py", tmp_path / f"{name}.py")
    for ranks, *arguments in ((0, *virtual), (4, "-m", "pytest", "-q", "--with-mpi")):
        done = launch(ranks, *arguments)
        told, _ = done.communicate(timeout=LIMIT)
        assert done.returncode == 0, told

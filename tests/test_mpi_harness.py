"""The tests under mpirun watched from outside: small failing tests with the real conftest of tests/mpi."""

from pathlib import Path

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.jobs

CONFTEST = Path(__file__).parent / "mpi" / "conftest.py"
HEAD = "import ctypes\nimport pytest\nfrom mpi4py import MPI\n(world := MPI.COMM_WORLD).barrier()\n"

FAILS = {
    "a rank that raises": (
        """
def test_pass():
    assert world.allreduce(1) == 3

def test_left_alone():
    print("said before")
    assert world.rank != 1, "odd one out"
    world.barrier()
""",
        "rank 1 of 3 failed in test_it.py::test_left_alone\n",
        "AssertionError: odd one out",
        "--- Captured stdout call\nsaid before",
    ),
    "a file that one rank cannot import": (
        "if world.rank == 1:\n    import nonexistent\n\ndef test_never():\n    world.barrier()\n",
        "rank 1 of 3 failed in test_it.py\n",
        "No module named 'nonexistent'",
    ),
    "a deadlock, of which one rank holds Python's lock": (
        """
def test_unmatched():
    if world.rank == 1:
        ctypes.PyDLL(None).sleep(3600)
    world.barrier()
""",
        "line 8 in test_unmatched\n",
        "line 9 in test_unmatched\n",
    ),
}


@pytest.mark.parametrize("fault", FAILS)
def test_the_first_failure_ends_the_launch_and_is_told(launch, tmp_path, fault):
    tests, *told = FAILS[fault]
    (tmp_path / "conftest.py").write_text(CONFTEST.read_text())
    (tmp_path / "deadlines.py").write_text(f"LIMIT = {2 if 'deadlock' in fault else LIMIT}\n")
    (tmp_path / "test_it.py").write_text(HEAD + tests)
    quiet = ("-p", "no:cacheprovider", "-p", "no:hypothesispytest")
    process = launch(3, "-m", "pytest", "--with-mpi", *quiet, "test_it.py")
    printed = "".join(process.communicate(timeout=LIMIT))
    assert process.returncode != 0
    for text in told:
        assert text in printed

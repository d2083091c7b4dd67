"""pytest --ranks: tests of MPI programs on virtual ranks."""

import re

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.jobs

TESTS = """
import helper
import numpy as np
import pytest
from mpi4py import MPI

rank = MPI.COMM_WORLD.Get_rank()
ended = []

@pytest.fixture
def right(comm):
    yield (comm.rank + 1) % comm.size
    comm.Barrier()

@pytest.fixture(params=[2, 5])
def length(request, world):
    return request.param * world.size

def test_sum(comm, tmp_path):
    assert helper.mine == rank == comm.rank
    assert comm.allreduce(1) == comm.size
    (tmp_path / str(rank)).touch()

@pytest.mark.mpi(min_size=4)
def test_marked():
    assert MPI.COMM_WORLD.Get_size() >= 4

@pytest.mark.parallel(3)
def test_three():
    assert MPI.COMM_WORLD.size == 3

class TestWorld:
    @pytest.mark.parametrize("number", [1, 5])
    def test_world(self, world, number, length):
        found = np.full(length, float(number * world.rank))
        assert world.allreduce(found)[-1] == number * world.size * (world.size - 1) / 2

def test_ring(comm, right):
    assert comm.sendrecv(rank, right) == (rank - 1) % comm.size

def test_plain():
    assert rank == 0 or MPI.COMM_WORLD.size > 1
"""

WRONG = """
def test_deadlock(comm):
    comm.send(1, (comm.rank + 1) % comm.size)
    comm.recv()

def test_on_one_rank(comm):
    assert comm.rank != 2, "that one"
"""


SIZES = """
import sys
import pytest
from mpi4py import MPI

size = MPI.COMM_WORLD.size

class Config:
    def __init__(self, number):
        self.number = number
    def __eq__(self, other):
        return isinstance(other, Config) and other.number == self.number

@pytest.fixture(autouse=True)
def together(comm):
    comm.Barrier()

@pytest.fixture
def comm(comm):
    own = comm.Dup()
    yield own
    own.Free()

@pytest.mark.skipif(size < 2, reason="needs two")
def test_two(comm):
    assert comm.size == size > 1

@pytest.mark.parametrize("root", range(size))
def test_roots(comm, root):
    assert comm.bcast(comm.rank, root) == root

@pytest.mark.parametrize("config", [Config(3)])
def test_parameter(comm, config):
    assert config == Config(3)

class TestClass:
    @pytest.fixture
    def data(self, request, comm):
        request.addfinalizer(lambda: print("finalized", comm.rank, file=sys.stderr))
        return [comm.rank]

    def setup_method(self):
        self.ready = True

    def test_data(self, data, comm):
        data.append(0)
        assert self.ready and data == [comm.rank, 0]

def test_skip_on_one(comm):
    if comm.rank == 1:
        pytest.skip("not here")
    assert comm.size == 1, "seen"

@pytest.mark.xfail
def test_expected(comm):
    assert comm.size == 0
"""


def outcome(launch, tmp_path, tests, *options, ranks=0):
    (tmp_path / "test_program.py").write_text(tests)
    (tmp_path / "helper.py").write_text("from mpi4py import MPI\nmine = MPI.COMM_WORLD.rank\n")
    process = launch(ranks, "-m", "pytest", "-p", "no:cacheprovider", "--color=no", "test_program.py", *options)
    return process.communicate(timeout=LIMIT)[0]


def test_each_number_of_ranks(launch, tmp_path):
    out = outcome(launch, tmp_path, TESTS, "--ranks", "1,2,4", "-v")
    assert re.search(r"=+ 21 passed in", out), out
    for number in (1, 2, 4):
        assert f"test_sum[ranks={number}] PASSED" in out
        assert f"TestWorld::test_world[ranks={number}-2-5] PASSED" in out
    assert "test_marked[ranks=4] PASSED" in out
    assert "test_three[ranks=3] PASSED" in out


def test_the_same_tests_under_mpirun(launch, tmp_path):
    out = outcome(launch, tmp_path, TESTS, "--with-mpi", ranks=3)
    assert len(re.findall(r"=+ .*8 passed, 1 skipped.* in", out)) == 3, out


def test_a_failure_is_that_of_a_rank(launch, tmp_path):
    out = outcome(launch, tmp_path, WRONG, "--ranks", "3")
    assert "rank 0 waits for rank 1, rank 1 waits for rank 2, rank 2 waits for rank 0\n" in out
    assert "  rank 1: waiting in send of 5 bytes to rank 2, tag 0, called at test_program.py:3\n" in out
    assert "E       AssertionError: that one\nE       assert 2 != 2\n" in out
    assert re.search(r"=+ 2 failed in", out), out


def test_ranks_collect_and_make_their_fixtures_themselves(launch, tmp_path):
    out = outcome(launch, tmp_path, SIZES, "--ranks", "1,3", "-rsf")
    assert "FAILED test_program.py::test_skip_on_one[ranks=3] - AssertionError: seen" in out
    assert "SKIPPED [1] test_program.py:24: needs two" in out
    assert re.search(r"=+ 1 failed, 10 passed, 1 skipped, 2 xfailed in", out), out


def test_a_wrong_number(launch, tmp_path):
    process = launch(0, "-m", "pytest", "--ranks", "0")
    _, err = process.communicate(timeout=LIMIT)
    assert process.returncode == 4
    assert "argument --ranks: invalid numbers value: '0'" in err


def test_it_costs_nothing_to_others(launch):
    program = "import sys, mpitrain.programs.pytest_plugin; print({'numpy', 'mpi4py'} & {*sys.modules})"
    assert launch(0, "-c", program).communicate(timeout=LIMIT)[0] == "set()\n"


ONLY_ALONE = """
from mpi4py import MPI
if MPI.COMM_WORLD.size > 1:
    raise RuntimeError("only alone")

def test_sum(comm):
    assert comm.allreduce(1) == 99
"""


def test_a_module_that_ranks_cannot_import_is_an_error(launch, tmp_path):
    out = outcome(launch, tmp_path, ONLY_ALONE, "--ranks", "2")
    assert "ERROR test_program.py[ranks=2] - RuntimeError: only alone" in out


def test_who_leaves_pytest_interrupts_it(launch, tmp_path):
    out = outcome(launch, tmp_path, "import pytest\ndef test_out(comm): pytest.exit('enough')", "--ranks", "2")
    assert "Interrupted: a test has called pytest.exit on 2 virtual ranks" in out


def test_ranks_may_stand_in_the_configuration(launch, tmp_path):
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --ranks 2\n")
    assert "1 passed" in outcome(launch, tmp_path, "def test_two(comm): assert comm.size == 2")

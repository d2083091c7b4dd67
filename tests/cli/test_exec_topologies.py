"""`exec`: the communicators that a program makes are reported and compared as COMM_WORLD is."""

import json

import pytest

STENCIL = """\
import sys
import numpy as np
from mpi4py import MPI
grid = MPI.COMM_WORLD.Create_cart([2, 1], periods=[True, False]).Sub([True, False])
own, halos = np.ones(4), np.empty(8)
grid.Sendrecv(own, 1 - grid.rank, 0, halos, 1 - grid.rank)
grid.Barrier() if grid.rank and sys.argv[1:] else grid.Neighbor_allgather(own, halos)
whole = MPI.COMM_SELF.Create_intercomm(0, grid, 1 - grid.rank).Merge()
whole.Allreduce(MPI.IN_PLACE, own)
"""

KEPT = """\
import mpitrain
from mpi4py import MPI
comm = mpitrain.Communicator(MPI.COMM_WORLD, {"allreduce": "ring"})
grid = comm.Create_cart([2, 2])
for made in (comm.Dup(), comm.Split(0), grid, grid.Sub([True, False]), grid.Dup()):
    assert made.explain("allreduce", 8).algorithm == "ring"
"""


@pytest.mark.jobs
def test_on_real_ranks(mpitrain, tmp_path):
    (tmp_path / "stencil.py").write_text(STENCIL)
    code, _, err = mpitrain("exec", "--json", "calls.json", "stencil.py", ranks=2)
    assert code == 0, err
    calls = {(row["call"], row["line"]) for row in json.loads((tmp_path / "calls.json").read_text())["by_line"]}
    assert calls == {
        ("Sendrecv", "stencil.py:6"),
        ("Neighbor_allgather", "stencil.py:7"),
        ("Allreduce", "stencil.py:9"),
    }
    code, _, err = mpitrain("exec", "stencil.py", "differ", ranks=2)
    assert code != 0 and "rank 0: Neighbor_allgather" in err and "rank 1: barrier" in err


@pytest.mark.thorough
def test_on_virtual_ranks_they_keep_the_algorithms(mpitrain, tmp_path):
    (tmp_path / "kept.py").write_text(KEPT)
    assert mpitrain("exec", "--virtual", 4, "kept.py") == (0, "", "")

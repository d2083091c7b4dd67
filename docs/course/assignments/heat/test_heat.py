import numpy as np
import pytest
from heat import diffuse, exchange
from mpi4py import MPI

comm = MPI.COMM_WORLD


def part(whole):
    return np.array_split(whole, comm.size)[comm.rank].copy()


@pytest.mark.mpi
def test_neighbours_give_their_edges():
    whole = np.arange(3.0 * comm.size)
    first, last = 3 * comm.rank, 3 * comm.rank + 2
    left, right = exchange(comm, part(whole))
    assert left == (None if comm.rank == 0 else first - 1)
    assert right == (None if comm.rank == comm.size - 1 else last + 1)


@pytest.mark.mpi
@pytest.mark.parametrize("steps", [0, 1, 50])
def test_the_rod_is_as_warm_as_on_one_rank(steps):
    whole = np.random.default_rng(0).uniform(0, 100, 40)
    found = diffuse(comm, part(whole), steps)
    for _ in range(steps):
        whole[1:-1] += (whole[:-2] - 2 * whole[1:-1] + whole[2:]) / 4
    np.testing.assert_allclose(found, part(whole))

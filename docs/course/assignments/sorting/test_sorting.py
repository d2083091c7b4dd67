import numpy as np
import pytest
from mpi4py import MPI
from sorting import partner, sort

comm = MPI.COMM_WORLD


def test_partners_know_each_other():
    assert [partner(rank, 5, 0) for rank in range(5)] == [1, 0, 3, 2, None]
    assert [partner(rank, 5, 1) for rank in range(5)] == [None, 2, 1, 4, 3]


@pytest.mark.mpi
@pytest.mark.parametrize("count", [1, 2, 100])
def test_all_numbers_are_sorted(count):
    largest = count * comm.size - 1  # it comes first: a few random numbers may be sorted by chance
    numbers = np.append(largest, np.random.default_rng(count).permutation(largest)).reshape(comm.size, count)
    found = comm.allgather(sort(comm, numbers[comm.rank].copy()))
    np.testing.assert_array_equal(np.concatenate(found), np.arange(count * comm.size))

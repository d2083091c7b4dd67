"""NumPy's integers work as Python's do on real ranks, also where the ranks differ in their types."""

import pytest
from integer_calls import INTEGERS, of_communicator, of_world

pytestmark = pytest.mark.mpi


@pytest.mark.parametrize("first", [0, 2])
def test_in_a_world(one_engine, first):
    n = (*INTEGERS[:3], int)[(first + one_engine.rank) % 4]
    assert of_world(one_engine, n) == of_world(one_engine, int)


@pytest.mark.parametrize("first", [0, 2])
def test_in_a_communicator(comm, first):
    n = (*INTEGERS[:3], int)[(first + comm.rank) % 4]
    assert of_communicator(comm, n) == of_communicator(comm, int)

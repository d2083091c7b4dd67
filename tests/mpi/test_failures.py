"""An error that one rank meets in the midst of a collective: no other takes half a sum for a result."""

import numpy as np
import pytest
from mpi4py import MPI

from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.errors import CollectiveFailed

pytestmark = [pytest.mark.mpi, pytest.mark.gate]


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    world = MPIWorld(MPI.COMM_WORLD, engine="shared")
    yield world
    world.close()


def failing_on(rank):
    """An operation that fails the first time, on one rank."""
    calls = []

    def add(left, right):
        calls.append(1)
        if MPI.COMM_WORLD.rank == rank and len(calls) == 1:
            raise ArithmeticError("once")
        return left + right

    add.calls = calls
    return add


@pytest.mark.thorough(except_for=["recursive_doubling-plan"])
@pytest.mark.parametrize("way", ["run", "start", "plan"])
@pytest.mark.parametrize("algorithm", ["direct", "recursive_doubling"])
def test_an_operation_that_fails_on_one_rank(world, algorithm, way):
    if world.size == 1:
        pytest.skip("nobody is left to be told")
    for odd in range(world.size):
        data, op = np.full(3000, 1.0), failing_on(odd)
        if way == "plan":
            plan = world.plan("allreduce", data, algorithm=algorithm, op=op)
        try:
            if way == "run":
                got = world.allreduce(data, op, algorithm=algorithm)
            elif way == "start":
                got = world.start_allreduce(data, op, algorithm=algorithm).wait()
            else:
                got = plan.run()
            assert world.rank != odd or not op.calls  # some ranks only pass on what others have combined
            assert (got == world.size).all()  # it needed nothing more of that rank
        except (ArithmeticError, CollectiveFailed) as error:
            assert isinstance(error, ArithmeticError) == (world.rank == odd)
            if way == "plan":
                with pytest.raises(CollectiveFailed, match="this plan of allreduce has failed before: make a new one"):
                    plan.run()
        if way == "plan":
            plan.free()
        for _ in range(3):
            assert (world.allreduce(np.ones(5), algorithm=algorithm) == world.size).all()
            assert (world.start_allreduce(np.ones(5), algorithm=algorithm).wait() == world.size).all()

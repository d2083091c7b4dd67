"""What an MPI library keeps local is local with a `Communicator`, and what a program frees is released later."""

import gc
import os

import numpy as np
import pytest
from cases import OURS
from like_mpi4py import FOR_OUR_ALGORITHMS, PROGRAMS, check_sum, in_turn

import mpitrain
from mpitrain.engines.shared import arena

pytestmark = [pytest.mark.mpi]


@pytest.fixture(scope="module", params=[("auto", "auto"), (OURS, "auto"), (OURS, "mpi")], ids=["auto", "ours", "mpi"])
def comm(request, mpi):
    """The engine `shared` alone would refuse a nonblocking Gatherv."""
    made = mpitrain.Communicator(mpi.COMM_WORLD, *request.param)
    yield made
    made.free()


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program(mpi, comm, program):
    program(mpi, comm)


@pytest.mark.parametrize("engine", ["auto", "mpi"])
@pytest.mark.parametrize("program", FOR_OUR_ALGORITHMS)
def test_a_program_that_needs_our_algorithms(mpi, program, engine):
    comm = mpitrain.Communicator(mpi.COMM_WORLD, "ring", engine)
    program(mpi, comm)
    comm.free()


def test_a_nonblocking_duplicate_gets_our_algorithms(mpi):
    comm = mpitrain.Communicator(mpi.COMM_WORLD, {"allreduce": "ring"})
    made, request = comm.Idup()
    request.Wait()
    assert made.explain("allreduce", 8).algorithm == "ring"
    check_sum(mpi, made)
    assert made.calls.world.progress.tally.collectives == 1
    made.Free()
    comm.free()


def test_a_rank_frees_while_it_is_far_ahead(mpi):
    """Its announcements of the library's calls fill the channel, so that the last ones are still queued."""
    comm = mpitrain.Communicator(mpi.COMM_WORLD, "library")
    made = comm.Dup()
    world = made.calls.world

    def tell_and_free():
        for number in range(40 if world.shared else 0):
            made.Ibcast(told := np.array([number * (comm.rank == 0)])).Wait()
            assert told[0] == number
        made.Free()

    in_turn(comm, tell_and_free)
    for _ in range(3):
        comm.Dup().Free()
    assert world.closed
    comm.free()


def test_freed_communicators_are_released(mpi, comm):
    def in_use():
        """Return the number of a new communicator, which is the lowest free one, the files, and the shared bytes."""
        gc.collect()
        probe = mpi.COMM_WORLD.Dup()
        number = probe.py2f()
        probe.Free()
        return number, len(os.listdir("/proc/self/fd")), arena.figures().used

    worlds = []
    for turn in range(12):
        made = comm.Dup()
        check_sum(mpi, made)
        worlds.append(made.calls.world)
        made.Free()
        if turn == 3:
            before = in_use()
    assert all(world.closed for world in worlds[:-3])
    number, files, nbytes = in_use()
    assert number <= before[0] + 8 and files <= before[1] and nbytes <= 2 * before[2]

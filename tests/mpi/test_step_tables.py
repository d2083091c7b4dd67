"""Schedules from files on real ranks: on each engine, and between make-believe nodes."""

import pytest
from mpi4py import MPI
from msccl_programs import COLLECTIVES
from suite_step_tables import check_table, test_a_file_gives_what_numpy_does  # noqa: F401

from mpitrain.engines.mpi.world import MPIWorld

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(MPI.COMM_WORLD.size != 5, reason="one number of ranks is enough")]


@pytest.fixture
def world(one_engine):
    return one_engine


@pytest.mark.parametrize("collective", COLLECTIVES)
def test_a_file_runs_between_nodes(monkeypatch, collective):
    monkeypatch.setenv("MPITRAIN_CHECK", "0")
    monkeypatch.setenv("MPITRAIN_RANKS_PER_NODE", "2")
    world = MPIWorld(MPI.COMM_WORLD)
    for seed in range(2):
        check_table(world, collective, seed)
    world.close()

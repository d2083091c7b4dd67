"""The plain engine does all that a world promises: the suites of the other engines, on its world."""

import pytest
from mpi4py import MPI
from suite_collectives import *  # noqa: F403
from suite_step_tables import *  # noqa: F403
from suite_works import *  # noqa: F403
from suite_world import *  # noqa: F403

from mpitrain.engines.mpi.plain_world import PlainWorld

pytestmark = [pytest.mark.thorough, pytest.mark.mpi]


@pytest.fixture(scope="module")
def world():
    with PlainWorld(MPI.COMM_WORLD) as world:
        yield world

"""Algorithms with parameters in their names on real ranks, on each engine."""

import pytest
from suite_parameters import *  # noqa: F403

pytestmark = [pytest.mark.mpi, pytest.mark.gate]


@pytest.fixture
def world(one_engine):
    return one_engine

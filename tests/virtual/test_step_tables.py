"""Schedules from files on virtual ranks."""

import pytest
from suite_step_tables import test_a_file_gives_what_numpy_does  # noqa: F401

pytestmark = pytest.mark.thorough

RANKS = (2, 3, 5)

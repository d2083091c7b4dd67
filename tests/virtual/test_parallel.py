"""Buckets on virtual ranks."""

import pytest
from suite_parallel import *  # noqa: F403

pytestmark = pytest.mark.thorough

RANKS = (1, 2, 3, 5, 8)

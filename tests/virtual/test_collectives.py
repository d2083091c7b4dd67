"""Every algorithm on virtual ranks."""

import pytest
from suite_collectives import *  # noqa: F403

pytestmark = pytest.mark.thorough

RANKS = (1, 2, 3, 4, 5, 7, 8)

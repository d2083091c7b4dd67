"""Training on real ranks."""

import pytest
from suite_training import *  # noqa: F403

pytestmark = [pytest.mark.mpi, pytest.mark.gate]

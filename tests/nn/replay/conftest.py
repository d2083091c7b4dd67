"""Replays are tested with the memory of a real training."""

import pytest


@pytest.fixture(scope="module")
def all_memory_is_lent():
    """Take the place of the layers' fixture, which lends every array."""

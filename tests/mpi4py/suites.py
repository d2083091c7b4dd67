"""Which of mpi4py's tests run."""

import sys
import unittest
from collections.abc import Collection

sys.modules["cupy"] = None  # their tests would use it if it is installed, also without a GPU


def tests_in(module: str, but: Collection[str]) -> list[unittest.TestCase]:
    """Without those that have one of these in their names."""
    classes = unittest.defaultTestLoader.loadTestsFromModule(__import__(module))
    return [test for tests in classes for test in tests if not any(part in test.id() for part in but)]

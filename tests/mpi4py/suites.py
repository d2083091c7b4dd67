"""Which of mpi4py's tests run."""

import sys
import unittest
from collections.abc import Collection
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "support"))
from samples import sample


def tests_in(module: str, but: Collection[str]) -> list[unittest.TestCase]:
    """Without those that have one of these in their names."""
    classes = unittest.defaultTestLoader.loadTestsFromModule(__import__(module))
    return [test for tests in classes for test in tests if not any(part in test.id() for part in but)]


def in_sample(tests: list[unittest.TestCase]) -> list[unittest.TestCase]:
    """Methods of one name are cases of one test: on other communicators, in place, or nonblocking."""
    return sample(tests, lambda test: test.id().rpartition(".")[2])

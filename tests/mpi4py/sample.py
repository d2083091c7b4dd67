"""Which of mpi4py's tests run: all of them, or with SAMPLE=2/4 the second of every four."""

import os
import unittest
from collections.abc import Collection


def tests_in(module: str, but: Collection[str]) -> list[unittest.TestCase]:
    turn, turns = map(int, (os.environ.get("SAMPLE") or "1/1").split("/"))
    classes = unittest.defaultTestLoader.loadTestsFromName(module)
    kept = [test for tests in classes for test in tests if not any(part in test.id() for part in but)]
    return kept[turn - 1 :: turns]

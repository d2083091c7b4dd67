"""Count the work of Python, so that a test can state how it grows without asserting a time."""

import sys

from mpitrain.base.process.garbage_collection import collector_paused


def steps_of_python(work):
    """Return how many lines, calls and returns `work()` runs through. Finalizers of other garbage are kept out."""
    steps, before = 0, sys.gettrace()

    def count(*_):
        nonlocal steps
        steps += 1
        return count

    with collector_paused():
        sys.settrace(count)
        try:
            work()
        finally:
            sys.settrace(before)
    return steps

"""Python's garbage collector, kept out of places where it does harm."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def collector_paused() -> Iterator[None]:
    """In all threads. By a threshold of 0, so that what the program sets meanwhile stays, such as `gc.disable()`."""
    if threshold := gc.get_threshold()[0]:
        gc.set_threshold(0)
    try:
        yield
    finally:
        if threshold and not gc.get_threshold()[0]:
            gc.set_threshold(threshold)

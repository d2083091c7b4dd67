"""Read the stack of a thread that is running, without crashing Python.

While CPython makes a frame's object or copies its variables, it holds a bare pointer into the thread's stack. If an
object is freed just then, its finaliser may release the GIL, as PyTorch's tensors do. The thread goes on, returns from
the function, and CPython reads and writes memory that is another frame's. So nothing may be freed in these moments:
neither by the garbage collector, which Python 3.11 runs inside allocations, nor by the copy itself.

While a stack is read, the program's `sys.getrefcount` of a local variable may be too high.
"""

import sys
from collections.abc import Iterator
from inspect import CO_OPTIMIZED
from types import FrameType
from typing import Any

from mpitrain.base.process.garbage_collection import collector_paused

LAST_SEEN = "<last seen>"
"""Among a frame's variables, under a name that none can have."""


def outwards(frame: FrameType | None) -> Iterator[FrameType]:
    """This frame and its callers. Only for the own stack, or one that stands still."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def stack_of(thread: int) -> list[FrameType]:
    """The innermost frame first; empty if the thread has ended."""
    with collector_paused():
        return list(outwards(sys._current_frames().get(thread)))


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Those of a function; for one reading thread. Its last reading stays alive, so that `f_locals` frees nothing."""
    if not frame.f_code.co_flags & CO_OPTIMIZED:  # the body of a class, whose variables become its attributes
        return {}
    with collector_paused():
        variables = frame.f_locals
    seen = variables.copy()
    seen.pop(LAST_SEEN, None)
    variables[LAST_SEEN] = seen
    return seen

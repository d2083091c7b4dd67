"""Loops of a program that all ranks must leave together.

A rank that leaves one alone may go on to wait anywhere, even in another library. So its watch tells the next rank's at
which turn it has left. That one ends the job if it is at a later turn, or stands still in one call of such a library.
"""

import math
import time
from collections import Counter, deque
from typing import NamedTuple, Self

from mpitrain.engines.watch.sites import LIBRARIES
from mpitrain.engines.watch.stacks import stack_of

GRACE = 8.0
"""Seconds in which a rank that has left by an exception can report that."""


class LoopLeft(NamedTuple):
    """A rank has left a `loop`, a name and a number, at this `turn`. The `text` is for the case that others do not."""

    loop: tuple[str, int]
    turn: int
    text: str


class WatchedLoop:
    """A loop while it runs, in a `with` block. Without a `name` it is not watched."""

    def __init__(self, name: str):
        _BEGUN[name] += 1
        self._loop = name, _BEGUN[name]
        self._turn = 0
        self._standing: tuple[object, float] = None, math.inf  # the frame of a library's call, and since when

    def __enter__(self) -> Self:
        RUNNING[self._loop] = self
        return self

    def __exit__(self, *_: object) -> None:
        del RUNNING[self._loop]

    def advance(self) -> None:
        """Count a point that all ranks pass before they next wait for each other."""
        self._turn += 1

    def abandon(self, text: str) -> None:
        """Take note that this rank leaves."""
        if self._loop[0]:
            _UNSENT.append((time.monotonic() + GRACE, LoopLeft(self._loop, self._turn, text)))

    def waits_in_vain(self, left: LoopLeft, thread: int, seconds: float) -> bool:
        """Return whether a `thread` is past the turn at which another rank has `left`, or has stood for `seconds`."""
        frame = next((one for one in stack_of(thread)[:1] if one.f_code.co_filename.startswith((*LIBRARIES,))), None)
        if frame is None or frame is not self._standing[0]:
            self._standing = frame, time.monotonic()
        return self._turn > left.turn or time.monotonic() > self._standing[1] + seconds


RUNNING: dict[tuple[str, int], WatchedLoop] = {}
_BEGUN = Counter[str]()
_UNSENT = deque[tuple[float, LoopLeft]](maxlen=1)


def notice_to_send() -> LoopLeft | None:
    """Return, once, what the next rank is to hear."""
    return _UNSENT.pop()[1] if _UNSENT and time.monotonic() > _UNSENT[0][0] else None

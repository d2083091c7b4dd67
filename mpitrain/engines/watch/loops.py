"""Loops of a program that all ranks must leave together.

A rank that leaves one alone may go on to wait anywhere, even in another library. But a rank that waits for long tells
the next rank's watch how far it is in its loop. If that rank has left the loop at an earlier turn, the job ends.
"""

import time
from collections import Counter
from typing import NamedTuple, Self

GRACE = 8.0
"""Seconds in which a rank that has left by an exception can report that."""


class LoopTurn(NamedTuple):
    """How far a rank is in the loop that has this `name`, and is the one with this `number` among such."""

    name: str
    number: int
    turn: int


class WatchedLoop:
    """A loop while it runs, in a `with` block. Without a `name` it is not watched."""

    def __init__(self, name: str):
        _BEGUN[name] += 1
        self.at = LoopTurn(name, _BEGUN[name], 0)

    def __enter__(self) -> Self:
        if self.at.name:
            RUNNING.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        if self.at.name:
            RUNNING.remove(self)

    def advance(self) -> None:
        """Count a point that all ranks pass before they next wait for each other."""
        self.at = self.at._replace(turn=self.at.turn + 1)

    def abandon(self, text: str) -> None:
        """Take note that this rank leaves. `text` is for the case that others do not."""
        _ABANDONED[self.at[:2]] = self.at.turn, time.monotonic(), text


RUNNING: list[WatchedLoop] = []
_BEGUN = Counter[str]()
_ABANDONED: dict[tuple[str, int], tuple[int, float, str]] = {}


def awaited_in_vain(other: LoopTurn | None) -> str:
    """Return what to say if this rank will never come to the turn at which an `other` one has waited; else ""."""
    if other is None or other[:2] not in _ABANDONED:
        return ""
    turn, since, text = _ABANDONED[other[:2]]
    return text if turn < other.turn and time.monotonic() > since + GRACE else ""

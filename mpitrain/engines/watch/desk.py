"""One rank at a time has the user's attention. Launchers give the input to rank 0, so that one deals the turns.

    a rank                      rank 0's desk
    Request(TURN, its line)  -> waits in a queue                           -> Answer; None if the job has no input
    Request(LINE)            -> reads a line of its input                  -> Answer with that line
    Request(DONE or STEPS)   -> the next one's turn; after STEPS, only if the rank does not come back at once
    Request(FAILED, a hash)  -> is it the first with this error?           -> Answer; None if it is not

The watches carry these messages (mpi/watchdog.py), so there is no port. While anybody has a turn, `DEBUGGING` is set on
all ranks: a `Pause` goes down a binary tree.
"""

import math
import os
import select
import sys
import threading
from collections.abc import Iterator
from typing import NamedTuple

from mpitrain.engines.watch.endings import say
from mpitrain.launch.environment import NO_INPUT, launcher_input_has_ended

TURN, LINE, STEPS, DONE, FAILED = "turn", "line", "steps", "done", "failed"

STEPPING = 1.0
"""Seconds for which a rank keeps its turn while it runs a line. That line may wait for a rank in the queue."""

UNDER_WAY = 0.5
"""Seconds in which the last of a launcher's input arrives."""

DEBUGGING = threading.Event()
"""Set while any rank of the job is in the debugger. No wait counts as a stall then."""


class Request(NamedTuple):
    """What a rank asks of the desk. The answer has its `number`."""

    what: str
    about: str = ""
    number: int = 0


class Answer(NamedTuple):
    """What the desk says to a request."""

    number: int
    text: str | None


class Pause(NamedTuple):
    """Whether a rank is in the debugger."""

    is_on: bool


class TypedLines:
    """The lines of the input at a file `descriptor`. It reads no further than one, so the rest stays the program's."""

    def __init__(self, descriptor: int = 0):
        self._descriptor = descriptor
        self._line = b""
        self._has_ended = False
        self._skipped: set[str] = set()

    def _read(self, seconds: float) -> None:
        try:
            while not (self._has_ended or self._line.endswith(b"\n")):
                if select.select([self._descriptor], [], [], seconds)[0]:
                    byte = os.read(self._descriptor, 1)
                    if not byte and self._descriptor == 0 and sys.__stdin__ is not None and not os.isatty(0):
                        byte = sys.__stdin__.readline().encode()  # what the program's own `input` has read ahead
                    self._line += byte
                    self._has_ended = not byte
                elif NO_INPUT in os.environ or launcher_input_has_ended():
                    self._has_ended = not select.select([self._descriptor], [], [], UNDER_WAY)[0]
                else:
                    return
        except (OSError, ValueError):  # it is closed, or open only for writing, as under nohup
            self._has_ended = True

    def take(self, seconds: float) -> str | None:
        """Return the next line; "" at the end of the input, and None if none comes within so many `seconds`."""
        self._read(seconds)
        if not (self._has_ended or self._line.endswith(b"\n")):
            return None
        line, self._line = self._line, b""
        return line.decode(errors="replace")

    def allows_breakpoint(self, rank: int, place: str) -> bool:
        """Return whether there may be more input. If not, say once for each `place` that its breakpoint is skipped."""
        self._read(0)
        if self._line or not self._has_ended:
            return True
        if place not in self._skipped:
            self._skipped.add(place)
            say(f"mpitrain: rank {rank}: the breakpoint at {place} is skipped, since the job has no input")
        return False


class Desk:
    """Rank 0's part. It does not wait for input."""

    def __init__(self) -> None:
        self._lines = TypedLines()
        self._queue: dict[int, Request] = {}
        self._holder: int | None = None
        self._kept_until = -math.inf  # by the holder; for ever while it is in the debugger
        self._reading: Request | None = None
        self._errors: set[str] = set()
        self._answers: list[tuple[int, Answer]] = []

    @property
    def is_busy(self) -> bool:
        """Whether a rank is in the debugger, or waits for that."""
        return bool(self._queue) or self._kept_until == math.inf

    def hear(self, rank: int, request: Request, now: float) -> None:
        """Take a rank's request."""
        if request.what == FAILED:
            self._answers.append((rank, Answer(request.number, None if request.about in self._errors else "")))
            self._errors.add(request.about)
        elif request.what == TURN:
            self._queue[rank] = request
        elif request.what == LINE:
            self._reading = request
        elif rank == self._holder:
            self._kept_until = now + STEPPING * (request.what == STEPS)

    def answers(self, now: float) -> Iterator[tuple[int, Answer]]:
        """Yield the answers that are due, each with its rank."""
        while self._answers:
            yield self._answers.pop(0)
        if self._holder is not None and self._reading is not None and (line := self._lines.take(0)) is not None:
            yield self._holder, Answer(self._reading.number, line)
            self._reading = None
        while self._queue and (self._holder in self._queue or now >= self._kept_until):
            is_kept = self._holder in self._queue and now < self._kept_until
            rank = self._holder if is_kept and self._holder is not None else next(iter(self._queue))
            request = self._queue.pop(rank)
            is_allowed = self._lines.allows_breakpoint(rank, request.about)
            self._holder, self._kept_until = (rank, math.inf) if is_allowed else (None, -math.inf)
            yield rank, Answer(request.number, "" if is_allowed else None)

"""Run a program for mpi4py on virtual ranks, and put its messages into rounds, as those of a schedule are.

A send or a receive is in the round after all those that its rank had finished when it began. A message does not arrive
before it is sent; and one that waits for its receiver, as all do but buffered ones and those of collectives, is sent in
the round in which it arrives. So a message's size does not count, nor the time that a rank computes.
"""

import sys
from bisect import bisect_right, insort
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from math import inf

from greenlet import GreenletExit

from mpitrain.base.process.ownership import is_ours
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.engines.virtual.fabric import Message
from mpitrain.engines.virtual.rank import Request
from mpitrain.engines.watch.stacks import outwards
from mpitrain.errors import CollectiveMismatch, Deadlock
from mpitrain.interconnect import Number
from mpitrain.programs.mpi import place
from mpitrain.programs.run import program_of, run

MOST_KEPT = 2000
"""Later messages are only counted."""


@dataclass
class Sent:
    """A message between two ranks of COMM_WORLD, sent by a `call` at a `site`: a file and a line, if they are known.

    It is sent in a `round`, counted from 1, and `arrives` in another one; that is None if no rank has received it.
    """

    sender: int
    receiver: int
    nbytes: int
    call: str
    site: tuple[str, int] | None
    round: int
    arrives: int | None = None
    receive_site: tuple[str, int] | None = None


class MessageLog:
    """The messages of a program, which `command` names with its arguments, on `size` ranks.

    After `run`, `messages` has the first ones by their numbers; `count` and `nbytes` are of all. `error` has ended the
    program, if anything has; and the ranks `at_fault` have raised it, or wait for ever.
    """

    def __init__(self, command: Sequence[str], size: int):
        self.command = command
        self.size = size
        self.messages: dict[int, Sent] = {}
        self.count = self.nbytes = 0
        self.error: BaseException | None = None
        self.at_fault: set[int] = set()
        self._finished: list[list[tuple[Number, int]]] = [[] for _ in range(size)]  # (time, round), by time

    def run(self) -> None:
        """Run the program as `exec --virtual` does, until it ends, fails or is interrupted."""
        program, arguments = program_of(self.command)
        unfinished = set[int]()

        def main() -> None:
            place.running().fabric.watcher = self
            rank = place.here().number
            try:
                program()
            except GreenletExit:
                unfinished.add(rank)
                raise
            except Exception:
                self.at_fault.add(rank)
                raise

        limit_blas_threads(1)  # one rank runs at a time
        try:
            run(main, self.size, arguments=arguments)
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            self.error = error
            if isinstance(error, CollectiveMismatch | Deadlock):
                self.at_fault |= unfinished

    def round_at(self, rank: int, time: Number = inf) -> int:
        """Return the last round of the sends and receives that a rank has finished by a time; by default, ever."""
        finished = self._finished[rank]
        return max((number for _, number in finished[: bisect_right(finished, (time, inf))]), default=0)

    def note_send(self, message: Message) -> None:
        """Note a message that a rank sends now, with the call and the line of the program."""
        self.count += 1
        self.nbytes += message.send.array.nbytes
        if self.count > MOST_KEPT:
            return
        call, site = _caller()
        number = self.round_at(message.source, message.send.posted) + 1
        sent = Sent(message.source, message.target, message.send.array.nbytes, call, site, number)
        self.messages[message.number] = sent
        if not message.asks:
            insort(self._finished[message.source], (message.send.posted + message.takes, number))

    def note_receive(self, message: Message, recv: Request, end: Number) -> None:
        """Note that a message has left, and has met a receive, which is done at the time `end`."""
        if (sent := self.messages.get(message.number)) is None:
            return
        sent.arrives = max(sent.round, self.round_at(message.target, recv.posted) + 1)
        sent.receive_site = recv.site
        insort(self._finished[message.target], (end, sent.arrives))
        if message.asks:
            assert message.left is not None
            sent.round = sent.arrives
            insort(self._finished[message.source], (message.left, sent.round))


def _caller() -> tuple[str, tuple[str, int] | None]:
    """Return the name of the method that the program is in, and the file and the line that have called it."""
    frame = list(takewhile(is_ours, outwards(sys._getframe())))[-1]
    if frame.f_back is None or frame.f_back.f_globals.get("__name__") == "threading":
        return "nonblocking collective", None
    return frame.f_code.co_name, (frame.f_back.f_code.co_filename, frame.f_back.f_lineno)

"""`breakpoint()` on any rank: pdb in the user's terminal, with the rank in its prompt.

Each rank prints for itself. A rank of a job gets its input from rank 0 (desk.py); a single process reads it itself.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from types import FrameType
from typing import Any

from mpitrain.engines.watch.desk import DONE, LINE, STEPS, TURN, Request, TypedLines
from mpitrain.engines.watch.endings import say
from mpitrain.engines.watch.sites import place
from mpitrain.launch.environment import launcher_reads_terminal

VIRTUAL_RANK: ContextVar[int | None] = ContextVar("virtual rank", default=None)


class Keyboard:
    """The input of a process that reads it itself, at a file `descriptor`; as a file for pdb."""

    rank = 0
    prompt_end = " "

    def __init__(self, descriptor: int = 0):
        self._descriptor = descriptor
        self._lines = TypedLines(descriptor)

    def take_turn(self, rank: int, where: str) -> bool:
        """Wait until a rank may use the terminal. Return False if there is no input."""
        return os.isatty(self._descriptor) or self._lines.allows_breakpoint(rank, where)

    def end_turn(self, is_stepping: bool) -> None:
        """Let other ranks use the terminal."""

    def readline(self) -> str:
        """Return the next line that is typed."""
        while (line := self._lines.take(1)) is None:
            pass
        return line

    @property
    def stdin(self) -> Any:
        """What pdb reads. On a terminal that is Python's own file, with which lines can be edited."""
        return sys.__stdin__ if self._descriptor == 0 and os.isatty(0) else self


class RelayedKeyboard(Keyboard):
    """The input of a `rank` of a job. `ask` takes a request to the desk, and returns its answer."""

    prompt_end = "\n"  # launchers hold a line back until its end

    def __init__(self, rank: int, ask: Callable[[Request], str | None]):
        self.rank = rank
        self._ask = ask
        self._skipped: set[str] = set()

    def take_turn(self, rank: int, where: str) -> bool:
        if where not in self._skipped and self._ask(Request(TURN, where)) is None:
            self._skipped.add(where)
        return where not in self._skipped

    def end_turn(self, is_stepping: bool) -> None:
        self._ask(Request(STEPS if is_stepping else DONE))

    def readline(self) -> str:
        return self._ask(Request(LINE)) or ""

    @property
    def stdin(self) -> Any:
        return self


_keyboards = [Keyboard()]

_processes: set[int] = set()
"""The ids of the processes that called `take_breakpoints`. Their forked workers get no input, so skip breakpoints."""


def take_breakpoints(keyboard: Keyboard | None = None) -> None:
    """Let `breakpoint()` start our debugger, unless the user, a notebook, an editor or pytest has chosen another."""
    _processes.add(os.getpid())
    _keyboards.extend(filter(None, [keyboard]))
    is_replaced = "pdb" in sys.modules and sys.modules["pdb"].set_trace.__module__ != "pdb"
    if sys.breakpointhook is sys.__breakpointhook__ and not (is_replaced or os.environ.get("PYTHONBREAKPOINT")):
        sys.breakpointhook = stop_at


@contextmanager
def keeping_input() -> Iterator[None]:
    """Keep this process's input for the debugger, in a `with` block whose virtual ranks have inputs of their own."""
    with ExitStack() as stack:
        with suppress(OSError):  # it is closed
            stack.callback(os.close, descriptor := os.dup(0))
            _keyboards.append(Keyboard(descriptor))
            stack.callback(_keyboards.pop)
        yield


def stop_at(frame: FrameType | None = None, *, header: str | None = None, commands: Any = ()) -> None:
    """Start the debugger at the next line of the caller. Its prompt shows `frame`, if that is given."""
    caller, keyboard = sys._getframe(1), _keyboards[-1]
    if os.environ.get("PYTHONBREAKPOINT") == "0" and frame is None:
        return
    rank = keyboard.rank if (virtual := VIRTUAL_RANK.get()) is None else virtual
    if _processes and os.getpid() not in _processes:
        return say(f"mpitrain: rank {rank}: the breakpoint at {place(frame or caller)} is skipped in a worker process")
    if not keyboard.take_turn(rank, place(frame or caller)):
        return
    with _terminal(keyboard):
        debugger = _debugger_class()(keyboard, rank)
        for line in filter(None, [_advice() if isinstance(keyboard, RelayedKeyboard) else "", header]):
            debugger.message(line)
    debugger.cmdqueue += ["up"] * (frame is not None) + list(commands or ())
    debugger.set_trace(caller)


def _advice() -> str:
    """Return what the user of a launcher must know at the prompt."""
    is_cut_by_eof = "OMPI_COMM_WORLD_RANK" in os.environ and launcher_reads_terminal()
    return "Leave by c or q. After Ctrl-D, mpirun passes on no input, and only Ctrl-C ends the job." * is_cut_by_eof


@contextmanager
def _terminal(keyboard: Keyboard) -> Iterator[None]:
    """Give this rank the real streams: others than the first may have been silenced, and virtual ones have copies."""
    streams = sys.stdin, sys.stdout
    sys.stdout.flush()
    sys.stdin, sys.stdout = keyboard.stdin, sys.__stdout__ or sys.stdout
    try:
        yield
    finally:
        sys.stdout.flush()
        sys.stdin, sys.stdout = streams


@cache
def _debugger_class() -> Any:
    """Return our subclass of pdb's, which is loaded only now: it may touch the terminal."""
    import pdb

    class RankDebugger(pdb.Pdb):
        def __init__(self, keyboard: Keyboard, rank: int):
            super().__init__(nosigint=True)
            self._keyboard = keyboard
            self._rank = rank
            self.prompt = f"(Pdb rank {rank}){keyboard.prompt_end}"

        def interaction(self, frame: Any, traceback: Any) -> None:
            """Have the turn only at the prompt: the next line may wait for a rank that wants its own turn."""
            if not self._keyboard.take_turn(self._rank, "" if frame is None else place(frame)):
                return self.set_continue()
            try:
                with _terminal(self._keyboard):
                    super().interaction(frame, traceback)
            finally:
                self._keyboard.end_turn(is_stepping=vars(self).get("stopframe") is not self.botframe)

        def do_EOF(self, argument: str) -> bool:
            """Go on with the program at the end of the input."""
            self.set_continue()
            return True

    return RankDebugger

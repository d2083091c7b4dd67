"""What an algorithm's author wrote, and where: every fault is told with its line."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from dis import get_instructions
from inspect import isfunction, isgenerator, isgeneratorfunction, unwrap
from itertools import islice
from os.path import dirname, realpath
from pathlib import Path
from traceback import walk_tb
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any

from mpitrain.collectives.steps import Chunks, Step
from mpitrain.errors import ScheduleError

if TYPE_CHECKING:
    from mpitrain.collectives.schedule import Schedule

WATCHED = 64
"""Ranks up to which the lines of an own algorithm are counted: it is proved at these before it runs on more."""

MOST_LINES = 1_000_000
"""That one rank's program may run through, on so many ranks: a ring takes some hundreds."""

MOST_ROUNDS = 100_000
"""The most rounds of a gossip before it repeats. It may have another graph for each step of a training."""

LOOP = "A while loop must change what it tests, as in `distance *= 2`."


def seen(path: str) -> str:
    """The file as seen from the working directory, if it lies below."""
    file = Path(path)
    return str(file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file)


def spot(path: str, line: int) -> str:
    """`file.py:line`."""
    return f"{seen(path)}:{line}"


def place(schedule: "Schedule", rank: int = 0, step: int | None = None) -> str:
    """Return the line of a step. Where no step is at fault, return the algorithm's file, or else its name.

    The program is run again up to there: so nobody need remember lines for programs that are right.
    """
    file = file_of(schedule.algorithm.steps)
    if step is not None:
        steps = schedule.algorithm(rank, schedule.size, **schedule.parameters)
        next(islice(steps, step, None), None)
        if line := _line(steps, file):
            return spot(file, line)
    function = unwrap(schedule.algorithm.steps)
    if file and (isgeneratorfunction(function) or not isfunction(function)):  # steps that were written down say where
        return seen(file)
    return str(schedule.algorithm)


def begins(function: Callable[..., object]) -> str:
    """Where a function was written; nothing if it is none of Python's."""
    code = getattr(unwrap(function), "__code__", None)
    return spot(code.co_filename, code.co_firstlineno) if code else ""


def last_use(function: Callable[..., object], name: str) -> str:
    """The last line of a function that uses a name, or else its file."""
    if (code := getattr(unwrap(function), "__code__", None)) is None:
        return ""
    uses = [one.positions.lineno for one in get_instructions(code) if one.argval == name and one.positions]
    return spot(code.co_filename, uses[-1]) if uses and uses[-1] else seen(code.co_filename)


def lines(steps: Iterable[object], function: Callable[..., object]) -> list[int | None]:
    """For each of the steps that a function yields, the line of its file that does so; None if it is no generator."""
    return [_line(steps, file_of(function)) for _ in steps]


def told(
    schedule: "Schedule", fault: str, rank: int | None = None, step: int | None = None, when: str = "", at: str = "",
    chunks: Chunks | None = None,
) -> ScheduleError:  # fmt: skip
    """The error that says where and when: `my_ring.py:14, 4 ranks, round 1: ...`. `at`: the place, if known."""
    where = at or place(schedule, rank or 0, step)
    ranks = f"{schedule.size} rank{'s' * (schedule.size > 1)}{schedule.shown_parameters}"
    return ScheduleError(f"{where}, {ranks}{when and f', {when}'}: {fault}", rank=rank, step=step, chunks=chunks)


def all_steps(schedule: "Schedule", rank: int) -> tuple[Step, ...]:
    """One rank's steps. `ScheduleError` if the program raises, or never ends."""
    most = MOST_ROUNDS if schedule.algorithm.collective == "gossip" else 1000 + 4 * schedule.size * schedule.chunks
    file = file_of(schedule.algorithm.steps)
    try:
        with _lines_counted(schedule):
            steps = schedule.algorithm(rank, schedule.size, **schedule.parameters)
            program = tuple(islice(steps, most + 1))
    except ScheduleError as error:
        if schedule.algorithm.built_in or error.rank is not None:
            raise  # it says whose it is
        raise ScheduleError(f"{schedule}: {error}") from None
    except _Endless as error:
        line = line_raised(error.__traceback__, file)
        fault = f"rank {rank}'s program does not end: it loops here without a yield. {LOOP}"
        raise told(schedule, fault, rank, at=line) from None
    except Exception as error:
        if schedule.algorithm.built_in:
            raise  # a bug of ours, which nobody may take for an algorithm that does not apply
        line, fault = line_raised(error.__traceback__, file), in_words(error)
        if isinstance(error, ModuleNotFoundError):
            fault += ". A module beside the file must be imported at the top, not in a function"
        raise told(schedule, f"rank {rank}'s program raises {fault}", rank, at=line) from error
    if len(program) > most:
        fault = f"rank {rank}'s program does not end: it has yielded more than {most:,} steps. {LOOP}"
        last = _line(steps, file)
        raise told(schedule, fault, rank, at=spot(file, last) if last else "")
    return program


def in_words(error: Exception) -> str:
    """`NameError: name 'lef' is not defined. Did you mean left?`"""
    if isinstance(error, NotImplementedError) and not str(error):
        return "NotImplementedError: it is not written yet"
    meant, trace = "", error.__traceback__
    if isinstance(error, NameError) and trace is not None:
        innermost, _ = list(walk_tb(trace))[-1]
        known = (*innermost.f_locals, *innermost.f_globals)
        meant = "".join(f". Did you mean {name}?" for name in get_close_matches(error.name or "", known, 1))
    meant += next((remedy for words, remedy in REMEDIES.items() if words in str(error)), "")
    return f"{type(error).__name__}: {error}{meant}"


REMEDIES = {
    "'float' object cannot be interpreted as an integer": ". Divide by //, which gives whole numbers",
    "'int' object is not iterable": ". Write range(...) to count",
    "Send.__new__() missing": ". It needs a rank and a chunk: Send(1, 0)",
    "for +: 'generator'": ". Write a line with `yield from` for each",
    "Algorithm.__call__() missing": ". It needs both: (rank, size)",
    "required positional argument: 'recvbuf'": ". In small letters, such as allgather, it returns what it has received",
    "Step.__new__() got an unexpected keyword": ". Expected Step(send=[...], recv=[...])",
}
"""What to try, by Python's own words."""


class _Endless(BaseException):
    """Raised in the midst of a loop."""


@contextmanager
def _lines_counted(schedule: "Schedule") -> Iterator[None]:
    """`_Endless` for a program that runs through too many. Not for the catalogue's, nor while a debugger looks."""
    file, lines = file_of(schedule.algorithm.steps), 0
    is_table = type(schedule.algorithm.steps).__module__.startswith("mpitrain.")  # of steps, or of a graph's weights
    if schedule.algorithm.built_in or is_table or schedule.size > WATCHED or sys.gettrace() is not None:
        yield
        return

    folder = dirname(realpath(file))  # of the modules that it may import

    def count(frame: FrameType, event: str, argument: Any) -> Any:
        nonlocal lines
        lines += 1
        if lines > MOST_LINES:
            raise _Endless
        running = frame.f_code.co_filename
        return count if running == file or dirname(running) == folder else None

    sys.settrace(count)
    try:
        yield
    finally:
        sys.settrace(None)


def file_of(function: Callable[..., object]) -> str:
    """Return the file that a function was written in, or that a table of steps was read from."""
    code = getattr(unwrap(function), "__code__", None)
    return code.co_filename if code else getattr(function, "file", "")


def _line(steps: object, file: str) -> int | None:
    """Where a program is now: the innermost line in its author's file."""
    line = getattr(steps, "line", None)
    while isgenerator(steps):
        if steps.gi_frame is not None and steps.gi_code.co_filename == file:
            line = steps.gi_frame.f_lineno
        steps = steps.gi_yieldfrom
    return line


def line_raised(trace: TracebackType | None, file: str) -> str:
    """The innermost line in this file that an exception came through."""
    passed = [line for frame, line in walk_tb(trace) if frame.f_code.co_filename == file]
    return spot(file, passed[-1]) if passed else ""

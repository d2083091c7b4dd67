"""How a job ends when something goes wrong: all ranks of it, soon, and nothing stays behind.

a rank raises      it prints its rank and traceback, and takes the others down
Ctrl-C, a signal   ends this process even while it waits inside the MPI library
the launcher dies  its ranks end, too
"""

import math
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

from mpitrain.base.messages.tracebacks import format_error, format_refusal
from mpitrain.base.process.signal_handlers import take_signal, take_wakeup
from mpitrain.errors import CollectiveMismatch, Diverged, ScheduleError, UsageError, WrongBits, refusal_if_gpu_is_full
from mpitrain.launch.environment import launcher_on_host
from mpitrain.launch.lifeline import NEEDED, tell
from mpitrain.launch.machine_faults import is_failure, report_error
from mpitrain.launch.times import KILL_AFTER, TIMES, seconds_to_end

if TYPE_CHECKING:
    from mpitrain.world import World

# When a rank fails, the job ends: a rank that raises prints its rank and traceback, and takes all others down.
#
# Without this the others wait for ever for messages of a rank that is gone.

TELLING = 0.3
"""Seconds for the launcher to pass on what a rank last said: at an abort MPICH's mpiexec throws away the rest."""

JOINING = 2.0
"""Seconds for the other ranks to connect to Open MPI's mpirun: it may hang if one does so while it ends the job."""

FAULTS: list[Callable[[], str | None]] = []
"""Each returns what another library has found wrong in the background, if anything: then the watch ends the job."""

BEFORE_ABORT: list[Callable[[], None]] = []
"""What must be done before this process ends the job."""


def say(text: str) -> None:
    """On the real stderr, in one piece: PyTorch's excepthook replaces `sys.stderr` while it calls ours."""
    print(f"{text}\n", end="", file=sys.__stderr__, flush=True)


def say_last(text: str) -> None:
    """Before this process ends the job."""
    say(text)
    time.sleep(TELLING)


def abort_without_mpi(code: int) -> None:
    """Before this process exits with `code`, ask `mpitrain run` and a launcher that speaks PMI to end the job.

    srun, and MPICH's and Intel's mpiexec, ignore the exit of a rank that never started MPI: the others would wait.
    """
    import socket

    with suppress(OSError, ValueError):
        sys.stdout.flush()
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        time.sleep(JOINING)
    tell("failed")
    with suppress(KeyError, OSError, ValueError):  # another launcher, or a script in between has closed the socket
        time.sleep(TELLING)
        with socket.socket(fileno=os.dup(int(os.environ["PMI_FD"]))) as launcher:
            launcher.settimeout(TIMES.ending)
            launcher.sendall(b"cmd=init pmi_version=1 pmi_subversion=1\n")
            launcher.recv(1024)
            launcher.sendall(f"cmd=abort exitcode={code}\n".encode())


IS_FIRST: list[Callable[[str], bool]] = []
"""Once there is a watch: asks rank 0 whether no other rank has failed with the same text."""

GIVING_WAY = 5.0
"""Seconds for which a rank waits to be ended by another one that reports the same error."""


def has_plain_hook() -> bool:
    """Return whether an uncaught exception only gets printed: neither the program nor a job has set a hook."""
    return getattr(sys.excepthook, "ours", sys.excepthook) in (sys.__excepthook__, _report_briefly)


def _take_hook(module: Any, ours: Callable[..., None]) -> None:
    """Set the `excepthook` of a module. In a child it calls the previous one, also if others have wrapped it since."""
    before, process = module.excepthook, os.getpid()
    before = getattr(before, "before", before)

    def hook(*arguments: Any) -> None:
        (ours if os.getpid() == process else before)(*arguments)

    vars(hook).update(ours=ours, before=before)
    module.excepthook = hook


def report_errors_briefly() -> None:
    """Shorten the uncaught errors of a script without a launcher. A refusal ends it with code 2."""
    if has_plain_hook():
        _take_hook(sys, _report_briefly)


def _report_briefly(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if not isinstance(error, Exception) or sys.flags.inspect or hasattr(sys, "ps1"):
        return sys.__excepthook__(kind, error, trace)
    with suppress(OSError, ValueError):
        sys.stdout.flush()
    if refusal := refusal_if_gpu_is_full(error):
        error, trace = refusal, None
    is_refusal = isinstance(error, UsageError | Diverged)
    print(f"mpitrain: {format_refusal(error, trace)}" if is_refusal else format_error(error, trace), file=sys.stderr)
    if isinstance(error, UsageError):
        raise SystemExit(2)


def end_job_on_failure(world: "World") -> None:
    """From now on an exception that nobody catches, in any thread, ends the job of all of `world`'s ranks."""

    def end(kind: type[BaseException], error: BaseException | None, trace: TracebackType | None, where: str) -> None:
        if issubclass(kind, KeyboardInterrupt):
            world.abort(130)
        report_error(error)
        is_of_library = kind.__module__.startswith("mpi4py")  # its errors may come from a peer that has died
        if not is_of_library:
            tell("failed")
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # from the launcher while this rank gives way: end in silence
        rank, code, pause = f"rank {world.rank} of {world.size}{where}", 1, 0.0
        speaks = error.first if isinstance(error, CollectiveMismatch) else world.rank == 0
        if refusal := refusal_if_gpu_is_full(error):
            kind, error = UsageError, refusal
        if issubclass(kind, UsageError | ScheduleError):
            text, code, pause = f"{rank}: {error}", 2, GIVING_WAY  # most likely all raise it, and one line is enough
        elif issubclass(kind, Diverged | WrongBits):
            text, pause = str(error), 1.0  # others may, too, in the same step
        elif isinstance(error, CollectiveMismatch):
            text, pause = str(error), GIVING_WAY  # all ranks raise it, with one text
        elif kind.__name__ == "BdbQuit":
            text = f"{rank} has quit the debugger"
        else:
            shown = format_error(error or kind(), trace)
            text, pause = f"{rank} failed:\n{shown}", GIVING_WAY
            speaks = is_of_library or all(is_first(re.sub(r"\d+", "", shown)) for is_first in IS_FIRST)
        time.sleep(0 if speaks else pause)
        say_last(f"mpitrain: {text}")
        world.abort(code)

    def end_from_thread(ending: threading.ExceptHookArgs) -> None:
        if type(ending.thread).__module__.startswith("tensorboard.") and is_failure(ending.exc_value):
            return  # its writer raises the error again at its next use, and the run outlives that
        if ending.exc_type is not SystemExit:  # which ends a thread in peace
            name = ending.thread.name if ending.thread else "?"
            end(ending.exc_type, ending.exc_value, ending.exc_traceback, f", thread {name},")

    _take_hook(sys, lambda kind, error, trace: end(kind, error, trace, ""))
    _take_hook(threading, end_from_thread)


# Ctrl-C ends a job even where its ranks wait for one another inside the MPI library.
#
# Python runs a signal's handler between two of its instructions. A rank that waits in C for a message that never comes
# does not get there: Open MPI's mpirun then kills it, but MPICH's mpiexec would wait with it for ever. So a thread
# hears of the signal too, and ends the process if the handler has not run soon after; upon which the launcher ends the
# job.

HANDLING = 5.0
"""Seconds that the handler may take to run."""

GENTLE = (signal.SIGUSR1, signal.SIGCONT)
"""Signals that can wait for as long as a call takes."""

LATELY = 1.0
"""Seconds by which the thread may hear of a signal after the handler has run."""


_answered = [-math.inf]  # when the handler last ran
_listeners: dict[int, Callable[[int], bool]] = {}
os.register_at_fork(after_in_child=_listeners.clear)


def interrupt(number: int, frame: object) -> None:
    """The handler of a signal that asks to end: KeyboardInterrupt in the main thread, unless somebody sees to it."""
    if number not in GENTLE:
        _answered[0] = time.monotonic()
    if number not in _listeners or not _listeners[number](number):
        raise KeyboardInterrupt
    _set_deadline(number)


def _set_deadline(number: int) -> None:
    """End this process if the training that has put off SIGTERM does not end in time."""

    def wait(hear: object) -> None:
        waited = 0  # in steps, since the process may be suspended
        while _listeners.get(number) is hear:
            if waited > seconds_to_end(NEEDED[0]) + TIMES.rank_exit:  # `run` comes first
                say(f"mpitrain: the run has not ended within {waited} s of SIGTERM; {KILL_AFTER} sets another time")
                os._exit(128 + number)
            time.sleep(1)
            waited += 1

    if number == signal.SIGTERM and (hear := _listeners.get(number)):
        threading.Thread(target=wait, args=(hear,), name="mpitrain deadline", daemon=True).start()


@contextmanager
def listening(number: int, hear: Callable[[int], bool]) -> Iterator[None]:
    """Give a signal to `hear` first, which returns True if it has handled it. Call this in the main thread."""
    before = take_signal(number, interrupt)
    outer = _listeners.get(number)  # of a run within whose steps this one is
    _listeners[number] = hear
    try:
        yield
    finally:
        signal.signal(number, before)
        _listeners.pop(number, None)
        if outer is not None:
            _listeners[number] = outer


def end_waits_on_interrupt(world: "World") -> None:
    """From now on Ctrl-C, and every signal that is given to `interrupt`, ends this process even while it waits in C.

    Where the program has a handler of its own for Ctrl-C, or this is not its main thread, all stays as it is.
    """
    if signal.getsignal(signal.SIGINT) not in (signal.default_int_handler, interrupt):
        return
    if threading.current_thread() is not threading.main_thread():
        return
    take_signal(signal.SIGINT, interrupt)
    heard, told = os.pipe()
    os.set_blocking(told, False)
    take_wakeup(told)
    threading.Thread(target=_hear, args=(heard, world), name="mpitrain signals", daemon=True).start()


def _hear(heard: int, world: "World") -> None:
    from mpitrain.engines.watch.stacks import stack_of

    main, first = threading.main_thread().ident or 0, math.inf
    while True:
        (number,) = os.read(heard, 1)
        if number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
            tell("signalled")
        if signal.getsignal(number) is not interrupt or number in GENTLE:
            continue
        came = time.monotonic()
        if number in _listeners and came < first + (TIMES.echo if number == signal.SIGTERM else 0):
            first = min(first, came)  # a run may wait for a slow rank before it can save itself; the next is an order
            _set_deadline(number)
            continue
        while _answered[0] < came - LATELY and time.monotonic() < came + HANDLING:
            time.sleep(0.05)
        if _answered[0] < came - LATELY:
            stack = stack_of(main)
            place = f" at {stack[0].f_code.co_filename}:{stack[0].f_lineno}" if stack else ""
            say(f"mpitrain: rank {world.rank} of {world.size}: {signal.Signals(number).name} while it waited{place}")
            os._exit(128 + number)


# Files behind shared memory: without a name as soon as every rank has attached, so that none stays behind.
#
# Mapped memory lives until the last rank lets go of it, whether its file still has a name or not. A file that has one
# when the ranks are killed stays in /dev/shm until the machine restarts, and job by job the machine's memory fills up.
# Windows need no care of ours: Open MPI 5 and MPICH 5 unlink their files before MPI.Win.Allocate_shared returns.

OF_ALL = re.compile(r"/dev/shm/mpich_shm_[0-9a-f]+_\d+")
"""What MPICH's ranks of one node meet in when they start; it takes the name away only when they end in peace."""

OF_ONE = re.compile(r"/dev/shm/(sm|vader)_segment\.\S+")
"""What Open MPI's peers find a rank by, so that the name must stay; a process without peers leaves it for ever."""


def unlink_startup_segments(size: int) -> None:
    """To be called when all ranks have started: from here on there is no need of the names. `size` is their number."""
    needless = [OF_ALL] if size > 1 else [OF_ALL, OF_ONE]
    for line in Path("/proc/self/maps").read_text().splitlines():
        _, _, _, _, inode, path = (*line.split(None, 5), "")[:6]  # address, mode, offset, device
        if any(pattern.fullmatch(path) for pattern in needless):
            with suppress(FileNotFoundError):  # another rank of this node was first
                if os.stat(path).st_ino == int(inode):  # it may be the name of another file by now
                    os.unlink(path)


LOOK = 0.2
"""Seconds between two looks."""

SAVING = 1.0
"""Seconds for which a training outlives its launcher."""


@cache
def end_with_launcher() -> None:
    """From now on this process ends soon after its launcher, or after the call into C that keeps Python's lock then."""
    launcher = launcher_on_host()
    if launcher is not None:
        stat = os.open(launcher / "stat", os.O_RDONLY)
        threading.Thread(target=_follow, args=(stat,), name="mpitrain launcher", daemon=True).start()


def _follow(stat: int) -> None:
    with suppress(ProcessLookupError):
        while os.pread(stat, 1000, 0).rpartition(b") ")[2][:1] != b"Z":  # a zombie has ended
            time.sleep(LOOK)
    unlink_startup_segments(size=1)  # no other process will look for them any more
    if signal.SIGTERM in _listeners:  # a training, which may be saving itself for a host that shuts down
        time.sleep(SAVING)
    os._exit(1)

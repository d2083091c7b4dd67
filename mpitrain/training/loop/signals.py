"""How a run is asked to save itself and to end: by signals, and by rank 0's clock.

    SIGUSR1          from batch systems, before a job's time limit: save and end with exit code 75
    SIGINT, SIGTERM  from Ctrl-C, `kill`, `scancel`: the same with exit code 128 + its number; a second Ctrl-C: end now
    SIGCONT          from Open MPI's mpirun, which sends SIGTERM 0.25 s later, and SIGKILL soon after: save, go on

A rank notes what it hears. The next exchange of gradients tells all ranks, so that they save and end at one step. In
an evaluation they ask each other between microbatches.

Before its first step a run has nothing to save. SIGINT and SIGTERM then end it at once. SIGUSR1 leaves it a moment to
reach its steps; after that it ends, too: on all ranks together if they are reading data, else wherever it is.

SLURM warns only once. So from a process's first training on, SIGUSR1 also ends the program between two trainings, with
code 75: at once, or under `mpitrain run` by an exception. If the program catches that, its next training ends.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple, NoReturn

import numpy as np

from mpitrain.base.process.signal_handlers import raise_kept, take_signal
from mpitrain.engines.watch.endings import interrupt, listening, say, say_last
from mpitrain.launch.environment import environment_rank, write_past_launcher
from mpitrain.launch.lifeline import tell
from mpitrain.launch.record import JobRecord
from mpitrain.world import Work, World

OPEN_MPI = "OMPI_COMM_WORLD_RANK" in os.environ

TRY_AGAIN = os.EX_TEMPFAIL
"""75: the run is not finished, and a batch script may start it again."""

END_TOGETHER, END_ALONE = 2.0, 4.0
"""Seconds from SIGUSR1 until a run that is still being prepared ends: where its ranks meet, and anywhere else."""

NO_PROGRESS = 128 + signal.SIGUSR1
"""138: the exit code after SIGUSR1 of a job that would else be requeued for ever."""

STUCK = "the job has made no progress, so it does not ask for a requeue: expected a longer time limit"


@dataclass
class _Process:
    """What outlasts a training.

    Attributes:
        has_trained: Whether one has begun.
        unanswered: A signal that has asked to end, and that no training has seen to; else 0.
        reminder: Sends that again, if no training begins soon.
        is_stuck: What the job's record has last said of that.
        is_cut_short: Whether SIGUSR1 has reached the program as another signal, and no `mpitrain run` has heard that.
    """

    has_trained: bool = False
    unanswered: int = 0
    reminder: threading.Timer | None = None
    is_stuck: bool | None = None
    is_cut_short: bool = False


PROCESS = _Process()


class TimeLimit(KeyboardInterrupt):
    """SIGUSR1 has come between two trainings. If the program does not catch this, `exec` exits with its argument."""


class EndedOutsideSteps(KeyboardInterrupt):
    """A signal has ended a run that has nothing to save. Unless it is `agreed`, other ranks may know nothing of it."""

    def __init__(self, text: str, agreed: bool = False):
        super().__init__(text)
        self.agreed = agreed


class Asked(NamedTuple):
    """By how many ranks; 0: by none."""

    to_save: float = 0
    to_end: float = 0
    done: float = 0
    """Not asked, but told: they have written their part of a checkpoint."""


class Cargo(NamedTuple):
    """Further `numbers` that travel with a question, and the function that will `take` their sums over the ranks."""

    numbers: np.ndarray = np.zeros(0)
    take: Callable[[np.ndarray], None] = lambda sums: None


class Questions:
    """What ranks ask of each other where no step brings them all together: summed while they go on, so that all get the
    same answer in the same step.

    An answer is read when the next question sets out, about `INTERVAL` seconds later. Who asks more often waits more
    for ranks that are a little late. Each question also carries what `load` returns.
    """

    INTERVAL = 0.25
    MOST = 64
    """Steps between two questions."""

    def __init__(self, world: World, load: Callable[[], Cargo] = Cargo):
        self.world, self._asked = world, np.zeros(4)  # three answers, and the seconds of the steps
        self._load, self._cargo = load, Cargo()
        self._work: Work | None = None
        self._steps, self._next = 0, 1

    def ask(self, asked: Asked, seconds: float) -> Asked:
        """After a step that took so long: note what this rank asks; gives what all have asked a while ago."""
        self._asked += (*asked, seconds)
        self._steps += 1
        if self._steps < self._next:
            return Asked()
        answer = self.close()
        self._cargo = self._load()
        self._work = self.world.start_allreduce(np.concatenate([self._asked, self._cargo.numbers]))
        self._asked = np.zeros(4)
        return answer

    def close(self) -> Asked:
        """Wait for the answer that is under way. Collective."""
        if self._work is None:
            return Asked()
        answers, carried = np.split(self._work.wait(), [len(self._asked)])
        *asked, seconds = answers.tolist()
        self._work = None
        self._cargo.take(carried)
        a_step = seconds / self.world.size / max(1, self._next)
        self._steps, self._next = 0, max(1, min(self.MOST, int(self.INTERVAL / max(a_step, 1e-9))))
        return Asked(*asked)


class Signals:
    """What this process has heard; `ending` is the signal that asked the run to end, 0 if none has.

    The run is `stuck` while it has come no further than it was when it last ended. Within a run's steps and the
    trials of a sweep, signals `are_deferred`: they are only noted, for the next step.
    """

    def __init__(self) -> None:
        self.ending = 0
        self.stuck = False
        self._continued = self.are_deferred = self._prepared = self._raised = False
        self._heard_at = 0.0
        self._reminder: threading.Timer | None = None

    @property
    def code(self) -> int:
        """With which the process exits if the run has ended early."""
        if self.ending not in (0, signal.SIGUSR1):
            return 128 + self.ending
        return NO_PROGRESS if self._is_stuck() else TRY_AGAIN

    def _is_stuck(self) -> bool:
        """Return what the job's record says; without one, whether this run is stuck after a requeue."""
        return self.stuck and is_requeued() if PROCESS.is_stuck is None else PROCESS.is_stuck

    def note(self, world: World, *entry: Any) -> int:
        """Add an entry to the job's history, and learn whether the job is stuck. Collective.

        Return the signal that has asked any rank to end; 0 if none has.
        """
        found = [-1, self.ending]
        if world.rank == 0:
            record = JobRecord.current()
            record.note(*entry)
            is_stuck = record.is_stuck() if record.start else None
            found[0] = -1 if is_stuck is None else is_stuck
        if not _is_virtual(world):
            found = world.allreduce(np.array(found), "max").tolist()
        if world.rank == 0 or not _is_virtual(world):
            PROCESS.is_stuck = None if found[0] < 0 else bool(found[0])
        return int(found[1])

    @property
    def in_a_hurry(self) -> bool:
        """Whether the launcher is about to kill its ranks."""
        return OPEN_MPI and self.ending not in (0, signal.SIGUSR1)

    def is_overdue(self, seconds: float) -> bool:
        """Return True if the run is still being prepared, and was asked to end at least so many `seconds` ago."""
        return not self._prepared and self.ending != 0 and time.monotonic() - self._heard_at >= seconds

    def end_together(self, text: str) -> NoReturn:
        """Raise `EndedOutsideSteps`, as all other ranks do at this point."""
        self._raised = True
        raise EndedOutsideSteps(text, agreed=True)

    def abort(self, world: World, text: str) -> NoReturn:
        """Say `text`, and end all ranks with `code`: the others may wait for a message that will never come."""
        if world.rank != 0:
            time.sleep(1)  # rank 0 speaks and ends the job, if it has the signal, too
        if not (self.in_a_hurry and write_past_launcher(f"{text}\n")):
            say_last(text)
        world.abort(self.code)

    def answer(self, text: str) -> None:
        """Say it to whoever sent the signal."""
        if not (self.in_a_hurry and write_past_launcher(f"{text}\n")):
            say(text)

    def leave(self, world: World) -> NoReturn:
        """End the program after a signal whose answer rank 0 has given. All ranks come here."""
        if self.code == NO_PROGRESS and world.rank == 0:
            say(f"mpitrain: {STUCK}")
        raise Interrupted(self.code)

    def take(self) -> Asked:
        """What they ask of the next step."""
        asked = Asked(float(self._continued), float(self.ending != 0))
        self._continued = False
        return asked

    @contextmanager
    def heard(self) -> Iterator[None]:
        """Listen; for the main thread."""
        numbers = [signal.SIGINT, signal.SIGTERM, signal.SIGUSR1]
        if OPEN_MPI:
            numbers.append(signal.SIGCONT)
        with ExitStack() as stack:
            for number in numbers:
                stack.enter_context(listening(number, self._hear))
            stack.callback(self._end_preparation)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
            raise_kept()
            yield

    @contextmanager
    def seen_to(self) -> Iterator[None]:
        """While the run takes its steps: before and after, Ctrl-C ends it at once."""
        self.are_deferred = True
        self._end_preparation()
        self.stuck = False
        try:
            yield
        finally:
            self.are_deferred = False

    def _end_preparation(self) -> None:
        self._prepared = True
        if self._reminder is not None:
            self._reminder.cancel()
            self._reminder.join()

    def _hear(self, number: int) -> bool:
        """Return True if the run sees to it. Raise `EndedOutsideSteps` if it is to end here and now."""
        if number == signal.SIGCONT:
            self._continued = True
            return True
        if number == signal.SIGINT and self.ending != 0:  # only Ctrl-C: batch systems send SIGTERM several times
            return False
        if self.ending == 0:
            self.ending, self._heard_at = number, time.monotonic()
        if self.are_deferred or self._raised:
            return True
        if number != signal.SIGUSR1 or self.is_overdue(END_ALONE):
            self._raised, self.ending = True, number
            raise EndedOutsideSteps("interrupted" if self._prepared else "interrupted while the run was prepared")
        if not self._prepared and self._reminder is None:
            self._reminder = _send_later(number)
        return True


class Interrupted(SystemExit):
    """A signal has ended the run before it was finished. Its steps are saved."""


def _send_later(number: int) -> threading.Timer:
    """Let this thread get a signal in `END_ALONE` seconds."""
    timer = threading.Timer(END_ALONE, signal.pthread_kill, (threading.get_ident(), number))
    timer.daemon = True
    timer.start()
    return timer


def is_requeued() -> bool:
    """Return whether this process belongs to a job that has been in the queue again."""
    return JobRecord.current().start > 0 or os.environ.get("SLURM_RESTART_COUNT", "0") != "0"


def _is_virtual(world: World) -> bool:
    return getattr(world, "engine", "") == "virtual"


def _can_listen(world: World) -> bool:
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and not _is_virtual(world) and not world.is_guest


def begin_training(world: World) -> None:
    """Note that a program begins a training. Before its first one, take SIGUSR1, and look at the program's file."""
    if PROCESS.has_trained or not _can_listen(world):
        return
    PROCESS.has_trained = True
    if signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
        take_signal(signal.SIGUSR1, _exit_at_once)
    record, program = JobRecord.current(), getattr(sys.modules["__main__"], "__file__", None)
    if world.rank == 0 and program and record.history and record.run is None:  # else `mpitrain run` has done so
        record.compare_programs([program])


def take_warnings() -> None:
    """Let SIGUSR1 end the program from now on, as its own handler of SIGTERM or Ctrl-C does, or by an exception."""
    take_signal(signal.SIGUSR1, _end_program)
    raise_kept()


def _end_program(number: int, frame: FrameType | None) -> None:
    PROCESS.unanswered = number if PROCESS.has_trained else 0
    PROCESS.is_cut_short = not tell("signalled")
    for asked in (signal.SIGTERM, signal.SIGINT):
        own = signal.getsignal(asked)
        if callable(own) and own not in (signal.default_int_handler, interrupt):
            return signal.raise_signal(asked)  # asyncio's handler does nothing: its loop hears of real signals only
    if not PROCESS.has_trained:
        return interrupt(number, frame)
    raise TimeLimit(_answer_between_trainings())


def _exit_at_once(number: int, frame: FrameType | None) -> None:
    """End the process as the signal itself would, upon which a launcher ends the others. Only the code differs."""
    os._exit(_answer_between_trainings())


def _answer_between_trainings() -> int:
    """Say that SIGUSR1 has come, and return the exit code."""
    if (launched := environment_rank(os.environ)) is None or launched.rank == 0:
        line = f"SIGUSR1 has come outside a training; {STUCK if PROCESS.is_stuck else 'start it again to continue'}"
        os.write(2, f"mpitrain: {line}\n".encode())  # the program may be in the midst of a `print`
    return NO_PROGRESS if PROCESS.is_stuck else TRY_AGAIN


def code_of_time_limit(ending: BaseException) -> int | None:
    """Return the code of the `TimeLimit` that has ended a program, if any. Click and Typer turn it into an exit."""
    found: BaseException | None = ending
    if isinstance(ending, SystemExit) and ending.code not in (1, 128 + signal.SIGINT):
        return None
    while found is not None and not isinstance(found, TimeLimit):
        found = found.__context__
    return None if found is None else int(found.args[0])


@contextmanager
def listening_to(world: World, signals: Signals) -> Iterator[None]:
    """Listen to signals. One that ends the run outside its steps ends the program, with the same code as within.

    A SIGUSR1 that the run has not seen to goes on to the program. After an error or a `break` it comes again
    soon, unless the next training has taken it by then.
    """
    if not _can_listen(world):
        yield
        return
    with signals.heard():
        try:
            waiting, PROCESS.unanswered = PROCESS.unanswered, 0
            if PROCESS.reminder is not None:
                PROCESS.reminder.cancel()
            if waiting:
                signal.raise_signal(waiting)
            yield
        except EndedOutsideSteps as ending:
            if signals.ending == signal.SIGINT:
                raise  # as everywhere in a program
            if world.size > 1:
                signals.abort(world, f"mpitrain: {ending}")
            signals.answer(f"mpitrain: {ending}")
            signals.leave(world)
        except (Exception, GeneratorExit):
            if signals.ending in (signal.SIGUSR1, signal.SIGTERM):
                PROCESS.unanswered, PROCESS.reminder = signals.ending, _send_later(signals.ending)
            raise
    if signals.ending == signal.SIGUSR1:
        signal.raise_signal(signal.SIGUSR1)

"""The command line: one file a command. `python -m mpitrain` and `mpitrain` end here."""

import gc
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from itertools import takewhile
from typing import TYPE_CHECKING, NoReturn

from mpitrain.base.messages.escaping import escaped_output
from mpitrain.base.process.garbage_collection import collector_paused
from mpitrain.cli.parser import NAMES, RANK_OPTION, command_of, parser, say
from mpitrain.errors import (
    CollectiveMismatch,
    Deadlock,
    Diverged,
    RankFailed,
    ScheduleError,
    UsageError,
    WrongBits,
    refusal_if_gpu_is_full,
)
from mpitrain.launch.arguments import as_typed
from mpitrain.launch.environment import HEAD_START, environment_rank, forget_launcher, is_started_by_script

if TYPE_CHECKING:  # the parser is loaded late: under a launcher, most ranks get it from rank 0
    from cyclopts import App, CycloptsError

FOR_ONE_RANK = (
    "runs", "report", "models", "mesh", "checkpoint", "prove", "draw", "gallery", "price", "export-schedule",
    "synthesise", "scale", "teach", "autopsy", "algorithms",
)  # fmt: skip
"""The commands that have no use for several ranks."""


def main(arguments: list[str] | None = None) -> NoReturn:
    """Run a command and exit: 0, 1 if training failed, 2 for what the user can fix (one line, from rank 0 only).

    Without `arguments`, the command is that of this process, and of all others that its launcher has started.
    """
    launched = environment_rank(os.environ)
    of_process = arguments is None
    if arguments is None:
        arguments = sys.argv[1:] if launched is None else [*map(as_typed, sys.argv[1:])]
    say.cache_clear()
    arguments = _with_command(arguments, 1 if launched is None else launched.size)
    if of_process and launched is not None and launched.size != 1 and _is_alone(command_of(arguments), launched.rank):
        forget_launcher(os.environ)
        launched = None
    with ExitStack() as stack:
        if "SLURM_JOB_ID" in os.environ and command_of(arguments) in ("train", "sweep", "run"):
            stack.enter_context(_as_in_first_start(arguments))
        if of_process:
            stack.enter_context(_shortcut(arguments))
        if arguments[:1] != ["exec"] and launched is not None and launched.rank != 0:
            sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - as long as the process
        if arguments[:1] not in (["exec"], ["run"]):  # programs print and log what they like
            from mpitrain.base.messages.log import printing

            stack.enter_context(escaped_output())
            stack.enter_context(printing())
        with collector_paused():
            from cyclopts import CycloptsError

        stack.enter_context(_exit_on_errors())
        while True:
            app, words = _load_command(_with_delimiter(arguments), of_process)
            try:
                code = app(words, exit_on_error=False, print_error=False, result_action="return_value")
                break
            except CycloptsError as error:
                arguments = _corrected(error, arguments)
        sys.stdout.flush()
    sys.exit(code if isinstance(code, int) else 0)


def _with_delimiter(arguments: list[str]) -> list[str]:
    """Return the arguments with `--` before the program that a command starts, if it starts one."""
    if arguments[:1] not in (["exec"], ["run"], ["submit"]):
        return arguments
    from mpitrain.cli.delimiter import with_delimiter

    return with_delimiter(arguments)


def _with_command(arguments: list[str], launched: int | None) -> list[str]:
    """Return the arguments with the command that they mean, if they begin with none or have a number of ranks."""
    first = "".join(arguments[arguments[:1] == ["train"] :][:1])
    if (first[:2] in ("", "--") or first in NAMES) and not any(map(RANK_OPTION.fullmatch, arguments)):
        return arguments
    from mpitrain.cli.guesses import with_command

    with _exit_on_errors():
        return with_command(arguments, launched)


def _corrected(error: "CycloptsError", arguments: list[str]) -> list[str]:
    """Return the arguments without the mistake that the parser has found. Raise `UsageError` if it is not certain."""
    from mpitrain.cli.guesses import corrected
    from mpitrain.cli.mistakes import describe_mistake

    if (meant := corrected(error, arguments)) is None:
        raise UsageError(describe_mistake(error, arguments)) from None
    return meant


def _as_in_first_start(arguments: list[str]) -> AbstractContextManager[None]:
    """Return the block in which a command in a job of SLURM reads its options as the job has first seen them."""
    from mpitrain.cli.early_start import option_files, run_named
    from mpitrain.launch.record import recalled

    if environment_rank(os.environ) is None:
        from mpitrain.launch.slurm import complete_start

        complete_start(os.environ)
    if arguments[:1] == ["run"]:
        arguments = list(takewhile("--".__ne__, _with_delimiter(arguments)))  # a program reads its own files
    return recalled(run_named(arguments), option_files(arguments), "--dry-run" in arguments)


def _is_alone(command: str, rank: int) -> bool:
    """Return whether this one of several ranks runs its command by itself. Exit if the first one does that for all."""
    if command in (*FOR_ONE_RANK, "predict", "generate") and is_started_by_script():  # it must not wait for the others
        if command not in FOR_ONE_RANK and rank == 0:
            remedy = "to share the work, launch the command itself, or an executable wrapper that ends in `exec`"
            print(f"mpitrain: a script has started {command}, so each process works alone; {remedy}", file=sys.stderr)
        return True
    if command in FOR_ONE_RANK:
        from mpitrain.cli.launched import leave_to_first_rank

        leave_to_first_rank()
    return command in FOR_ONE_RANK


def _shortcut(arguments: list[str]) -> AbstractContextManager[None]:
    """Return the block in which this process runs its command, and has less to read from the disk."""
    if (launched := environment_rank(os.environ)) is not None:
        from mpitrain.cli.early_start import early_start

        return early_start(launched, command_of(arguments), arguments)
    return nullcontext()


def _load_command(arguments: list[str], of_process: bool) -> tuple["App", list[str]]:
    """Return the parser with the command that is asked for; and the `arguments`, or those of `help` for a --help."""
    ours = list(takewhile("--".__ne__, arguments))
    others = [word for word in ours if word not in ("--help", "-h")]
    if others != ours and others[:1] != ["--install-completion"]:
        words = takewhile(lambda word: not word.startswith("-"), others)
        arguments = ["help", *(["train"] if others and others[0].startswith("-") else words)]
    app, command = parser(), command_of(arguments)
    if of_process and command in NAMES:
        with collector_paused():  # modules are no garbage: it need not look at them, now or later
            _ = app[command]
            gc.freeze()
    if app.default_command is None and (arguments[:1] != [command] or command not in NAMES):
        from mpitrain.cli.train import train

        app.default(train)
    return app, arguments


@contextmanager
def _exit_on_errors() -> Iterator[None]:
    """Turn each error that is no bug of ours into one line and an exit code."""
    try:
        yield
    except (UsageError, ScheduleError) as error:
        _fail(error)
    except (CollectiveMismatch, Diverged, Deadlock, RankFailed, WrongBits) as error:
        _fail(error, 1)
    except (MemoryError, RuntimeError) as error:
        if refusal := refusal_if_gpu_is_full(error):
            _fail(refusal)
        if not isinstance(error, MemoryError):
            raise
        why = f" ({error})" if str(error) else ""
        _fail(UsageError(f"out of memory{why}; use a smaller --batch or more --microbatches, or fewer ranks on a node"))
    except KeyboardInterrupt as error:
        _fail(error, 130)
    except BrokenPipeError:  # whoever reads it has seen enough, as in `mpitrain prove | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(128 + signal.SIGPIPE)


def _fail(error: BaseException, code: int = 2) -> NoReturn:
    """Say what is wrong, once, and exit; if the fault may be this rank's alone, so that no other waits for ever."""
    from mpitrain.cli.early_start import join_preflight
    from mpitrain.engines.code_broadcast import LOADING
    from mpitrain.engines.watch.endings import abort_without_mpi
    from mpitrain.launch.library import MissingLibrary
    from mpitrain.launch.machine_faults import report_machine_fault
    from mpitrain.launch.wrong_launcher import WrongLauncher

    report_machine_fault(error)
    launched = environment_rank(os.environ)
    alone = launched is None or launched.size == 1
    if not alone and LOADING.is_set() and isinstance(error, UsageError):
        join_preflight()
        error = _agreed_fault(error)  # an exit would wait in MPI_Finalize for ranks that have found nothing wrong
    elif not alone and not getattr(error, "agreed", False):
        if "mpi4py.MPI" in sys.modules:
            raise error  # to the hook that ends the job
        if isinstance(error, UsageError):
            error = _agreed_fault(error)
    is_first = launched is None or launched.rank == int(isinstance(error, WrongLauncher) and launched.size is None)
    if not is_first:
        # Rank 0 speaks first. Without MPI its exit ends the others, however late it comes; with MPI it waits for them.
        time.sleep(1 if "mpi4py.MPI" in sys.modules else HEAD_START)
    if is_first or isinstance(error, MissingLibrary):  # the node of rank 0 may have a library
        where = ", ".join(getattr(error, "__notes__", ())) if isinstance(error, RankFailed) else ""
        print(f"mpitrain: {str(error) or 'interrupted'}{where and f' ({where})'}", file=sys.stderr, flush=True)
    if not alone and isinstance(error, MissingLibrary):
        abort_without_mpi(code)
    sys.exit(code)


def _agreed_fault(error: UsageError) -> UsageError:
    """The same fault, known to all ranks: others may have found nothing wrong, and wait in their first agreement."""
    from mpitrain.engines.agreement import agreed
    from mpitrain.engines.init import init

    def fault() -> None:
        raise error

    try:
        agreed(init(), fault)
    except UsageError as told:
        return told
    return error

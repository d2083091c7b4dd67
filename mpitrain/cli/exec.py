"""`mpitrain exec --virtual 8 script.py`: run a program written for mpi4py, as it is."""

import os
import re
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import TracebackType
from typing import Annotated, Any

from cyclopts import Parameter

from mpitrain.base.files import write_json
from mpitrain.base.files.output_checks import check_nothing_lost, check_outputs
from mpitrain.base.messages.tracebacks import format_error
from mpitrain.base.process.ownership import is_ours
from mpitrain.cli.arguments import Bandwidth, Latency, nbytes_of
from mpitrain.cli.inputs import algorithm_files, module_files, tuning_file
from mpitrain.cli.train import network_of
from mpitrain.collectives.source_lines import spot
from mpitrain.errors import CollectiveMismatch, Deadlock, RankFailed, UsageError
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.lifeline import for_launcher
from mpitrain.launch.machine_faults import report_error
from mpitrain.training.command.config import Config
from mpitrain.training.description.run import Ranks
from mpitrain.training.loop.signals import PROCESS, TRY_AGAIN, TimeLimit, code_of_time_limit, take_warnings


def exec(
    *command: Annotated[str, Parameter(show=False, allow_leading_hyphen=True)],
    virtual: int | None = None,
    algorithm: str = "auto",
    torch: Annotated[bool, Parameter(negative="")] = False,
    network: str = "flat",
    latency: Latency = None,
    bandwidth: Bandwidth = None,
    slow: str | None = None,
    timed: Annotated[bool, Parameter(negative="")] = False,
    seed: int = 0,
    eager: str = "0",
    label: Annotated[bool, Parameter(negative="")] = False,
    report: Annotated[bool, Parameter(negative="")] = False,
    json: Path | None = None,
    trace: Path | None = None,
) -> int:
    """Run a program written for mpi4py, unchanged: mpitrain exec --virtual 8 script.py [arguments]

    With --virtual all ranks run in this process, without mpirun, on a modelled interconnect: MPI.Wtime and time.sleep
    count its seconds. A deadlock ends the run, with what each rank waits for, and where.

    Options of mpitrain come before the script; everything after the script's name goes to the script.

    On real ranks: mpitrain run -n 8 script.py. Collectives run by our algorithms, and a rank that waits for long is
    reported, with the message or the call that it waits for.

    Python's -m module works in both.

    Parameters
    ----------
    virtual
        Number of virtual ranks.
    algorithm
        For every collective that has it, such as ring; auto chooses by size; library: the MPI library's own.
    torch
        For a script written for PyTorch's torchrun or mp.spawn: its calls of gloo use MPI.
    network
        As in train: a TOML file, or the name of an interconnect that is included, such as cluster or ethernet.
    slow
        As in train: 1:4.0 makes rank 1 four times slower.
    timed
        Let computing take the time that it really takes, as MPI.Wtime shows it. By default it takes none: only messages
        and time.sleep do, and every run is the same.
    seed
        Seed for random numbers, and for the order of messages that could arrive in any order.
    eager
        Bytes up to which a message does not wait for its receiver, such as 64K, as MPI libraries do it. By default
        every message waits: this finds programs that work only with short ones.
    label
        Begin each printed line with its rank.
    report
        Print what the program's MPI calls cost, by rank and by line.
    json
        Write the report to this file, too.
    trace
        Write what every rank did, and when, to this file. Open it in ui.perfetto.dev.
    """
    from mpitrain.engines.cores import limit_blas_threads
    from mpitrain.engines.perfetto import write_trace
    from mpitrain.programs.run import program_of, run

    if command and command[0].startswith("-") and command[0] != "-m":
        raise UsageError(f"exec: unknown option {command[0]}", agreed=True)
    if not command:
        raise UsageError("exec: expected a script, as in exec --virtual 8 script.py", agreed=True)
    if virtual is None:
        given = {
            "--network": network != "flat", "--slow": slow, "--timed": timed, "--seed": seed, "--eager": eager != "0",
            "--label": label, "--trace": trace, "--latency": latency, "--bandwidth": bandwidth,
        }  # fmt: skip
        if option := next((name for name, value in given.items() if value), None):
            raise UsageError(f"exec {option}: expected --virtual too, as in exec --virtual 8 {option} ...", agreed=True)
        return on_real_ranks(command, algorithm, torch, report, json)
    if torch or algorithm != "auto":
        raise UsageError("exec --virtual: expected no --algorithm or --torch, which are for real ranks")
    check_outputs({"--json": json, "--trace": trace}, [network, *named_files(command)])
    config = Config(virtual=virtual, network=network, latency=latency, bandwidth=bandwidth, slow=slow).completed()
    config.check(Ranks(virtual))
    found = network_of(config)
    program, arguments = program_of(command)
    buffered = nbytes_of(eager, "--eager") or -1
    limit_blas_threads(1)  # one rank runs at a time
    try:
        finished = run(
            program, virtual, found, arguments=arguments, seed=seed, trace=trace is not None,
            eager=buffered, label=label, report=report or json is not None, timed=timed,
        )  # fmt: skip
    except (Exception, SystemExit) as error:
        return report_failure(error, command)
    if trace is not None:
        write_trace(trace, finished.outcome.activities)
    tell(content(finished), report, json)
    if report:
        print(finished.outcome)
    for rank, name, site in finished.unwaited:
        where = "" if site is None else f" at {spot(*site)}"
        print(f"mpitrain: rank {rank} has not waited for its {name}{where}: the data may be missing", file=sys.stderr)
    return 0


def report_failure(error: BaseException, command: Sequence[str]) -> int:
    """Print what has ended a program on virtual ranks, and return the exit code. Raise errors that `main` prints."""
    if isinstance(error, SystemExit):
        return ended(error)
    if not isinstance(error, Exception) or isinstance(error, CollectiveMismatch | Deadlock | RankFailed | UsageError):
        raise error
    check_environment(error, command)
    sys.stdout.flush()
    print(format_error(error, of_program(error)), file=sys.stderr)
    return 1


def named_files(command: Sequence[str]) -> list[str]:
    """Return the words of a program's command line that may be files which it reads, and the program itself."""
    return [*module_files(command), *command, *(word.partition("=")[2] for word in command)]


def on_real_ranks(command: Sequence[str], algorithm: str, torch: bool, report: bool, json: Path | None) -> int:
    """As many as mpirun has started; one without it."""
    from mpitrain.programs.real_ranks import Meter, stand_in  # isort: skip - starts MPI, before what ends it
    from mpitrain.engines.agreement import agreed, from_rank_0
    from mpitrain.engines.init import init
    from mpitrain.engines.mpi.start import before_finalize
    from mpitrain.programs.run import program_of

    launched = environment_rank(os.environ)
    meter = Meter(0 if launched is None else launched.rank)

    def end() -> None:
        if (found := meter.gathered()) is not None:
            tell({"ranks": world.size, **costs(found)}, report, json)

    before_finalize(end)  # first: it comes after all ranks' ends
    world = init("mpi")
    take_warnings()  # with which `mpitrain run` asks it to end
    program, sys.argv = agreed(world, lambda: program_of(command))
    if json is not None:  # whose folder the program may yet make
        inputs = [*named_files(command), *algorithm_files(algorithm), tuning_file()]
        from_rank_0(world, lambda: check_nothing_lost({"--json": json}, inputs))
    if launched is None:
        virtual = "" if torch else f"exec --virtual 4 {command[0]}, or "
        what = f"{command[0]} runs on one rank; for more: {virtual}mpitrain run -n 4 {command[0]}"
        print(f"mpitrain: {what}", file=sys.stderr)
    if report or json is not None:
        meter.begin()
    stand_in(algorithm)
    if torch:
        program = instead_of_gloo(program, command)
    try:
        program()
    except (SystemExit, TimeLimit) as ending:
        own = getattr(ending, "code", None)
        if (code := code_of_time_limit(ending)) is not None or own == TRY_AGAIN:
            return for_launcher(code or TRY_AGAIN)
        if own or not PROCESS.is_cut_short:
            raise
    except Exception as error:
        check_environment(error, command)
        report_error(error)
        sys.excepthook(type(error), error, of_program(error))  # ours ends the job; the program may have its own
        return 1
    return 128 + signal.SIGTERM if PROCESS.is_cut_short else 0


def instead_of_gloo(program: Callable[[], Any], command: Sequence[str]) -> Callable[[], Any]:
    """Give PyTorch our backend for gloo; return what runs the script."""
    try:
        import mpitrain.torch
    except ModuleNotFoundError as error:
        raise UsageError(f"exec --torch: {error}: install PyTorch first: pip install torch", agreed=True) from error
    mpitrain.torch.instead_of_gloo()
    if mpitrain.torch.outside.starter() is not None:
        return program
    if tuple(command[:2]) == ("-m", "pytest") and find_spec("pytest") is not None:
        from mpitrain.programs.torch_pytest import run_pytest

        return partial(run_pytest, command[2:])
    from mpitrain.torch.spawn import run_script

    return partial(run_script, program, command)


def check_environment(error: Exception, command: Sequence[str]) -> None:
    """`UsageError` if the program has missed what torchrun sets."""
    missed = re.search(r"\b(LOCAL_)?(RANK|WORLD_SIZE)\b", str(error))
    if missed and isinstance(error, (KeyError, ValueError)):
        raise UsageError(
            f"{command[0]}: {missed[0]} is not set: for a script written for torchrun use "
            f"mpitrain run -n 4 exec --torch {command[0]}"
        ) from None


def ended(end: SystemExit) -> int:
    """A rank has ended the job, by sys.exit or MPI's Abort: its exit code, as Python has it."""
    code = end.code if isinstance(end.code, int) else 1
    text = f": {end.code}" if code is not end.code else ""
    print(f"mpitrain: the job ended with exit code {code}, {end.__notes__[-1]}{text}", file=sys.stderr)
    return code


def of_program(error: Exception) -> TracebackType | None:
    """The traceback without what lies before and behind the program's own code."""
    frames, at = [], error.__traceback__
    while at is not None:
        frames.append(at)
        at = at.tb_next
    own = [not (is_ours(at.tb_frame) or at.tb_frame.f_code.co_filename.startswith("<frozen")) for at in frames]
    if True not in own:  # a script with a syntax error has not begun
        return None if isinstance(error, SyntaxError) else error.__traceback__
    found = None
    for at in reversed(frames[own.index(True) : len(own) - own[::-1].index(True)]):
        found = TracebackType(found, at.tb_frame, at.tb_lasti, at.tb_lineno)
    return found


# The report: what the program's calls cost, and what nobody received.


def tell(found: dict[str, Any], report: bool, json: Path | None) -> None:
    if json is not None:
        write_json(json, found)
    if report:
        show(found)
    for message in found.get("unreceived", ()):
        print(f"mpitrain: no rank received {in_words(message)}", file=sys.stderr, flush=True)


def costs(report: Any, waiting: Sequence[float] = ()) -> dict[str, Any]:
    """By rank, with their seconds of waiting if they are known, and by line; nothing if nobody has measured."""
    if report is None:
        return {}
    ranks = report.totals(lambda call: call.rank)
    lines = report.totals(lambda call: (call.name, call.line))
    return {
        "by_rank": [
            {"rank": rank, **({"waiting": waiting[rank]} if waiting else {}), **asdict(cost)}
            for rank, cost in sorted(ranks.items())
        ],
        "by_line": [
            {"call": name, "line": line, **asdict(cost)}
            for (name, line), cost in lines.items() if cost.seconds or cost.messages
        ],
    }  # fmt: skip


def content(finished: Any) -> dict[str, Any]:
    """For other programs, such as those that grade."""
    outcome = finished.outcome
    found: dict[str, Any] = {
        "ranks": len(outcome.results), "seconds": float(outcome.seconds), "messages": outcome.messages,
        "bytes": outcome.nbytes, **costs(finished.report, finished.waiting),
    }  # fmt: skip
    found["unreceived"] = [
        {
            "from": message.source, "to": message.target, "tag": message.context.tag,
            "bytes": message.send.array.nbytes,
            "line": None if message.send.site is None else spot(*message.send.site),
        }
        for message in finished.left_over
    ]  # fmt: skip
    return found


def in_words(message: dict[str, Any]) -> str:
    """Of one that was not received."""
    line = f", sent at {message['line']}" if message["line"] else ""
    return f"{message['bytes']:,} bytes from rank {message['from']} to rank {message['to']}, tag {message['tag']}{line}"


def show(told: dict[str, Any]) -> None:
    """As tables."""
    from rich.table import Table

    from mpitrain.training.loop.display import terminal

    console = terminal("auto")
    for title, rows in (("by rank", told["by_rank"]), ("by line, all ranks", told["by_line"])):
        table = Table(title=title, title_justify="left", title_style="bold")
        for name in rows[0] if rows else ():
            table.add_column(name, justify="left" if name in ("call", "line") else "right")
        for row in rows:
            table.add_row(*(
                f"{value:.4g}" if isinstance(value, float) else f"{value:,}" if isinstance(value, int) else value
                for value in row.values()
            ))  # fmt: skip
        console.print(table)

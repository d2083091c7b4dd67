"""`mpitrain run -n 8 [train options]`: the same as `mpirun -n 8 python -m mpitrain`, on any machine."""

import ctypes
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, pairwise
from pathlib import Path
from tempfile import gettempdir
from typing import IO, Annotated
from uuid import uuid4

from cyclopts import Parameter

from mpitrain.cli import COMMANDS
from mpitrain.cli.options import check_data, train_options
from mpitrain.errors import UsageError
from mpitrain.launch.environment import SAVED
from mpitrain.launch.hosts import check_alike, hosts_of
from mpitrain.launch.launcher import plan, survey

FLAGS = ("--survive", "--dry-run", "--exclusive", "--no-exclusive", "--preflight", "--no-preflight")
"""Options without a value, of this command and of `submit`."""


def with_delimiter(arguments: list[str]) -> list[str]:
    """What follows a program is the program's, even -n. Options of training may stand among ours."""
    for place, (before, word) in enumerate(pairwise(arguments), 1):
        is_value = before.startswith("-") and "=" not in before and before not in FLAGS and not before[2:].isdigit()
        if word == "--" or (not is_value and word != "exec" and word in chain(*COMMANDS.values())):
            break
        if not is_value and (word == "exec" or is_python(word) or is_program(word)):
            return [*arguments[:place], "--", *arguments[place:]]
    return arguments


def is_python(word: str) -> bool:
    return bool(re.fullmatch(r"python[\d.]*", Path(word).name))


def is_program(word: str) -> bool:
    return word == "-m" or (word.endswith(".py") and not word.startswith("-"))


def run(
    *arguments: Annotated[str, Parameter(show=False, allow_leading_hyphen=True)],
    ranks: Annotated[int | None, Parameter(name=["-n", "--ranks"], alias=["-np", "--np"])] = None,
    ranks_per_node: Annotated[int | None, Parameter(alias=["--nproc-per-node", "--nproc_per_node"])] = None,
    hosts: str | None = None,
    ssh: str = "ssh",
    survive: Annotated[bool, Parameter(negative="")] = False,
    dry_run: Annotated[bool, Parameter(negative="")] = False,
) -> int:
    """Train under the MPI launcher that fits this machine: mpitrain run -n 8 [train options]

    Other programs, too: mpitrain run -n 8 program.py. They run as with `mpitrain exec`; all that follows the
    name of a program goes to it.

    The launcher is srun in a SLURM job, else the mpirun of the installed MPI wheel, else the machine's own. Options
    that it needs are added, such as permission for root or for more ranks than cores.

    Parameters
    ----------
    ranks:
        Number of processes. Default: the tasks of the SLURM job, or one for each core.
    ranks_per_node:
        The same for each node of the SLURM job.
    hosts:
        Other machines, and their numbers of ranks, such as a:8,b:8. They need the same Python environment under the
        same path, and a login by ssh without a password; this is checked first.
    ssh:
        What logs in there, such as "ssh -p 2222".
    survive:
        When a rank dies, the others continue without it, from memory. With Open MPI 5.
    dry_run:
        Only print the command, and why it was chosen.
    """
    interpreter, arguments = as_command(arguments)
    training = not arguments or arguments[0] not in chain(*COMMANDS.values())
    if training:
        asked = train_options(arguments)
        if not (hosts or dry_run):
            check_data(asked)
    elif survive:
        raise UsageError("--survive: expected options of training: other programs end when a rank dies")
    command = (sys.executable, *interpreter, "-m", "mpitrain", *arguments)
    others = () if hosts is None else hosts_of(hosts)
    launch = plan(os.environ, survey(os.environ), ranks, command, ranks_per_node, others, ssh, survive)
    if dry_run:
        print(f"# {launch.why}\n{launch}")
        return 0
    if others:
        check_alike(others, ssh)
    sys.stdout.flush()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])  # a mask outlives what this process becomes
    environment = os.environ | dict(launch.environment)
    ended = None
    if survive:
        ended = Path(asked.config.run_dir).absolute() / f".ended-{os.getpid()}"
        ended.parent.mkdir(parents=True, exist_ok=True)
        environment["MPITRAIN_ENDED"] = str(ended)
    answers = training or arguments[0] == "exec"
    try:
        if answers and launch.family == "openmpi":
            code = saved_on_interrupt(launch.command, environment, reads=not training)
            return code if ended is None else of_survivors(ended, code)
        # Becoming the launcher, rather than watching over it, passes on signals and the exit code untouched.
        os.execvpe(launch.command[0], launch.command, environment)
    except OSError as error:
        raise UsageError(f"cannot start {launch.command[0]}: {error.strerror}") from error


def as_command(arguments: tuple[str, ...]) -> tuple[list[str], tuple[str, ...]]:
    """Return options for Python, and the arguments of `python -m mpitrain`: a program gets `exec` before it."""
    if arguments and is_python(arguments[0]):
        interpreter, program = options_of_python(arguments[1:])
        return interpreter, ("exec", *program)
    if arguments and is_program(arguments[0]):
        if arguments[0] != "-m" and not Path(arguments[0]).exists():
            raise UsageError(f"{arguments[0]}: no such file, expected a program")
        return [], ("exec", *arguments)
    return [], arguments


def options_of_python(arguments: tuple[str, ...]) -> tuple[list[str], tuple[str, ...]]:
    """Those of what follows `python`, and the program with its own."""
    at = 0
    while at < len(arguments) and arguments[at].startswith("-") and arguments[at] != "-m":
        at += 2 if arguments[at] in ("-W", "-X") else 1
    if "-c" in arguments[:at] or not arguments[at:]:
        raise UsageError("python: expected a program in a file, or -m and a module")
    return list(arguments[:at]), arguments[at:]


def of_survivors(ended: Path, code: int) -> int:
    """The exit code of a job started with --survive. The launcher says 0 even if all its ranks have died, so each rank
    that finishes writes its own code to the file `ended`."""
    codes = ended.read_text().split() if ended.exists() else []
    ended.unlink(missing_ok=True)
    if not codes and code == 0:
        print("mpitrain: no rank has come to its end: all have died, or one while the job started", file=sys.stderr)
        return 1
    return code or int(codes[0])


def saved_on_interrupt(command: Sequence[str], environment: Mapping[str, str], reads: bool) -> int:
    """Run Open MPI's launcher where no signal reaches it but ours. On Ctrl-C, SIGTERM or SIGHUP it would end its ranks
    before they could save the run; so the first of these becomes SIGUSR1, which asks the ranks to do so. The next ones
    are passed on. Gives the exit code. `reads`: the ranks' program may read what is typed."""
    saved = Path(gettempdir()) / f"mpitrain-saved-{uuid4().hex}"
    environment = {**environment, SAVED: str(saved)}
    typed = reads and sys.stdin is not None and sys.stdin.isatty()
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE if typed else None if reads else subprocess.DEVNULL,
        process_group=0, preexec_fn=partial(ctypes.CDLL(None).prctl, PR_SET_PDEATHSIG, signal.SIGTERM),
    ) as launcher:  # fmt: skip
        ending = list[int]()

        def hear(number: int, frame: object) -> None:
            if number != signal.SIGUSR1 and not ending:
                ending.append(number)
                with suppress(OSError):
                    saved.touch()
                told = f"mpitrain: asked the ranks to {'' if reads else 'save the run and to '}end"
                print(f"{told}; a second signal ends them at once", file=sys.stderr, flush=True)
                number = signal.SIGUSR1
            launcher.send_signal(number)

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
            if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:  # as `nohup` has it
                signal.signal(number, hear)
        signal.signal(signal.SIGTSTP, lambda number, _: pause_with(launcher))
        if typed:
            threading.Thread(target=pass_on_typed, args=(launcher.stdin,), daemon=True).start()
        code = launcher.wait()
        if saved.exists():
            code = code or (os.EX_TEMPFAIL if saved.read_text() else 0)
            saved.unlink()
        if code in (128 + signal.SIGKILL, -signal.SIGKILL):
            remedy = "" if reads else "; --resume with the run's folder continues from its last checkpoint"
            print(f"mpitrain: {'a rank' if code > 0 else 'the launcher'} was killed{remedy}")
        if code and ending:
            return 128 + ending[0]
        return code if code >= 0 else 128 - code


def pass_on_typed(target: IO[bytes]) -> None:
    """The launcher may not read from the terminal, since it is in the background."""
    with suppress(OSError), target:
        while typed := os.read(sys.stdin.fileno(), 4096):
            target.write(typed)
            target.flush()


def pause_with(launcher: subprocess.Popen[bytes]) -> None:
    """On Ctrl-Z: stop with all ranks, until the shell's `fg` or `bg`."""
    launcher.send_signal(signal.SIGTSTP)
    os.kill(os.getpid(), signal.SIGSTOP)
    launcher.send_signal(signal.SIGCONT)


PR_SET_PDEATHSIG = 1
"""Of Linux's prctl: the signal that a process gets when its parent has ended."""

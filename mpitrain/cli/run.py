"""`mpitrain run -n 8 [train options]`: the same as `mpirun -n 8 python -m mpitrain`, on any machine."""

import math
import os
import re
import signal
import sys
from functools import partial
from itertools import chain, pairwise
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.cli import COMMANDS
from mpitrain.cli.options import check_data, train_options
from mpitrain.engines.watch.starting import limits_of
from mpitrain.errors import UsageError
from mpitrain.escaping import visible
from mpitrain.launch.hosts import check_alike, hosts_of
from mpitrain.launch.launcher import plan, survey
from mpitrain.launch.lifeline import LIFELINE
from mpitrain.launch.roll import ENDING, HOST_LOST, SILENCE, SILENCE_UNDER_SRUN, Expected, Roll
from mpitrain.launch.supervisor import Switchboard, supervise

OF_BATCH_JOBS = ("SLURM_JOB_ID", "PBS_NODEFILE", "LSB_JOBID", "PE_HOSTFILE")
"""Variables of the batch systems from which launchers learn of other hosts by themselves."""

FLAGS = ("--survive", "--dry-run", "--exclusive", "--no-exclusive", "--preflight", "--no-preflight")
"""Options without a value, of this command and of `submit`."""

SAVES = {"sweep": "save their trials and to end", "compare": "end", "exec": "end"}
"""What SIGUSR1 asks of the ranks of other commands than `train`."""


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

    The exit code is 0 only if the work was finished, and 69 if a host was lost.

    Parameters
    ----------
    ranks:
        Number of processes. Default: the tasks of the SLURM job, or one for each core that the job may use.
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
    if survive and not training:
        raise UsageError("--survive: expected options of training: other programs end when a rank dies")
    asked, sweep = train_options(arguments) if training else None, None
    if arguments[:1] == ("sweep",) and not {"--help", "-h"} & set(arguments):
        from mpitrain.cli.sweep import sweep_options

        sweep, asked = sweep_options(arguments[1:])
    if asked is not None and not (hosts or dry_run):
        check_data(asked)
    command = (sys.executable, *interpreter, "-m", "mpitrain", *arguments)
    others = () if hosts is None else hosts_of(hosts)
    machine = survey(os.environ)
    launch_in = partial(
        plan, machine=machine, ranks=ranks, program=command, per_node=ranks_per_node, hosts=others, ssh=ssh,
        survive=survive,
    )  # fmt: skip
    launch = launch_in(os.environ)
    if dry_run:
        print(f"# {launch.why}\n{launch}")
        return 0
    scheduler = "srun" if launch.family == "srun" else "slurm" * ("SLURM_JOB_ID" in os.environ)
    silence = _silence(None if asked is None else asked.config.stall_abort, scheduler)
    outside = machine.has_host_file or (bool(scheduler) and "SLURMD_NODENAME" not in os.environ)
    roll = Roll(Expected(launch.ranks, others, {}, launch.per_node, survive, scheduler, silence, outside=outside))
    board = Switchboard(roll, other_hosts=bool(others) or outside or any(name in os.environ for name in OF_BATCH_JOBS))
    if others:
        _check_hosts(board, ssh)
    environment = os.environ | {LIFELINE: board.variable}
    launch = launch_in(environment)  # which hands the variable to other hosts
    sys.stdout.flush()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
    saves = "save the run and to end" if training else SAVES.get(arguments[0], "")
    code, line = supervise(launch, environment | dict(launch.environment), board, asked is None, saves)
    if line:
        resumable = asked is not None and code in (HOST_LOST, 128 + signal.SIGKILL)
        again = "--resume with the run's folder" if sweep is None else "the same command"
        remedy = f"; {again} continues from its last checkpoint" * resumable
        print(f"mpitrain: {visible(line)}{remedy}", file=sys.stderr, flush=True)
    return code


def _check_hosts(board: Switchboard, ssh: str) -> None:
    """Log in to the hosts of the job, and note in its roll their hostnames, and which of them cannot reach `board`."""
    with board.answering_probes() as way_back:
        logins = check_alike(board.roll.expected.hosts, ssh, way_back)
    hostnames = {name: login.hostname for name, login in logins.items()}
    unwatched = [name for name, login in logins.items() if not login.reaches_run]
    board.roll.expect(board.roll.expected._replace(hostnames=hostnames, unwatched=unwatched))
    if unwatched:
        print(
            f"mpitrain: {', '.join(unwatched)} cannot reach this host at TCP port {board.port}, as behind a firewall; "
            f"the job goes on, but only the launcher can notice a loss there", file=sys.stderr, flush=True,
        )  # fmt: skip


def _silence(stall_abort: float | None, scheduler: str) -> int:
    """Return the seconds for which a host may be silent. With a limit for stalls, the ranks can report first."""
    limit = limits_of(os.environ, SILENCE, stall_abort).abort
    if math.isfinite(limit):
        return math.ceil(limit) + 2 * ENDING
    return SILENCE_UNDER_SRUN if scheduler == "srun" else SILENCE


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

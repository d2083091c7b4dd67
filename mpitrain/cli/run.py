"""`mpitrain run -n 8 [train options]`: the same as `mpirun -n 8 python -m mpitrain`, on any machine."""

import math
import os
import re
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache, partial
from itertools import dropwhile
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.cli.delimiter import is_program, is_python
from mpitrain.cli.early_start import option_files, run_named
from mpitrain.cli.inputs import algorithm_files, module_files
from mpitrain.cli.options import Asked, check_data, fits_fewer_ranks, train_options
from mpitrain.cli.parser import NAMES
from mpitrain.engines.watch.starting import limits_of
from mpitrain.errors import UsageError
from mpitrain.launch.arguments import hidden_from_launcher
from mpitrain.launch.hosts import Host, hosts_of
from mpitrain.launch.job import AskedJob
from mpitrain.launch.launcher import survey
from mpitrain.launch.logins import Logins
from mpitrain.launch.record import JobRecord, say
from mpitrain.launch.roll import HOST_LOST
from mpitrain.launch.times import TIMES, check_scale

SAVES = {"sweep": "save their trials and to end", "compare": "end", "exec": "end"}
"""What SIGUSR1 asks of the ranks of other commands than `train`."""


def run(
    *arguments: Annotated[str, Parameter(show=False, allow_leading_hyphen=True)],
    ranks: Annotated[int | None, Parameter(name=["-n", "--ranks"], alias=["-np", "--np"])] = None,
    ranks_per_node: Annotated[int | None, Parameter(alias=["--nproc-per-node", "--nproc_per_node"])] = None,
    hosts: str | None = None,
    ssh: str = "ssh",
    survive: Annotated[bool, Parameter(negative="")] = False,
    spare_hosts: str | None = None,
    spare_nodes: int = 0,
    wait_for_hosts: str | None = None,
    max_restarts: Annotated[int | None, Parameter(alias="--max_restarts")] = None,
    dry_run: Annotated[bool, Parameter(negative="")] = False,
) -> int:
    """Train under the MPI launcher that fits this machine: mpitrain run -n 8 [train options]

    `mpitrain help train` shows the options of a training.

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
        If a rank or a host fails, start the ranks again, from a snapshot in the memory of the hosts.
    spare_hosts:
        With --survive and --hosts: machines that take the place of lost ones, such as e:8,f:8.
    spare_nodes:
        With --survive in a SLURM job: so many of its nodes wait to take the place of lost ones.
    wait_for_hosts:
        With --survive: how long a job that has too few hosts left waits for them, such as 30s or 2h. Default: 5m.
    max_restarts:
        With --survive, for a program that keeps its own checkpoints: start it again after any failure or error, so
        often at most, as torchrun does.
    dry_run:
        Only print the command, and why it was chosen.
    """
    check_scale()
    waiting = seconds_to_wait(wait_for_hosts, survive)
    interpreter, arguments = as_command(arguments)
    training = not arguments or arguments[0] not in NAMES
    if survive and not training and arguments[0] not in ("sweep", "exec"):
        raise UsageError(f"--survive: expected a training, a sweep or a program, found {arguments[0]}; omit --survive")
    if max_restarts is not None and (max_restarts < 0 or not survive or arguments[:1] != ("exec",)):
        raise UsageError(f"--max-restarts {max_restarts}: expected 0 or more, with --survive and a program; or omit it")
    asked, sweep = train_options(arguments) if training else None, None
    if arguments[:1] == ("sweep",) and not {"--help", "-h"} & set(arguments):
        from mpitrain.cli.sweep import sweep_options

        sweep, asked = sweep_options(arguments[1:])
    if survive and asked is not None and asked.join is not None:
        from mpitrain.training.loop.joined.admission import NO_SURVIVING

        raise UsageError(NO_SURVIVING)
    record, programs = JobRecord.current(), programs_of(arguments, asked)
    if record.run is None:
        record.recall(run_named(arguments), () if asked is None else option_files(arguments), not dry_run)
    if not dry_run:
        record.compare_programs(programs)
    command = "exec" if asked is None else "sweep" if sweep else "train"
    has_folder = asked is None or bool(asked.resume or asked.folder)
    files = None
    if survive:
        from mpitrain.training.survive.job_files import JobFiles

        files = JobFiles(command, record, programs, has_folder)
    if asked is not None and not (hosts or dry_run):
        check_data(asked)
    others = () if hosts is None else hosts_of(hosts)
    if others and ranks == sum(host.ranks for host in others):  # as horovodrun and mpirun want it
        ranks = None
    limit = limits_of(os.environ, TIMES.silence, None if asked is None else asked.config.stall_abort).abort
    job = AskedJob(
        survey(os.environ),
        (sys.executable, *interpreter, "-m", "mpitrain", *map(hidden_from_launcher, arguments)),
        reads=asked is None or bool(_own_files(asked)),  # which may have a breakpoint
        saves="save the run and to end" if training else SAVES.get(arguments[0], ""),
        is_program=arguments[:1] == ("exec",),
        ranks=ranks,
        per_node=ranks_per_node,
        hosts=others,
        logins=Logins(ssh),
        stall_abort=math.ceil(limit) if math.isfinite(limit) else None,
        survives=survive,
        spares=_spares(survive, others, spare_hosts, spare_nodes),
        record=record if survive or record.history else None,
    )
    site = None
    if survive:
        from mpitrain.launch.survive.sites import site_of

        site = site_of(job, spare_nodes)
    if dry_run:
        job = job if site is None else site.job_on(site.hosts)
        launch = job.launch({**os.environ, **job.allocation})
        print(f"# {launch.why}\n{launch}")
        return 0
    if site is None or files is None:
        code, line = job.run_once()
        resumable = asked is not None and bool(line) and code in (HOST_LOST, 128 + signal.SIGKILL)
        again = "--resume with the run's folder" if sweep is None and not (asked and asked.join) else "the same command"
        remedy = f"{again} continues from its last checkpoint" * resumable
    else:
        from mpitrain.launch.survive.restarts import Restarts

        fits: Callable[[int], bool] | None = None if asked is None else cache(partial(fits_fewer_ranks, asked.config))
        with closing(files):
            code, line = Restarts(
                site, files, fits if sweep is None else sweep.ranks_per_trial.__le__, waiting, max_restarts
            ).run()
        remedy = files.resume_line() if code else ""
    if line or remedy:
        say("; ".join(filter(None, (line, remedy))))
    return code


def programs_of(arguments: Sequence[str], asked: Asked | None) -> list[str]:
    """Return the files of the user's code that a command names. `asked` is the training of its `arguments`, if any."""
    if asked is not None:
        return _own_files(asked)
    words = arguments[1:] if arguments[:1] == ("exec",) else ()
    program = list(dropwhile(lambda word: not (is_program(word) or os.path.isfile(word)), words))
    return module_files(program) or program[:1]


def _own_files(asked: Asked) -> list[str]:
    """Return the files of Python that a training runs."""
    return algorithm_files(f"{asked.config.algorithm},{asked.config.strategy},{asked.config.topology}")


def seconds_to_wait(text: str | None, survive: bool) -> int:
    """Return the value of --wait-for-hosts. Raise `UsageError` if it is no time, or the job does not `survive`."""
    if text is None:
        return TIMES.wait_for_hosts
    if not survive:
        raise UsageError(f"--wait-for-hosts {text}: expected --survive with it; add that, or omit it")
    if (found := re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?)([smh]?)", text)) is None:
        raise UsageError(f"--wait-for-hosts {text}: expected seconds, or a time such as 30s, 10m or 2h; 0 for none")
    return math.ceil(float(found[1]) * {"m": 60, "h": 3600}.get(found[2], 1))


def _spares(survive: bool, hosts: Sequence[Host], spare_hosts: str | None, spare_nodes: int) -> Sequence[Host]:
    """Return the hosts of --spare-hosts. Raise `UsageError` if that or --spare-nodes does not go with the others."""
    if spare_nodes < 0 or (spare_nodes and not (survive and "SLURM_JOB_ID" in os.environ and not hosts)):
        raise UsageError(
            f"--spare-nodes {spare_nodes}: expected 0 or more, with --survive in a SLURM job; with --hosts, use "
            f"--spare-hosts"
        )
    if spare_hosts is None:
        return ()
    if not (survive and hosts):
        raise UsageError(f"--spare-hosts {spare_hosts}: expected --survive and --hosts with it; add them, or omit it")
    spares = hosts_of(spare_hosts, "--spare-hosts")
    if both := dict(spares).keys() & dict(hosts).keys():
        raise UsageError(f"--spare-hosts {spare_hosts}: {min(both)} is among --hosts, expected other hosts; omit it")
    return spares


def as_command(arguments: tuple[str, ...]) -> tuple[list[str], tuple[str, ...]]:
    """Return options for Python, and the arguments of `python -m mpitrain`: a program gets `exec` before it."""
    if arguments and is_python(arguments[0]):
        interpreter, program = options_of_python(arguments[1:])
        return interpreter, ("exec", *program)
    if arguments and is_program(arguments[0]):
        if arguments[0] != "-m" and not Path(arguments[0]).exists():
            raise UsageError(f"{arguments[0]}: no such file, expected a program")
        return [], ("exec", *arguments)
    return [], arguments[arguments[:1] == ("train",) :]


def options_of_python(arguments: tuple[str, ...]) -> tuple[list[str], tuple[str, ...]]:
    """Those of what follows `python`, and the program with its own."""
    at = 0
    while at < len(arguments) and arguments[at].startswith("-") and arguments[at] != "-m":
        at += 2 if arguments[at] in ("-W", "-X") else 1
    if "-c" in arguments[:at] or not arguments[at:]:
        raise UsageError("python: expected a program in a file, or -m and a module")
    return list(arguments[:at]), arguments[at:]

"""What a process can learn from whoever launched it, before MPI starts.

Launchers tell each process its rank in environment variables. From these we know whether there is a launch at all,
whether the MPI library understood its launcher, and where rank 0's output really goes. Needs nothing but Python.
"""

import ctypes
import math
import os
import re
import select
import sys
from collections.abc import Collection, Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from mpitrain.base.process.resource_limits import slurm_runs

HEAD_START = 5.0
"""Seconds that rank 0 gets to say what has failed, if the others cannot wait for it in MPI."""

RANK_PROCESS = "MPITRAIN_RANK_PROCESS"


class LaunchedRank(NamedTuple):
    """A rank as its launcher describes it; `size` is None where the launcher tells the rank alone."""

    rank: int
    size: int | None
    launcher: str


# Variables of rank and size, a third that tells kin apart ("": none), and who sets them. In this order: launchers start
# their helpers through srun inside a SLURM job, so SLURM's are believed only when nobody else speaks. SLURM_NTASKS
# would be wrong: a batch script has it too, though no step is running.
_LAUNCHES = [
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "", "Open MPI's mpirun"),
    ("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE", "", "MVAPICH's mpirun_rsh"),
    ("MVP_COMM_WORLD_RANK", "MVP_COMM_WORLD_SIZE", "", "MVAPICH's mpirun_rsh"),
    ("PMI_ID", "MPIRUN_NPROCS", "", "MVAPICH's mpirun_rsh"),
    ("PALS_RANKID", "SLURM_STEP_NUM_TASKS", "", "srun --mpi=cray_shasta"),
    ("PALS_RANKID", "PMI_SIZE", "", "the mpiexec of PALS"),
    ("PMI_RANK", "PMI_SIZE", "PMI_JOBID", "srun --mpi=pmi2"),
    ("PMI_RANK", "PMI_SIZE", "", "a launcher like MPICH's mpiexec"),
    ("PMI_ID", "", "", "a PMI launcher"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "PMIX_RANK", "srun --mpi=pmix"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "", "srun"),
    ("MV2_COMM_WORLD_RANK", "", "", "MVAPICH's mpirun_rsh"),
    ("PALS_RANKID", "", "", "the mpiexec of PALS"),
    ("ALPS_APP_PE", "", "", "aprun"),
    ("PMIX_RANK", "", "", "a PMIx launcher"),
]

_SHELLS = {"bash", "csh", "dash", "fish", "ksh", "sh", "tcsh", "zsh"}
_RUNNERS = ("busybox", "find", "make", "perl", "python", "xargs")


def environment_rank(environment: Mapping[str, str]) -> LaunchedRank | None:
    """Return this process's rank and the number of ranks; None without a launcher, and in what a rank has started."""
    return None if rank_above(environment) else _launched(environment)


def mark_rank(environment: MutableMapping[str, str], rank: int, size: int) -> None:
    """Note that this process has started MPI as a rank. Its children inherit the launcher's variables, but are none."""
    environment[RANK_PROCESS] = f"{os.getpid()} {rank} {size} {_launch_of(environment)}"


def rank_above(environment: Mapping[str, str]) -> tuple[int, ...] | None:
    """Return the process, the rank and the size of a rank that has started this process without a launcher, if any."""
    *numbers, launch = environment.get(RANK_PROCESS, "").split(" ", 3)
    is_below = numbers and int(numbers[0]) != os.getpid() and launch == _launch_of(environment)
    return tuple(map(int, numbers)) if is_below else None


def _launch_of(environment: Mapping[str, str]) -> str:
    return f"{launcher_on_host()} {_launched(environment)}"


def _launched(environment: Mapping[str, str]) -> LaunchedRank | None:
    for rank, size, mark, launcher in _LAUNCHES:
        if all(name in environment for name in (rank, size, mark) if name) and not _in_shell_of_srun(environment):
            return LaunchedRank(int(environment[rank]), int(environment[size]) if size else None, launcher)
    return None


def is_started_by_script() -> bool:
    """Return whether a rank's script or program has started this process. The other ranks may then run anything.

    A container, a profiler or `timeout` between the launcher and this process is no script.
    """
    if os.environ.get("OMPI_COMMAND") in _SHELLS:  # `bash -c` becomes its last command, and leaves no process
        return True
    own, process = environment_rank(os.environ), Path(f"/proc/{os.getppid()}")
    with suppress(OSError):
        while True:
            variables = os.fsdecode((process / "environ").read_bytes()).split("\0")
            if environment_rank(dict(one.split("=", 1) for one in variables if "=" in one)) != own:
                break
            if (program := (process / "exe").readlink().name) in _SHELLS or program.startswith(_RUNNERS):
                return True
            process = process.with_name((process / "stat").read_bytes().rpartition(b")")[2].split()[1].decode())
    return False


def forget_launcher(environment: MutableMapping[str, str]) -> None:
    """Remove the variables that name this process's rank, so that it counts as alone."""
    for rank, *_ in _LAUNCHES:
        environment.pop(rank, None)
    environment.pop(RANK_PROCESS, None)


def _in_shell_of_srun(environment: Mapping[str, str]) -> bool:
    """Return whether somebody has typed this command in a shell of `srun --pty`, whose other tasks do not run it."""
    if "SLURM_PTY_PORT" not in environment or "SLURM_TASK_PID" not in environment:
        return False
    if _ancestor(_LAUNCHERS | _HELPERS) != _ancestor({"slurmstepd"}):  # a launcher was typed
        return False
    try:
        program, *arguments = Path("/proc", environment["SLURM_TASK_PID"], "cmdline").read_bytes().split(b"\0")[:-1]
    except (OSError, ValueError):
        return False
    return os.fsdecode(os.path.basename(program)).lstrip("-") in _SHELLS and all(word[:1] == b"-" for word in arguments)


def ranks_on_host(environment: Mapping[str, str]) -> int:
    """Return how many ranks the launcher started on this host, as far as it tells."""
    for name in (
        "OMPI_COMM_WORLD_LOCAL_SIZE", "MV2_COMM_WORLD_LOCAL_SIZE", "MVP_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS",
        "PALS_LOCAL_SIZE", "PMI_LOCAL_SIZE",
    ):  # fmt: skip
        if name in environment:
            return int(environment[name])
    runs = slurm_runs(environment.get("SLURM_STEP_TASKS_PER_NODE", ""))
    if (node := environment.get("SLURM_NODEID", "")).isdecimal():
        nodes = 0
        for tasks, times in runs:
            if (nodes := nodes + times) > int(node):
                return tasks
    return max((tasks for tasks, _ in runs), default=1)


def extra_start_seconds(ranks: int) -> int:
    """Return how much longer than a few ranks so many may take to start: 20 s for 64, 220 for 4,096, 640 for 32,768.

    They load their code from one file system, and the launcher exchanges the addresses of all.
    """
    return 10 * math.isqrt(ranks // 8)


def stdout_terminal(environment: Mapping[str, str]) -> tuple[int, int] | None:
    """The (columns, lines) of the terminal that rank 0's output ends up on, or None if it is no terminal.

    A rank cannot simply ask `isatty()`: Open MPI gives its ranks a pseudo-terminal even when mpirun writes into a
    file, and MPICH gives them a pipe even when mpiexec writes to a terminal. The launcher's own output tells.
    `MPITRAIN_TERMINAL`, "120x40" or "no", set by `mpitrain run` or by hand, overrides.
    """
    told = environment.get("MPITRAIN_TERMINAL")
    if told is not None:
        asked = re.fullmatch(r"(\d+)x(\d+)", told)
        return (int(asked[1]), int(asked[2])) if asked else None
    if environment_rank(environment) is None:
        return terminal_size(sys.stdout.fileno()) if sys.stdout.isatty() else None
    launcher = _ancestor(_LAUNCHERS)
    if launcher is not None:
        return _terminal_of(launcher)
    # Under srun the launcher is no ancestor of ours, and what we have is the truth. Only Open MPI's daemons lie.
    lies = "OMPI_COMM_WORLD_RANK" in environment
    return terminal_size(sys.stdout.fileno()) if sys.stdout.isatty() and not lies else None


NO_INPUT = "MPITRAIN_NO_INPUT"
"""Set by `mpitrain run` if nothing can come to the ranks' input: their launcher may be on another host."""


def launcher_input_has_ended() -> bool:
    """Return whether the launcher has nothing more to pass on as input. Open MPI's does not tell its ranks."""
    return (launcher := _ancestor(_LAUNCHERS)) is not None and input_has_ended(launcher)


def launcher_reads_terminal() -> bool:
    """Return whether the input of this rank's launcher is a terminal; False if that may not be seen."""
    launcher = _ancestor(_LAUNCHERS)
    try:
        return launcher is not None and os.readlink(launcher / "fd" / "0").startswith(("/dev/pts/", "/dev/tty"))
    except OSError:
        return False


def input_has_ended(process: Path) -> bool:
    """Return whether the input of the process at /proc/<pid> is /dev/null, or a file or a pipe at its end."""
    source = process / "fd" / "0"
    try:
        if os.readlink(source) == os.devnull:
            return True
        if source.is_file():
            return int((process / "fdinfo" / "0").read_text().split()[1]) >= source.stat().st_size
        if not source.is_fifo():
            return False
        with open(os.open(source, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as pipe:
            (poll := select.poll()).register(pipe, select.POLLIN)
            return [events for _, events in poll.poll(0)] == [select.POLLHUP]
    except OSError:
        return False


def terminal_size(descriptor: int) -> tuple[int, int] | None:
    """(columns, lines) of the terminal behind a file descriptor, None if there is none."""
    try:
        columns, lines = os.get_terminal_size(descriptor)
    except OSError:
        return None
    return (columns or 80, lines or 24)  # some pseudo-terminals say 0 x 0


def write_past_launcher(text: str) -> bool:
    """Write where the launcher's own errors go; False if that cannot be done from here.

    Open MPI's mpirun passes on nothing that its ranks say once a signal has told it to end.
    """
    launcher = _ancestor(_LAUNCHERS)
    if launcher is None:
        return False
    try:
        descriptor = _shared_descriptor(int(launcher.name), 2)
    except OSError:  # not allowed: then what the shell writes to the same file may lie on top
        try:
            descriptor = os.open(launcher / "fd" / "2", os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK)
        except OSError:
            return False
    with open(descriptor, "w") as errors:
        errors.write(text)
    return True


def _shared_descriptor(process: int, number: int) -> int:
    """Another process's open file, with its place in it: whoever writes there next goes on behind what we write."""
    handle = _kernel(PIDFD_OPEN, process, 0)
    try:
        return _kernel(PIDFD_GETFD, handle, number, 0)
    finally:
        os.close(handle)


PIDFD_OPEN, PIDFD_GETFD = 434, 438
"""Numbers of Linux's calls, on any processor. Python has none for the second, and conda-forge's none for the first."""


def _kernel(call: int, *arguments: int) -> int:
    found = int(ctypes.CDLL(None, use_errno=True).syscall(call, *arguments))
    if found < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return found


# What the user typed, as the kernel names it (at most 15 letters). prterun is what Open MPI's mpirun turns into; the
# helpers between it and a rank (prted, hydra_pmi_proxy, slurmstepd) have other names and other outputs.
_LAUNCHERS = {"mpirun", "mpiexec", "orterun", "prterun", "mpiexec.hydra"}
_HELPERS = {"prted", "orted", "hydra_pmi_proxy", "mpispawn", "slurmstepd"}


def launcher_on_host() -> Path | None:
    """/proc/<pid> of the process that started this one for the launcher, on this host; None if there is none."""
    return _ancestor(_LAUNCHERS | _HELPERS)


def _ancestor(names: Collection[str]) -> Path | None:
    """/proc/<pid> of the nearest ancestor that has one of these names."""
    pid = os.getppid()
    while pid > 1:
        process = Path(f"/proc/{pid}")
        try:
            name, rest = process.joinpath("stat").read_text().split("(", 1)[1].rsplit(")", 1)
        except OSError:  # it ended meanwhile, or there is no /proc
            return None
        if name in names:
            return process
        pid = int(rest.split()[1])
    return None


def _terminal_of(process: Path) -> tuple[int, int] | None:
    """The terminal that a process of ours writes to."""
    output = process / "fd" / "1"
    try:
        if not os.readlink(output).startswith("/dev/"):  # a file or a pipe, which opening could disturb
            return None
        descriptor = os.open(output, os.O_WRONLY | os.O_NOCTTY | os.O_NONBLOCK)
    except OSError:
        return None
    try:
        return terminal_size(descriptor)
    finally:
        os.close(descriptor)

"""Starts processes that outlive a rank: its sentry, and the keeper of its host."""

import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

OF_A_RANK = ("OMPI_", "PMI_", "PMIX_", "SLURM_PROCID")
"""How the variables begin by which tools find the ranks of a job. A sentry does not get them."""


def start_detached(
    command: Sequence[str], given: socket.socket, variables: Mapping[str, str], keeps_errors: bool
) -> None:
    """Start a process in a session of its own, out of reach of the launcher's signals, with a socket as its input.

    It is no child of the rank, whose program may wait for all its children. If it `keeps_errors`, it has our stderr.
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith(OF_A_RANK)} | {**variables}
    if child := os.fork():
        with suppress(ChildProcessError):  # where SIGCHLD is ignored
            os.waitpid(child, 0)
        return
    try:
        os.setsid()
        if os.fork() == 0:
            os.dup2(given.fileno(), 0)
            for output in (1,) if keeps_errors else (1, 2):
                os.dup2(os.open(os.devnull, os.O_WRONLY), output)
            for descriptor in map(int, os.listdir("/proc/self/fd")):
                if descriptor > 2:
                    with suppress(OSError):
                        os.close(descriptor)
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # SLURM signals all processes of a job
            os.execve(sys.executable, [*command], environment)
    finally:
        os._exit(0)

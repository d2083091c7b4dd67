"""The sentry of a rank: `python sentry.py RANK DAEMON GRACE SURVIVE`, with the lifeline as its input.

It tells `mpitrain run` that this host is alive, and what became of the rank and of the launcher's daemon (lifeline.py
has the words). It ends the rank if `run` or the daemon is gone. A thread could do none of this: a rank may hold
Python's lock for as long as it likes, and cannot report its own death.

It runs without site-packages, and imports nothing of mpitrain.
"""

import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress

LOOK = 0.1
"""Seconds between two looks at the processes, where the kernel cannot wake the sentry at their end."""

PULSE = 1.0
"""Seconds between two looks at the time that a rank has had on CPUs."""


DAEMONS = ("prted", "orted", "hydra_pmi_proxy")
"""Daemons that serve one job, and are not the launcher itself."""

EXITING, KILL_PENDING = 0x4, 1 << signal.SIGKILL - 1
"""Bits of a process's flags, and of its pending signals."""


class Process:
    """A process of this host. Its file in /proc stays open, so that no later process can be taken for it."""

    def __init__(self, number: int):
        self.number, self.name = number, ""
        try:
            self._stat = os.open(f"/proc/{number}/stat", os.O_RDONLY)
            self.name = os.read(self._stat, 100).partition(b"(")[2].rpartition(b")")[0].decode(errors="replace")
        except OSError:
            self._stat = -1

    def _fields(self) -> list[bytes]:
        """Return the fields of proc_pid_stat(5) from the state on; none if the process is gone."""
        try:
            return os.pread(self._stat, 2000, 0).rpartition(b") ")[2].split()
        except OSError:
            return []

    def forked_from(self) -> "Process | None":
        """Return its parent if that runs the same program, else None."""
        parents = map(Process, map(int, self._fields()[1:2]))
        return next((parent for parent in parents if parent.name == self.name), None)

    def has_ended(self) -> bool:
        return self._fields()[:1] in ([], [b"Z"], [b"X"])

    def is_stopped(self) -> bool:
        return self._fields()[:1] == [b"T"]

    def cpu_time(self) -> int:
        """Return the nanoseconds that all its threads have had on CPUs; 0 if it is gone."""
        try:
            return time.clock_gettime_ns(~self.number << 3 | 2)  # as clock_getcpuclockid(3) makes it
        except OSError:
            return 0

    def is_ending(self) -> bool:
        """Return whether it has been killed or has begun to exit. To free its memory may take it seconds."""
        fields = self._fields()
        return not fields or bool(int(fields[6]) & EXITING or int(fields[28]) & KILL_PENDING)

    def ends_within(self, seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while not self.has_ended() and time.monotonic() < deadline:
            time.sleep(LOOK)
        return self.has_ended()

    def send(self, number: int) -> None:
        """Send it a signal, and the process group that it leads, too."""
        if not self.has_ended():
            with suppress(OSError):  # it has ended meanwhile
                os.kill(-self.number if os.getpgid(self.number) == self.number else self.number, number)


def watch(connection: socket.socket, rank: Process, daemon: Process | None, survive: bool) -> None:
    """Answer until the rank or its daemon has ended, and say which. Return, or raise OSError, if `run` is gone.

    In a job that is to `survive`, also say whether the rank gets any time on a CPU.
    """
    poll, timeout = select.poll(), 1000 * PULSE if survive else None
    looked, used, was_still = time.monotonic(), 0, False
    poll.register(connection, select.POLLIN)
    # Open MPI's daemon is two processes. SIGTERM ends the first at once; the second outlives the ranks that it kills.
    first = daemon.forked_from() if daemon is not None and daemon.name in DAEMONS else None
    for process in filter(None, (rank, daemon, first)):
        try:
            poll.register(os.pidfd_open(process.number), select.POLLIN)
        except (AttributeError, OSError):  # before Linux 5.3, or in a Python that was built for one
            timeout = 1000 * LOOK
    while True:
        is_halved = first is not None and first.is_ending()  # asked first, since it also follows the daemon's end
        if daemon is not None and daemon.is_ending():
            connection.sendall(b"swept\n" if rank.is_ending() else b"orphaned\n")
            return
        if is_halved:
            connection.sendall(b"orphaned\n")
            return
        if rank.has_ended():
            connection.sendall(b"ended\n")
            return
        if connection.fileno() in dict(poll.poll(timeout)):
            if not (asked := connection.recv(4096)):
                return
            if b"!" in asked:
                rank.send(signal.SIGKILL)
            if not (daemon is not None and daemon.name in DAEMONS and daemon.is_stopped()):
                connection.sendall(b"here\n")
        if survive and time.monotonic() >= looked + PULSE:
            looked, before, used = time.monotonic(), used, rank.cpu_time()
            if was_still != (is_still := 0 < used == before):
                connection.sendall(b"still\n" if is_still else b"moves\n")
            was_still = is_still


def end(rank: Process, daemon: Process | None, grace: int) -> None:
    """End the rank, unless it ends within `grace` seconds. Its daemon gets the first try: that also removes files."""
    if rank.ends_within(grace) and not (daemon is not None and daemon.is_stopped()):
        return
    if daemon is not None and daemon.name in DAEMONS:
        daemon.send(signal.SIGTERM)
        daemon.ends_within(grace)
        daemon.send(signal.SIGKILL)
        rank.ends_within(grace / 2)
    rank.send(signal.SIGKILL)


def main(rank_number: int, daemon_number: int, grace: int, survive: int) -> None:
    """Watch the process of a rank, and see to its end. `daemon_number` is 0 if the launcher's daemon is unknown."""
    rank, daemon = Process(rank_number), Process(daemon_number) if daemon_number else None
    connection = socket.socket(fileno=0)
    with suppress(OSError):  # the link is cut, or `run` has ended
        watch(connection, rank, daemon, bool(survive))
    end(rank, daemon, grace)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

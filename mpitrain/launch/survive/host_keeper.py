"""The process of a host's keeper: it stays in touch with the hub, watches links, and writes snapshots to the disk.

It ends with `mpitrain run`. On a host that is cut off it lives for as long as `run` may wait for that host.

An *order* of the hub is a list of files to write, each with its name, checksum and path. The answer has what went wrong
with each, or "". So an empty order asks for a sign of life.

A link is watched through an idle connection to the keeper at its other end, which the two kernels probe. That costs no
work, and a process that is slow, frozen or dead does not look like a cut.
"""

import os
import signal
import socket
import sys
import threading
import time
import zlib
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from mpitrain.base.files import write_at_once
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import Attempt, current_attempt
from mpitrain.launch.detached import start_detached
from mpitrain.launch.handshake import Address, connect, end_if_cut_off
from mpitrain.launch.listener import INTERFACE
from mpitrain.launch.survive.keeper import Keeper, KeeperConnection, Name
from mpitrain.launch.times import TIMES

NO_KEEPER = "no keeper"
"""What the process prints if it cannot be a keeper. Under SLURM, that shows that its node lives."""

LINKS = 4
"""The most addresses of a neighbour that are watched. MPI may use any of them."""


class HostKeeper(Keeper):
    """The keeper of this host in the job of an `attempt`."""

    def __init__(self, attempt: Attempt):
        super().__init__(attempt.key, len(attempt.hub.addresses) > 1, os.environ.get(INTERFACE, ""))
        self._job = attempt
        self._watched: set[str] = set()  # the identities of neighbours
        self._cut: dict[int, str] = {}  # the hostname at the end of each cut link, by the thread that watches it
        threading.Thread(target=self._report_cuts, daemon=True).start()

    def serve_hub(self, hub: KeeperConnection) -> None:
        """Join the hub and follow its orders, and do so again after each cut. Return once it is gone."""
        job = self._job
        address = job.hub._replace(addresses=[hub.socket.getpeername()[0]])
        while True:
            with closing(hub), suppress(OSError):
                self._follow_orders(hub)
            deadline = time.monotonic() + job.silence + TIMES.login + job.wait_for_hosts + TIMES.settle
            while (found := self._redial(address)) is None:
                if time.monotonic() > deadline:
                    return
            hub = KeeperConnection(found)

    def _redial(self, address: Address) -> socket.socket | None:
        """Return a new connection; or None, after a pause. Raise `ConnectionRefusedError` if the listener is gone."""
        try:
            return connect(address, self.key)
        except ConnectionRefusedError:
            raise
        except ConnectionError:
            time.sleep(TIMES.redial)
            return None

    def _follow_orders(self, hub: KeeperConnection) -> None:
        hub.socket.settimeout(None)
        end_if_cut_off(hub.socket, self._job.silence)
        hub.send(["join", self.address, os.environ.get("SLURMD_NODENAME", "")])
        for neighbour in map(Address._make, hub.receive()):
            if neighbour.identity not in self._watched:
                self._watched.add(neighbour.identity)
                routed = [one for one in neighbour.addresses if one != "127.0.0.1"]
                for one in ([one for one in routed if ":" not in one] or routed)[:LINKS]:  # those of IPv6 may expire
                    far_end = neighbour._replace(addresses=[one])
                    threading.Thread(target=self._watch_link, args=(far_end,), daemon=True).start()
        while True:
            hub.send([self._write(Name(*name), checksum, Path(path)) for name, checksum, path in hub.receive()])

    def _write(self, name: Name, checksum: int, path: Path) -> str:
        """Write a file to the disk. Return what has gone wrong, if anything."""
        file = self._files.get(name)
        if file is None or file.checksum != checksum:
            return f"no host that is left has the part of rank {name.part}"
        try:
            write_at_once(path, [file.content])
        except OSError as error:
            return f"cannot write {path}: {error.strerror}"
        return ""

    def _watch_link(self, far_end: Address) -> None:
        """Note a link for as long as it is cut. Return if it never answers, or the neighbour has ended."""
        with suppress(ConnectionError):
            link = connect(far_end, self.key)
            while True:
                with link, suppress(OSError):
                    end_if_cut_off(link, self._job.silence)
                    link.recv(1)
                while (found := self._redial(far_end)) is None:
                    self._cut[threading.get_ident()] = far_end.hostname
                self._cut.pop(threading.get_ident(), None)
                link = found
        self._cut.pop(threading.get_ident(), None)

    def _report_cuts(self) -> None:
        while True:
            time.sleep(TIMES.keepalive)
            if hostnames := sorted(set(self._cut.copy().values())):
                _tell_hub(self._job, ["cut", self.address.hostname, hostnames])


def _tell_hub(attempt: Attempt, request: list[Any]) -> None:
    with suppress(OSError), closing(KeeperConnection.to(attempt.hub, attempt.key)) as hub:
        hub.send(request)


def _claim(attempt: Attempt) -> socket.socket:
    """Return a socket whose name only one process of a host can have. Raise `OSError` if a keeper has it.

    It has no file, and nobody connects to it.
    """
    with socket.socket(socket.AF_UNIX) as claim:
        claim.bind(f"\0mpitrain-{attempt.job}-{zlib.crc32(socket.gethostname().encode())}")
        return claim.dup()


def start_keeper(attempt: Attempt) -> None:
    """Start the keeper of this host, unless it has one."""
    with suppress(OSError), _claim(attempt) as claim:
        start_detached((sys.executable, "-m", __name__), claim, attempt.variables, keeps_errors=False)


def main(attempt: Attempt) -> None:
    """Keep files until `run` is gone."""
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):  # SLURM signals all processes of a job
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda number, frame: signal.alarm(TIMES.last_save))
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        if not attempt.ranks_start_keepers:
            _claim(attempt).detach()
        keeper = HostKeeper(attempt)
        hub = KeeperConnection.to(attempt.hub, attempt.key)
    except (UsageError, OSError) as error:
        if isinstance(error, UsageError):
            _tell_hub(attempt, ["warn", f"host {socket.gethostname()} keeps no snapshots: {error}"])
        print(NO_KEEPER)
        return
    with suppress(OSError):
        keeper.serve_hub(hub)


if __name__ == "__main__" and (given := current_attempt()):
    main(given)

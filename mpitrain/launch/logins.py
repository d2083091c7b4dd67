"""Logins by ssh to the hosts of a job.

A job needs the same Python, MPI and mpitrain under the same paths everywhere. The first login to a host compares them,
and tests whether the host can reach `mpitrain run`. Later ones only ask whether it answers.
"""

import json
import os
import secrets
import shlex
import socket
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from mpitrain.errors import UsageError
from mpitrain.launch.listener import Listener, own_addresses
from mpitrain.launch.times import TIMES

LOGINS = 64
"""How many logins run at a time. Each takes a process and two open files."""

PROBE = """
import json, os, socket, sys
from mpitrain.launch.installation import installation
from mpitrain.launch.launcher import survey
launcher = survey(os.environ).launcher
try:
    from mpitrain.launch.handshake import Address, connect
    reaches_run = bool(connect(Address(*json.loads(sys.argv[2])), sys.argv[3], int(sys.argv[4])))
except (ImportError, ConnectionError):  # the former in another version, which the comparison names
    reaches_run = False
print(json.dumps(installation() | {
    "MPI": launcher and f"{launcher.family} ({launcher.path})",
    "the working directory": os.path.isdir(sys.argv[1]) and sys.argv[1],
    "hostname": socket.gethostname(),
    "reaches run": reaches_run,
}))
"""

GREETING = """
import json, os, socket, sys, mpitrain
os.chdir(sys.argv[1])
print(json.dumps({"hostname": socket.gethostname()}))
"""


class Login(NamedTuple):
    """What a login has shown: the name that the host gives itself, and whether it can connect to `run`."""

    hostname: str
    reaches_run: bool


class Logins:
    """Logs in to hosts by the command `ssh`. `known` has those that have passed the comparison, by name."""

    def __init__(self, ssh: str = "ssh"):
        self.ssh = ssh
        self.known: dict[str, Login] = {}
        self._listener: Listener | None = None
        self._running: set[subprocess.Popen[str]] = set()

    def check(self, names: Sequence[str]) -> None:
        """Log in to hosts, many at a time. `UsageError` names the first that does not answer, or is unlike this one."""
        if not names:
            return
        key = secrets.token_hex(16)  # it stands on command lines, and opens nothing
        self._listener = Listener(key, True, socket.socket.close)
        self._listener.serve_in_thread()
        self.port = self._listener.address.port
        way_back = (json.dumps(self._listener.address), key, str(TIMES.handshake))
        self._probe = (sys.executable, "-c", PROBE, os.getcwd(), *way_back)
        threads = ThreadPoolExecutor(LOGINS)
        try:
            self._here = threads.submit(self._answer, "this one", self._probe)
            list(threads.map(self.log_in, dict.fromkeys(names)))
        finally:
            threads.shutdown(wait=False, cancel_futures=True)

    def log_in(self, name: str) -> None:
        """Log in to a host, after `check`. Raise `UsageError` if it does not answer, or is unlike this one."""
        known = self.known.get(name)
        if known is not None and known.hostname == socket.gethostname():
            return
        command = self._probe if known is None else (sys.executable, "-c", GREETING, os.getcwd())
        there = self._answer(name, (*shlex.split(self.ssh), name, shlex.join(command)))
        self.known[name] = self._compare(name, there) if known is None else known._replace(hostname=there["hostname"])

    def close(self) -> None:
        """End the logins that are under way, and stop listening."""
        for process in self._running.copy():
            process.kill()
        if self._listener is not None:
            self._listener.close()

    def _compare(self, name: str, there: dict[str, Any]) -> Login:
        here = self._here.result()
        for what, expected in here.items():
            if what not in ("hostname", "reaches run") and there.get(what) != expected:
                raise UsageError(
                    f"host {name}: {what} is {there.get(what) or 'missing'}, expected {expected} as on this host: "
                    f"install the same there, or put it on a disk that all hosts share"
                )
        if name in ("localhost", "127.0.0.1", here["hostname"], *own_addresses()):  # launchers do not log in to these
            return Login(socket.gethostname(), True)
        return Login(there["hostname"], there["reaches run"])

    def _answer(self, name: str, command: Sequence[str]) -> dict[str, Any]:
        """Run a command for a host, and return the JSON in its last line."""
        pipe = subprocess.PIPE
        try:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, errors="replace")
        except OSError as error:
            raise UsageError(
                f"cannot start {command[0]}: {error.strerror}; --ssh names what logs in to hosts"
            ) from error
        with process:
            self._running.add(process)
            try:
                out, err = process.communicate(timeout=TIMES.login)
            except subprocess.TimeoutExpired:
                process.kill()
                raise UsageError(
                    f"host {name}: no answer within {TIMES.login} s; can you log in there by ssh?"
                ) from None
            finally:
                self._running.remove(process)
        answers = [line for line in out.splitlines() if line.startswith('{"') and '"hostname": ' in line]
        if process.returncode or not answers:
            reason = (err.strip().splitlines() or [f"exit code {process.returncode}"])[-1]
            raise UsageError(
                f"host {name}: {reason}; expected a login by ssh without a password, and {sys.executable} there, too"
            )
        return dict(json.loads(answers[-1]))

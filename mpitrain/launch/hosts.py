"""Several machines without a batch system: a list of hosts that this one reaches by ssh.

A job on them needs the same Python, MPI and mpitrain under the same paths everywhere. To find out takes one ssh to each
host, all at the same time, before any rank starts. The same login tests whether the host can reach `mpitrain run`.
"""

import fcntl
import json
import os
import re
import shlex
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from mpitrain.errors import UsageError

PATIENCE = 30.0
"""Seconds that a host may take to answer."""


class Host(NamedTuple):
    name: str
    ranks: int


class Login(NamedTuple):
    """What a login has shown: the name that the host gives itself, and whether it can connect to `run`."""

    hostname: str
    reaches_run: bool


def hosts_of(text: str) -> tuple[Host, ...]:
    """From `a:8,b:8`; without a number a host gets one rank."""
    found = []
    for part in text.split(","):
        name, colon, ranks = part.partition(":")
        if not re.fullmatch(r"[\w.@-]+", name) or (colon and not re.fullmatch(r"[1-9]\d{0,5}", ranks)):
            raise UsageError(f"--hosts {text}: expected hosts with their numbers of ranks, such as a:8,b:8")
        found.append(Host(name, int(ranks or 1)))
    return tuple(found)


PROBE = """
import json, os, socket, sys
from mpitrain.launch.installation import installation
from mpitrain.launch.launcher import survey
launcher = survey(os.environ).launcher
try:
    from mpitrain.launch.lifeline import first_to_greet
    greeting, port, *addresses = sys.argv[2:]
    reaches_run = first_to_greet(addresses, int(port), greeting.encode()) is not None
except ImportError:  # another version, which the comparison names
    reaches_run = False
print(json.dumps(installation() | {
    "MPI": launcher and f"{launcher.family} ({launcher.path})",
    "the working directory": os.path.isdir(sys.argv[1]) and sys.argv[1],
    "hostname": socket.gethostname(),
    "reaches run": reaches_run,
}))
"""


def check_alike(hosts: Sequence[Host], ssh: str, way_back: Sequence[str]) -> dict[str, Login]:
    """Log in to each host, and return the results by its name. `way_back`: a greeting, a port and addresses of `run`.

    `UsageError` names the first host that does not answer, or is unlike this one.
    """
    probe = (sys.executable, "-c", PROBE, os.getcwd(), *way_back)
    names = [host.name for host in hosts]
    asked = [_start(probe), *(_start((*shlex.split(ssh), name, shlex.join(probe))) for name in names)]
    try:
        here, *others = [_answer(process, name) for process, name in zip(asked, ["this one", *names], strict=True)]
    finally:
        for process in asked:
            process.kill()
    del here["reaches run"]
    own = {"localhost", "127.0.0.1", here.pop("hostname"), *own_addresses()}  # launchers do not log in to these
    for name, there in zip(names, others, strict=True):
        for what, expected in here.items():
            if there.get(what) != expected:
                raise UsageError(
                    f"host {name}: {what} is {there.get(what) or 'missing'}, expected {expected} as on this host: "
                    f"install the same there, or put it on a disk that all hosts share"
                )
    return {
        name: Login(socket.gethostname(), True)
        if name in own
        else Login(str(there["hostname"]), bool(there["reaches run"]))
        for name, there in zip(names, others, strict=True)
    }


SIOCGIFADDR = 0x8915
"""Linux's request for the IPv4 address of an interface."""


def own_addresses() -> list[str]:
    """Return the addresses by which other hosts may reach this one: of IPv4, and the global ones of IPv6."""
    found = []
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as asking:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # it has none
                answer = fcntl.ioctl(asking, SIOCGIFADDR, struct.pack("40s", name.encode()))
                found.append(socket.inet_ntoa(answer[20:24]))
    with suppress(OSError):
        for address, _, _, scope, *_ in map(str.split, Path("/proc/net/if_inet6").read_text().splitlines()):
            if scope == "00":
                found.append(socket.inet_ntop(socket.AF_INET6, bytes.fromhex(address)))
    return [address for address in found if not address.startswith("127.")]


def _start(command: Sequence[str]) -> subprocess.Popen[str]:
    try:
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
    except OSError as error:
        raise UsageError(f"cannot start {command[0]}: {error.strerror}; --ssh names what logs in to hosts") from error


def _answer(process: subprocess.Popen[str], name: str) -> dict[str, str | bool | None]:
    try:
        out, err = process.communicate(timeout=PATIENCE)
    except subprocess.TimeoutExpired:
        process.kill()
        raise UsageError(f"host {name}: no answer within {PATIENCE:g} s; can you log in there by ssh?") from None
    if process.returncode or not out.strip():
        reason = (err.strip().splitlines() or [f"exit code {process.returncode}"])[-1]
        raise UsageError(
            f"host {name}: {reason}; expected a login by ssh without a password, and {sys.executable} there, too"
        )
    return json.loads(out.strip().splitlines()[-1])

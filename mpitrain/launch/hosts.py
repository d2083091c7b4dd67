"""Several machines without a batch system: a list of hosts that this one reaches by ssh.

A job on them needs the same Python, MPI and mpitrain under the same paths everywhere. To find out takes one ssh to each
host, many at a time, before any rank starts. The same login tests whether the host can reach `mpitrain run`.
"""

import ctypes
import ipaddress
import json
import os
import re
import shlex
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from mpitrain.errors import UsageError

PATIENCE = 30.0
"""Seconds that a host may take to answer."""

LOGINS = 64
"""How many logins run at a time. Each takes a process and two open files."""

BACKLOG = 65535
"""How many calls may wait to be accepted. The kernel lowers this to net.core.somaxconn."""


class Host(NamedTuple):
    name: str
    ranks: int


class Login(NamedTuple):
    """What a login has shown: the name that the host gives itself, and whether it can connect to `run`."""

    hostname: str
    reaches_run: bool


def hosts_of(text: str, option: str = "--hosts") -> tuple[Host, ...]:
    """Read the value of an `option`, such as `a:8,b:8`. Without a number a host gets one rank."""
    found = []
    for part in text.split(","):
        name, colon, ranks = part.partition(":")
        if not re.fullmatch(r"[\w.@-]+", name) or (colon and not re.fullmatch(r"[1-9]\d{0,5}", ranks)):
            raise UsageError(f"{option} {text}: expected hosts with their numbers of ranks, such as a:8,b:8")
        found.append(Host(name, int(ranks or 1)))
    return tuple(found)


HOST_SETTING = r"(?:\w+_)?(?:default_hostfile|default_dash_host|rankfile|rank_file_path|rankfile_path)"
"""The names of Open MPI's settings that list hosts."""


def has_host_file(environment: Mapping[str, str], launcher: str) -> bool:
    """Return whether the launcher at this path may take hosts from its settings, as Kubeflow's MPIJob has it."""
    variable = rf"(OMPI|PRTE)_MCA_{HOST_SETTING}|(I_MPI_)?HYDRA_HOST_FILE|PALS_HOST(FILE|LIST)"
    if any(value and re.fullmatch(variable, name) for name, value in environment.items()):
        return True
    home = Path(environment.get("HOME", "/"))
    settings = [home / ".openmpi/mca-params.conf", home / ".prte/mca-params.conf"]
    settings += map(Path, re.split("[,:]", environment.get("OMPI_MCA_mca_base_param_files", "")))
    lists: list[Path] = []
    prefix = Path(os.path.realpath(launcher)).parent.parent
    for folder in [Path("/etc/openmpi"), Path("/etc/prte")] if prefix == Path("/usr") else [prefix / "etc"]:
        settings += folder.glob("*-mca-params.conf")
        lists += folder.glob("*-default-hostfile")
    in_settings = any(_has_line(path, rf"{HOST_SETTING}\s*=") for path in settings)
    return in_settings or any(_has_line(path, r"[^#\s]") for path in lists)


def _has_line(path: Path, start: str) -> bool:
    """Return whether a file can be read, and one of its lines starts with this pattern."""
    with suppress(OSError):
        return bool(re.search(rf"^[ \t]*{start}", path.read_text("latin-1"), re.MULTILINE))
    return False


PROBE = """
import json, os, socket, sys
from mpitrain.launch.installation import installation
from mpitrain.launch.launcher import survey
launcher = survey(os.environ).launcher
try:
    from mpitrain.launch.lifeline import find_run
    key, port, *addresses = sys.argv[2:]
    reaches_run = find_run(addresses, int(port), key) is not None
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
    """Log in to each host, and return the results by its name. `way_back`: a key, a port and addresses of `run`.

    `UsageError` names the first host that does not answer, or is unlike this one.
    """
    probe = (sys.executable, "-c", PROBE, os.getcwd(), *way_back)
    names = [host.name for host in hosts]
    logins = [(name, (*shlex.split(ssh), name, shlex.join(probe))) for name in names]
    here, *others = _answers([("this one", probe), *logins])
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


GREETING = "import os, socket, sys, mpitrain; os.chdir(sys.argv[1]); print('hostname', socket.gethostname())"


def answering(names: Sequence[str], ssh: str) -> dict[str, str]:
    """Log in to hosts that were checked before. Return the hostnames of those that have mpitrain and the directory."""
    greeting, found = shlex.join((sys.executable, "-c", GREETING, os.getcwd())), dict[str, str]()
    for first in range(0, len(names), LOGINS):
        logins = {name: _start((*shlex.split(ssh), name, greeting)) for name in names[first : first + LOGINS]}
        deadline = time.monotonic() + PATIENCE / 3
        for name, login in logins.items():
            with login:
                with suppress(subprocess.TimeoutExpired):
                    out, _ = login.communicate(timeout=max(0.1, deadline - time.monotonic()))
                    found.update((name, said) for said in re.findall(r"^hostname (.*)$", out, re.MULTILINE))
                login.kill()
    return found


def listen_for_hosts(other_hosts: bool) -> tuple[socket.socket, list[str]]:
    """Return a socket that listens on a free TCP port, and its addresses: the loopback, and more for `other_hosts`."""
    addresses = (own_addresses() if other_hosts else []) + ["127.0.0.1"]
    both = any(":" in address for address in addresses) and socket.has_dualstack_ipv6()
    try:
        server = socket.create_server(
            ("" if other_hosts else "127.0.0.1", 0), family=socket.AF_INET6 if both else socket.AF_INET,
            backlog=BACKLOG, dualstack_ipv6=both,
        )  # fmt: skip
    except OSError as error:
        raise UsageError(f"cannot listen for the ranks on a TCP port: {error.strerror}") from error
    return server, addresses


class _InterfaceAddress(ctypes.Structure):
    """The start of `struct ifaddrs`, a link in the list that getifaddrs(3) returns."""

    _fields_ = (
        ("next", ctypes.c_void_p), ("name", ctypes.c_char_p), ("flags", ctypes.c_uint), ("address", ctypes.c_void_p),
    )  # fmt: skip


IN_SOCKADDR: dict[int, tuple[int, int]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
"""The offset and the length of the address in a `struct sockaddr`, by its family."""


def own_addresses() -> list[str]:
    """Return all addresses by which other hosts may reach this one: of IPv4, and those of IPv6 that are routed."""
    libc, first, found = ctypes.CDLL(None), ctypes.c_void_p(), []
    if libc.getifaddrs(ctypes.byref(first)):
        return []
    link = first.value
    while link:
        entry = _InterfaceAddress.from_address(link)
        if entry.address and (family := ctypes.c_ushort.from_address(entry.address).value) in IN_SOCKADDR:
            offset, length = IN_SOCKADDR[family]
            packed = ctypes.string_at(entry.address + offset, length)
            address = ipaddress.ip_address(packed)
            if not address.is_loopback and not (address.version == 6 and address.is_link_local):
                found.append(socket.inet_ntop(family, packed))
        link = entry.next
    libc.freeifaddrs(first)
    return list(dict.fromkeys(found))


def _answers(commands: Sequence[tuple[str, Sequence[str]]]) -> Iterator[dict[str, str | bool | None]]:
    """Run a command for each host's name, `LOGINS` at a time, and yield their answers in the same order."""
    running = deque[tuple[subprocess.Popen[str], str]]()
    try:
        for name, command in commands:
            running.append((_start(command), name))
            if len(running) == LOGINS:
                yield _answer(*running.popleft())
        while running:
            yield _answer(*running.popleft())
    finally:
        for process, _ in running:
            process.kill()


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

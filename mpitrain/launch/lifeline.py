"""A rank's connection to `mpitrain run`, which must know by itself whether the work was finished.

Launchers cannot be trusted with that: Open MPI's returns 0 if it loses a host, and waits for ever for a silent one. So
each rank connects to `run` by TCP before it does anything else, and says how far it has come. It shares the connection
with its sentry (sentry.py), a small process that answers while the rank is busy, and outlives it. After the
handshake (handshake.py) come lines:

    rank      hello RANK HOST DAEMON         DAEMON: the number of the process that started it for the launcher
              started                        MPI has started, so all ranks are there
              saved                          the work is saved, but not finished
              signalled                      a handler of the program has got a signal that asks it to end
              needs SECONDS                  after such a signal, its training may take so much longer to save
              finalized                      all ranks have come to the end of MPI
              failed                         the program has an error, and is about to end the job
              exit CODE                      the program has ended
    run       ?                              to one sentry of a host; it hangs up to end the rank
    sentry    here                           the answer
              ended, orphaned, swept         what is gone: the rank, its daemon, or both

Under --survive there are more:

    rank      fit RANKS                      a training begins, which can run on any multiple of so many ranks
              opened, trains, closed PATH    it has locked a folder; takes steps there; is done with it. PATH is JSON
              progress, snapshot PATH,STEP   it has kept a later state than it began with; one that has more to follow
              wrong CAUSE RANKS LINE         these ranks, with commas between them, have computed wrong numbers
              acquitted                      the program is the cause of such numbers
              broken CAUSE LINE              it has an error that only a machine causes (machine_faults.py)
              doubtful PLACE LINE            it has one that a machine may have caused. PLACE is a hash
              waits, works                   it has begun or ceased to wait for long in one call
    run       !                              kill the rank now
    sentry    still, moves                   the rank has begun or ceased to get no time on any CPU

A rank that cannot connect, as behind a firewall, appends what a restart depends on to a file: the job's *journal*.

Needs nothing but Python. In a process that `run` has not started, all of this does nothing.
"""

import atexit
import json
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.detached import start_detached
from mpitrain.launch.environment import environment_rank, launcher_on_host
from mpitrain.launch.handshake import Address, connect, end_if_cut_off
from mpitrain.launch.times import TIMES

LIFELINE = "MPITRAIN_LIFELINE"
"""Holds, with commas between them: the seconds in which `run` must answer a rank, the job's key, the seconds for which
a host may be silent, and the port, the identity and the addresses of `run`. Then, each after a slash, hostnames that
cannot reach it."""

IN_JOURNAL = ("fit", "opened", "trains", "closed", "progress", "snapshot", "broken", "doubtful", "failed")
"""The words that go into the journal."""

NEEDED = [0]
"""The seconds that this process has asked for."""

_connections: list[socket.socket] = []  # the one of this process, if it has one
_journals: list[str] = []  # the path of the job's, if this rank has no connection


@contextmanager
def connected() -> Iterator[None]:
    """Run the whole program of a rank in this block: `run` hears of its start, and of its exit code."""
    _connect()
    code = 1
    atexit.register(lambda: tell(f"exit {code}"))  # the first to be registered is the last to be called
    try:
        yield
        code = 0
    except SystemExit as end:
        code = end.code % 256 if isinstance(end.code, int) else int(end.code is not None)
        raise


def tell(line: str) -> bool:
    """Send a line to `run`. Return False if nobody listens."""
    if _journals and (line.startswith(IN_JOURNAL) or (line.startswith("exit") and line != "exit 0")):
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW
        with suppress(OSError), open(os.open(_journals[0], flags, 0o600), "ab", buffering=0) as journal:
            journal.write(f"{json.dumps(line)}\n".encode())  # so that a torn line shows
    try:
        _connections[0].sendall(f"{line}\n".encode(), socket.MSG_NOSIGNAL)
    except (IndexError, OSError):
        return False
    return True


def ask_for_time(seconds: float) -> None:
    """Put off the deadline after a signal: a training needs at least so many `seconds` to save."""
    if seconds > max(1, NEEDED[0]):
        NEEDED[0] = int(2 * seconds)  # so that few lines are sent
        tell(f"needs {NEEDED[0]}")


def is_unwatched() -> bool:
    """Return whether this is a rank of `run --survive` that could not connect to it."""
    return bool(_journals)


def for_launcher(code: int) -> int:
    """Return the code with which this rank exits. For 75, "saved but not finished", that is 0 if `run` could be told:
    the launcher would report a failure, and kill the ranks that are still saving."""
    return 0 if code == os.EX_TEMPFAIL and tell("saved") else code


def _connect() -> None:
    """Connect to `run`, and start the sentry. A rank that cannot reach it says so, and goes on."""
    told, launched = os.environ.pop(LIFELINE, ""), environment_rank(os.environ)  # what this rank starts is no rank
    attempt = current_attempt()
    if not told or launched is None:
        return
    way, *unwatched = told.split("/")
    patience, key, silence, port, identity, *addresses = way.split(",")
    host, daemon = socket.gethostname(), launcher_on_host()
    _journals.extend(() if attempt is None else [attempt.journal])
    os.register_at_fork(after_in_child=_journals.clear)
    if host in unwatched:  # `run` has said so
        return
    try:
        connection = connect(Address("", int(port), addresses, identity), key, int(patience))
    except ConnectionError:
        sys.stderr.write(
            f"mpitrain: rank {launched.rank} on {host} cannot reach `mpitrain run` at port {port} of "
            f"{', '.join(addresses)}; it goes on, but nobody will notice if this host falls silent\n"
        )
        return
    _journals.clear()
    _connections.append(connection)
    end_if_cut_off(connection, int(silence))
    daemon_number = 0 if daemon is None else int(daemon.name)
    tell(f"hello {launched.rank} {host.replace(' ', '_') or '?'} {daemon_number}")
    # The sentry keeps the rank's stderr open. The daemon waits for the end of that, and so for the sentry's report.
    script = Path(__file__).with_name("sentry.py")
    arguments = (os.getpid(), daemon_number, TIMES.rank_exit, int(bool(attempt)))
    start_detached((sys.executable, "-I", "-S", str(script), *map(str, arguments)), connection, {}, keeps_errors=True)
    if attempt is not None and attempt.ranks_start_keepers:
        from mpitrain.launch.survive.host_keeper import start_keeper

        start_keeper(attempt)
    if attempt is not None:
        threading.Thread(target=_beat, name="mpitrain pulse", daemon=True).start()
    os.register_at_fork(after_in_child=_forget)


def _beat() -> None:
    """Take a little time on a CPU again and again, by which the sentry tells a rank that waits from a frozen one."""
    while True:
        time.sleep(0.5)


def _forget() -> None:
    """Close a forked child's copy of the connection: its end is not that of the rank."""
    while _connections:
        _connections.pop().close()

"""Run a launcher to its end: pass on signals and what is typed, listen to the ranks, and end the job if a host is lost.

lifeline.py has what the ranks say, and roll.py what follows from it. Here are the sockets and the processes.
"""

import ctypes
import math
import os
import resource
import secrets
import select
import selectors
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO

from mpitrain.errors import UsageError
from mpitrain.launch import slurm
from mpitrain.launch.environment import extra_start_seconds
from mpitrain.launch.launcher import Launch
from mpitrain.launch.listener import Listener, users_file_limits
from mpitrain.launch.record import say
from mpitrain.launch.roll import DROPPED, Node, Roll, Verdict
from mpitrain.launch.times import KILL_AFTER, TIMES, seconds_to_end

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
"""Options of Linux's prctl: get a signal when the parent has ended; adopt the orphans of descendants."""

LOOK = 0.02
"""Seconds between two looks while something is about to end."""


LONGEST = 1 << 15
"""The most bytes of one line on a lifeline. A caller that sends more is no rank, and is disconnected."""


SESSIONS = ("ompi.{}", "ompi.*/pid.{}")
"""The temporary folders of the launchers of Open MPI 5 and 4, by their process. One that is killed leaves them."""

NO_EXIT_CODE = (
    "a rank has ended without an exit code, as by os._exit, upon which MPICH's launcher kills the others, so their "
    "work may be unfinished; end with sys.exit"
)

CUT_SHORT = (
    "a signal has asked the program to end, so its exit code 0 does not say that its work is finished; to come back "
    "after SIGUSR1, save and exit with 75; to finish instead, ignore that signal"
)

ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


SPARED = 0.6
"""Seconds before SIGTERM is passed on as SIGUSR1. Open MPI's launcher may have got it, too, as at a shutdown. It then
sleeps for half a second before it kills the ranks, which save meanwhile; and any signal would cut that short."""


@dataclass
class Caller:
    """A connection that has proved the key: its `rank` once it has said hello, and the start of a line."""

    rank: int | None = None
    rest: bytes = b""


class Switchboard:
    """The end of all lifelines in `run`. It hands their lines to a `roll`; `variable` tells ranks how to connect.

    Only with `other_hosts` does it listen beyond the loopback address. It calls `report` whenever the roll may have
    changed: with True once a second.
    """

    def __init__(self, roll: Roll, other_hosts: bool, report: Callable[[bool], None] = lambda has_ticked: None):
        self.roll = roll
        self._key = secrets.token_hex(16)
        self._report = report
        self.callers: dict[socket.socket, Caller] = {}
        self.listener = Listener(self._key, other_hosts, self._admit, self.callers.__len__)
        self.selector = self.listener.selector
        self._of_rank: dict[int, socket.socket] = {}
        self._next_tick = time.monotonic() + 1

    @property
    def variable(self) -> str:
        """Return the value of lifeline.py's `LIFELINE` for the ranks."""
        expected = self.roll.expected
        _, port, addresses, identity = self.listener.address
        patience = TIMES.handshake + extra_start_seconds(expected.ranks) // 10  # they may all call at once
        way = ",".join(map(str, (patience, self._key, expected.silence, port, identity, *addresses)))
        watched = {expected.hostnames[name] for name in expected.hostnames.keys() - set(expected.unwatched)}
        return "/".join((way, *sorted(set(expected.hostnames.values()) - watched)))

    def listen(self) -> bool:
        """Take in what arrives next, or let the roll's next second begin. Return True for the latter."""
        self.listener.serve(max(0.0, self._next_tick - time.monotonic()))
        if time.monotonic() < self._next_tick:
            self._report(False)
            return False
        self._pardon_suspended()
        self._next_tick = time.monotonic() + 1
        for rank in self.roll.tick():
            with suppress(OSError):  # reading tells what became of it
                self._of_rank[rank].send(b"?")
        self.listener.tick()
        if self.listener.is_paused and not self.listener.strangers:
            self._refuse_the_rest()
        self._report(True)
        return True

    def kill_ranks(self) -> None:
        """Tell all sentries to kill their ranks, and wait a moment for those on hosts that answer."""
        for connection in self._of_rank.values():
            with suppress(OSError):
                connection.send(b"!")
        deadline = time.monotonic() + TIMES.launcher_exit
        while self.roll.has_living_ranks and time.monotonic() < deadline:
            self.listener.serve(LOOK)

    def close(self) -> None:
        """Hang up on all: each sentry then ends its rank."""
        for connection in list(self.callers):
            self._hang_up(connection)
        self.listener.close()

    def _pardon_suspended(self) -> None:
        """Ask SLURM, a few times before a silent host would be lost, whether it has suspended the job.

        It does not stop `run` with the job if that is outside, as after `salloc`.
        """
        roll, interval = self.roll, max(1, self.roll.expected.silence // 4)
        if roll.expected.scheduler and roll.silence and roll.now % interval == 0 and slurm.is_suspended(os.environ):
            roll.pardon()

    def _admit(self, connection: socket.socket) -> None:
        self.callers[connection] = Caller()
        self.selector.register(connection, selectors.EVENT_READ, partial(self._read, connection))

    def _refuse_the_rest(self) -> None:
        """Stop listening, since ranks hold all files that `run` may open. The others then go on without it at once."""
        self.listener.refuse_the_rest()
        self.roll.expect_no_more()
        if len(self.roll.members) < (ranks := self.roll.expected.ranks):
            print(
                f"mpitrain: `run` may open {resource.getrlimit(resource.RLIMIT_NOFILE)[1]} files (ulimit -Hn), so it "
                f"watches only {len(self.roll.members)} of {ranks} ranks; the job goes on, but only the launcher can "
                f"notice a loss of the others", file=sys.stderr, flush=True,
            )  # fmt: skip

    def _read(self, connection: socket.socket) -> None:
        caller = self.callers[connection]
        try:
            arrived = connection.recv(4096)
        except BlockingIOError:
            return
        except OSError:
            arrived = b""
        *lines, caller.rest = (caller.rest + arrived).split(b"\n")
        try:
            for line in lines:
                self._take(connection, line.decode(errors="replace"))
        except (OSError, ValueError):
            arrived = b""
        if not arrived or len(caller.rest) > LONGEST:
            if caller.rank is not None:
                self.roll.hear(caller.rank, DROPPED)
            self._hang_up(connection)

    def _take(self, connection: socket.socket, line: str) -> None:
        """Hand a rank's line to the roll. Raise `ValueError` if its first one is no hello."""
        caller = self.callers[connection]
        if caller.rank is not None:
            return self.roll.hear(caller.rank, line)
        _, rank, hostname, daemon = line.split(" ")
        self.roll.join(int(rank), Node(hostname, int(daemon)))
        caller.rank = int(rank)
        self._of_rank[caller.rank] = connection

    def _hang_up(self, connection: socket.socket) -> None:
        self.selector.unregister(connection)
        del self.callers[connection]
        connection.close()
        self.listener.resume()


class Relay:
    """Passes the signals of `run` on to its launcher. `heard` are those so far that ask for the end, SIGUSR1 too."""

    def __init__(self) -> None:
        self.heard: list[int] = []
        self._first = math.inf  # when the first of the `ENDINGS` came

    @property
    def endings(self) -> list[int]:
        """Return the signals so far that are among the `ENDINGS`."""
        return [number for number in self.heard if number in ENDINGS]

    def pass_on_to(self, launcher: subprocess.Popen[bytes], saves: str) -> None:
        """Pass signals on to this launcher from now on. For `saves` see `supervise`."""
        is_late = bool(self.heard)  # the signal has gone to an earlier launcher
        for number in (*ENDINGS, signal.SIGUSR1, signal.SIGUSR2, signal.SIGQUIT):
            if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:  # as `nohup` has it
                signal.signal(number, lambda number, _: self._hear(number, launcher, saves))
        signal.signal(signal.SIGTSTP, lambda number, _: _pause_with(launcher))
        if is_late:
            launcher.terminate()

    def _hear(self, number: int, launcher: subprocess.Popen[bytes], saves: str) -> None:
        is_first = not self.endings
        self.heard += [number] if number in (*ENDINGS, signal.SIGUSR1) else []
        if launcher.returncode is not None:  # between two attempts
            return
        if number in ENDINGS:  # `timeout`, batch systems and shells repeat their signals
            self._first = min(self._first, time.monotonic())
            if not is_first and number != signal.SIGINT and time.monotonic() < self._first + TIMES.echo:
                return
            if saves and is_first:
                say(f"asked the ranks to {saves}; Ctrl-C, or a signal after {TIMES.echo} s, ends them at once")
                if number == signal.SIGTERM:
                    time.sleep(SPARED)
                number = signal.SIGUSR1
            elif saves or number == signal.SIGHUP:
                number = signal.SIGTERM  # on a single SIGINT srun only lists its tasks; SIGHUP kills MPICH's launcher
        launcher.send_signal(number)


def supervise(
    launch: Launch, environment: Mapping[str, str], board: Switchboard, relay: Relay, reads: bool, saves: str
) -> Verdict:
    """Run a launcher where no signal reaches it but ours, and return the outcome of its job.

    Args:
        launch: its command.
        environment: all its variables; one of them is that of the `board`.
        board: where the ranks will call.
        relay: what passes signals on.
        reads: whether the ranks' program may read what is typed.
        saves: what the ranks do on SIGUSR1, such as "save the run and to end"; "" if they do not answer it. On Ctrl-C,
            SIGTERM or SIGHUP, Open MPI's launcher and srun would end them before they could; so there the first of
            these becomes SIGUSR1.
    """
    prctl, roll = ctypes.CDLL(None).prctl, board.roll
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    typed = reads and sys.stdin is not None and sys.stdin.isatty()
    try:
        launcher = subprocess.Popen(
            launch.command, env=environment, stdin=subprocess.PIPE if typed else None if reads else subprocess.DEVNULL,
            process_group=0, preexec_fn=partial(_prepare_launcher, prctl, users_file_limits()),
        )  # fmt: skip
    except OSError as error:
        raise UsageError(f"cannot start {launch.command[0]}: {error.strerror}") from error
    roll.launcher = Node(socket.gethostname(), launcher.pid)
    relay.pass_on_to(launcher, saves if launch.family in ("openmpi", "srun") else "")
    if typed:
        threading.Thread(target=_pass_on_typed, args=(launcher.stdin,), daemon=True).start()
    code = _follow(launcher, board, relay)
    verdict = roll.conclude(code)
    # If somebody has ended the launcher, no host is to blame. But it may crash over the loss of one.
    if code is not None and code < 0 and (roll.verdict is None or -code in (*ENDINGS, signal.SIGKILL)):
        verdict = Verdict(128 - code, "the launcher was killed" * (code == -signal.SIGKILL))
    _end_job(launcher, board)
    if (code is None or roll.verdict is not None) and not roll.expected.survives:  # else keepers are among them
        end_children()
    if verdict.code and (endings := relay.endings):
        return Verdict(128 + endings[0], "" if code else verdict.line)
    return verdict if verdict.code else _doubt_of_success(launch, roll, relay) or verdict


def _doubt_of_success(launch: Launch, roll: Roll, relay: Relay) -> Verdict | None:
    """Return the outcome of a job whose exit code 0 may not stand for finished work; None if it does.

    Our commands end with 0 only if they are finished. Nobody knows what a program has done after a signal.
    """
    members = roll.members.values()
    was_asked = relay.endings or (relay.heard and roll.lacks_ranks) or any("signalled" in one.said for one in members)
    if was_asked and roll.expected.is_program:
        return Verdict(128 + next(iter(relay.endings), signal.SIGTERM), CUT_SHORT)
    if launch.needs_exit_handlers and launch.ranks > 1 and any(one.code is None for one in members):
        return Verdict(1, NO_EXIT_CODE)
    return None


def _prepare_launcher(prctl: Callable[[int, int], int], file_limits: tuple[int, int]) -> None:
    """Make the launcher end with `run`, and let it write to the terminal though it is in the background."""
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    resource.setrlimit(resource.RLIMIT_NOFILE, file_limits)  # the ranks get the user's limits, not ours
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])  # a mask outlives what this process becomes


def _follow(launcher: subprocess.Popen[bytes], board: Switchboard, relay: Relay) -> int | None:
    """Listen to the ranks until the launcher ends, and return its exit code; None if the job has to be ended first."""
    roll, lingered, waited = board.roll, 0, 0
    woken, waker = socket.socketpair()
    waker.setblocking(False)
    board.selector.register(woken, selectors.EVENT_READ, partial(woken.recv, 4096))
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    signal.set_wakeup_fd(waker.fileno(), warn_on_full_buffer=False)
    with woken, waker:
        while launcher.poll() is None and roll.verdict is None and lingered < TIMES.lingering + roll.round_seconds:
            if roll.is_doomed and not relay.heard:
                break
            if board.listen():
                _reap_orphans(but=launcher.pid)
                lingered = lingered + 1 if roll.is_over and not _is_output_blocked() else 0
                waited += bool(relay.endings)
                if waited > seconds_to_end(roll.needed):
                    late = f"the ranks have not ended within {waited - 1} s of the signal, so they are killed"
                    roll.verdict = roll.verdict or Verdict(1, f"{late}; {KILL_AFTER} sets another time")
        signal.set_wakeup_fd(-1)
        board.selector.unregister(woken)
    if (roll.is_doomed and not relay.heard) or waited > seconds_to_end(roll.needed):
        return _kill_ranks(launcher, board)
    with suppress(subprocess.TimeoutExpired):  # if it was killed, the sentries tell of that before its exit code does
        launcher.wait(10 * LOOK)
    if board.listener.was_full:  # a rank may have given up calling
        roll.expect_no_more()
    # Last words may still be under way. And MPICH's launcher does not wait for a silent host: who stays silent is lost.
    roll.launcher_has_ended, ticks = True, 0
    while board.callers and roll.verdict is None and ticks <= TIMES.ending + 1 + roll.round_seconds:
        ticks += board.listen()
    return launcher.returncode


def _kill_ranks(launcher: subprocess.Popen[bytes], board: Switchboard) -> int | None:
    """Kill the ranks at once, and end their launcher. Return its exit code, if it has found the failure by itself."""
    is_ordered = board.roll.verdict is not None
    if is_ordered:
        launcher.terminate()
    board.kill_ranks()
    with suppress(subprocess.TimeoutExpired):  # it may wait for a silent host
        launcher.wait(TIMES.launcher_exit / 3 if is_ordered else TIMES.launcher_exit)
    code = launcher.poll()
    launcher.kill()
    launcher.wait()
    return None if is_ordered else code


def _is_output_blocked() -> bool:
    """Return whether the launcher may be waiting for whoever reads its output, such as a pager."""
    poll = select.poll()
    for descriptor in (1, 2):
        poll.register(descriptor, select.POLLOUT)
    return len(poll.poll(0)) < 2


def _end_job(launcher: subprocess.Popen[bytes], board: Switchboard) -> None:
    """End the launcher, and through their sentries all ranks that are left."""
    if launcher.poll() is None:
        launcher.terminate()  # it ends the ranks that it can reach, and removes their files
        with suppress(subprocess.TimeoutExpired):
            launcher.wait(TIMES.launcher_exit)
        launcher.kill()
        launcher.wait()
    for pattern in SESSIONS if launcher.returncode < 0 else ():
        for folder in Path(os.environ.get("TMPDIR") or "/tmp").glob(pattern.format(launcher.pid)):
            shutil.rmtree(folder, ignore_errors=True)
    board.close()


def end_children() -> None:
    """End all else that launchers have started on this host, such as an ssh that waits for a lost one."""
    deadline = time.monotonic() + TIMES.launcher_exit
    while (left := _children()) and time.monotonic() < deadline + TIMES.launcher_exit:
        if time.monotonic() > deadline:
            for child in left:  # their own children then become ours
                with suppress(OSError):
                    os.kill(child, signal.SIGKILL)
        time.sleep(LOOK)
        _reap_orphans()


def _children() -> list[int]:
    """Return the numbers of this process's children."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, IndexError):
            if int(stat.read_bytes().rpartition(b") ")[2].split()[1]) == os.getpid():
                found.append(int(stat.parent.name))
    return found


def _reap_orphans(but: int = 0) -> None:
    """Take the exit codes of adopted processes that have ended, `but` leave that of the launcher to its owner."""
    with suppress(ChildProcessError):
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and ended.si_pid != but:
            os.waitpid(ended.si_pid, 0)


def _pass_on_typed(target: IO[bytes]) -> None:
    """Copy what is typed to the launcher, which may not read from the terminal, since it is in the background."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTIN])  # which would stop `run`, if that is there, too
    with suppress(OSError), target:
        while True:
            try:
                typed = os.read(sys.stdin.fileno(), 4096)
            except OSError:  # until the shell's `fg`
                time.sleep(10 * LOOK)
                continue
            if not typed:
                return
            target.write(typed)
            target.flush()


def _pause_with(launcher: subprocess.Popen[bytes]) -> None:
    """Stop with all ranks on Ctrl-Z, until the shell's `fg` or `bg`."""
    launcher.send_signal(signal.SIGTSTP)
    os.kill(os.getpid(), signal.SIGSTOP)
    launcher.send_signal(signal.SIGCONT)

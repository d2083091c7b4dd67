"""`mpitrain run --survive`: start the ranks again after each failure of the machine, until the work is finished.

    sockets, ssh, srun, signals  -->  events  -->  policy.py  -->  actions  -->  start, probe, lock, save, end

This is the part with the sockets and the processes; it decides nothing. The ranks find their newest state by themselves
(training/survive/recovery.py), and `run` never sees a tensor.
"""

import json
import os
import secrets
import signal
import socket
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from queue import Empty, SimpleQueue
from typing import Protocol

from mpitrain.base.messages.escaping import visible
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.hosts import ranks_of
from mpitrain.launch.logins import LOGINS
from mpitrain.launch.record import say
from mpitrain.launch.roll import Expected, Roll, Verdict
from mpitrain.launch.supervisor import Switchboard, end_children
from mpitrain.launch.survive import events
from mpitrain.launch.survive.hub import EVENTS, Hub
from mpitrain.launch.survive.policy import Policy, Terms
from mpitrain.launch.survive.sites import Site
from mpitrain.launch.times import TIMES


class JobFiles(Protocol):
    """What `run` does with the files of a job; see training/survive/job_files.py."""

    job: str

    def lock(self, folder: str) -> str: ...
    def unlock(self, folder: str) -> None: ...
    def fence(self) -> None: ...
    def keep_options(self, folder: str) -> None: ...
    def disk_fault(self) -> str: ...
    def command_again(self, command: Sequence[str]) -> Sequence[str]: ...
    def save(self, hub: Hub, is_over: Callable[[Collection[str]], bool]) -> None: ...


class Restarts:
    """The attempts of a job on the hosts of a `site`. The last arguments are as in `Terms`."""

    def __init__(
        self,
        site: Site,
        files: JobFiles,
        fits: Callable[[int], bool] | None,
        wait_for_hosts: int,
        max_restarts: int | None,
    ):
        self._site = site
        self._files = files
        self._job = site.job_on(site.hosts)
        self._terms = Terms(
            site.hosts, site.spares, fits, wait_for_hosts, site.between_logins, site.spares_option, (), max_restarts
        )
        self._roll = Roll(Expected(0))
        self._inbox = SimpleQueue[events.Event]()  # from any thread
        self._actions = deque[events.Action]()
        self._logins = {is_urgent: ThreadPoolExecutor(LOGINS) for is_urgent in (False, True)}
        self._names: dict[str, str] = {}  # by hostname
        self._logged: list[tuple[str, float, str]] = []
        self._noted = 0  # how many of these the hub has
        self._verdict: Verdict | None = None

    def run(self) -> Verdict:
        """Make attempts until one finishes the work, or none can. Return the outcome of the job."""
        with ExitStack() as at_the_end:
            at_the_end.callback(end_children)
            self._hub = at_the_end.enter_context(closing(Hub(secrets.token_hex(16), self._job.has_other_hosts)))
            at_the_end.callback(self._site.close)
            for threads in self._logins.values():
                at_the_end.callback(threads.shutdown, wait=False, cancel_futures=True)
            self._open()
            at_the_end.push(lambda kind, error, trace: None if kind is None else self._save())
            self._inbox.put(events.Begun())
            next_tick = time.monotonic() + 1
            while self._verdict is None:
                try:
                    event = self._inbox.get(timeout=max(0.0, next_tick - time.monotonic()))
                except Empty:
                    event = events.Tick()
                    next_tick = time.monotonic() + 1
                self._handle(event)
            return self._verdict

    def _open(self) -> None:
        """Prepare the hub, the hosts and the policy."""
        site, hub, names = self._site, self._hub, self._names
        hub.has_ranks = lambda: self._roll.hostnames
        hub.hear_cut = lambda *link: self._inbox.put(events.LinkCut(*(names.get(one, one) for one in link)))
        hub.warn = say
        self._attempt = Attempt(
            job=self._files.job,
            number=0,
            first_ranks=ranks_of(site.hosts),
            key=hub.key,
            hub=hub.address,
            silence=self._job.silence(),
            ranks_start_keepers=site.ranks_start_keepers,
            wait_for_hosts=self._terms.wait_for_hosts,
            directory=os.getcwd(),
            names_hosts=bool(site.hosts[0].name),
        )
        site.open(hub, self._attempt)
        self._policy = Policy(self._terms._replace(home=self._named({socket.gethostname()})))

    def _named(self, hostnames: Collection[str]) -> set[str]:
        """Return the user's names of the hosts that call themselves so."""
        return {name for name, hostname in self._site.hostnames.items() if hostname in hostnames}

    def _handle(self, event: events.Event) -> None:
        """Give the policy an event, and carry out its actions."""
        for number in self._job.relay.heard[:1]:
            self._actions += self._policy.handle(events.Signalled(number))
        self._actions += self._policy.handle(event)
        while self._actions:
            self._act(self._actions.popleft())

    def _act(self, action: events.Action) -> None:
        match action:
            case events.Start():
                self._inbox.put(events.Ended(self._run_attempt(action)))
            case events.CallKeepers(but):
                hostnames = self._site.hostnames
                ended, silent = self._hub.roll_call(TIMES.ending, {hostnames.get(name, name) for name in but})
                self._inbox.put(events.Called(self._named({*ended}), self._named({*silent})))
            case events.Probe(hosts, is_urgent):
                for host in hosts:
                    self._logins[is_urgent].submit(self._log_in, host)
            case events.TryDisk():
                self._inbox.put(events.DiskTried(self._files.disk_fault()))
            case events.Lock(folder):
                if fault := self._files.lock(folder):
                    self._inbox.put(events.DiskTried(fault))
            case events.Unlock(folder):
                self._files.unlock(folder)
            case events.Fence():
                self._hub.attempt += 1
                self._files.fence()
            case events.KeepOptions(folder):
                self._files.keep_options(folder)
            case events.Save():
                self._save()
            case events.Say(line, kind):
                say(line)
                self._logged += [(kind, time.time(), visible(line))] * bool(kind)
            case events.End(verdict):
                self._verdict = verdict

    def _run_attempt(self, start: events.Start) -> Verdict:
        """Run the ranks to their end, and return their outcome. Meanwhile, the policy hears of all else."""
        site, job = self._site, self._site.job_on(start.hosts)
        attempt = self._attempt._replace(number=start.number, compares_cores=start.compares_cores)
        self._hub.attempt = start.number
        self._journal = Journal(attempt.journal)
        self._names.update((hostname, name) for name, hostname in site.hostnames.items())
        try:
            if start.number > 1:
                job = replace(job, command=self._files.command_again(job.command))
            expected = job.expected()
            self._roll = Roll(expected._replace(hostnames=expected.hostnames or site.hostnames))
            self._handle(events.Started(self._roll))
            site.guard(start.hosts)
            variables = attempt.variables
            if (most := self._terms.max_restarts) is not None:
                variables |= {
                    "TORCHELASTIC_RESTART_COUNT": str(start.number - 1),
                    "TORCHELASTIC_MAX_RESTARTS": str(most),
                }
            verdict = job.run(Switchboard(self._roll, job.has_other_hosts, self._report), variables)
        except UsageError as error:
            return Verdict(2, str(error))
        if self._roll.lacks_ranks:
            self._roll.hear_journal(self._journal.new_lines())
        self._journal.remove()
        return verdict

    def _report(self, has_ticked: bool) -> None:
        """Handle the events that come while ranks run, and leave those for the metrics at the hub."""
        roll = self._roll
        if has_ticked and roll.lacks_ranks and (roll.expected.unwatched or roll.now > TIMES.start):
            roll.hear_journal(self._journal.new_lines())
        if has_ticked or roll.news:
            self._handle(events.Tick() if has_ticked else events.Heard())
        while not self._inbox.empty():
            self._handle(self._inbox.get())
        if self._noted != len(self._logged):
            self._noted = len(self._logged)
            self._hub.write_note(EVENTS, self._logged)

    def _log_in(self, host: str) -> None:
        try:
            self._site.log_in(host)
        except (UsageError, OSError, ValueError) as error:
            self._inbox.put(events.Answered(host, str(error), self._site.has_given_up(host)))
        else:
            self._inbox.put(events.Answered(host))

    def _save(self) -> None:
        """Save the snapshots. A further Ctrl-C ends the wait for that."""
        heard = self._job.relay.heard
        before = max(1, heard.count(signal.SIGINT))
        self._files.save(self._hub, lambda _: heard.count(signal.SIGINT) > before)


class Journal:
    """The reader of the file through which ranks behind a firewall speak (lifeline.py)."""

    def __init__(self, path: str):
        self._path = path
        self._position = 0

    def new_lines(self) -> list[str]:
        """Return the whole lines since the last call. Make the file: NFS would remember that there is none."""
        lines, flags = [], os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
        with suppress(OSError), open(os.open(self._path, flags, 0o600), "rb") as file:
            file.seek(self._position)
            for line in file.read().split(b"\n")[:-1] if os.fstat(file.fileno()).st_uid == os.getuid() else ():
                self._position += len(line) + 1
                with suppress(ValueError):  # NFS may mix the lines of two hosts
                    lines.append(str(json.loads(line)))
        return lines

    def remove(self) -> None:
        """Remove the file, if there is one."""
        with suppress(OSError):
            os.unlink(self._path)

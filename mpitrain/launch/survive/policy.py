"""What `mpitrain run --survive` does next: one state machine, from events to actions.

              Ended              Called                 Answered              Answered, DiskTried, Tick
    RUNNING --------> CALLING ----------> JUDGING ----------------> CHOOSING ---------------------------> RUNNING
                      who else is gone?   log in to the doubtful    wait for spares, hosts and the disk

Each phase may lead to ENDED. While ranks run, their roll (roll.py) finds the failure; pool.py keeps the account of the
hosts. None of the three has a socket, a process or a clock: time is a `Tick` for each second in which `run` ran.
So restarts.py and the simulation in the tests run the same policy.
"""

import json
import math
import os
import signal
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from mpitrain.launch.hosts import Host, ranks_of
from mpitrain.launch.progress import JobProgress
from mpitrain.launch.roll import HOST_LOST, Cause, Expected, Failure, Roll, Verdict
from mpitrain.launch.survive import events
from mpitrain.launch.survive.pool import HostPool
from mpitrain.launch.times import TIMES, pause_for_disk

FRUITLESS, FRUITLESS_WITH_LOSSES = 2, 8
"""How many restarts in a row may bring no progress: on the same hosts, and in all."""

NAMED = 8
"""The most hosts that a line names."""

REGROUP = Verdict(os.EX_TEMPFAIL, "more hosts are ready")
"""Ends an attempt at a snapshot, so that the next one can have more ranks."""


class Terms(NamedTuple):
    """What a job has, and what it needs.

    Attributes:
        hosts: Those that it begins with. If only the launcher knows them, they count as one, whose name is "".
        spares: The hosts that wait to take their places.
        fits: Says whether its training can run on so many ranks. None for a program, whose `fit` tells.
        wait_for_hosts: The seconds of that option.
        between_logins: Seconds between two tries of a host that is away.
        spares_option: The option that would give it spares.
        home: The names of the host of `run`.
        max_restarts: If given, a program starts again after any failure or error, and so often at most.
    """

    hosts: Sequence[Host]
    spares: Sequence[Host] = ()
    fits: Callable[[int], bool] | None = None
    wait_for_hosts: int = TIMES.wait_for_hosts
    between_logins: int = TIMES.next_login
    spares_option: str = "--spare-hosts"
    home: Collection[str] = ()
    max_restarts: int | None = None


class Phase(Enum):
    RUNNING = auto()
    CALLING = auto()
    JUDGING = auto()
    CHOOSING = auto()
    ENDED = auto()


@dataclass
class Restart:
    """What is known between the end of one attempt and the start of the next. Times are ticks.

    Attributes:
        verdict: The outcome of the attempt that has ended.
        reason: The line that says why it has ended.
        awaited: The hosts whose logins the restart waits for.
        gone: The hosts that have not answered.
        sound: The hosts that need no further login.
        deadline: The end of the wait for hosts, once that has begun.
        not_before: When to look at the hosts and the disk again.
        is_waiting: More hosts may be about to come back.
        has_disk: The disk has taken a file.
        is_cut_off: All other hosts are silent, and most of the snapshot is with them.
    """

    verdict: Verdict
    reason: str = ""
    awaited: set[str] = field(default_factory=set)
    gone: list[str] = field(default_factory=list)
    sound: set[str] = field(default_factory=set)
    deadline: int | None = None
    not_before: float = 0
    is_waiting: bool = False
    has_disk: bool = False
    is_cut_off: bool = False


class Policy:
    """The decisions of one job. Give `handle` each event, first `Begun`, and carry out its actions."""

    def __init__(self, terms: Terms):
        self.terms = terms
        self.pool = HostPool(terms.hosts, terms.spares, self._can_run_on)
        self.phase = Phase.RUNNING
        self.now = 0
        self._actions: list[events.Action] = []
        self._multiple = 0  # of ranks, as a program's trainings need it; 0 before the first
        self._signal = 0
        self._failures = 0
        self._fruitless = 0  # restarts since the last progress
        self._fruitless_here = 0  # those of them on the present hosts
        self._cuts: dict[tuple[str, str], int] = {}  # the tick of each link's latest report
        self._parted: set[str] = set()  # the hosts that are away for a cut link
        self._probed: set[str] = set()  # the hosts whose logins are under way
        self._runs = JobProgress()
        self._has_trained = False
        self._disk_since: int | None = None  # the tick since which the disk has failed
        self._broken: set[str] = set()  # the hosts with a broken part that have not trained since
        self._doubted: set[str] = set()  # the places of the errors that have had their one restart
        self._number = 0  # of the attempt
        self._working = terms.hosts
        self._names: set[str] = set()  # of these
        self._roll = Roll(Expected(0))
        self._restart = Restart(Verdict(0))

    def handle(self, event: events.Event) -> list[events.Action]:
        """Take in an event, and return what is to be done, in order."""
        if self.phase is Phase.ENDED:
            return []
        while self._roll.news:
            self._hear(*self._roll.news.popleft())
        match event:
            case events.Begun():
                self._probe((host.name for host in self.terms.spares), is_awaited=False)
                self._start(self._working)
            case events.Started(roll):
                self._roll = roll
                roll.restarts = self._restarts
            case events.Tick():
                self._tick()
            case events.Signalled(number):
                self._signal = self._signal or number
            case events.LinkCut(first, second):
                self._cuts[first, second] = self.now
            case events.Ended(verdict):
                self._attempt_ended(verdict)
            case events.Called(ended, silent):
                self._doubt(ended, silent)
            case events.Answered():
                self._take_answer(event)
            case events.DiskTried(fault) if self.phase is Phase.RUNNING:
                self._roll.fail(Failure(Cause.DISK, fault))
            case events.DiskTried(fault):
                self._restart.has_disk = not fault
                if fault:  # which explains any error
                    self._doubted.clear()
                self._restart.not_before = self._wait_for_disk(fault) if fault else 0
        self._advance()
        actions, self._actions = self._actions, []
        return actions

    @property
    def _restarts(self) -> bool:
        return bool(self.terms.fits or self._multiple or self.terms.max_restarts)

    def _can_run_on(self, ranks: int) -> bool:
        if self.terms.max_restarts and not self._multiple:  # nobody knows what other ranks would do to its results
            return False
        return self.terms.fits(ranks) if self.terms.fits else ranks % (self._multiple or 1) == 0

    def _advance(self) -> None:
        """Go on to the next phase, if nothing is awaited."""
        if self._signal and self.phase not in (Phase.RUNNING, Phase.ENDED):
            code = os.EX_TEMPFAIL if self._signal == signal.SIGUSR1 else 128 + self._signal
            self._end(code, "interrupted in a restart")
        if self.phase is Phase.JUDGING and not self._restart.awaited:
            self._judge()
        if self.phase is Phase.CHOOSING and not self._restart.awaited and self.now >= self._restart.not_before:
            self._choose()

    def _end(self, code: int, line: str) -> None:
        self.phase = Phase.ENDED
        self._actions += [events.Save(), events.End(Verdict(code, line))]

    # While ranks run

    def _start(self, hosts: Sequence[Host]) -> None:
        self.phase = Phase.RUNNING
        self._number += 1
        self._working = hosts
        self._roll = Roll(Expected(0))
        self._names = {host.name for host in hosts}
        self._actions += map(events.Unlock, self._runs.begin_attempt())
        self._actions.append(events.Start(self._number, hosts, self.pool.compares_cores))

    def _hear(self, word: str, rest: str) -> None:
        """Take in a line of the roll's news."""
        if word == "fit":
            self._multiple = math.lcm(self._multiple or 1, int(rest))
        elif word == "opened":
            self._open_folder(json.loads(rest))
        elif word == "trains":
            self._has_trained = True
            self._broken -= self._names
            self._actions.append(events.KeepOptions(json.loads(rest)))
        elif word == "closed":
            self._runs.open.discard(json.loads(rest))
            self._actions.append(events.Unlock(json.loads(rest)))
        elif word == "acquitted":
            self.pool.acquit()
        elif self._runs.note_kept(*json.loads(rest)):
            self.pool.confirm(self._working)
            could_grow = self.pool.fitting(self.pool.ready.total()) > ranks_of(self._working)
            if word == "snapshot" and could_grow and not (self._signal or self._roll.is_doomed):
                self._roll.verdict = REGROUP

    def _open_folder(self, folder: str) -> None:
        self._actions.append(events.Lock(folder))
        if (interrupted := self._runs.note_opened(folder)) is not None:
            line = (
                f"the program has begun the new folder {folder}, and has not continued {interrupted} so far; if the "
                f"name has a date or a random part, each restart begins at step 0, and counts as one without progress"
            )
            self._actions += [events.Say(line), events.Save()]

    def _tick(self) -> None:
        self.now += 1
        self._cuts = {link: tick for link, tick in self._cuts.items() if self.now - tick <= TIMES.cut_report}
        self._parted &= {one for link in self._cuts if any(end in self.pool.ready for end in link) for one in link}
        if self.now % self.terms.between_logins == 0:
            self._probe((name for name in self.pool.away if name not in self._parted), is_awaited=False)
        if self._cuts and self.phase is Phase.RUNNING and self._restarts:
            self._check_links()

    def _check_links(self) -> None:
        """Fail over a cut link if no rank works any more. Else MPI may have another way, or no need of it.

        Among several runs, as in a sweep, it is enough that ranks wait at both of its ends.
        """
        for link in self._cuts:
            is_used = all(one in self._names or "" in self._names for one in link)
            if is_used and self._roll.is_stalled(link, wholly=len(self._runs.open) < 2):
                line = "the link between the hosts {} and {} is cut".format(*sorted(link))
                return self._roll.fail(Failure(Cause.CUT, line, link))

    # Logins

    def _probe(self, names: Iterable[str], is_awaited: bool) -> None:
        names = list(names)
        if is_awaited:
            self._restart.awaited.update(names)
        if new := [name for name in names if is_awaited or name not in self._probed]:
            self._probed.update(new)
            self._actions.append(events.Probe(new, is_awaited))

    def _take_answer(self, answer: events.Answered) -> None:
        restart = self._restart
        name, pool = answer.host, self.pool
        is_doubted = self.phase is Phase.JUDGING and name in restart.awaited
        self._probed.discard(name)
        restart.awaited.discard(name)
        if not answer.fault:
            restart.sound.add(name)
            if name in pool.away and name not in self._parted:
                pool.take_back(name)
                restart.is_waiting |= self.phase is Phase.CHOOSING and restart.deadline is not None  # more may follow
                self._actions.append(events.Say(f"host {name} answers again, and is a spare", "host"))
        elif is_doubted:
            restart.gone.append(name)
        elif name in pool.ready and (self.phase is Phase.CHOOSING or name not in self._names):
            pool.lose(name, is_alone=False)
            reason = answer.fault.removeprefix(f"host {name}: ")
            self._actions.append(events.Say(f"the spare {name} does not answer, or is unfit: {reason}", "host"))
        if answer.is_final and name in pool.away:
            pool.leave_out(name)

    # After an attempt

    def _attempt_ended(self, verdict: Verdict) -> None:
        if verdict.code == 0 and self._runs.is_training and self._roll.lacks_ranks:  # Open MPI has lost a host
            verdict = Verdict(HOST_LOST, "the launcher has ended before the end of the training")
        if self._runs.has_progressed:
            self._fruitless = self._fruitless_here = 0
            self._disk_since = None
        self._restart = Restart(verdict, sound=set(self._names))
        self._actions.append(events.Fence())
        if verdict is REGROUP:
            self.phase = Phase.CHOOSING
            self._restart.reason = "the job takes hosts back after a snapshot"
        elif verdict.code in (0, os.EX_TEMPFAIL) or self._signal or not self._restarts:
            self._end(*verdict)
        else:
            self.phase = Phase.CALLING
            self._actions.append(events.CallKeepers(but=self._hosts_of(Cause.LOST, Cause.UNSTARTED)))

    def _hosts_of(self, *causes: Cause) -> Sequence[str]:
        """Return the hosts of the attempt's failure, if it has one of these causes."""
        failure = self._roll.failure
        return failure.hosts if failure is not None and failure.cause in causes else ()

    def _doubt(self, ended: Collection[str], silent: Collection[str]) -> None:
        """Take hosts whose keepers are `silent` for lost, and log in to those that may be.

        A keeper may also have `ended` with its login, and a launcher may fail to start for any reason.
        """
        roll, known = self._roll, {"", *self._hosts_of(Cause.LOST), *self.terms.home}
        doubtful = {*ended, *self._hosts_of(Cause.UNSTARTED), *roll.awaited_hosts, *roll.expected.unwatched}
        others = [name for name in self.pool.ready if name not in known]
        far = self._names - {*self.terms.home}
        self._restart.is_cut_off = len(far) > 1 and far <= {*silent} and self.terms.wait_for_hosts > 0
        self.phase = Phase.JUDGING
        self._restart.gone = [name for name in others if name in silent and name not in doubtful]
        self._probe((name for name in others if name in doubtful), is_awaited=True)

    def _failure(self) -> Failure | None:
        """Return the failure of the machine that has ended the attempt; None for an error of the program."""
        roll, code = self._roll, self._restart.verdict.code
        if roll.failure is not None:
            return roll.failure
        if roll.has_unseen_death(code) and (self._runs.open or roll.expected.unwatched):
            return Failure(Cause.DIED, self._restart.verdict.line or f"the launcher has ended with code {code}")
        if broken := sorted(self._broken & self._names):  # the error may be that it has no GPU
            return Failure(Cause.BROKEN, f"the ranks cannot begin since the error on host {broken[0]}", broken[:1])
        if self.terms.max_restarts:
            return Failure(Cause.DIED, self._restart.verdict.line or f"the program has ended with code {code}")
        if roll.doubt is not None and self._has_trained and roll.doubt[0] not in self._doubted:
            self._doubted.add(roll.doubt[0])
            return Failure(Cause.DOUBTFUL, f"a rank has failed, perhaps by a fault of the machine: {roll.doubt[1]}")
        return None

    def _judge(self) -> None:
        """Deal with the hosts of a failure, and decide whether another attempt is to follow."""
        pool, failure, gone = self.pool, self._failure(), sorted(self._restart.gone)
        has_lost_ranks = not self._names.isdisjoint(gone)
        if failure is None or (failure.cause is Cause.DISK and not self._has_trained):
            if not has_lost_ranks:
                return self._end(*self._restart.verdict)
            failure = None
        elif has_lost_ranks and failure.cause in (Cause.DIED, Cause.UNSTARTED, Cause.CUT, Cause.DOUBTFUL):
            failure = None  # it has followed from the loss
        cause, before = failure and failure.cause, pool.ready.total()
        is_alone = len(gone) + (cause is Cause.LOST) == 1
        lines = [f"host {name} was lost: it does not answer{pool.lose(name, is_alone)}" for name in gone]
        lines[NAMED:] = [f"so were {len(gone) - NAMED} more"] * (len(gone) > NAMED)
        if failure is not None:
            lines.insert(0, failure.line + self._blame(failure, is_alone))
        what, has_left_out = "; ".join(lines), pool.ready.total() < before
        self._broken.update(self._hosts_of(Cause.BROKEN))
        self._restart.sound &= pool.ready.keys()
        self._restart.reason = what
        self.phase = Phase.CHOOSING
        if cause is Cause.DISK:
            self._restart.not_before = self._wait_for_disk(what)
        elif cause is Cause.WRONG_CORE and not has_left_out and pool.compares_cores:
            self._end(HOST_LOST, f"{what}; expected --hosts or a SLURM job, so that it can be left out")
        else:
            self._count_restart(cause, has_left_out)

    def _count_restart(self, cause: Cause | None, has_left_out: bool) -> None:
        """End the job if too many restarts in a row have brought no progress, or it has had all that it may."""
        has_changed_hosts = has_left_out or dict(self.pool.chosen()).keys() != self._names
        is_new_try = (has_changed_hosts and cause is not Cause.UNSTARTED) or cause is Cause.OTHER_RESULTS
        code, most = HOST_LOST if has_left_out else self._restart.verdict.code, self.terms.max_restarts
        self._failures += 1
        if most is not None:
            if self._failures > most:
                self._end(code, f"{self._restart.reason}; the job ends, since --max-restarts is {most}")
        elif self._fruitless >= FRUITLESS_WITH_LOSSES or (self._fruitless_here >= FRUITLESS and not is_new_try):
            line = f"{self._restart.reason}; the job ends, since {self._fruitless} restarts made no progress"
            self._end(code, line)
        self._fruitless += 1
        self._fruitless_here = 0 if is_new_try else self._fruitless_here + 1

    def _blame(self, failure: Failure, is_alone: bool) -> str:
        """Deal with the hosts of a failure. Return what its line is to add."""
        pool = self.pool
        hosts = [name for name in failure.hosts if name in pool.ready]
        if failure.cause is Cause.LOST or (failure.cause is Cause.UNSTARTED and len(hosts) == 1):
            return "".join(pool.lose(name, is_alone) for name in hosts)
        if failure.cause is Cause.DOUBTFUL:
            return ""
        if failure.cause is Cause.CUT and hosts:
            return f"; the job does without {_named(self._part(failure.hosts))} until it is back"
        return pool.blame(failure._replace(hosts=hosts), ranks_of(self._working), self._fruitless_here >= FRUITLESS)

    def _part(self, found: Sequence[str]) -> list[str]:
        """Send one end of each cut link away, that with the most cuts, and return them. `found` has stalled ranks."""
        working, ready = self._names, self.pool.ready
        links = sorted({tuple(sorted(link)) for link in (found, *self._cuts) if all(one in working for one in link)})
        cuts, parted = Counter(one for link in links for one in link), []
        for link in links:
            if all(one in ready for one in link):
                parted.append(max(link, key=lambda one: (cuts[one], -ready[one], one not in self.terms.home, one)))
                self.pool.lose(parted[-1], is_alone=False)
        self._parted.update(parted)
        return parted

    def _choose(self) -> None:
        """Start the next attempt once enough hosts and the disk have answered."""
        restart = self._restart
        hosts = self.pool.chosen()
        is_overdue = restart.deadline is not None and self.now >= restart.deadline
        restart.is_cut_off &= self.pool.ready.keys() <= {*self.terms.home} and bool(self.pool.away) and not is_overdue
        if not hosts or restart.is_cut_off:
            self._wait_for_hosts()
        elif new := [host.name for host in hosts if host.name not in restart.sound]:
            self._probe(new, is_awaited=True)
        elif restart.is_waiting:
            restart.is_waiting = False
            restart.not_before = self.now + TIMES.settle
        elif not restart.has_disk:
            restart.not_before = math.inf
            self._actions.append(events.TryDisk())
        else:
            kind = "host" if restart.verdict is REGROUP else "failure"
            self._actions.append(events.Say(f"{restart.reason}; {self._going_on(hosts)}", kind))
            self._start(hosts)

    def _wait_for_hosts(self) -> None:
        restart = self._restart
        pool, seconds = self.pool, self.terms.wait_for_hosts
        pool.recall()
        left = pool.ready.total()
        needed = f"{pool.least} rank{'s' * (pool.least > 1)}"
        line = f"{restart.reason}; the job needs {needed}, and the hosts that are left have {left}"
        line = f"{restart.reason}; the link of this host may be cut" if pool.fitting(left) else line
        deadline = self.now + seconds if restart.deadline is None else restart.deadline
        if self.now >= deadline or not pool.fitting(left + pool.away.total()):
            return self._end(HOST_LOST, f"{line}: give it more, or {self.terms.spares_option}")
        if restart.deadline is None:
            self._probe(pool.away, is_awaited=False)
            self._actions += [
                events.Say(f"{line}; it waits up to {seconds} s for more (--wait-for-hosts)"),
                events.Save(),
            ]
        restart.deadline = deadline
        restart.is_waiting = True
        restart.not_before = self.now + 1

    def _wait_for_disk(self, fault: str) -> float:
        """Return the tick at which to try the disk again; or end the job, if it has failed for too long."""
        if self._disk_since is None:
            self._disk_since = self.now
            self._actions.append(events.Say(f"{fault}; the job waits up to {TIMES.disk} s for the disk"))
        seconds = self.now - self._disk_since
        if seconds >= TIMES.disk:
            self._end(2, f"{fault}; the job ends, since the disk has failed for {seconds} s")
        return self.now + pause_for_disk(seconds)

    def _going_on(self, hosts: Sequence[Host]) -> str:
        ranks, wanted, before = ranks_of(hosts), self.pool.wanted, self._names
        new = [host.name for host in hosts if host.name not in before]
        of_all = f" of {wanted}" * (ranks < wanted)
        return f"it goes on with {ranks}{of_all} rank{'s' * (wanted > 1)}" + f", also on {_named(new)}" * bool(new)


def _named(hosts: Sequence[str]) -> str:
    more = f" and {len(hosts) - NAMED} more" * (len(hosts) > NAMED)
    return f"host{'s' * (len(hosts) > 1)} {', '.join(hosts[:NAMED])}{more}"

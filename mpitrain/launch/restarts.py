"""`mpitrain run --survive`: start the ranks again after each failure of the machine, until the work is finished.

    start the ranks  ->  roll.py names the failure  ->  ask all keepers who else is gone  ->  pool.py chooses hosts
          ^                                                                                          |
          +------------------------------------------------------------------------------------------+

The ranks find their newest state by themselves (training/loop/recovery.py). `run` never sees a tensor.
"""

import math
import os
import secrets
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count

from mpitrain.escaping import visible
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.hosts import Host
from mpitrain.launch.hub import EVENTS, FOLDER, Hub
from mpitrain.launch.pool import HostPool, ranks_of
from mpitrain.launch.roll import ENDING, FROZEN, HOST_LOST, Cause, Failure, Roll, Verdict
from mpitrain.launch.sites import Site
from mpitrain.launch.supervisor import allow_all_files, end_children

FRUITLESS, FRUITLESS_WITH_LOSSES = 2, 8
"""How many restarts in a row may bring no progress: if no host was to blame, and in all."""

REGROUP = Verdict(os.EX_TEMPFAIL, "more hosts are ready")
"""Ends an attempt at a snapshot, so that the next one can have more ranks."""


class Restarts:
    """The attempts of a job on the hosts of a `site`.

    `fits` says whether its training can run on so many ranks. It is None for a program, whose `fit` tells.
    """

    def __init__(self, site: Site, fits: Callable[[int], bool] | None):
        self._site, self._fits, self._multiple = site, fits, 0
        self._pool, self._working = HostPool(site.hosts, site.spares, self._can_run_on), site.hosts
        self._job = site.job_on(site.hosts)
        self._roll: Roll | None = None
        self._events: list[tuple[str, float, str]] = []
        self._fruitless = Counter[bool]()  # restarts since the last progress, by whether a host was left out
        self._suspects = Counter[tuple[str, Cause]]()
        self._lock, self._is_over = threading.RLock(), threading.Event()

    def run(self) -> Verdict:
        """Make attempts until one finishes the work, or none can. Return the outcome of the job."""
        allow_all_files()  # each keeper takes some
        self._hub = hub = Hub(secrets.token_hex(16), self._job.has_other_hosts)
        hub.has_ranks = lambda: set() if self._roll is None else self._roll.hostnames
        name, silence = secrets.token_hex(8), self._job.silence()
        self._attempt = Attempt(
            name, 0, self._pool.wanted, hub.key, hub.address, silence, self._site.ranks_start_keepers
        )
        try:
            if warning := self._site.open(hub, self._attempt):
                _say(warning)
            threading.Thread(target=self._look_for_hosts, name="mpitrain hosts", daemon=True).start()
            return next(filter(None, map(self._try, count(1))))
        finally:
            self._is_over.set()
            hub.close()
            end_children()

    def _try(self, number: int) -> Verdict | None:
        """Make one attempt. Return the outcome of the job, or None if another attempt is to follow."""
        job, self._hub.attempt = self._site.job_on(self._working), number
        if number > 1 and self._fits:
            folder = self._hub.note(FOLDER)
            words = [word for word in job.command if word != "--preflight"]
            job = replace(job, command=(*words, *["--folder", folder] * bool(folder)))
        verdict = job.run(self._attempt._replace(number=number).variables, self._prepare)
        roll = self._roll
        assert roll is not None
        self._multiple = math.lcm(self._multiple or 1, roll.multiple) if roll.multiple else self._multiple
        if roll.has_progressed:
            self._fruitless.clear()
        if verdict is REGROUP and not job.relay.heard:
            return self._regroup()
        if verdict.code in (0, os.EX_TEMPFAIL) or job.relay.heard or not (self._fits or self._multiple):
            return verdict._replace(line="") if verdict is REGROUP else verdict
        with self._lock:
            ended = self._recover(roll, verdict)
        if heard := job.relay.heard:
            return Verdict(os.EX_TEMPFAIL if heard[0] == signal.SIGUSR1 else 128 + heard[0], "interrupted in a restart")
        return ended

    def _prepare(self, roll: Roll) -> None:
        self._roll = roll
        roll.restarts, roll.at_snapshot = bool(self._fits or self._multiple), self._at_snapshot
        frozen = self._job.stall_abort or FROZEN
        hostnames = roll.expected.hostnames or self._site.hostnames
        roll.expect(roll.expected._replace(frozen=frozen, hostnames=hostnames))

    def _can_run_on(self, ranks: int) -> bool:
        return self._fits(ranks) if self._fits else ranks % (self._multiple or 1) == 0

    def _at_snapshot(self) -> Verdict | None:
        """Take note of a complete snapshot. Return `REGROUP` if the job could have more ranks now."""
        with self._lock:
            self._pool.confirm(self._working)
            is_short = ranks_of(self._working) < self._pool.wanted and not self._job.relay.heard
            return REGROUP if is_short and ranks_of(self._pool.chosen()) > ranks_of(self._working) else None

    def _regroup(self) -> Verdict | None:
        with self._lock:
            if not (hosts := self._choose()):
                return Verdict(HOST_LOST, self._need())
            self._announce("host", f"the job takes hosts back after a snapshot; {self._going_on(hosts)}")
            self._working = hosts
        return None

    def _recover(self, roll: Roll, verdict: Verdict) -> Verdict | None:
        """Find the hosts for the next attempt after one that has failed. Return the job's outcome if there is none."""
        before = ranks_of(self._pool.ready)
        failure = roll.failure
        gone = self._lost_hosts(failure, roll.awaited_hosts)
        if failure is None and dict(self._working).keys().isdisjoint(gone):
            return verdict
        lines = [f"host {name} was lost: it does not answer{self._lose(name)}" for name in gone]
        if failure is not None and (
            failure.cause not in (Cause.DIED, Cause.UNSTARTED) or dict(self._working).keys().isdisjoint(gone)
        ):  # else ranks have died with the host
            lines.insert(0, failure.line + self._blame(failure))
        what, has_left_out = "; ".join(lines), ranks_of(self._pool.ready) < before
        code = HOST_LOST if has_left_out else verdict.code
        if failure is not None and failure.cause is Cause.WRONG_CORE and not has_left_out:
            return Verdict(HOST_LOST, f"{what}; expected --hosts or a SLURM job, so that it can be left out")
        self._fruitless[has_left_out] += 1
        if self._fruitless[False] > FRUITLESS or self._fruitless.total() > FRUITLESS_WITH_LOSSES:
            return Verdict(code, f"{what}; the job ends, since {self._fruitless.total() - 1} restarts made no progress")
        if not (hosts := self._choose()):
            return Verdict(HOST_LOST, f"{what}; {self._need()}")
        self._announce("failure", f"{what}; {self._going_on(hosts)}")
        self._working = hosts
        return None

    def _lost_hosts(self, failure: Failure | None, awaited: Sequence[str]) -> list[str]:
        """Return the names of the hosts that are gone, beside one that the `failure` is the loss of.

        No rank has called from the `awaited` ones. If one of them is lost, the launcher kills the ranks of the others.
        """
        hostnames = self._site.hostnames
        names = {host.name: hostnames.get(host.name, host.name) for host in self._pool.ready if self._site.has_names}
        named = failure.hosts if failure is not None and failure.cause in (Cause.LOST, Cause.UNSTARTED) else ()
        ended, silent = map(set, self._hub.roll_call(ENDING, but={names.get(name, name) for name in named}))
        certain = set(named) if failure is not None and failure.cause is Cause.LOST else set()
        others = {name: hostname for name, hostname in names.items() if name not in certain}
        # A keeper may also have been ended with its login, and a launcher may fail to start for any reason.
        suspects = {*named, *awaited}
        doubtful = [name for name, hostname in others.items() if hostname in ended or name in suspects]
        gone = {*doubtful} - {*self._site.answering(doubtful)} | {name for name in others if names[name] in silent}
        gone -= {name for name in gone if names[name] == socket.gethostname()}
        return [name for name in names if name in gone]

    def _blame(self, failure: Failure) -> str:
        """Deal with the hosts of a failure. Return what its line is to say about that."""
        said = ""
        for name in failure.hosts if self._site.has_names else ():
            self._suspects[name, failure.cause] += 1
            is_repeated = self._suspects[name, failure.cause] > 1
            if failure.cause is Cause.LOST or (failure.cause is Cause.UNSTARTED and len(failure.hosts) == 1):
                said += self._lose(name)
            elif failure.cause is Cause.WRONG_CORE or (failure.cause is Cause.WRONG_BITS and is_repeated):
                self._pool.leave_out(name)
                said += f"; {name} is left out for good"
            elif failure.cause is Cause.WRONG_BITS or (failure.cause is Cause.DIED and is_repeated):
                self._pool.put_last(name)
        return said

    def _lose(self, name: str) -> str:
        """Take a host out of the pool. Return what a line is to say if that is for good."""
        return f"; {name} has failed again before a snapshot, and is left out for good" * self._pool.lose(name)

    def _choose(self) -> Sequence[Host]:
        """Return the hosts of the next attempt. New ones must answer; those that are away get a last chance."""
        known = {host.name for host in self._working}
        while new := [host.name for host in self._pool.chosen() if host.name not in known]:
            known.update(new)
            for name in sorted({*new} - {*self._site.answering(new)}):
                self._announce("host", f"the spare {name} does not answer{self._lose(name)}")
        if not self._pool.chosen():
            self._take_back(self._site.answering([host.name for host in self._pool.away]))
        return self._pool.chosen()

    def _need(self) -> str:
        left, option = ranks_of(self._pool.ready), self._site.spares_option
        needed = f"{self._pool.least} rank{'s' * (self._pool.least > 1)}"
        return f"the job needs {needed}, and the hosts that are left have {left}: give it more, or {option}"

    def _going_on(self, hosts: Sequence[Host]) -> str:
        ranks = ranks_of(hosts)
        new = [host.name for host in hosts if host.name not in dict(self._working)]
        of_all = f" of {self._pool.wanted}" * (ranks < self._pool.wanted)
        return f"it goes on with {ranks}{of_all} rank{'s' * (self._pool.wanted > 1)}" + (
            f", also on {_named(new)}" if new else ""
        )

    def _announce(self, kind: str, line: str) -> None:
        """Print an event, and leave it for the run's metrics."""
        _say(line)
        self._events.append((kind, time.time(), visible(line)))
        self._hub.write_note(EVENTS, self._events)

    def _look_for_hosts(self) -> None:
        while not self._is_over.wait(self._site.seconds_between_looks):
            back = self._site.answering([host.name for host in self._pool.away])
            with self._lock:
                self._take_back(() if self._is_over.is_set() else back)

    def _take_back(self, names: Collection[str]) -> None:
        for name in filter(self._pool.take_back, names):
            self._announce("host", f"host {name} answers again, and is a spare")


def _named(hosts: Sequence[str]) -> str:
    return f"host{'s' * (len(hosts) > 1)} {', '.join(hosts)}"


def _say(line: str) -> None:
    with suppress(OSError):
        print(f"mpitrain: {visible(line)}", file=sys.stderr, flush=True)

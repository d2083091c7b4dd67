"""Seeded histories of a job with --survive: the real policy and rolls, on simulated hosts with a simulated clock.

    python tests/support/simulated_job.py --histories 20000 --large 20
    python tests/support/simulated_job.py --seed 7 --histories 1        what happens in one

A step takes a second. Each history must end, and keep four rules:

1. A healthy job is never ended, and sound hardware is never blamed.
2. A restart is the same job.
3. What a machine does wrong is outlived.
4. The newest state is never thrown away.

The checks use what has really befallen the hosts, of which the policy knows nothing.
"""

import argparse
import json
import math
import random
import signal
from collections import Counter, defaultdict, deque
from typing import NamedTuple

from mpitrain.launch.hosts import Host
from mpitrain.launch.roll import Expected, Node, Roll, Verdict
from mpitrain.launch.survive import events
from mpitrain.launch.survive.policy import Policy, Terms

STEPS, SNAPSHOTS, CHECKPOINTS = 60, 5, 25
WAIT, DISK, LOGIN, SILENCE = 300, 600, 30, 30
"""The seconds that the manual promises."""

HARMLESS = ("slow login", "slow rank", "idle link", "dead spare", "dead keeper")
OF_HOSTS = ("kill", "power", "freeze", "own link")
OF_RANKS = ("crash", "frozen rank", "ecc", "flip")
LASTING = ("bad memory", "lost gpu", "wrong core")
KINDS = (*HARMLESS, *OF_HOSTS, *OF_RANKS, *LASTING, "cut", "disk", "signal")
PROGRAMS = (*["sound"] * 8, "raises", "dated", "uses the rank", "crashes")


class Fault(NamedTuple):
    kind: str
    start: int
    end: float
    host: str
    other: str = ""


class History:
    """One job. Without a number of `hosts` it has a few; `faults`, `program` and `multiple` replace the seeded ones."""

    def __init__(self, seed, hosts=None, spares=None, faults=None, program=None, multiple=None, home=()):
        self.seed, self.random = seed, random.Random(seed)
        choice = self.random.choice
        self.count = hosts or choice((1, 2, 3, 3, 5, 8))
        self.names = [f"h{number}" for number in range(self.count + (choice((0, 1, 2)) if spares is None else spares))]
        self.each = 1 if hosts else choice((1, 2))
        self.multiple = multiple or self.each * choice([one for one in (1, 1, 2, self.count) if self.count % one == 0])
        self.program = program or choice(PROGRAMS)
        self.is_command = self.program == "sound" and choice((True, False))
        self.keeps_order = choice((True, False))  # as srun does
        self.odd_rank = self.random.randrange(self.count * self.each)
        first = self.random.randrange(STEPS)
        self.faults = [self._draw(first) for _ in range(choice((0, 1, 1, 2, 3, 5)))] if faults is None else faults
        every = [Host(name, self.each) for name in self.names]
        fits = (lambda ranks: ranks % self.multiple == 0) if self.is_command else None
        self.policy = Policy(Terms(every[: self.count], every[self.count :], fits, home=home))
        self.now, self.due, self.inbox = 0, defaultdict(list), deque()
        self.log, self.lines, self.starts, self.struck = [], [], [], []
        self.roll = self.verdict = self.interrupted = self.waits_since = None
        self.keepers, self.locked = set(), set()
        self.highest = self.setbacks = 0  # the step, and the attempts that have ended since it was kept
        self.crashed = defaultdict(set)  # the hosts of each rank
        self.snapshots, self.checkpoints = {}, Counter()  # by folder
        self.is_fenced, self.has_fit, self.has_raised = True, self.is_command, False

    def _draw(self, first):
        draw = self.random
        kind, (host, other) = draw.choice(KINDS), draw.sample(self.names * (1 + (len(self.names) == 1)), 2)
        start = first + draw.choice((0, 0, draw.randrange(12), draw.randrange(80)))
        seconds = math.inf if kind in LASTING else draw.choice((3, 20, 45, 90, 200, 500, 900, math.inf))
        if kind == "dead spare":
            return Fault(kind, 0, seconds, self.names[-1] if len(self.names) > self.count else "")
        return Fault(kind, start, start + (min(seconds, 500) if kind == "slow rank" else seconds), host, other)

    # The machine

    def _update(self):
        self.active = defaultdict(list)
        for fault in self.faults:
            if fault.start <= self.now < fault.end:
                self.active[fault.kind].append(fault)
            if fault.start == self.now and fault.kind in ("kill", "power", "dead keeper"):
                self.keepers.discard(fault.host)
                for _, _, holders in self.snapshots.values():
                    holders.discard(fault.host)
            if fault.start == self.now and fault.kind == "signal":
                self.inbox.append(events.Signalled(signal.SIGINT))
        self.down = self._down_at(self.now)
        self.is_signalled = any(one.kind == "signal" and one.start <= self.now for one in self.faults)
        for fault in (*self.active["cut"], *self.active["idle link"]):
            seconds = self.now - fault.start - SILENCE
            if seconds >= 0 and seconds % 12 == 0 and fault.host != fault.other and fault.host not in self.down:
                self.inbox.append(events.LinkCut(fault.host, fault.other))

    def _down_at(self, now):
        found = [one for one in self.faults if one.start <= now < one.end and one.kind in (*OF_HOSTS, "dead spare")]
        return set(self.names) if any(one.kind == "own link" for one in found) else {one.host for one in found}

    def _whole(self, folder):
        """Return the step of a folder's snapshot if a host that answers has each part; else 0."""
        step, ring, holders = self.snapshots.get(folder, (0, [], set()))
        there = holders - self.down
        return step * all(one in there or ring[at - len(ring) // 2] in there for at, one in enumerate(ring))

    def _act(self, action):
        match action:
            case events.Start():
                self._start(action)
            case events.CallKeepers():
                ended = {*self.working} - self.keepers
                self.due[self.now + 1].append(events.Called(ended, self.keepers & self.down))
            case events.Probe(hosts):
                slow = {one.host for one in self.active["slow login"]}
                for host in hosts:
                    seconds = self.random.choice((1, LOGIN)) if host in self.down else 25 if host in slow else 1
                    self.due[self.now + seconds].append(events.Answered(host, "no route" * (host in self.down)))
            case events.TryDisk():
                self.inbox.append(events.DiskTried("full" * bool(self.active["disk"] and self.locked)))
            case events.Lock(folder):
                self.locked.add(folder)
            case events.Unlock(folder):
                self.locked.discard(folder)
            case events.Fence():
                self.is_fenced = True
            case events.Save() if not self.active["disk"]:
                self.checkpoints |= {folder: self._whole(folder) for folder in self.snapshots}
            case events.Say(line):
                self.lines.append(line)
                self.log.append(f"{self.now} s: {line}")
            case events.End(verdict):
                self.verdict = verdict

    # The ranks

    def _start(self, start):
        assert self.roll is None and self.is_fenced, "two attempts may write at once"
        assert not self.is_signalled or start.number == 1, "a start after a signal"
        hosts = sorted(start.hosts) if self.keeps_order else start.hosts
        self.on = [host.name for host in hosts for _ in range(host.ranks)]
        assert len(self.on) <= self.count * self.each and len(self.on) % self.multiple == 0, "the ranks do not fit"
        self.working = {host.name: None for host in hosts}
        self.roll = Roll(Expected(len(self.on), hosts, {name: name for name in self.working}, frozen=60))
        self.folder = f"run{start.number}" if self.program == "dated" else "run"
        self.starts.append(self.now)
        self.is_fenced, self.waits_since, self.dead = False, None, set()
        self.ranks = self._ranks(start.compares_cores)
        self.inbox.append(events.Started(self.roll))

    def _say(self, line, host=None):
        for rank, there in enumerate(self.on):
            if host in (None, there) and there not in self.down and there not in self.dead:
                self.roll.hear(rank, line)

    def _striking(self, *kinds):
        """Return a fault of a working host that has begun; unless it is lasting, only once."""
        for fault in self.faults:
            is_due = fault.start <= self.now if fault.kind not in OF_HOSTS else self.joined < fault.start <= self.now
            is_spent = fault.kind not in LASTING and fault in self.struck
            if fault.kind in kinds and fault.host in self.working and is_due and not is_spent:
                self.struck.append(fault)
                return fault
        return None

    def _ranks(self, compares_cores):
        """Yield once a second. Return the launcher's exit code, unless the ranks have to be killed."""
        yield
        if not self.down.isdisjoint(self.working):
            while self.keeps_order:  # some launchers wait for ever
                yield
            return 1
        self.joined, hear, path = self.now, self.roll.hear, json.dumps(self.folder)
        for rank, host in enumerate(self.on):
            self.roll.join(rank, Node(host, 1))
        self.keepers.update(self.working)
        hear(0, "started")
        if any(one.host in self.working and one in self.struck for one in self.active["lost gpu"]):
            hear(0, "failed")
            return 2
        hear(0, f"fit {self.multiple}")
        hear(0, f"opened {path}")
        hear(0, f"trains {path}")
        self.has_fit, left, self.interrupted = True, self.interrupted, self.folder
        self._pump(events.Heard())
        if left not in (None, self.folder):
            assert f"has not continued {left}" in self.lines[-1], "no warning of the new folder"
            self._check_saved(left)
        for step in range(max(self.checkpoints[self.folder], self._whole(self.folder)) + 1, STEPS + 1):
            yield from self._wait()
            if (code := self._step(step, compares_cores)) is not None:
                return code
        hear(0, f"closed {path}")
        self.interrupted = None
        self._say("finalized")
        self._say("exit 0")
        return 0

    def _wait(self):
        """Yield for the seconds of one step."""
        is_frozen, was_slow = False, set()
        for waited in range(10**9):
            yield
            if fault := self._striking("kill", "power"):
                self.dead.add(fault.host)
                for rank in (rank for rank, host in enumerate(self.on) if host == fault.host and fault.kind == "kill"):
                    self.roll.hear(rank, "dropped")
            if fault := self._striking("frozen rank"):
                self.roll.hear(self.on.index(fault.host), "still")
                is_frozen = True
            slow = {one.host for one in self.active["slow rank"] if one.host in self.working}
            is_cut = any(len({one.host, one.other} & self.working.keys()) == 2 for one in self.active["cut"])
            if waited >= 25 and (waited == 25 or slow != was_slow):
                for host in was_slow if waited > 25 else [None]:
                    self._say("waits", host)
                for host in slow:
                    self._say("works", host)
                was_slow = slow
            if not (is_frozen or slow or is_cut or self.dead or any(one in self.working for one in self.down)):
                return self._say("works") if waited >= 25 else None

    def _step(self, step, compares_cores):
        hear, odd = self.roll.hear, self.odd_rank % len(self.on)
        if fault := self._striking("crash", "bad memory", "ecc", "lost gpu"):
            hear(self.on.index(fault.host), "ended" if fault.kind in ("crash", "bad memory") else "broken here ECC")
            self.crashed[self.on.index(fault.host)].add(fault.host)
            return 137
        if step == 33 and self.program in ("raises", "crashes"):
            self.has_raised = self.program == "raises"
            hear(odd, "failed" if self.has_raised else "ended")
            return 1 if self.has_raised else 139
        if step % SNAPSHOTS:
            return None
        replicas = len(self.on) // self.multiple
        if replicas > 2 and (fault := self._striking("flip")):
            hear(0, f"wrong bits {self.on.index(fault.host)} bits differ")
        elif replicas > 2 and compares_cores and (fault := self._striking("wrong core")):
            hear(0, f"wrong {'core' if self.is_command else 'results'} {self.on.index(fault.host)} results differ")
        elif replicas > 1 and compares_cores and self.program == "uses the rank" and self.odd_rank < len(self.on):
            hear(0, f"wrong results {odd} results differ" if replicas > 2 else "acquitted")
        if self.roll.is_doomed:
            return None
        if step == STEPS and self.active["disk"]:
            hear(0, "broken disk full")
            return 2
        if step > self.highest and self.folder in ("run", "run1"):
            self.highest, self.setbacks = step, 0
        self.snapshots[self.folder] = step, [*self.working], self.keepers & self.working.keys()
        if (step % CHECKPOINTS == 0 or step == STEPS) and not self.active["disk"]:
            self.checkpoints[self.folder] = step
        hear(0, f"{'snapshot' if step < STEPS else 'progress'} {json.dumps([self.folder, step])}")
        return None

    def _second_of_attempt(self):
        roll, code = self.roll, None
        for rank in roll.tick():
            if self.on[rank] not in self.down and self.on[rank] not in self.dead:
                roll.hear(rank, "here")
        if not (roll.is_doomed or roll.verdict or self.is_signalled):
            try:
                return next(self.ranks)
            except StopIteration as end:
                code = end.value
        if roll.members:
            self._say("ended")
        self.inbox.append(events.Ended(Verdict(130) if self.is_signalled else roll.conclude(code)))
        self.roll, self.waits_since = None, self.now
        self.setbacks += 1

    def _pump(self, event):
        self.inbox.append(event)
        while self.inbox:
            for action in self.policy.handle(self.inbox.popleft()):
                self._act(action)

    def play(self):
        """Run the job to its end, and check it. Return itself."""
        try:
            self._update()
            self._pump(events.Begun())
            while self.verdict is None:
                self.now += 1
                assert self.now < 10_000, "it does not end"
                self._update()
                self.inbox += self.due.pop(self.now, ())
                self._pump(events.Tick())
                if self.roll is not None and self.verdict is None:
                    self._second_of_attempt()
                    self._pump(events.Heard())
                assert self.interrupted in (None, *self.locked), "the folder is not locked"
            self._check()
        except AssertionError as error:
            raise AssertionError(f"{self}\n{error}") from None
        return self

    def __str__(self):
        job = f"{self.count} of {len(self.names)} hosts x {self.each}, multiples of {self.multiple}, {self.program}"
        return "\n".join(
            map(str, (f"--seed {self.seed}: {job}", *self.faults, *self.log[-30:], self.now, self.verdict))
        )

    # The rules

    def _check_saved(self, folder):
        assert self.active["disk"] or self.checkpoints[folder] >= self._whole(folder), "the newest state is lost"

    def _check(self):
        pool = self.policy.pool
        faults = [one for one in self.faults if one.start <= self.now]
        kinds = {one.kind for one in faults}
        harmful = [one for one in faults if one.kind not in HARMLESS]
        if not harmful and self.program in ("sound", "dated", "raises"):
            assert len(self.starts) == 1, "a healthy job was started again"
            assert not self.lines or "dead spare" in kinds, "a healthy job has seen an event"
        banned = {*self.names} - {*pool.ready, *pool.away, *pool.aside}
        assert banned <= {one.host for one in faults if one.kind in ("wrong core", "flip")}, "a sound host is blamed"
        if self.program in ("sound", "dated", "raises") and len(self.names) > 1:
            assert {*pool.aside} <= {one.host for one in faults} or "own link" in kinds, "a sound host is left out"
        self._check_saved(self.folder)
        if self.verdict.code == 0:
            assert self.checkpoints[self.folder] == STEPS and self.folder not in self.locked, "it is not finished"
            found = {one.host for one in self.struck if one.kind == "wrong core"}
            is_hidden = len(found) > 1 or self.program == "uses the rank" or len(self.on) // self.multiple < 3
            assert is_hidden or found.isdisjoint(self.on), "it has finished on a wrong core"
        else:
            assert self._reason_to_end(harmful, banned), "it could have gone on"

    def _reason_to_end(self, harmful, banned):
        if self.is_signalled or self.has_raised or self.program == "crashes" or not self.has_fit:
            return True
        if "the disk has failed" in self.verdict.line:
            return any(one.kind == "disk" and one.start <= self.now - DISK for one in harmful)
        if "the job needs" in self.verdict.line:
            cut = {host for one in self.faults if one.kind in ("cut", "idle link") for host in one[-2:]}
            away = set().union(*map(self._down_at, range(self.now - 2 * LOGIN - 5, self.now + 1)), cut)
            has_waited = self.now - self.waits_since >= WAIT
            return len({*self.names} - banned - (away if has_waited else set())) * self.each < self.multiple
        bad = {one.host for one in harmful if one.kind in LASTING}
        unfit = bad | {one.host for one in self.faults if one.kind in (*OF_HOSTS, "dead spare", "cut", "idle link")}
        is_needed = bad and len({*self.names} - unfit) * self.each < self.multiple
        looks_like_a_bug = any(len(hosts) > 1 for hosts in self.crashed.values())
        return (
            "no progress" in self.verdict.line
            and self.setbacks >= 3
            and (is_needed or looks_like_a_bug or len(harmful) >= 3)
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--histories", type=int, default=20_000)
    parser.add_argument("--large", type=int, default=0, help="further ones, on 4,096 hosts")
    parser.add_argument("--seed", type=int, default=0, help="the first")
    given = parser.parse_args()
    codes, restarts = Counter(), 0
    for count, hosts in (given.histories, None), (given.large, 4096):
        for seed in range(given.seed, given.seed + count):
            history = History(seed, hosts).play()
            codes[history.verdict.code] += 1
            restarts += len(history.starts) - 1
    print(
        history if codes.total() == 1 else f"{codes.total()} histories, {restarts} restarts; exit codes: {dict(codes)}"
    )

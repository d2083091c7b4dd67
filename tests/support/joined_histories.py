"""Members of a joined run on one simulated clock, with faults at every call of the file system.

Each member is a greenlet that runs the real protocol on real files. Its model has one number for each step that any
member takes, and a step adds 1 to its own number. So the results show which steps have counted, and how often.
A second greenlet writes its signs of life, unless it is killed or frozen.
"""

import errno
import heapq
import io
import itertools
import json
import os
import random
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
from greenlet import GreenletExit, getcurrent, greenlet

from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.training.loop.joined import member
from mpitrain.training.loop.joined.ledger import Ledger, Report, Rules
from mpitrain.training.store import rounds as files
from mpitrain.training.store import signs
from mpitrain.training.store.checkpoint import Origin
from mpitrain.training.store.rounds import JOINED, Result, Rounds

CALLS = "rename", "listdir", "unlink", "rmdir", "mkdir", "open", "scandir", "fsync"
WRITES = "rename", "mkdir", "open", "fsync"
NUMBERS, PATIENCE = 1024, 20_000


class Job(greenlet):
    """A member whose steps take `seconds`, and who sees listings that are up to `late` seconds old."""

    def __init__(self, history, name, seconds, late=0.0, last=NUMBERS, data="data"):
        super().__init__(parent=history.main)
        self.history, self.name, self.seconds, self.late, self.last = history, name, seconds, late, last
        self.listings, self.is_killed, self.error, self.has_ended = {}, False, None, False
        self.data = data
        self.steps, self.calls, self.read = [], 0, []
        self.thaws_at = 0.0

    def run(self):
        history, rounds = self.history, Rounds(self.history.path)
        try:
            rounds.make_folder()
            if rounds.newest_result() is None:
                ledger = replace(history.ledger, run=self.name).stored()
                origin = Origin(0, 1, 1, {JOINED: True}, None)
                rounds.create(Result(0, origin, b"", {"values/x": np.zeros(NUMBERS)}, ledger), {}, lambda run: None)
            base = rounds.newest_result(has_begun=True)
            about = Report(self.data, history.ledger.sizes[self.data], 1, held_out=1)
            self.member = own = member.Member(SoloWorld(), rounds, self.name, about, self, base, history.eval_every)
            own.signs.shown = self.signs_shown
            turns, done = own.turns(), None
            with suppress(StopIteration):
                own.load(with_carried=False)
                while True:
                    tickets = turns.send(done).tickets
                    done = self.take_step(tickets) if tickets else (0, {"loss": self.score()})
            self.has_ended = own.ledger.has_ended
        except UsageError as error:
            self.error = error

    @contextmanager
    def signs_shown(self):
        history, own, has_ended = self.history, self.member.signs, []

        def repeat():
            while not (has_ended or self.is_killed):
                if history.now >= self.thaws_at:
                    own.write()
                history.sleep(own.pause)

        own.write()
        heapq.heappush(history.queue, (history.now, next(history.order), greenlet(repeat, history.main)))
        try:
            yield
        finally:
            has_ended.append(True)
            own.remove(self.name)

    @property
    def wish(self):
        return self.leaves_by if len(self.steps) >= self.last else member.Wish.STAY

    leaves_by = member.Wish.LEAVE
    rates = 1.0, 1.0

    def score(self):
        return abs(float(self.x.sum()) - 20)

    def take_step(self, tickets):
        self.history.sleep(self.seconds(len(self.steps)) if callable(self.seconds) else self.seconds)
        self.steps.append(len(self.history.tickets))
        self.history.tickets.append(tickets[0])
        self.x[self.steps[-1]] += 1
        return 1, {"loss": 1.0}

    def write_weights(self, result, path, about=None):
        path.write_text(json.dumps(about))

    def arrays(self):
        return {"values/x": self.x.copy()}

    def load(self, arrays, exactly):
        self.x = arrays["values/x"].copy()


class History:
    """A run of `samples` steps in a `path`. `fault(job, call)` is called before each call of the file system.

    `results` has the number, the weights and the ledger of each result that has ever got a name.
    """

    def __init__(self, path, samples, every=4, fault=lambda job, call: None):
        self.path, self.fault, self.main = path, fault, getcurrent()
        self.ledger = Ledger("", Rules(every, 1.0, 0.0, 1, 0, 1), {"data": samples})
        self.eval_every = None
        self.now, self.queue, self.order = 0.0, [], itertools.count()
        self.jobs, self.results, self.tickets = [], [], []

    def start(self, at, *arguments, **options):
        self.jobs.append(job := Job(self, f"job{len(self.jobs)}", *arguments, **options))
        heapq.heappush(self.queue, (at, next(self.order), job))
        return job

    def sleep(self, seconds):
        heapq.heappush(self.queue, (self.now + seconds, next(self.order), getcurrent()))
        self.main.switch()

    def freeze(self, seconds):
        """Stop the job that runs now for some time, with its signs of life."""
        getcurrent().thaws_at = self.now + seconds
        self.sleep(seconds)

    def kill(self):
        """End the job that runs now. Nothing that it does on its way out reaches a file."""
        getcurrent().is_killed = True
        raise GreenletExit

    def _watched(self, name, real):
        def call(*arguments, **options):
            if not isinstance(job := getcurrent(), Job):
                return real(*arguments, **options)
            if job.is_killed:
                raise GreenletExit
            job.calls += 1
            self.fault(job, name)
            self.sleep(1e-4)
            if name == "listdir":
                if job.listings.get(path := str(arguments[0]), (-1,))[0] < self.now:
                    job.listings[path] = self.now + job.late, real(path)
                return job.listings[path][1]
            found = None if name == "fsync" else real(*arguments, **options)
            if name == "read":
                job.read.append(Path(arguments[0]))
            if name == "rename" and (place := Path(arguments[1]).name).replace("checkpoints", "0").isdecimal():
                self.named.append(0 if place == "checkpoints" else int(place))
                self.sleep(0)
            return found

        return call

    def run(self):
        """Let all jobs run until they end. Fail if one never does."""
        self.named, clock = [], SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep)
        with ExitStack() as patches:
            for module in (member, files, signs):
                patches.enter_context(mock.patch.object(module, "time", clock))
            patches.enter_context(mock.patch.object(io, "open", self._watched("read", io.open)))
            for name in CALLS:
                patches.enter_context(mock.patch.object(os, name, self._watched(name, getattr(os, name))))
            while self.queue:
                self.now, _, job = heapq.heappop(self.queue)
                assert self.now < PATIENCE, "a job hangs"
                job.switch()
                while self.named:
                    result = Rounds(self.path).result(self.named.pop())
                    self.results.append((result.number, result.arrays["values/x"], Ledger.of(result.ledger)))
        return self


def drawn_history(path, seed):
    """Return a history with kills, freezes, full disks and late listings. Its last job has none of them."""
    draw = random.Random(seed)
    rate = draw.choice([0.003, 0.01, 0.03])

    def fault(job, call):
        if job is history.jobs[-1] or draw.random() > rate * (4 if call in ("rename", "mkdir", "rmdir") else 1) / 2:
            return
        kind = draw.choice(["kill", "full", "freeze", "freeze", "freeze", "freeze"])
        if kind == "freeze":
            history.freeze(draw.choice([0.5, 3, 10, 100]))
        elif kind == "kill":
            history.kill()
        elif call in WRITES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    history = History(path, 60, draw.choice([1, 4, 8]), fault)
    history.eval_every = 8
    for _ in range(draw.choice([2, 3, 5, 8])):
        at, late = draw.choice([0, 0, draw.uniform(0, 20)]), draw.choice([0, 0, 0.5, 5, 60])
        history.start(at, draw.choice([0.2, 0.3, 2]), late, last=draw.choice([NUMBERS, NUMBERS, 7]))
    history.start(draw.choice([0, 30, 300]), 0.3)
    return history.run()

"""One rank of a virtual world: how fast it is, and its tasks."""

from collections.abc import Callable, Sequence
from math import inf, prod
from random import Random
from typing import Any

import numpy as np

from mpitrain.base.messages.rank_names import named
from mpitrain.engines.progress import Progress, Works
from mpitrain.engines.reductions import is_float
from mpitrain.engines.virtual.kernel import Kernel, Task, TaskLock
from mpitrain.engines.virtual.stragglers import Pace, bursts
from mpitrain.engines.watch.sites import call_site
from mpitrain.errors import Deadlock
from mpitrain.interconnect import Network, Number
from mpitrain.world import Activity, Work

# Works under way on virtual ranks: a task of the rank's moves them on where real ranks have a thread for it.

POLL = 1e-6
"""Seconds that a look takes at a work that is not done, or for a message that is not there: a program that looks again
and again would never come to an end if time stood still."""

LOOKS = 1000
"""After so many looks in vain a rank looks less often, every twentieth of the time that has passed since the first: so
a wait without end is noticed soon."""

FOR_EVER = 1e9
"""Seconds."""


class RankWorks(Works):
    """What a virtual rank has under way, in all its worlds."""

    def __init__(self, rank: "Rank"):
        super().__init__(TaskLock(rank.kernel))
        self._rank = rank
        self.mover = TaskMover(rank, self)
        self._seen, self._since, self._looks = -1, 0.0, 0  # how many requests had finished; looks since then

    def polled(self) -> None:
        rank = self._rank
        if rank.finished != self._seen:
            self._seen, self._since, self._looks = rank.finished, rank.now(), 0
        self._looks += 1
        waited = rank.now() - self._since
        if waited > FOR_EVER:
            raise Deadlock(f"rank {rank.number} asks again and again for what never comes, at {call_site()}")
        rank.idle(POLL if self._looks < LOOKS else max(POLL, waited / 20))


class TaskMover:
    """The `Mover` of a virtual rank: it looks whenever a message has come to its end."""

    def __init__(self, rank: "Rank", works: Works):
        self._rank, self._works = rank, works
        self._task: Task | None = None
        self._asleep = False

    def wake(self) -> None:
        if self._task is None:
            self._task = self._rank.spawn(self._run)
        elif self._asleep:
            self._asleep = False
            self._rank.kernel.at(self._rank.kernel.now, self._task.resume)

    def _run(self) -> None:
        rank, works = self._rank, self._works
        while True:
            while works.need_mover():
                seen = rank.finished
                works.move_on()
                if rank.finished == seen and works.need_mover():
                    rank.listen()
            self._asleep = True
            rank.kernel.wait()


class Rank:
    """Its tasks run `main`, what it put in the background, and what moves its works on; all at its `pace`."""

    def __init__(self, number: int, kernel: Kernel, network: Network, seed: int, activities: list[Activity] | None):
        self.number, self.kernel, self.activities = number, kernel, activities
        self.gamma = network.gamma
        self.speed = network.speed * network.speeds.get(number, 1)
        self.finished = self.failures = 0  # of its requests
        self.messages = self.nbytes = 0  # that it has sent
        self.waiting: Number = 0  # seconds
        self.crashed: Number | None = None  # when
        self.retired: Number | None = None  # when it crashed for gossips alone: see silence.py
        self.may_return = self.has_returned = False  # from a crash with `lasting`
        self.in_void_step = False  # it began its step of a training while it was retired, and will undo that step
        self.tasks: list[Task] = []
        self.works = RankWorks(self)
        self.listening: list[Task] = []  # go on at the end of any of its requests
        self.written = 0  # how often others have written to its memory, in any window
        self.watchers: dict[Rank, None] = {}  # who looks at this one's
        mine = [slow for slow in network.stragglers if slow.ranks is None or number in slow.ranks]
        fixed = prod(slow.slowdown for slow in mine if slow.kind == "fixed")
        self.pace = Pace(fixed, [
            bursts(Random(f"bursts {seed} {number} {at}"), slow.every, slow.lasting, slow.slowdown)
            for at, slow in enumerate(mine) if slow.kind == "bursts"
        ])  # fmt: skip
        self._random = Random(f"computing {seed} {number}").random
        self._jitter = [slow.slowdown - 1 for slow in mine if slow.kind == "random"]

    def now(self) -> float:
        return self.kernel.now  # type: ignore[return-value]

    def spawn(self, function: Callable[[], Any]) -> Task:
        """A task that begins now."""
        task = Task(self.kernel, self.number, self.pace, function)
        self.tasks.append(task)
        self.kernel.at(self.kernel.now, task.resume)
        return task

    def compute(self, seconds: Number) -> None:
        """By one of its tasks: let so much time pass, more if the rank is slow."""
        if not seconds or self.retired is not None:
            return
        for most in self._jitter:
            seconds = seconds * (1 + most * self._random())
        self._spend("compute", seconds)

    def reduce(self, nbytes: Number) -> None:
        """By one of its tasks: the time that combining takes."""
        if seconds := self.gamma * nbytes:
            self._spend("reduce", seconds)

    def idle(self, seconds: Number) -> None:
        """By one of its tasks: let so much time pass, whatever the rank's speed."""
        self.kernel.sleep(self.kernel.now + seconds)

    def waited(self, begun: Number, requests: Sequence[Any]) -> None:
        """By one of its tasks: it has waited for these, from then on until now."""
        self.waiting += self.kernel.now - begun
        if self.activities is not None:
            what = ", ".join(map(str, requests))
            self.activities.append(Activity("wait", self.number, begun, self.kernel.now, what=what))

    def _spend(self, kind: str, seconds: Number) -> None:
        kernel = self.kernel
        begun = kernel.now
        kernel.sleep(self.pace.finish(begun, seconds))
        if self.activities is not None:
            self.activities.append(Activity(kind, self.number, begun, kernel.now))

    def until(self, holds: Callable[[], bool], awaited: Callable[[], Sequence["Request"]] = tuple) -> None:
        """By one of its tasks: wait for something that the end of a message may bring about, while the works under way
        move on. `awaited`: the messages that matter."""
        task, begun, requests = self.kernel.task, self.kernel.now, awaited()
        while not holds():
            seen = self.finished
            self.works.move_on()
            if self.finished == seen and not holds():
                task.requests = requests = awaited()
                self.listen()
        task.requests = ()
        self.waited(begun, requests)

    def listen(self) -> None:
        """By one of its tasks: wait until any of the rank's requests is done."""
        self.listening.append(self.kernel.task)
        self.kernel.wait()

    def tell(self) -> None:
        """By the hub: a request is done."""
        listening, self.listening = self.listening, []
        for task in listening:
            task.resume()

    def watch(self) -> bool:
        """By one of its tasks: listen, also for what is written where it has `looked`. False: nobody moves any more."""
        task, hoping = self.kernel.task, self.kernel.hoping
        for other in task.looked:
            other.watchers[self] = None
        hoping[task] = None
        self.listen()
        if task in hoping:
            del hoping[task]
            return True
        self.listening.remove(task)
        return False

    def note_write(self) -> None:
        """By the hub: to its memory."""
        self.written += 1
        watchers, self.watchers = self.watchers, {}
        for rank in watchers:
            self.kernel.at(self.kernel.now, rank.tell)

    @property
    def stands_still(self) -> bool:
        """For ever, by a fault."""
        return self.pace.finish(self.kernel.now, 0) == inf


# Work of another task of a virtual rank: a function that runs beside the program.


class BackgroundWork(Work):
    """`wait` returns what the function returned, or raises what it raised. What it computes takes no time of the
    program's: it has a core of its own."""

    def __init__(self, rank: Rank, function: Callable[[], Any], progress: Progress):
        self._rank, self._function, self._progress = rank, function, progress
        self._done = False
        self._result: Any = None
        self._error: Exception | None = None
        self._waiting: list[Task] = []
        progress.unheard[self] = progress
        rank.spawn(self._run)

    def _run(self) -> None:
        try:
            self._result = self._function()
        except Exception as error:
            self._error = error
        else:
            self._progress.hear(self)
        self._done = True
        for task in self._waiting:
            self._rank.kernel.at(self._rank.kernel.now, task.resume)

    def test(self) -> bool:
        if not self._done:
            self._rank.works.polled()
        return self._done

    def wait(self) -> Any:
        while not self._done:
            self._waiting.append(self._rank.kernel.task)
            self._rank.kernel.wait()
        if self._error is not None:
            self._progress.hear(self)
            raise self._error
        return self._result


# Messages from the caller's side: what a rank posts, and waits for.


class Request:
    """One end of a message. `verb` is "send" or "recv", `context` the world and tag it belongs to.

    Once it is `done` the array is the caller's again; `error` says why what was wanted will never come. `message` is
    what a receive has got; one of any rank's has no `peer`, and one of any length no array before. `site`: the file and
    line of a program that made it, and `given`: the buffer as that program wrote it, if somebody has noted them.
    `missed`: why the message of a gossip does not count.
    """

    __slots__ = (
        "array", "context", "done", "error", "given", "hidden", "message", "missed", "peer", "posted", "rank", "site",
        "task", "then", "verb",
    )  # fmt: skip

    array: Any

    def __init__(self, verb: str, rank: Rank, peer: int | None, context: Any, array: np.ndarray | None, posted: Number):
        self.verb, self.rank, self.peer, self.context, self.array = verb, rank, peer, context, array
        self.posted = posted
        self.done = False
        self.error: BaseException | None = None
        self.task: Task | None = None  # that waits for it
        self.then: Callable[[], Any] | None = None  # what follows its end
        self.message: Any = None
        self.site: tuple[str, int] | None = None
        self.given: Any = None
        self.missed: Any = None
        self.hidden: np.ndarray | None = None  # the caller's array, while a copy of it receives

    def hide(self, dtype: np.dtype) -> None:
        """Fill a receive's array with NaN until `show`, if it holds floats: a program that reads it too early fails."""
        if is_float(dtype) or dtype.kind == "c":
            self.hidden, self.array = self.array, self.array.copy()
            self.hidden.view(dtype)[...] = np.nan

    def show(self) -> None:
        """Give the caller's array what has been received, and its earlier values elsewhere."""
        if self.hidden is not None:
            self.hidden[...] = self.array
            self.array, self.hidden = self.hidden, None

    def finish(self, error: BaseException | None = None) -> None:
        """By the hub. Who waits for this goes on if it was the last of what is missing."""
        if self.done:
            return
        self.done, self.error = True, error
        self.rank.finished += 1
        if error is not None:
            self.rank.failures += 1
        elif self.then is not None:
            self.then()
        task = self.task
        if task is not None:
            self.task = None
            task.missing = 0 if error is not None else task.missing - 1  # the others may never come
            if not task.missing:
                task.resume()
        if self.rank.listening:
            self.rank.tell()

    def __str__(self) -> str:
        length = "" if self.array is None else f" of {self.array.nbytes:,} bytes"
        own = hasattr(self.context, "tag")  # and not a schedule's
        whom = named(self.peer, self.context.tag) if own else f"rank {self.peer}"
        return f"{self.verb}{length} {'to' if self.verb == 'send' else 'from'} {whom}"

"""One member's way through the rounds of a joined run.

    fast member    step step step step | give | step | take the result
    slow member    s t e p   s t e p     | give, close | take the result

The first member that has taken all steps of a round gives its change. Then the others with the same data give theirs,
with the steps that they have. Members with other data go on: cut short, their data would count too little. Whoever sees
that all have come closes the round; so does whoever has waited until its deadline. Meanwhile a member takes a few more
steps, which count in the next round, as in Streaming DiLoCo.

Only rank 0 touches the folder. It tells the other ranks what to do next.
"""

import math
import random
import statistics
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import IntEnum
from functools import partial
from typing import Any, Protocol

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.engines.agreement import from_rank_0, text_of
from mpitrain.errors import UsageError
from mpitrain.training.loop.joined.ledger import VALUES, Ledger, Report, next_result
from mpitrain.training.store.rounds import Arrays, Result, Rounds
from mpitrain.world import World

DEADLINE, PACES, SLOWEST = 0.5, 3, 600.0
"""A member waits for another one so many seconds, plus so many of that one's paces. No pace is above the third."""

OVERLAP = 4
"""A member that waits for a result takes at most 1 / OVERLAP of a round's steps, which start from old weights."""

LOOKS, QUICKEST, LONGEST = 40, 0.005, 1.0
"""A member looks into the folder so many times in a round, but with pauses of at least and at most so many seconds."""

MOST_LEFT_OUT = 3
"""A member ends if so many of its changes in a row are left out."""

SPARE_BATCHES = 1 << 30
"""A member that has no tickets takes batches from a random place beyond this one."""


class Worker(Protocol):
    """What trains for a member. Its methods are collective; arrays are only given and returned on rank 0."""

    @property
    def wants_to_leave(self) -> bool:
        """Whether this rank wants the member to leave."""

    def take_step(self, ledger: Ledger, samples: int, tickets: tuple[int, int]) -> tuple[int, Mapping[str, float]]:
        """Take a step after so many `samples` of all members. Return its samples, and its results by name.

        The `tickets` are the numbers of its batch, and of the next step's.
        """

    def arrays(self) -> Arrays:
        """Return a copy of the model."""

    def load(self, arrays: Arrays, exactly: bool) -> None:
        """Go on with a model. Unless it does so `exactly`, layers keep their own attributes."""

    def evaluate(self, ledger: Ledger) -> Mapping[str, float]:
        """Return the results on the held-out samples."""


class Next(IntEnum):
    """What rank 0 has found in the folder: nothing new, that the change is due, or a newer result."""

    NOTHING = 0
    DUE = 1
    RESULT = 2


class Member:
    """Lets a `worker` take part in the `rounds` of a folder, from the result `base`, which only rank 0 needs.

    `about` says what data the member has. Its methods are collective.

    Attributes:
        ledger: That of the latest result.
        counted: The number of rounds in which its change has counted.
        has_evaluated_last: Whether the worker has evaluated the run's last weights.
    """

    def __init__(
        self,
        world: World,
        rounds: Rounds,
        name: str,
        about: Report,
        worker: Worker,
        base: Any,
        eval_every: int | None = None,
    ):
        self.world, self.rounds, self.name, self.worker = world, rounds, name, worker
        self._about, self._eval_every = about, eval_every
        self.base: Result = base
        self._newer: Result | None = None
        self.ledger = Ledger.of(from_rank_0(world, lambda: base.ledger))
        self._tickets = deque(range(*self.ledger.tickets.get(name, (0, 0))))
        self._spare = SPARE_BATCHES + random.Random(name).randrange(SPARE_BATCHES)
        self._ticket = self._next_ticket()
        self._steps: list[tuple[int, Mapping[str, float]]] = []  # that are in no change yet
        self._carried: Arrays = {}  # how those have moved the model that were taken before `base` came
        self._step_seconds, self._giving_seconds, self._reading_seconds = (deque([0.0], count) for count in (5, 3, 3))
        self._evaluating_seconds = deque[float](maxlen=3)
        self._has_stepped = self._is_leaving = self.has_evaluated_last = False
        self._looked = -math.inf
        self._left_out = self.counted = 0

    def take_part(self) -> bool:
        """Train until the run ends, or until the worker wants to leave. Return True if the run has ended."""
        self._load(with_carried=False)
        has_left = False
        while not (self.ledger.has_ended or has_left):
            has_left = self._take_round() and self.ledger.samples < self.ledger.total  # else it helps to end the run
        self._load(with_carried=False)
        return self.ledger.has_ended

    def _take_round(self) -> bool:
        """Take part in the round that starts from `base`, and take a later result. Return True if it was the last."""
        ledger, self._began = self.ledger, time.monotonic()
        self._is_announced = self.name in ledger.expected and not ledger.evaluates
        scores: Mapping[str, float] = {}
        if ledger.evaluates and (ledger.samples >= ledger.total or not self._is_leaving):
            from_rank_0(self.world, partial(self._announce, evaluates=True))
            self._load(with_carried=False)
            scores = self.worker.evaluate(ledger)
            self._evaluating_seconds.append(time.monotonic() - self._began)
            self.has_evaluated_last = ledger.samples >= ledger.total
        self._load(with_carried=True)

        left = (ledger.total - ledger.samples) / ledger.sharing  # this member's share of the samples
        quota = min(ledger.rules.every, math.ceil(left / self._about.batch))
        found = self._ask(self._look)
        while len(self._steps) < quota and not self._is_leaving:
            if found is Next.RESULT or (found is Next.DUE and self._steps):
                break
            self._step(0)
            found = self._ask(self._look)
        if found is Next.RESULT:  # the others have gone on without this member
            self._take_result(None)
            return self._is_leaving

        leaves, given = self._is_leaving, sum(samples for samples, _ in self._steps)
        sent = self._give(scores)
        spare_steps = ledger.rules.every // OVERLAP if given < left else 0
        while self._ask(self._wait) is not Next.RESULT:
            if len(self._steps) < spare_steps and not self._is_leaving:
                self._step(given)
            else:
                time.sleep(self._pause)
        self._take_result(sent)
        return leaves

    def _ask(self, look: Callable[[], Next]) -> Next:
        """Let rank 0 `look` into the folder, and return what it finds. Learn whether any rank wants to leave."""
        found, fault = Next.NOTHING, None
        if self.world.rank == 0 and time.monotonic() - self._looked >= self._pause:
            self._looked = time.monotonic()
            try:
                found = look()
            except UsageError as error:
                fault = error
        own = np.array([found, self.worker.wants_to_leave, fault is not None], np.int32)
        number, leaves, has_failed = (self.world.allreduce(own, "max") if self.world.size > 1 else own).tolist()
        if has_failed:
            raise UsageError(text_of(self.world, str(fault)), agreed=True)
        self._is_leaving |= bool(leaves)
        return Next(number)

    # Steps

    def _next_ticket(self) -> int:
        self._spare += 1
        return self._tickets.popleft() if self._tickets else self._spare

    def _step(self, given: int) -> None:
        """Take a step. The schedule assumes that the others keep up with this member's samples, also those `given`."""
        began, own = time.monotonic(), given + sum(samples for samples, _ in self._steps)
        tickets = self._ticket, self._next_ticket()
        self._ticket = tickets[1]
        samples = self.ledger.samples + int(own * self.ledger.sharing)
        self._steps.append(self.worker.take_step(self.ledger, samples, tickets))
        self._step_seconds.append(time.monotonic() - began)
        self._has_stepped = True

    def _seconds(self, steps: float) -> float:
        """Return the time to read a result, take some `steps` and write a change, but for freezes of the job."""
        files = statistics.median_low(self._giving_seconds) + statistics.median_low(self._reading_seconds)
        return min(SLOWEST, steps * statistics.median_high(self._step_seconds) + files)

    def _pace(self, evaluates: bool = False) -> float:
        """Return the seconds by which others reckon their deadline. Those with other data wait for a whole round."""
        steps = self.ledger.rules.every / 2 if self.ledger.sizes.keys() != {self._about.data} else 1
        if evaluates and not self._evaluating_seconds:
            steps += self._about.held_out / self._about.batch
        evaluating = statistics.median_low(self._evaluating_seconds or [0.0]) if evaluates else 0.0
        return self._seconds(steps) + evaluating + self._pause

    @property
    def _pause(self) -> float:
        return min(LONGEST, max(QUICKEST, self._seconds(self.ledger.rules.every) / LOOKS))

    def _give(self, scores: Mapping[str, float]) -> Arrays:
        """Write the change of the steps so far. Return the model that it leads to."""
        began, steps, self._steps = time.monotonic(), self._steps, []
        sent = self.worker.arrays() if steps else {}
        names = dict.fromkeys(name for _, results in steps for name in results)
        means = {name: statistics.fmean(one[name] for _, one in steps if name in one) for name in names}
        report = replace(
            self._about,
            steps=len(steps),
            samples=sum(samples for samples, _ in steps),
            wants=0 if self._is_leaving else max(0, 2 * self.ledger.rules.every - len(self._tickets)),
            pace=self._pace(),
            means={name: mean for name, mean in means.items() if math.isfinite(mean)},
            scores={name: score for name, score in scores.items() if math.isfinite(score)},
            leaves=self._is_leaving,
        )

        def write() -> None:
            start = self.base.arrays
            change = {key: start[key] - array if key.startswith(VALUES) else array for key, array in sent.items()}
            self.rounds.give(self.base.number, self.name, change, vars(report))

        from_rank_0(self.world, write)
        self._given_at, self._looked = time.monotonic(), -math.inf
        self._giving_seconds.append(self._given_at - began)
        self._lists_at = self._given_at
        self._claims = 0
        return sent

    def _take_result(self, sent: Arrays | None) -> None:
        """Take the newer result. If the change to `sent` has counted there, the later steps are kept."""
        number, stored = from_rank_0(self.world, self._advance)
        self.ledger = ledger = Ledger.of(stored)
        has_counted = sent is not None and number == 1 and self.name in ledger.tickets
        self.counted += has_counted
        self._tickets.extend(range(*ledger.tickets[self.name]) if has_counted else ())
        self._left_out = self._left_out + 1 if self.name in ledger.left_out else 0
        if self._left_out == MOST_LEFT_OUT:
            raise UsageError(
                f"{self.rounds.run.path}: {MOST_LEFT_OUT} changes of this job in a row were left out, since "
                f"{ledger.left_out[self.name]}; check this node and its file system",
                agreed=True,
            )
        if not has_counted or ledger.samples >= ledger.total:
            self._steps = []
        now = self.worker.arrays() if self._steps else {}
        self._carried = {key: now[key] - sent[key] for key in now if sent and key.startswith(VALUES)}

    def _load(self, with_carried: bool) -> None:
        """Give the worker the model of `base`; `with_carried`, as moved by the steps that it has taken meanwhile."""
        arrays = dict(self.base.arrays) if self.world.rank == 0 else {}
        arrays |= {key: arrays[key] + move for key, move in self._carried.items() if with_carried}
        self.worker.load(arrays, exactly=not with_carried)

    # On rank 0

    def _advance(self) -> tuple[int, Mapping[str, Any]]:
        """Make the newer result the `base`. Return by how many rounds it is newer, and its ledger."""
        assert self._newer is not None
        rounds, self.base, self._newer = self._newer.number - self.base.number, self._newer, None
        for name, why in self.base.ledger["left_out"].items():
            logger.warning("round %d: the change of %s is left out: %s", self.base.number, name, why)
        return rounds, self.base.ledger

    def _announce(self, evaluates: bool = False) -> None:
        self.rounds.announce(self.base.number, self.name, self._pace(evaluates))
        self._is_announced = self._has_stepped  # else it does not know its pace yet

    def _has_newer(self, has_given: bool = True) -> bool:
        """Read a newer result, if there is one. A member that it cannot expect says first that it is coming."""
        number, found, began = self.rounds.newest(), None, time.monotonic()
        if number is not None and number != self.base.number:
            if number > self.base.number + has_given:
                self.rounds.announce(number, self.name, self._pace())
            found = self.rounds.result(number)
            self._reading_seconds.append(time.monotonic() - began)
        if number is None or (found is not None and found.ledger["run"] != self.ledger.run):
            raise UsageError(f"{self.rounds.run.path}: the run was removed or replaced; start this job again")
        if found is not None and found.number > self.base.number:
            self._newer = found
        return self._newer is not None

    def _look(self) -> Next:
        """Look for a newer result, and whether the change is due. This is called between the steps of a round."""
        if self._has_newer(has_given=False):
            return Next.RESULT
        if not self._is_announced:
            self._announce()
        return Next.DUE if self.rounds.is_due(self.base.number, self._about.data) else Next.NOTHING

    def _wait(self) -> Next:
        """Look after the change is given, and close the round if it is time.

        The member that comes last finds all changes at once. Since two may miss each other, the first by name keeps
        listing the round; the others do so again at their deadline.
        """
        if self._has_newer():
            return Next.RESULT
        if (now := time.monotonic()) < self._lists_at:
            return Next.NOTHING
        number = self.base.number
        paces, changes = self.rounds.presence(number)
        for name, (pace, _) in self.ledger.expected.items():
            paces[name] = max(paces.get(name, 0.0), pace)
        awaited = [min(SLOWEST, pace) for name, pace in paces.items() if name not in changes]
        if self.name not in changes:  # the listing is late
            awaited.append(self._pace())
        if awaited and now < (deadline := self._given_at + DEADLINE + PACES * max(awaited)):
            self._lists_at = now if self.name == min(changes, default=self.name) else deadline
        elif self.name not in changes and now < self._given_at + SLOWEST:
            self._lists_at = now + DEADLINE
        elif self.rounds.mark(number, f"closing.{self._claims}"):
            seconds = now - self._began
            following = partial(next_result, self.base, files=changes, seconds=seconds, eval_every=self._eval_every)
            self.rounds.close_round(self.base, self.name, following)
            self._lists_at = time.monotonic() + DEADLINE
            self._claims += 1
        else:  # another member is closing it, or has died of that
            self._lists_at = now + DEADLINE + PACES * len(changes) * self._seconds(0)
            self._claims += 1
        return Next.RESULT if self._has_newer() else Next.NOTHING

"""One member's way through the rounds of a joined run. It tells the member's loop when to step and when to evaluate.

    fast member    step step step step | give | step | take the result
    slow member    s t e p   s t e p     | give, close | take the result

The first member that has taken all steps of a round gives its change. Then the others with the same data give theirs,
with the steps that they have. Members with other data go on: cut short, their data would count too little. The round
is closed when each member has given its change, has ended, or has fallen silent (store/signs.py). Meanwhile a member
takes a few more steps, which count in the next round, as in Streaming DiLoCo.

Only rank 0 touches the folder. It tells the other ranks what to do next.
"""

import json
import math
import random
import statistics
import time
from collections import deque
from collections.abc import Callable, Generator, Mapping
from contextlib import nullcontext
from dataclasses import replace
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.data.wording import counted, listed
from mpitrain.engines.agreement import from_rank_0, text_of
from mpitrain.errors import Diverged, UsageError
from mpitrain.training.batches.held_out import with_earlier
from mpitrain.training.loop.joined.closing import TOO_LARGE, next_result
from mpitrain.training.loop.joined.ledger import MUCH_LARGER, VALUES, Ledger, Report
from mpitrain.training.store.rounds import Arrays, Result, Rounds
from mpitrain.training.store.signs import BEAT, Signs
from mpitrain.world import World

OVERLAP = 20
"""A member that waits for a result takes at most 1 / OVERLAP of a round's steps. They start from old weights: with a
quarter, four members lost a fifth of what they had gained over one."""

LOOKS, QUICKEST, LONGEST = 40, 0.005, 1.0
"""A member looks into the folder so many times in a round, but with pauses of at least and at most so many seconds."""

LONG_WAIT = 60.0
"""The seconds after which a member says for whom it waits."""

MOST_LEFT_OUT = 3
"""A member ends if so many of its changes in a row are damaged."""

SPARE_BATCHES = 1 << 30
"""A member that has no tickets takes batches from a random place beyond this one."""


class Worker(Protocol):
    """Has the model of a member. Its methods are collective; arrays are only given and returned on rank 0."""

    rates: tuple[float, float]
    """The schedule's rate in its latest step, and the highest one so far."""

    @property
    def wish(self) -> "Wish":
        """Whether this rank wants the member to leave."""

    def arrays(self) -> Arrays:
        """Return a copy of the model."""

    def load(self, arrays: Arrays, exactly: bool) -> None:
        """Go on with a model. Unless it does so `exactly`, layers keep their own attributes."""

    def write_weights(self, result: Path, path: Path, best: Mapping[str, Any] | None = None) -> None:
        """Write the weights of a `result` into a file; with their score, if they are the `best`. Only on rank 0."""


class Wish(IntEnum):
    """A member stays; or leaves with the next result; or, after a signal, as soon as it has given its change."""

    STAY = 0
    LEAVE = 1
    HURRY = 2


class Next(IntEnum):
    """What rank 0 has found: nothing new, that the change is due, that others are still to give theirs, or a result."""

    NOTHING = 0
    DUE = 1
    OTHERS = 2
    RESULT = 3


class Turn(NamedTuple):
    """A step after so many `samples` of all members, on the batch of the first of two `tickets`; or an evaluation."""

    tickets: tuple[int, ...] = ()
    samples: int = 0


Done = tuple[int, Mapping[str, float]]
"""The samples that a turn has trained on, and its results by name."""


class Member:
    """Lets a `worker` take part in the `rounds` of a folder, from the result `base`, which only rank 0 needs.

    `about` says what data the member has. Its methods are collective.

    Attributes:
        ledger: That of the latest result.
        counted: The number of rounds in which its change has counted.
        wish: What the ranks have agreed on.
        has_given: Whether it has given a change to the round after that result.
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
        self.world = world
        self.rounds = rounds
        self.name = name
        self.worker = worker
        self.base: Result = base
        self.ledger = Ledger.of(from_rank_0(world, lambda: base.ledger)).lengthened(about.length)
        self.signs = Signs(rounds, name)
        self.wish = Wish.STAY
        self.has_given = False
        self.counted = 0
        self.about = about
        self._eval_every = eval_every
        self._newer: Result | None = None
        self._tickets = deque(range(*self.ledger.tickets.get(name, (0, 0))))
        self._spare = SPARE_BATCHES + random.Random(name).randrange(SPARE_BATCHES)
        self._ticket = self._next_ticket()
        self._steps: list[Done] = []  # that are in no change yet
        self._carried: Arrays = {}  # how those have moved the model that were taken before `base` came
        self._looked = -math.inf
        self._round_seconds = 0.0  # of the last round
        self._left_out = 0  # changes in a row

    def turns(self) -> Generator[Turn, Done, None]:
        """Yield what the worker is to do, and take what that gave; until the run ends, or the member has left."""
        has_left = is_loaded = False
        with self.signs.shown() if self.world.rank == 0 else nullcontext():
            while not (self.ledger.has_ended or has_left):
                only_evaluates = self.ledger.samples >= self.ledger.total
                has_left = yield from self._take_round()
                is_loaded = only_evaluates and self.ledger.has_ended  # it has evaluated the last weights
                has_left &= self.has_given or self.ledger.samples < self.ledger.total  # else it helps to end the run
        if not is_loaded:
            self.load(with_carried=False)

    def _take_round(self) -> Generator[Turn, Done, bool]:
        """Take part in the round that starts from `base`, and take a later result. Return True if it was the last."""
        ledger = self.ledger
        self._began = time.monotonic()
        scores: Mapping[str, float] = {}
        if ledger.evaluates and (ledger.samples >= ledger.total or not self.wish):
            self.load(with_carried=False)
            _, scores = yield Turn()
        if ledger.samples < ledger.total:
            self.load(with_carried=True)

        left = (ledger.total - ledger.samples) / ledger.sharing  # this member's share of the samples
        quota = min(ledger.rules.every, math.ceil(left / self.about.batch))
        if ledger.lacks_large_site and MUCH_LARGER * self.about.size < max(ledger.sizes.values()):
            quota = 0  # the round only shows whether that site is back
        found = self._ask(self._look)
        while len(self._steps) < quota and not self.wish:
            if found is Next.RESULT or (found is Next.DUE and self._steps):
                break
            self._steps.append((yield self._next_step(0)))
            found = self._ask(self._look)
        if found is Next.RESULT:  # the others have gone on without this member
            self._take_result(None, 0)
            return bool(self.wish)

        leaves = bool(self.wish)
        steps = len(self._steps)
        samples = sum(samples for samples, _ in self._steps)
        sent = self._give(scores)
        spare_steps = ledger.rules.every // OVERLAP if samples < left else 0
        while (found := self._ask(self._wait)) is not Next.RESULT:
            if found is Next.OTHERS and self.wish is Wish.HURRY:  # one of them will close the round
                return True
            if len(self._steps) < spare_steps and not self.wish:
                self._steps.append((yield self._next_step(samples)))
            else:
                time.sleep(self._pause)
        self._take_result(sent, steps)
        return leaves

    def _ask(self, look: Callable[[], Next]) -> Next:
        """Let rank 0 `look` into the folder, and return what it finds. Learn whether any rank wants to leave."""
        found = Next.NOTHING
        fault = None
        if self.world.rank == 0 and time.monotonic() - self._looked >= self._pause:
            self._looked = time.monotonic()
            try:
                found = look()
            except UsageError as error:
                fault = error
        own = np.array([found, self.worker.wish, fault is not None], np.int32)
        number, wish, has_failed = (self.world.allreduce(own, "max") if self.world.size > 1 else own).tolist()
        if has_failed:
            raise UsageError(text_of(self.world, str(fault)), agreed=True)
        self.wish = max(self.wish, Wish(wish))
        return Next(number)

    @property
    def _pause(self) -> float:
        """The seconds between two looks into the folder."""
        return min(LONGEST, max(QUICKEST, max(self._round_seconds, time.monotonic() - self._began) / LOOKS))

    def _next_ticket(self) -> int:
        self._spare += 1
        return self._tickets.popleft() if self._tickets else self._spare

    def _next_step(self, given: int) -> Turn:
        """Return a step. The schedule assumes that others keep up with this member's samples, also those `given`."""
        own = given + sum(samples for samples, _ in self._steps)
        tickets = self._ticket, self._next_ticket()
        self._ticket = tickets[1]
        return Turn(tickets, self.ledger.samples + int(own * self.ledger.sharing))

    def _give(self, scores: Mapping[str, float]) -> Arrays:
        """Write the change of the steps so far. Return the model that it leads to."""
        steps = self._steps
        self._steps = []
        sent = self.worker.arrays() if steps else {}
        names = dict.fromkeys(name for _, results in steps for name in results)
        means = {name: statistics.fmean(one[name] for _, one in steps if name in one) for name in names}
        losses = [results["loss"] for _, results in steps if "loss" in results] or [0.0]

        def write() -> None:
            is_known = any(one.get("site") == self.about.data for one in self.splits)
            report = replace(
                self.about,
                steps=len(steps),
                samples=sum(samples for samples, _ in steps),
                wants=0 if self.wish else max(0, 2 * self.ledger.rules.every - len(self._tickets)),
                means={name: mean for name, mean in means.items() if math.isfinite(mean)},
                rates=self.worker.rates,
                has_learnt=statistics.median(losses[len(losses) * 3 // 4 :]) <= losses[0],
                scores={name: score for name, score in scores.items() if math.isfinite(score)},
                leaves=bool(self.wish),
                split={} if is_known else self.about.split,
            )
            start = self.base.arrays
            change = {key: start[key] - array if key.startswith(VALUES) else array for key, array in sent.items()}
            self._own_change = self.rounds.give(self.base.number, self.name, change, vars(report))

        from_rank_0(self.world, write)
        self.has_given = True
        self._looked = self._lists_at = -math.inf
        self._says_at = time.monotonic() + LONG_WAIT
        self._claims = 0
        return sent

    def _take_result(self, sent: Arrays | None, steps: int) -> None:
        """Take the newer result. If the change of so many `steps`, to `sent`, has counted, the later steps are kept."""
        rounds, stored = from_rank_0(self.world, self._advance)
        self.ledger = ledger = Ledger.of(stored).lengthened(self.about.length)
        self.has_given = False
        has_counted = sent is not None and rounds == 1 and self.name in ledger.tickets
        self.counted += has_counted
        self._left_out = self._left_out + 1 if self.name in ledger.left_out else 0
        self._refuse_if_left_out()
        if has_counted:
            self._tickets.extend(range(*ledger.tickets[self.name]))
        elif lost := len(self._steps) + (steps if rounds == 1 else 0):
            self._warn(f"{counted(lost, 'step')} of this job did not count: the round has ended without them")
        if not has_counted or ledger.samples >= ledger.total:
            self._steps = []
        now = self.worker.arrays() if self._steps else {}
        self._carried = {key: now[key] - sent[key] for key in now if sent and key.startswith(VALUES)}

        if has_counted and ledger.lacks_large_site and not self.wish:
            self.wish = Wish.LEAVE
            self._steps = []
            self._warn(
                "a much larger site is away, and the small ones have trained their share of the run; this job leaves, "
                "so start it again once that site is back"
            )

    def _refuse_if_left_out(self) -> None:
        """End this member if its training has diverged, or if its changes keep being damaged."""
        why = self.ledger.left_out.get(self.name)
        if why == TOO_LARGE:
            raise Diverged(
                f"{self.rounds.run.path}: the change of this job is left out, since {why}; check this job's data, "
                f"or begin a run with a lower learning rate"
            )
        if self._left_out == MOST_LEFT_OUT:
            raise UsageError(
                f"{self.rounds.run.path}: {MOST_LEFT_OUT} changes of this job in a row were left out, since {why}; "
                f"check this node and its file system",
                agreed=True,
            )

    def load(self, with_carried: bool) -> None:
        """Give the worker the model of `base`; `with_carried`, as moved by the steps that it has taken meanwhile."""
        arrays = dict(self.base.arrays) if self.world.rank == 0 else {}
        arrays |= {key: arrays[key] + move for key, move in self._carried.items() if with_carried}
        self.worker.load(arrays, exactly=not with_carried)

    # On rank 0

    @property
    def splits(self) -> list[dict[str, Any]]:
        """The checksums of the samples of each site, and of the runs that have given the first weights."""
        return with_earlier(self.base.notes.get("split", {}))

    def _warn(self, text: str) -> None:
        if self.world.rank == 0:
            logger.warning("round %d: %s", self.base.number, text)

    def _advance(self) -> tuple[int, Mapping[str, Any]]:
        """Make the newer result the `base`. Return by how many rounds it is newer, and its ledger."""
        assert self._newer is not None
        rounds = self._newer.number - self.base.number
        self.base = self._newer
        self._newer = None
        self._round_seconds = time.monotonic() - self._began
        self.signs.pause = max(BEAT, self._pause)
        lines = map(json.loads, self.base.ledger["lines"].splitlines())
        for event in (line["event"] for line in lines if line["kind"] == "member"):
            if (name := event.split()[0]) in self.base.ledger["left_out"]:
                self._warn(event)
            elif name != self.name and not self.base.ledger["has_ended"]:
                logger.info("round %d: %s", self.base.number, event)
        return rounds, self.base.ledger

    def _has_newer(self) -> bool:
        """Read a newer result, if there is one."""
        number = self.rounds.newest(self.base.number)
        found = None if number in (None, self.base.number) else self.rounds.result(number)
        if number is None or (found is not None and found.ledger["run"] != self.ledger.run):
            raise UsageError(f"{self.rounds.run.path}: the run was removed or replaced; start this job again")
        if found is not None and found.number > self.base.number:
            self._newer = found
        return self._newer is not None

    def _look(self) -> Next:
        """Look for a newer result, and whether the change is due. This is called between the steps of a round."""
        if self._has_newer():
            return Next.RESULT
        return Next.DUE if self.rounds.is_due(self.base.number, self.about.data) else Next.NOTHING

    def _wait(self) -> Next:
        """Look after the change is given, and close the round if no living member is still to come.

        The member that comes last finds all changes at once. Since two may miss each other, and since members die, the
        first by name keeps looking at the others. The rest do so only once a second.
        """
        if self._has_newer():
            return Next.RESULT
        if (now := time.monotonic()) < self._lists_at and self.wish is not Wish.HURRY:
            return Next.NOTHING
        number = self.base.number
        changes = self.rounds.changes(number) | self._own_change
        missing = sorted({*self.signs.names(), *self.ledger.members} - {*changes, self.name})
        self._lists_at = now if self.name == min(changes, default=self.name) else now + LONGEST
        if awaited := list(filter(self.signs.is_alive, missing)):
            if now > self._says_at:
                self._says_at = math.inf
                logger.info("round %d: waiting for %s", number + 1, listed(awaited, 5))
            return Next.OTHERS
        while (closer := self.rounds.claim(number, self._claims, self.name)) != self.name:
            if self.signs.is_alive(closer):
                return Next.OTHERS
            self._claims += 1
            if not closer:  # the round may have been deleted
                return Next.NOTHING
        changes |= self.rounds.changes(number) if missing else {}  # a member may have given its change, and left
        for name in set(missing) - changes.keys():
            self.signs.remove(name)
        seconds = now - self._began
        following = partial(next_result, self.base, files=changes, seconds=seconds, eval_every=self._eval_every)
        self.rounds.close_round(self.base, self.name, following, self.worker.write_weights)
        return Next.RESULT if self._has_newer() else Next.NOTHING

"""Ranks that go at their own pace: each takes the next batch when it is ready, until all meet."""

from typing import Any

import numpy as np

from mpitrain.parallel.strategies.strategy import NOTHING
from mpitrain.parallel.tickets import WorkQueue
from mpitrain.training.batches import Batches, Totals
from mpitrain.training.trainer.passes import Meeting, Passes


class OwnPace(Passes):
    """Passes over the batches that a rank draws from a queue. `until` is the step at which the ranks meet next."""

    has_own_pace = True
    until: int

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._queue = WorkQueue(self.world)
        self._asked = np.zeros(len(NOTHING))
        self._first = 0  # the step at which the count began
        self._taken = 0  # this rank's steps since

    def deal(self, samples: Any, ignored: int | None) -> Batches:
        self._batches = super().deal(samples, ignored)
        self.until = self._batches.last
        return self._batches

    def continue_at(self, done: int) -> None:
        self._queue.begin(done * self.world.size)
        self._first = done
        self._taken = 0

    def next_step(self, done: int, asked: tuple[float, ...]) -> int | Meeting:
        """Draw the next batch, whose samples this rank then has. If none is left, or any rank has `asked` for
        something, meet the others instead."""
        self._asked += asked
        if any(asked):
            self._queue.shut()
        ticket = self._queue.take(self.until * self.world.size)
        if ticket is None:
            return self._meet()
        step, place = divmod(ticket, self.world.size)
        self._batches.stand_in(place)
        self._taken += 1
        self.strategy.take_pace((step + 1 - self._first) / self._taken)  # else the data of fast ranks would count more
        return step

    def forward_and_backward(self, batches: Batches, step: int, counted: Totals) -> None:
        self.strategy.take_targets(counted.targets)
        super().forward_and_backward(batches, step, counted)

    def _meet(self) -> Meeting:
        """Wait for all others. Collective."""
        self.strategy.rest()
        taken = self._queue.meet(self.until * self.world.size)
        self.strategy.met()
        asked = tuple(map(float, self.world.allreduce(self._asked)))
        self._asked = np.zeros(len(NOTHING))
        return Meeting(taken // self.world.size, asked)

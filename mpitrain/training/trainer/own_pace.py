"""Ranks that go at their own pace: each takes the next batch when it is ready, until all meet."""

from typing import NamedTuple

import numpy as np

from mpitrain.parallel.strategies.strategy import NOTHING, Strategy
from mpitrain.parallel.tickets import WorkQueue
from mpitrain.training.batches import Batches
from mpitrain.world import World


class Meeting(NamedTuple):
    """Where all ranks are, in steps, and the sums of what they have asked since the last one."""

    done: int
    asked: tuple[float, ...]


class OwnPace:
    """`until`: the step at which ranks meet next."""

    def __init__(self, world: World, strategy: Strategy, batches: Batches):
        self.world, self.strategy, self.batches = world, strategy, batches
        self.until = batches.last
        self._queue, self._asked = WorkQueue(world), np.zeros(len(NOTHING))

    def next_step(self, asked: tuple[float, ...]) -> int | None:
        """Which one the next batch is of, whose samples this rank then has; None if there is none left, or any rank has
        `asked` for something: then all `meet`."""
        self._asked += asked
        if any(asked):
            self._queue.shut()
        ticket = self._queue.take(self.until * self.world.size)
        if ticket is None:
            return None
        step, place = divmod(ticket, self.world.size)
        self.batches.stand_in(place)
        return step

    def meet(self) -> Meeting:
        """Wait for all others. Collective."""
        self.strategy.rest()
        taken = self._queue.meet(self.until * self.world.size)
        self.strategy.met()
        asked = tuple(map(float, self.world.allreduce(self._asked)))
        self._asked = np.zeros(len(NOTHING))
        return Meeting(taken // self.world.size, asked)

    def begin(self, done: int) -> None:
        """All ranks are at this step. Collective."""
        self._queue.begin(done * self.world.size)

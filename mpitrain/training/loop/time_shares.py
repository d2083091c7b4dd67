"""Where a run's time goes: how long each rank computes, communicates and waits for the slowest one.

In an exchange nobody can be done before the last rank has arrived. So a rank waits from its own arrival until the
last one's, and communicates from then until the exchange ends; all ranks read one clock (`World.now`). The arrivals are
compared once an epoch, so that this costs a few small messages in hundreds of steps. Where ranks also wait for each
other elsewhere, as in a pipeline, nobody can tell the two apart: they are one number.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from mpitrain.engines.agreement import combined, first_rank
from mpitrain.training.loop.timeline import OF_WHICH_DATA, Timeline
from mpitrain.training.trainer.base import StepDone
from mpitrain.world import World


class Shares(NamedTuple):
    """Seconds, mean over ranks. `waiting` is None if it is in `communicating`. `slowest` did least of the last one that
    is there: if that is `waiting`, the others waited for it longest. `data` is the part of `computing` in which
    ranks waited for their data; None if that is not known."""

    computing: float
    communicating: float
    waiting: float | None
    slowest: int
    data: float | None = None

    @property
    def communication_share(self) -> float:
        """Communicating and waiting, of all."""
        exchanging = self.communicating + (self.waiting or 0.0)
        return exchanging / (self.computing + exchanging) if exchanging else 0.0

    @property
    def fields(self) -> dict[str, float | None]:
        """The entries that the metrics and the summary have of these times."""
        times = {f"{part}_seconds": getattr(self, part) for part in (*PARTS, "data")}
        return times | {"slowest_rank": self.slowest}


PARTS = "computing", "communicating", "waiting"
TOGETHER = "computing", "communicating or waiting"

SHARED_CORES = "ranks share cores"
"""What is said instead of the share of communication, and of a slow rank, if a host has more ranks than cores."""

WORTH_SHOWING = 0.1
"""The share of the steps' time from which on the wait for data gets a line of its own."""


class TimeShares:
    """Collects steps, and resolves them into shares. `parts`: `PARTS` if ranks wait for each other only when all
    exchange, at the end of each step; else `TOGETHER`. `timeline`: what writes some of them down. Unless it
    `sees_data`, the program reads them itself."""

    def __init__(
        self, world: World, parts: Sequence[str] = PARTS, timeline: Timeline | None = None, sees_data: bool = True
    ):
        self._sees_data = sees_data
        self.world, self.parts, self.timeline = world, parts, timeline
        self.step_seconds: list[float] = []
        self.samples = 0
        self._open: list[StepDone] = []
        self._totals = np.zeros(len(parts) + 1)  # of this rank, and at last for data

    def add(self, done: StepDone) -> None:
        self._open.append(done)
        if done.samples:
            self.step_seconds.append(done.ended - done.begun)
        self.samples += done.samples
        if self.timeline is not None:
            self.timeline.add(done)

    def resolve(self) -> Shares:
        """Shares of the steps added since the last call. Collective."""
        arrivals = np.array([step.exchanged.arrived for step in self._open])
        last_arrivals = np.array(combined(self.world, arrivals, "max")) if self.parts == PARTS else arrivals
        own = divide_time(self._open, last_arrivals)[: len(self.parts)]
        data = np.array([step.data_seconds for step in self._open])
        if self.timeline is not None:
            most = combined(self.world, [self.timeline.a_step, own.sum()], "max")
            self.timeline.write(self._open, dict(zip((*self.parts, OF_WHICH_DATA), (*own, data), strict=True)), *most)
        sums = np.append(own.sum(axis=1), data.sum())
        self._totals += sums
        self._open = []
        return self._summed(sums)

    @property
    def computing(self) -> float:
        """The seconds that this rank has computed in all resolved steps."""
        return float(self._totals[0])

    @property
    def total(self) -> Shares:
        """Shares of all resolved steps. Collective."""
        return self._summed(self._totals)

    def _summed(self, own: np.ndarray) -> Shares:
        """Return the shares of all ranks, given this rank's seconds in each part and for data. Collective."""
        world = self.world
        computing, communicating, *waiting, data = (total / world.size for total in combined(world, own))
        slowest = first_rank(world, own[-2] == combined(world, own[-2], "min")) or 0
        return Shares(computing, communicating, next(iter(waiting), None), slowest, data if self._sees_data else None)


def divide_time(steps: Sequence[StepDone], last_arrivals: np.ndarray) -> np.ndarray:
    """(3, steps): seconds computing, communicating and waiting of one rank, given when each exchange's last rank
    arrived."""
    rows = [(s.begun, s.exchanged.arrived, s.exchanged.ended, s.ended, s.exchanged.overlapped) for s in steps]
    begun, arrived, ended, done, overlapped = np.array(rows, np.float64).reshape(-1, 5).T
    waiting = np.clip(last_arrivals, arrived, ended) - arrived
    communicating = overlapped + (ended - arrived) - waiting
    return np.array([(done - begun) - waiting - communicating, communicating, waiting])

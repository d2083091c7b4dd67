"""Where a run's time goes: how long each rank computes, communicates and waits for the slowest one.

In an exchange nobody can be done before the last rank has arrived. So a rank waits from its own arrival until the
last one's, and communicates from then until the exchange ends; all ranks read one clock (`World.now`). The arrivals are
compared once an epoch, so that this costs a few small messages in hundreds of steps. Where ranks also wait for each
other elsewhere, as in a pipeline, nobody can tell the two apart: they are one number.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from mpitrain.engines.agreement import first_rank
from mpitrain.training.loop.timeline import Timeline
from mpitrain.training.trainer.base import StepDone
from mpitrain.world import World


class Shares(NamedTuple):
    """Seconds, mean over ranks. `waiting` is None if it is in `communicating`. `slowest` did least of the last one that
    is there: if that is `waiting`, the others waited for it longest."""

    computing: float
    communicating: float
    waiting: float | None
    slowest: int

    @property
    def communication_share(self) -> float:
        """Communicating and waiting, of all."""
        exchanging = self.communicating + (self.waiting or 0.0)
        return exchanging / (self.computing + exchanging) if exchanging else 0.0

    @property
    def fields(self) -> dict[str, float | None]:
        """The entries that the metrics and the summary have of these times."""
        return {f"{part}_seconds": getattr(self, part) for part in PARTS} | {"slowest_rank": self.slowest}


PARTS = "computing", "communicating", "waiting"
TOGETHER = "computing", "communicating or waiting"


class TimeShares:
    """Collects steps, and resolves them into shares. `parts`: `PARTS` if ranks wait for each other only when all
    exchange, at the end of each step; else `TOGETHER`. `timeline`: what writes some of them down."""

    def __init__(self, world: World, parts: Sequence[str] = PARTS, timeline: Timeline | None = None):
        self.world, self.parts, self.timeline = world, parts, timeline
        self.step_seconds: list[float] = []
        self.samples = 0
        self._open: list[StepDone] = []
        self._totals = np.zeros(len(parts))  # of this rank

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
        last_arrivals = self.world.allreduce(arrivals, "max") if self.parts == PARTS else arrivals
        own = divide_time(self._open, last_arrivals)[: len(self.parts)]
        if self.timeline is not None:
            most = self.world.allreduce(np.array([self.timeline.a_step, own.sum()]), "max").tolist()
            self.timeline.write(self._open, dict(zip(self.parts, own, strict=True)), *most)
        self._totals += own.sum(axis=1)
        self._open = []
        return _summed(self.world, own.sum(axis=1))

    @property
    def computing(self) -> float:
        """The seconds that this rank has computed in all resolved steps."""
        return float(self._totals[0])

    @property
    def total(self) -> Shares:
        """Shares of all resolved steps. Collective."""
        return _summed(self.world, self._totals)


def divide_time(steps: Sequence[StepDone], last_arrivals: np.ndarray) -> np.ndarray:
    """(3, steps): seconds computing, communicating and waiting of one rank, given when each exchange's last rank
    arrived."""
    rows = [(s.begun, s.exchanged.arrived, s.exchanged.ended, s.ended, s.exchanged.overlapped) for s in steps]
    begun, arrived, ended, done, overlapped = np.array(rows, np.float64).reshape(-1, 5).T
    waiting = np.clip(last_arrivals, arrived, ended) - arrived
    communicating = overlapped + (ended - arrived) - waiting
    return np.array([(done - begun) - waiting - communicating, communicating, waiting])


def _summed(world: World, own: np.ndarray) -> Shares:
    """Return the shares of all ranks, given this rank's seconds in each part. Collective."""
    computing, communicating, *waiting = (world.allreduce(own.copy()) / world.size).tolist()
    slowest = first_rank(world, own[-1] == world.allreduce(own[-1:].copy(), "min")[0])
    return Shares(computing, communicating, waiting[0] if waiting else None, slowest or 0)

"""What the parts of the doctor's report have in common: a time budget, records, and a finding."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TypeVar

import numpy as np

from mpitrain.tools.doctor.checks import Judgement
from mpitrain.tools.doctor.facts import Facts
from mpitrain.tools.measure.records import Record
from mpitrain.world import World

Step = TypeVar("Step")


@dataclass
class Occasion:
    """What a part works with: its own world of all ranks, this rank's facts, and the time at which it should end."""

    world: World
    here: Facts
    page: Path
    ends: float
    is_cut_short: bool = False

    def in_time(self, steps: Iterable[Step]) -> Iterator[Step]:
        """Yield the steps, as long as one more like the last ends in time on all ranks. Collective."""
        last = 0.0
        for step in steps:
            began = time.monotonic()
            if self.world.allreduce(np.array([began + last > self.ends], np.int32), "max")[0]:
                self.is_cut_short = True
                return
            yield step
            last = time.monotonic() - began

    @contextmanager
    def among(self, color: int | None) -> Iterator[World | None]:
        """Yield the world of the ranks that give the same `color`; None for those that give None. Collective."""
        world = self.world.split(color)
        yield world
        if world is not None:
            world.close()


class Part(NamedTuple):
    """A measurement that should take at most so many `seconds`.

    All ranks run `measure`, which yields each record as soon as it has it. Rank 0 keeps its records, and gives them to
    `judge`. If there are none, the report says what the part `needs`. A part that `needs_plausible_times` does
    not run once the records of an earlier one have failed its `are_plausible`.
    """

    name: str
    seconds: float
    measure: Callable[[Occasion], Iterable[Record]]
    judge: Callable[[Sequence[Record]], Judgement]
    needs: str = ""
    are_plausible: Callable[[Sequence[Record]], bool] | None = None
    needs_plausible_times: bool = False

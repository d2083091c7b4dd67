"""--profile: time some of a run's first steps by layer, and make tables of that."""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from mpitrain.base.messages.sizes import format_size
from mpitrain.engines.agreement import gathered_values
from mpitrain.nn.hooks import replaced
from mpitrain.nn.profile import COUNTING, LOSS, LayerProfile, LayerTimes
from mpitrain.training.loop.results import Listing
from mpitrain.training.trainer.base import BaseTrainer, StepDone

WARM_UP, STEPS = 2, 5
"""The steps that are left out, since they allocate memory, and those that are timed."""

MOST_ROWS = 30
"""The most layers in a table on the screen."""

Rows = Sequence[Sequence[Any]]
"""A row for each layer of a stage: name, kind, seconds of forward and backward, operations, and bytes kept."""


class StepProfile:
    """Takes the next steps of a trainer, and measures some of them."""

    def __init__(self, trainer: BaseTrainer):
        self._trainer = trainer
        left = trainer.batches.last - trainer.done
        self._first = trainer.done + max(0, min(WARM_UP, left - 1))
        self._end = min(self._first + STEPS, trainer.batches.last)
        parts = [part for one in trainer.bound_learners.values() for part in one.partition.stage.parts]
        self._profile = LayerProfile(parts, trainer.world.wait_for_compute)
        self._steps: list[StepDone] = []

    @property
    def is_complete(self) -> bool:
        """Whether it has measured enough."""
        return self._trainer.done >= self._end and bool(self._steps)

    def step(self, take: Callable[[], StepDone]) -> StepDone:
        """Return what `take` returns, which takes a step."""
        trainer, profile = self._trainer, self._profile
        if trainer.done < self._first:
            return take()
        with (
            profile.measuring(),
            replaced(trainer.passes, "is_plain", True),
            replaced(trainer.replica, "loss", partial(profile.timed, LOSS, False, trainer.replica.loss)),
        ):
            done = take()
        self._steps += [] if done.met else [done]
        return done

    def stages(self) -> list[Rows]:
        """Return the rows of each stage of the pipeline, on the first one. Collective for the stages."""
        rows, count = dict(self._profile.rows), len(self._steps)
        data = sum(done.data_seconds for done in self._steps)
        rest = sum(done.ended - done.begun for done in self._steps) - data
        rest -= sum(row.forward + row.backward for row in rows.values())
        rows.pop(COUNTING, None)
        if self._trainer.world.engine != "virtual":  # whose steps take a model's time
            rows |= {"(data)": LayerTimes(forward=data), "(update, waits, the rest)": LayerTimes(backward=max(0, rest))}
        own = [
            (path or "(the model)", row.kind, row.forward / count, row.backward / count, row.flops / count, row.kept)
            for path, row in rows.items()
            if row.forward or row.backward
        ]
        return gathered_values(self._trainer.mesh["pipeline"], own)


def profile_listings(stages: Sequence[Rows], most: float = math.inf) -> Iterator[Listing]:
    """Yield a table for each stage. Of more than `most` rows it has the slowest, in the order of the model."""
    head = "layer", "forward ms", "backward ms", "share", "GFlop/s", "kept"
    for number, rows in enumerate(stages):
        total = sum(row[2] + row[3] for row in rows) or 1.0
        slowest = sorted(rows, key=lambda row: -row[2] - row[3])
        others = slowest[int(min(most, len(rows))) :]
        shown = [row for row in rows if row not in others]
        if others:
            shown.append((f"{len(others)} others", "", *map(sum, list(zip(*others, strict=True))[2:])))
        cells = [
            (
                f"{name} ({kind})" if kind and name[:1] != "(" else name,
                *(f"{1e3 * seconds:.3f}" if seconds else "" for seconds in (forward, backward)),
                f"{(forward + backward) / total:.1%}",
                f"{flops / (forward + backward) / 1e9:.3g}" if flops else "",
                format_size(kept) if kept else "",
            )
            for name, kind, forward, backward, flops, kept in shown
        ]
        where = f"stage {number}" if len(stages) > 1 else "rank 0"
        yield Listing(f"A step on {where}, by layer: {1e3 * total:.2f} ms", head, cells)

"""The terms that modules add to the loss: their sums by name, over microbatches, stages and ranks.

No rank knows which names the others have: a term may arise in one stage, or for some samples only. So names travel with
the sums. These are added exactly and rounded once, so that their bits do not depend on which rank has which summand.
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import numpy as np

from mpitrain.engines.agreement import rows
from mpitrain.errors import UsageError
from mpitrain.models.task import Task
from mpitrain.training.store.metric_fields import is_built_in
from mpitrain.world import World

Summands = list[tuple[str, Any]]
"""Names of terms, each with a number: a float, or an array of no dimension on a device."""


class Terms:
    """What the modules of one rank have added to the loss since `begin`. Without modules it never communicates."""

    def __init__(self) -> None:
        self.has_modules = False  # in any stage of the network
        self.summands: Summands = []

    def begin(self) -> None:
        """Forget the terms of earlier passes."""
        self.summands = []

    def log(self, name: str, total: Any) -> None:
        """Take the sum of a term over some samples; see `Conditions.log`."""
        if not isinstance(name, str) or not name:
            raise UsageError(f"add_loss({name!r:.40}, ...): expected a name first, as in add_loss('kl', term)")
        self.summands.append((name, total))

    def means(self, world: World, samples: int, task: Task) -> dict[str, float]:
        """Return the mean of each term over the `samples` of all ranks of a world. Collective.

        Raises:
            UsageError: A term has the name of another result of the run.
        """
        if not self.has_modules:
            return {}
        sums = sums_by_name(world, self.summands)
        for name in sums:
            if is_built_in(name) or name in (task.score.key, *(metric.name for metric in task.metrics)):
                raise UsageError(
                    f"add_loss({name!r}, ...): another result of the run has this name, expected one of its own",
                    agreed=world.size > 1,
                )
        return {name: total / (samples or 1) for name, total in sums.items()}


def sums_by_name(world: World, summands: Iterable[tuple[str, Any]]) -> dict[str, float]:
    """Return the sum of each name over all ranks, sorted by name. Collective."""
    numbers = defaultdict[str, list[float]](list)
    for name, number in summands:
        numbers[name].append(float(number))
    if world.size > 1:
        own = json.dumps({name: _expansion(some) for name, some in numbers.items()}).encode() if numbers else b""
        longest, numbers = int(world.allreduce(np.array([len(own)]), "max")[0]), defaultdict(list)
        for row in rows(world, np.frombuffer(own.ljust(longest), np.uint8)) if longest else ():
            for name, some in json.loads(row.tobytes().strip() or b"{}").items():
                numbers[name] += some
    return {name: _rounded_sum(numbers[name]) for name in sorted(numbers)}


def _rounded_sum(numbers: list[float]) -> float:
    return math.fsum(numbers) if math.isfinite(sum(map(abs, numbers))) else sum(numbers)


def _expansion(numbers: list[float]) -> list[float]:
    """Return a few floats with exactly the same sum: the rounded sum, then what it lacks, and so on."""
    found = [_rounded_sum(numbers)]
    while math.isfinite(sum(map(abs, numbers + found))) and (rest := math.fsum(numbers + [-one for one in found])):
        found.append(rest)
    return found

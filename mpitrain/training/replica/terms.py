"""The terms that modules add to the loss: their sums by name, over microbatches, stages and ranks.

No rank knows which names the others have: a term may arise in one stage, or for some samples only. So names travel
first. The sums are added exactly and rounded once, so that their bits do not depend on which rank has which summand.
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import numpy as np

from mpitrain.engines.agreement import different_texts
from mpitrain.errors import UsageError
from mpitrain.models.task import Task
from mpitrain.training.store.metric_fields import is_built_in
from mpitrain.world import World

Summands = list[tuple[str, Any]]
"""Names of terms, each with a number: a float, or an array of no dimension on a device."""


class Terms:
    """The loss terms that one rank's modules have added since `begin`. Without modules it never communicates."""

    def __init__(self) -> None:
        self.has_modules = False  # in any stage of the network
        self.repeats = 1  # the ranks that log the same term: those that share a field
        self.summands: Summands = []
        self.have_none: World | None = None  # ranks that are known to have no summands

    def begin(self) -> None:
        """Forget the terms of earlier passes."""
        self.summands, self.have_none = [], None

    def log(self, name: str, total: Any) -> None:
        """Record `total`, the sum of the loss term `name` over some samples; see `Conditions.log`."""
        if not isinstance(name, str) or not name:
            raise UsageError(f"add_loss({name!r:.40}, ...): expected a name first, as in add_loss('kl', term)")
        self.summands.append((name, total if self.repeats == 1 else total / self.repeats))

    def means(self, world: World, samples: int, task: Task, weight: float = 1) -> dict[str, float]:
        """Return the mean of each term over the `samples` of all ranks; this rank's have a `weight`. Collective.

        Raises:
            UsageError: A term has the name of another result of the run.
        """
        if not self.has_modules or world is self.have_none or (world.size == 1 and not self.summands):
            return {}
        sums = sums_by_name(world, ((name, weight * float(total)) for name, total in self.summands))
        for name in sums:
            if is_built_in(name) or name in (task.score.key, *(metric.name for metric in task.metrics)):
                raise UsageError(
                    f"add_loss({name!r}, ...): another result of the run has this name, expected one of its own",
                    agreed=world.size > 1,
                )
        return {name: total / (samples or 1) for name, total in sums.items()}


UNIT, DIGITS = 1 << 1074, 67
"""The format of exact sums: a finite float times `UNIT` is an integer, and their sum fits in `DIGITS` 32-bit digits."""


def sums_by_name(world: World, summands: Iterable[tuple[str, Any]]) -> dict[str, float]:
    """Return the sum of the `summands` of each name over all ranks, sorted by name. Collective."""
    numbers = defaultdict[str, list[float]](list)
    for name, number in summands:
        numbers[name].append(float(number))
    if world.size == 1:
        return {name: _rounded_sum(numbers[name]) for name in sorted(numbers)}
    said = different_texts(world, json.dumps(sorted(numbers)) if numbers else "")
    names = sorted({name for text in said for name in json.loads(text)})
    sums = world.allreduce(np.array([_digits(numbers[name]) for name in names], np.int64)).tolist() if names else []
    return dict(zip(names, map(_number, sums), strict=True))


def _rounded_sum(numbers: list[float]) -> float:
    return math.fsum(numbers) if math.isfinite(sum(map(abs, numbers))) else sum(numbers)


def _digits(numbers: list[float]) -> list[int]:
    """Return the exact sum of the finite `numbers` in digits of 32 bits, and how many are NaN, inf and -inf."""
    ratios = (number.as_integer_ratio() for number in numbers if math.isfinite(number))
    total = sum(above * (UNIT // below) for above, below in ratios)
    *lower, highest = np.frombuffer(total.to_bytes(4 * DIGITS, "little", signed=True), "<u4").tolist()
    others = sum(map(math.isnan, numbers)), numbers.count(math.inf), numbers.count(-math.inf)
    return [*lower, highest - (total < 0) * (1 << 32), *others]


def _number(digits: list[int]) -> float:
    """Return the float that is nearest to a sum of `_digits`."""
    if any(digits[DIGITS:]):
        return sum(one for one, count in zip((math.nan, math.inf, -math.inf), digits[DIGITS:], strict=True) if count)
    total = sum(digit << 32 * place for place, digit in enumerate(digits[:DIGITS]))
    try:
        return total / UNIT
    except OverflowError:
        return math.inf if total > 0 else -math.inf

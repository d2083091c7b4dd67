"""Which trials a sweep has: all combinations of the values of some options, or random ones."""

import math
import random
import re
from collections.abc import Iterator, Sequence
from itertools import islice, product
from typing import Any, NamedTuple

from mpitrain.errors import UsageError

MOST_TRIALS = 10_000

LONGEST_NAME = 200
"""Bytes; file systems allow 255."""


class Value(NamedTuple):
    """A value of an option: as it is typed, and as `Config` holds it."""

    text: str
    parsed: Any


class Range(NamedTuple):
    """The numbers from `low` to `high`, both included. With `log`, each power of ten is drawn equally often."""

    low: float
    high: float
    log: bool = False

    @property
    def is_whole(self) -> bool:
        return isinstance(self.low, int)

    def at(self, share: float) -> Value:
        """Return the number that lies at this `share` of the range, from 0 to below 1, with few digits."""
        low, high = self.low, self.high + self.is_whole
        number = low ** (1 - share) * high**share if self.log else low * (1 - share) + high * share
        if self.is_whole:
            number = math.floor(number)
        else:
            shared_digits = math.floor(math.log10(max(abs(low), abs(high)) / (high - low)))  # as in 0.999..0.9999
            number = float(f"{number:.{3 + max(0, shared_digits)}g}")
        number = min(max(number, self.low), self.high)
        return Value(repr(number), number)


class Axis(NamedTuple):
    """An `option` that varies, without its dashes; its `field` in `Config`; and what it may be."""

    option: str
    field: str
    values: Sequence[Value] | Range

    @property
    def text(self) -> str:
        """The values, as --vary takes them."""
        if isinstance(self.values, Range):
            return f"{self.values.low}..{self.values.high}{':log' * self.values.log}"
        return ",".join(f"[{value.text}]" if "," in value.text else value.text for value in self.values)

    @property
    def size(self) -> float:
        """The number of its values, which may be infinite."""
        if isinstance(self.values, Range):
            return self.values.high - self.values.low + 1 if self.values.is_whole else math.inf
        return len(self.values)

    def all(self) -> Sequence[Value]:
        """Return all values, of which there must be a finite number."""
        if isinstance(self.values, Range):
            return [Value(str(number), number) for number in range(int(self.values.low), int(self.values.high) + 1)]
        return self.values

    def at(self, share: float) -> Value:
        """Return the value for a uniform random number from 0 to below 1."""
        return self.values.at(share) if isinstance(self.values, Range) else self.values[int(share * len(self.values))]


Combination = tuple[Value, ...]
"""A value for each axis."""


def combinations(axes: Sequence[Axis], trials: int | None, seed: int) -> list[Combination]:
    """Return all combinations, or so many different random `trials`. `UsageError` if there are too many, or too few.

    The same `seed` gives the same ones, and more trials begin with those of fewer.
    """
    count = math.prod(axis.size for axis in axes)
    if trials is None:
        for axis in axes:
            if isinstance(axis.values, Range) and (axis.values.log or not axis.values.is_whole):
                raise UsageError(f"--vary {axis.option}={axis.text}: expected --trials N with it, to draw N values")
        if count > MOST_TRIALS:
            raise UsageError(f"--vary: {count:,} combinations, expected at most {MOST_TRIALS:,}; --trials N draws N")
        return list(product(*(axis.all() for axis in axes)))
    if not 1 <= trials <= MOST_TRIALS:
        raise UsageError(f"--trials {trials}: expected 1 to {MOST_TRIALS:,}")
    found: dict[Combination, None] = {}
    for combination in islice(_draws(axes, seed), 100 * trials + 1000) if trials <= count else ():
        found[combination] = None
        if len(found) == trials:
            return list(found)
    raise UsageError(
        f"--trials {trials}: expected at most {len(found) or count}, the number of different combinations; without "
        f"--trials, all values of lists are combined"
    )


def _draws(axes: Sequence[Axis], seed: int) -> Iterator[Combination]:
    generator = random.Random(seed)  # Python promises the same `random()` in all versions, and nothing else
    while True:
        yield tuple(axis.at(generator.random()) for axis in axes)


def named(axes: Sequence[Axis], chosen: Sequence[Combination]) -> dict[str, Combination]:
    """Return the combinations by the names of their folders, such as lr=0.1,seed=2. Shells need no quotes for them."""
    found: dict[str, Combination] = {}
    for combination in chosen:
        texts = (re.sub(r"[^\w.+=-]+", "_", value.text).strip("_") for value in combination)
        whole = ",".join(f"{axis.option}={text}" for axis, text in zip(axes, texts, strict=True))
        name = whole.encode()[:LONGEST_NAME].decode(errors="ignore")
        found[f"{name},{len(found) + 1}" if name in found else name] = combination
    return found

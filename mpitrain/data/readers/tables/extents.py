"""How far the numbers of a column reach, and which of them are evidently codes for a missing cell, such as -9999."""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

HUGE = 1e20
"""Any number of this size may be a code: NetCDF has 9.97e36, and CMIP has 1e20."""

MOST_CODES = 4  # at each end of a batch


def with_float32(codes: Iterable[float]) -> list[float]:
    """Return these codes, and what a file of float32 makes of those that are not small whole numbers."""
    codes = list(codes)
    with np.errstate(over="ignore"):
        return codes + [float(np.float32(code)) for code in codes if code % 1 or abs(code) >= HUGE]


_SIZES = [
    *(float("9" * digits + end) for digits in range(2, 11) for end in ("", ".9", ".99", ".999", "7", "8")),
    *(digit * ones for digit in (6.0, 7.0, 8.0) for ones in (111, 1111, 11111)),
    *(999.0 * 10**power for power in range(5, 8)),
    *(32767.0, 2147483647.0),
]
CODES = frozenset(
    with_float32([*_SIZES, *(-size for size in _SIZES), -9, -9.99, -9.999, -999.25, -32768, 65535, -2147483648])
)
"""The numbers that people and programs write in the place of a missing one."""


@dataclass
class Extent:
    """The range of a column's numbers. Those at its ends that look like `codes` are counted, and are not in it."""

    low: float = math.inf
    high: float = -math.inf
    codes: Counter[float] = field(default_factory=Counter)

    def add(self, values: np.ndarray) -> float:
        """Take in some numbers, with NaN for missing ones. Return the greatest size among them."""
        size = 0.0
        for _ in range(MOST_CODES + 1):
            low, high = float(np.fmin.reduce(values, initial=np.inf)), float(np.fmax.reduce(values, initial=-np.inf))
            size = max(size, -low, high)
            codes = [end for end in {low, high} if end in CODES or HUGE <= abs(end) < math.inf]
            if not codes:
                break
            for code in codes:
                others = values[values != code]
                self.codes[code] += len(values) - len(others)
                values = others
        self.low, self.high = min(self.low, low), max(self.high, high)
        return size

    def to_list(self) -> list[Any]:
        """Return the extent in a form that JSON holds."""
        return [self.low, self.high, list(self.codes.items())]

    @classmethod
    def of_lists(cls, parts: Iterable[list[Any]]) -> "Extent":
        """Return the extent of a column from the `to_list` of its parts."""
        whole = cls()
        for low, high, codes in parts:
            whole.low, whole.high = min(whole.low, low), max(whole.high, high)
            whole.codes.update(dict(codes))
        return whole

    @property
    def ends(self) -> tuple[float, float]:
        """The lowest and the highest of all numbers, with the codes."""
        return min([self.low, *self.codes]), max([self.high, *self.codes])

    def evident_codes(self, is_varied: bool, trained: tuple[float, float] | None = None) -> list[float]:
        """Return the codes that are far from all other numbers, and from those that a run was `trained` with.

        A code must be further away if the column has few different numbers, as prices do, or if it occurs only once.
        """
        low, high = (min(self.low, trained[0]), max(self.high, trained[1])) if trained else (self.low, self.high)

        def is_evident(code: float, count: int) -> bool:
            if abs(code) >= HUGE:
                return abs(code) > 1e6 * max(-low, high)
            factor = 2 if trained else (2 if is_varied else 5) * (5 if count == 1 else 1)
            return abs(code) > factor * (high if code > 0 else -low) and (count > 1 or abs(code) >= 99)

        return sorted(code for code, count in self.codes.items() if low <= high and is_evident(code, count))

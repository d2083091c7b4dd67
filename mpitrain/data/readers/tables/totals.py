"""Find the rows whose numbers follow from other rows: totals, means and subtotals, in any language.

A cell *matches* if it is the sum or the mean of other rows, up to rounding. Its *chance* is how likely an ordinary
cell of its column would match, too. The chances of a row's numbers are multiplied, and each number that does not match
counts against it. So an outlier is no total, and neither is a row that is near the mean of coarse numbers.

A label counts by how often a row of its table has one that no other row has (the estimate of Good and Turing).
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from mpitrain.data.readers.tables.cells import Coded

CERTAIN, POSSIBLE = 1e-4, 5e-3
"""The chances below which a row at the start or the end of a table is left out, and below which it is named."""

CERTAIN_INSIDE = 1e-8  # of all subtotals together: many more rows are tried
RARE = 0.02  # the chance of a label that marks a row
MISS = 30  # what a number that does not match multiplies a chance by
COMMON = 0.1  # a match with a greater chance says nothing
AT_THE_END, AT_THE_START = 8, 2  # rows
FEWEST = 3  # rows of which a total is made


class Sheet(NamedTuple):
    """Some rows of a file: their `numbers` (rows, columns) with NaN for other cells, and their `labels`.

    A column of numbers gives a column of labels, too: its words, and whether a cell is empty.
    """

    numbers: np.ndarray
    labels: Sequence[Coded]

    def rows(self, which: slice | np.ndarray) -> "Sheet":
        """Return some of the rows."""
        return Sheet(self.numbers[which], [Coded(codes[which], values) for codes, values in self.labels])


class Verdict(NamedTuple):
    """The rows that are no samples, and those that may be none."""

    certain: list[int]
    possible: list[int]


class Match(NamedTuple):
    """The `chance` that an ordinary row would match as well, and whether any number is a sum."""

    chance: float
    sums: bool


def sums_of(numbers: np.ndarray) -> np.ndarray:
    """Return (2, columns): the sum of each column, and how many numbers it has."""
    there = ~np.isnan(numbers)
    return np.stack([np.where(there, numbers, 0).sum(axis=0), there.sum(axis=0)])


def _rounding(numbers: np.ndarray) -> np.ndarray:
    """Return half a unit of each number's last decimal."""
    size, scaled = np.abs(numbers), np.abs(numbers)[..., np.newaxis] * 10.0 ** np.arange(8)
    decimals = np.count_nonzero(np.abs(scaled - np.rint(scaled)) > scaled * 1e-14, axis=-1)
    return np.asarray(np.maximum(0.5001 * 10.0**-decimals * (decimals < 8), size * 1e-7))  # the last as in a float32


class Ordinary:
    """The rows with which a row is compared, to see how unusual it is."""

    def __init__(self, sheet: Sheet):
        self.numbers, self.count = sheet.numbers, len(sheet.numbers)
        self.low, self.high = (one.reduce(sheet.numbers, initial=np.nan) for one in (np.fmin, np.fmax))
        self.rounding = np.fmin.reduce(_rounding(sheet.numbers[:20]), initial=0.5)
        self._labels = sheet.labels

    @cached_property
    def labels(self) -> list[np.ndarray]:
        """How often each label occurs, for each column."""
        return [np.bincount(codes, minlength=len(values)) for codes, values in self._labels]

    def match(self, row: np.ndarray, sums: np.ndarray, group: np.ndarray | None = None) -> Match:
        """Return how well the numbers of a row follow from the `sums_of` other rows: of all, or of a `group`."""
        total, count = sums
        own = _rounding(row)
        summed = np.minimum(self.rounding * np.sqrt(count), 2e-3 * np.abs(total))  # the cells may be rounded, too
        is_sum = (np.abs(row - total) <= own + summed) & (count > 0)
        is_mean = (np.abs(row - total / np.maximum(count, 1)) <= own + summed / np.maximum(count, 1)) & (count > 0)
        within = own + np.where(is_sum, summed, 0)
        near = (np.abs(self.numbers - row) <= within).sum(axis=0) / max(1, self.count)
        if group is not None and len(group):  # such as a year, which the whole group has
            near = np.maximum(near, (np.abs(group - row) <= within).mean(axis=0))
        span = np.fmax(np.fmax(self.high, row) - np.fmin(self.low, row), within)
        outside = (row > self.high) | (row < self.low)
        chance = np.maximum(near, 2 * within / np.maximum(span, 1e-300) / np.where(outside, 1 + self.count, 1))
        telling = (is_sum | is_mean) & (chance < COMMON)
        misses = np.count_nonzero(~np.isnan(row) & ~is_sum & ~is_mean)
        logarithm = np.log(np.maximum(chance[telling], 1e-30)).sum() + misses * math.log(MISS)
        return Match(math.exp(min(0, logarithm)), bool((is_sum & telling).any()))

    def label_chance(self, sheet: Sheet, row: int) -> float | None:
        """Return the chance of the labels of a row that no ordinary row has; None if it has none."""
        new = [
            (1 + (values[codes[row]] != "") * np.count_nonzero(counts == 1)) / (1 + self.count)
            for (codes, values), counts in zip(sheet.labels, self.labels, strict=True)
            if counts[codes[row]] == 0
        ]
        return min(new, default=None)


def summaries(sheet: Sheet, sums: np.ndarray | None = None) -> Verdict:
    """Return the totals and means in the first and last rows of a sheet. `sums` are of its file, if that has more."""
    sums, rows = sums_of(sheet.numbers) if sums is None else sums, len(sheet.numbers)
    last = _at_the_end(sheet, sums, AT_THE_END)
    rest = rows - len(last.certain)
    first = _at_the_end(sheet.rows(np.arange(rest)[::-1]), sums - sums_of(sheet.numbers[rest:]), AT_THE_START)
    return Verdict(*([*(rest - 1 - row for row in top[::-1]), *end] for top, end in zip(first, last, strict=True)))


def _at_the_end(sheet: Sheet, sums: np.ndarray, most: int) -> Verdict:
    """Return the last rows if one of them sums up all before them, and the others are marked, such as a maximum."""
    rows, found = len(sheet.numbers), Verdict([], [])
    most = min(most, rows - FEWEST, rows // 2)
    if most < 1:
        return found
    ordinary = Ordinary(sheet.rows(slice(rows - most)))
    labels = {row: ordinary.label_chance(sheet, row) for row in range(rows - most, rows)}
    for start in range(rows - 1, rows - most - 1, -1):
        before, block = sums - sums_of(sheet.numbers[start:]), range(start, rows)
        if start < rows - 1 and labels[start + 1] is None and labels[start] is None:
            break
        matches = {row: ordinary.match(sheet.numbers[row], before) for row in block}
        chances = {row: match.chance * (labels[row] or 1) for row, match in matches.items() if match.chance < COMMON}
        proofs = [row for row in chances if chances[row] < CERTAIN and (matches[row].sums or labels[row] is not None)]
        if proofs:
            proved = not found.certain and any(matches[row].sums for row in proofs)
            marked = all((labels[row] or 1) < RARE for row in range(start, proofs[0]))
            if (proved or marked) and all(row in proofs or labels[row] is not None for row in block):
                found = Verdict(list(block), [])
        elif start == rows - 1 and chances.get(start, 1) < (CERTAIN if labels[start] is None else POSSIBLE):
            found = Verdict([], [start])
    return found


def may_end_in_summaries(sheet: Sheet) -> bool:
    """Return whether the sums of a large file are worth computing, of which `sheet` has the first and last rows."""
    ordinary = Ordinary(sheet.rows(slice(1, -AT_THE_END)))
    total, count = sums_of(ordinary.numbers)
    mean, span = total / np.maximum(count, 1), ordinary.high - ordinary.low
    for row in (0, len(sheet.numbers) - 1):
        distance, label = np.abs(sheet.numbers[row] - mean), ordinary.label_chance(sheet, row)
        if (distance > 20 * span).any() or (label is not None and (label < RARE or not (distance > span / 20).any())):
            return True
    return False


def subtotals(sheet: Sheet) -> list[int]:
    """Return the rows with a label in common that each sum up the rows since the one before, or until the next."""
    rows = len(sheet.numbers)
    return _below_their_rows(sheet) or sorted(
        rows - 1 - row for row in _below_their_rows(sheet.rows(np.arange(rows)[::-1]))
    )


def _below_their_rows(sheet: Sheet) -> list[int]:
    numbers = sheet.numbers
    for marked in _candidates(sheet):
        others = np.setdiff1d(np.arange(len(numbers)), marked)
        ordinary, found, logarithm, start = Ordinary(sheet.rows(others[:2000])), [], 0.0, 0
        for tried, row in enumerate(marked.tolist(), 1):
            group = numbers[start:row] if start < row else numbers[others]  # the total of all
            chance = ordinary.match(numbers[row], sums_of(group), group).chance
            if chance < 1:
                found.append(row)
                logarithm += math.log(max(chance, 1e-300))
            elif 2 * len(found) < tried:
                break
            start = row + 1
        if len(found) >= 0.7 * len(marked) and logarithm < math.log(CERTAIN_INSIDE):
            return marked.tolist() if len(found) > 2 else found
    return []


def _candidates(sheet: Sheet) -> Iterator[np.ndarray]:
    """Yield sets of rows that share a part of a label, and of which the first may sum up all rows before it."""
    numbers = sheet.numbers[:, :8]
    there = ~np.isnan(numbers)
    values = np.where(there, numbers, 0)
    total, count = np.cumsum(values, axis=0) - values, np.cumsum(there, axis=0) - there
    mean = total / np.maximum(count, 1)
    sums = (np.abs(values - total) <= 0.5 + 2e-3 * np.abs(total)) & (values != 0)
    near = there & (count > 1) & (sums | (np.abs(values - mean) <= 0.5 + 2e-3 * np.abs(mean)))
    firsts = np.flatnonzero((2 * near.sum(axis=1) >= there.sum(axis=1)) & near.any(axis=1))[:2000]
    exact = np.abs(values[firsts] - mean[firsts]) <= _rounding(values[firsts]) + 2e-3 * np.abs(mean[firsts])
    varied = (np.fmax.accumulate(numbers) > np.fmin.accumulate(numbers))[firsts]
    hits = near[firsts] & (sums[firsts] | exact)
    firsts = firsts[(2 * hits.sum(axis=1) >= there[firsts].sum(axis=1)) & (hits & varied).any(axis=1)]
    for codes, texts in sheet.labels if len(firsts) else ():
        first_places = np.full(len(texts), len(codes))
        np.minimum.at(first_places, codes, np.arange(len(codes)))
        starts = firsts[first_places[codes[firsts]] == firsts][:8].tolist()
        if not starts:
            continue
        sharing = defaultdict(list)
        for code, text in enumerate(texts):
            for part in _parts(text):
                sharing[part].append(code)
        for start in starts:
            for part in _parts(texts[codes[start]]):
                marked = np.flatnonzero(np.isin(codes, sharing[part]))
                if marked[0] == start and 3 * len(marked) <= len(codes) + 3:
                    yield marked


def _parts(label: str) -> list[str]:
    """Return what a label may share with others: its words, and its ends for languages without spaces. Itself last."""
    label = label.strip().casefold()
    words = re.findall(r"[^\W\d]{2,}", label)[:4]
    return list(dict.fromkeys([*words, *([] if label.isascii() else [label[-2:], label[:2]]), label]))

"""Find the rows whose numbers follow from other rows: totals, means and subtotals, in any language.

A cell *matches* if it is the sum or the mean of other rows, up to rounding. Its *chance* is how likely an ordinary
cell of its column would match, too. The chances of a row's numbers are multiplied, and each number that does not match
counts against it. So an outlier is no total, and neither is a row that is near the mean of coarse numbers.

A label counts by how often a row of its table has one that no other row has (the estimate of Good and Turing).
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import islice
from typing import NamedTuple

import numpy as np

from mpitrain.data.readers.tables.cells import Coded
from mpitrain.data.readers.tables.delimited import TOTAL

CERTAIN, POSSIBLE = 1e-4, 5e-3
"""The chances below which a row at the start or the end of a table is left out, and below which it is refused."""

CERTAIN_INSIDE = 1e-8  # of all subtotals together: many more rows are tried
RARE = 0.02  # the chance of a label that marks a row
MISS = 30  # what a number that does not match multiplies a chance by
COMMON = 0.1  # a match with a greater chance says nothing
AT_THE_END, AT_THE_START = 8, 2  # rows
LEVELS = 5  # of subtotals
FEWEST = 3  # rows of which a total is made


class Excerpt(NamedTuple):
    """Some rows of a file: their `numbers` (rows, columns) with NaN for other cells, and their `labels`.

    A column of numbers gives a column of labels, too: its words, and whether a cell is empty.
    """

    numbers: np.ndarray
    labels: Sequence[Coded]

    def rows(self, which: slice | np.ndarray) -> "Excerpt":
        """Return some of the rows."""
        return Excerpt(self.numbers[which], [Coded(codes[which], values) for codes, values in self.labels])


class Verdict(NamedTuple):
    """The rows that are no samples, and those that may be none."""

    certain: list[int]
    possible: list[int]


class Match(NamedTuple):
    """The `chance` that an ordinary row would match as well, whether any number is a sum, and how many miss."""

    chance: float
    sums: bool
    misses: int


def sums_of(numbers: np.ndarray) -> np.ndarray:
    """Return (3, columns): the sum of each column, how many numbers it has, and how many other cells."""
    there = ~np.isnan(numbers)
    return np.stack([np.where(there, numbers, 0).sum(axis=0), there.sum(axis=0), (~there).sum(axis=0)])


def _rounding(numbers: np.ndarray) -> np.ndarray:
    """Return half a unit of each number's last decimal."""
    size, scaled = np.abs(numbers), np.abs(numbers)[..., np.newaxis] * 10.0 ** np.arange(8)
    decimals = np.count_nonzero(np.abs(scaled - np.rint(scaled)) > scaled * 1e-14, axis=-1)
    return np.asarray(np.maximum(0.5001 * 10.0**-decimals * (decimals < 8), size * 1e-7))  # the last as in a float32


class Ordinary:
    """The rows with which a row is compared, to see how unusual it is."""

    def __init__(self, excerpt: Excerpt):
        self.numbers, self.count = excerpt.numbers, len(excerpt.numbers)
        self.low, self.high = (one.reduce(excerpt.numbers, initial=np.nan) for one in (np.fmin, np.fmax))
        self.rounding = np.fmin.reduce(_rounding(excerpt.numbers[:20]), initial=0.5)

    def match(self, row: np.ndarray, sums: np.ndarray, group: np.ndarray | None = None) -> Match:
        """Return how well the numbers of a row follow from the `sums_of` other rows: of all, or of a `group`."""
        total, count, gaps = sums
        own = _rounding(row)
        summed = np.minimum(self.rounding * np.sqrt(count), 2e-3 * np.abs(total))  # the cells may be rounded, too
        is_sum = (np.abs(row - total) <= own + summed) & (count > 0)
        is_mean = (np.abs(row - total / np.maximum(count, 1)) <= own + summed / np.maximum(count, 1)) & (count > 0)
        within = own + np.where(is_sum, summed, 0)
        hidden = gaps * self.high * (self.low >= 0) * (5 * gaps <= count)  # at most, in cells that are kept secret
        has_hidden = ~is_sum & (row > np.fmax(total, self.high)) & (row <= total + hidden)
        is_sum, within = is_sum | has_hidden, np.where(has_hidden, (row - total) / 2, within)
        near = (np.abs(self.numbers - row) <= within).sum(axis=0) / max(1, self.count)
        if group is not None and len(group):  # such as a year, which the whole group has
            near = np.maximum(near, (np.abs(group - row) <= within).mean(axis=0))
        span = np.fmax(np.fmax(self.high, row) - np.fmin(self.low, row), within)
        outside = (row > self.high) | (row < self.low)
        chance = np.maximum(near, 2 * within / np.maximum(span, 1e-300) / np.where(outside, 1 + self.count, 1))
        telling = (is_sum | is_mean) & (chance < COMMON)
        misses = int(np.count_nonzero(~np.isnan(row) & ~is_sum & ~is_mean))
        logarithm = np.log(np.maximum(chance[telling], 1e-30)).sum() + misses * math.log(MISS)
        return Match(math.exp(min(0, logarithm)), bool((is_sum & telling).any()), misses)


def _is_like_a_statistic(row: np.ndarray, others: np.ndarray) -> bool:
    """Return whether a row is far nearer than all `others` to their mean, median or an end, in all its columns.

    So is the margin of a pivot table, which is computed from rows that the table has not.
    """
    used = ~np.isnan(row) & (np.fmax.reduce(others) > np.fmin.reduce(others))
    row, others = row[used], others[:, used][~np.isnan(others[:, used]).any(axis=1)]
    if len(row) < 2 or len(others) < 10 or not (spread := others.std(axis=0)).all() or 0 in np.ptp(others, axis=0):
        return False
    for statistic in (np.mean, np.median, np.max, np.min):
        centre = statistic(others, axis=0)
        distance = max(float((np.abs(row - centre) / spread).max()), 1e-9)
        nearest = (np.abs(others - centre) / spread).max(axis=1).min()
        if distance ** min(4, len(row)) < POSSIBLE / 2 and nearest > 1.5 * distance:
            return True
    return False


def _label_chance(excerpt: Excerpt, row: int, ordinary: int, with_gaps: bool = True) -> float | None:
    """Return the chance of a label that no other row has, or of a gap that the first `ordinary` rows have not.

    Return None if the row has neither.
    """
    chances = []
    for codes, values in excerpt.labels:
        counts = np.bincount(codes[:ordinary], minlength=len(values))
        if counts[codes[row]] == 0 and (
            np.count_nonzero(codes == codes[row]) == 1 if values[codes[row]] else with_gaps
        ):
            chances.append((1 + bool(values[codes[row]]) * np.count_nonzero(counts == 1)) / (1 + ordinary))
    return min(chances, default=None)


def summaries(excerpt: Excerpt, sums: np.ndarray | None = None) -> Verdict:
    """Return the totals and means at both ends of an excerpt. `sums` are those of its file, if that has more rows."""
    sums, rows = sums_of(excerpt.numbers) if sums is None else sums, len(excerpt.numbers)
    last = _at_the_end(excerpt, sums, AT_THE_END)
    rest = rows - len(last.certain)
    first = _at_the_end(excerpt.rows(np.arange(rest)[::-1]), sums - sums_of(excerpt.numbers[rest:]), AT_THE_START)
    return Verdict(*([*(rest - 1 - row for row in top[::-1]), *end] for top, end in zip(first, last, strict=True)))


def _at_the_end(excerpt: Excerpt, sums: np.ndarray, most: int) -> Verdict:
    """Return the last rows that sum up all before them, and the marked rows beside them, such as a maximum."""
    rows, certain = len(excerpt.numbers), set[int]()
    most = min(most, rows - FEWEST, rows // 2)
    if most < 1:
        return Verdict([], [])
    ordinary = Ordinary(excerpt.rows(slice(rows - most)))
    label = cache(lambda row: _label_chance(excerpt, row, rows - most))

    def match(row: int, start: int) -> Match:
        return ordinary.match(excerpt.numbers[row], sums - sums_of(excerpt.numbers[start:]))

    def is_summary(row: int, start: int) -> bool:
        """Return whether a row follows from those before `start`. A series that doubles has no sum."""
        found = match(row, start)
        if found.chance >= COMMON or found.chance * (label(row) or 1) >= CERTAIN:
            return False
        if found.sums:
            return start < 4 or not _doubles(excerpt.numbers[[start - 3, start - 2, start - 1, row]])
        return label(row) is not None and not found.misses

    for start in range(rows - 1, rows - most - 1, -1):
        if start < rows - 1 and label(start + 1) is None and label(start) is None:
            break
        marked = [row for row in range(start, rows) if (label(row) or 1) < RARE]
        first_plain = next((row for row in range(start, rows) if row not in marked), rows - 1)
        if any(is_summary(row, start) for row in range(start, first_plain + 1)):
            certain |= {row for row in range(start, rows) if row in marked or is_summary(row, start)}
    if rows - 1 in certain or _doubles(excerpt.numbers[-4:]):
        return Verdict(sorted(certain), [])
    row, last, chance = excerpt.numbers[-1], match(rows - 1, rows - 1), label(rows - 1)
    if chance is None:
        is_repeated = np.array_equal(row, excerpt.numbers[-2], equal_nan=True)  # as the centre of a design is
        possible = last.chance < CERTAIN and not (last.sums or last.misses or is_repeated)
    else:
        huge = chance < RARE and np.count_nonzero(row > 100 * np.abs(ordinary.high)) == len(row) > 1  # of a part
        if not last.sums:  # then a gap says nothing: many samples with one are near the mean, or were filled with it
            chance = _label_chance(excerpt, rows - 1, rows - most, with_gaps=False)
        near = chance is not None and last.chance < COMMON and last.chance * chance < POSSIBLE
        possible = huge or near or (chance is not None and _is_like_a_statistic(row, excerpt.numbers[:-1]))
    return Verdict(sorted(certain), [rows - 1] * bool(possible))


def unlabelled(excerpt: Excerpt, rows: list[int], ends: Sequence[int]) -> list[int]:
    """Return those of the rows that were found which only their numbers tell from the samples.

    At an end of the table, any label or gap that no sample has will do. Inside, where a sample may be the sum of its
    neighbours, it must stand among labels that repeat, say Total, or share a word with other found rows only.
    """
    labelled = set[int]()
    for codes, values in excerpt.labels if rows else ():
        counts = np.bincount(np.delete(codes, rows), minlength=len(values))
        usual = {part for code in np.flatnonzero(counts) for part in _parts(values[code])}
        marks = {row: set(_parts(values[codes[row]])) - usual for row in rows}
        shared = Counter(part for parts in marks.values() for part in parts)
        repeat = 2 * np.count_nonzero(counts == 1) < counts.sum()
        for row, parts in marks.items():
            if any(repeat or row in ends or shared[part] > 1 or TOTAL.fullmatch(part) for part in parts):
                labelled.add(row)
    return sorted(set(rows) - labelled)


def _doubles(rows: np.ndarray) -> bool:
    """Return whether some column doubles from each of these rows to the next."""
    return bool(((np.abs(rows[1:] - 2 * rows[:-1]) <= 0.01 * np.abs(rows[1:])) & (rows[1:] != 0)).all(axis=0).any())


def may_end_in_summaries(excerpt: Excerpt) -> bool:
    """Return whether the sums of a large file are worth computing, of which `excerpt` has the first and last rows."""
    ordinary = Ordinary(excerpt.rows(slice(1, -AT_THE_END)))
    total, count, _ = sums_of(ordinary.numbers)
    mean, span = total / np.maximum(count, 1), ordinary.high - ordinary.low
    rows = len(excerpt.numbers)
    for side in (excerpt, excerpt.rows(np.arange(rows)[::-1])):
        distance, label = np.abs(side.numbers[-1] - mean), _label_chance(side, rows - 1, rows - AT_THE_END)
        if (distance > 20 * span).any() or (label is not None and (label < RARE or not (distance > span / 20).any())):
            return True
    return False


def subtotals(excerpt: Excerpt) -> list[int]:
    """Return the rows that sum up a group of rows: with a label in common, or exactly in several columns."""
    rows = len(excerpt.numbers)
    found = _below_their_rows(excerpt) or [
        rows - 1 - row for row in _below_their_rows(excerpt.rows(np.arange(rows)[::-1]))
    ]
    for _ in range(LEVELS):  # a total of subtotals is the sum of a run once those are gone
        rest = np.setdiff1d(np.arange(rows), found)
        if not (more := rest[_sums_of_runs(excerpt.numbers[rest])].tolist()):
            break
        found += more
    return sorted(found)


def _sums_of_runs(numbers: np.ndarray) -> list[int]:
    """Return the rows that are the exact sum of a run of rows, which touches them or an end of the table."""
    values, (rows, width) = np.nan_to_num(numbers[:, :16]), numbers[:, :16].shape
    if width < 2 or rows <= FEWEST:
        return []
    before, at = np.vstack([np.zeros(width), np.cumsum(values, axis=0)]), np.arange(rows)
    positive = np.flatnonzero(values.min(axis=0) >= 0)
    found = set()
    for column in positive[np.argsort(-values.max(axis=0)[positive])][:3].tolist():
        sums, value = before[:, column], values[:, column]
        slack = 1e-9 * sums[-1] + np.minimum(0.5, 1e-3 * value)
        anchors = np.concatenate([at, at + 1, np.zeros(rows, int), np.full(rows, rows)])
        wanted = sums[anchors] + np.concatenate([-value, value, value, -value])
        ends = np.minimum(np.searchsorted(sums, wanted - np.tile(slack, 4)), rows)
        near = (np.abs(sums[ends] - wanted) <= np.tile(slack, 4)) & (np.abs(ends - anchors) >= FEWEST)
        own, (starts, stops) = np.tile(at, 4)[near], np.sort([anchors[near], ends[near]], axis=0)
        exact = np.abs(before[stops] - before[starts] - values[own]) <= 0.5 + 1e-9 * np.abs(before[-1])
        likely = ((exact & (np.abs(values[own]) > 1)).sum(axis=1) >= 2) & ((own < starts) | (own >= stops))
        for row, start, stop in islice(zip(own[likely].tolist(), starts[likely], stops[likely], strict=True), 2000):
            if _chance_of_sum(values[row], values[start:stop]) * 4 * rows < 10 * CERTAIN:
                found.add(row)
    return sorted(found)


def _chance_of_sum(row: np.ndarray, run: np.ndarray) -> float:
    """Return the chance that a row is the sum of a `run` as exactly as it is. Columns in proportion count once."""
    within = _rounding(row) + 1e-12 * np.abs(run).sum(axis=0)
    hits, chance = np.abs(run.sum(axis=0) - row) <= within, 1.0
    shares: list[np.ndarray] = []
    for column in np.flatnonzero(hits & (np.abs(row) > np.abs(run).max(axis=0))).tolist():
        share = run[:, column] / row[column]
        if not any(np.abs(share - other).max() < 0.02 / len(run) for other in shares) and np.ptp(share) > 0:
            chance *= min(1, 2 * within[column] / (run[:, column].std() * math.sqrt(2 * math.pi * len(run))))
            shares.append(share)
    return chance * (1 + np.count_nonzero(~hits & (row != 0))) ** 2 if len(shares) > 1 else 1.0


def _below_their_rows(excerpt: Excerpt) -> list[int]:
    numbers = excerpt.numbers
    for marked in _candidates(excerpt):
        others = np.setdiff1d(np.arange(len(numbers)), marked)
        ordinary, found, logarithm, start = Ordinary(excerpt.rows(others[:2000])), [], 0.0, 0
        for tried, row in enumerate(marked.tolist(), 1):
            group = numbers[start:row] if start < row else numbers[others]  # the total of all
            match = ordinary.match(numbers[row], sums_of(group), group)
            chance = match.chance if match.sums or not match.misses else 1
            if chance < 1:
                found.append(row)
                logarithm += math.log(max(chance, 1e-300))
            elif 2 * len(found) < tried:
                break
            start = row + 1
        doubling = len(found) == 1 and found[0] >= 3 and _doubles(numbers[found[0] - 3 : found[0] + 1])
        if len(found) >= 0.7 * len(marked) and logarithm < math.log(CERTAIN_INSIDE) and not doubling:
            return marked.tolist() if len(found) > 2 else found
    return []


def _candidates(excerpt: Excerpt) -> Iterator[np.ndarray]:
    """Yield sets of rows that share a part of a label, and of which the first may sum up all rows before it."""
    numbers = excerpt.numbers[:, :8]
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
    for codes, texts in excerpt.labels if len(firsts) else ():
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
                repeated = ((np.diff(marked) == 1) & (np.diff(codes[marked]) == 0)).sum() > 1  # as a class is
                if marked[0] == start and 3 * len(marked) <= len(codes) + 3 and not repeated:
                    yield marked


def _parts(label: str) -> list[str]:
    """Return what a label may share with others: its words, and its ends for languages without spaces. Itself last."""
    label = label.strip().casefold()
    words = re.findall(r"[^\W\d]{2,}", label)[:4]
    return list(dict.fromkeys([*words, *([] if label.isascii() else [label[-2:], label[:2]]), label]))

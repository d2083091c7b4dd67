"""Which samples are held out, where a data set comes without such a part.

Samples with classes are held out by class and by a hash: of each ten samples of a class, in their order, a hash picks
one. So every class has its tenth, however the file is sorted, and samples that are appended move few others.

The other rules are arithmetic. The samples lie in a row.
Of every `period` of them the last `held` are held out, also of what is left at the end:

    period 10, held 1                   . . . . . . . . . x . . . . . . . . . x . . .       every tenth
    period 40, held 4 of 400            36 . 4 x 36 . 4 x ...                               blocks all along the way

Blocks are for what is recorded in one go, such as frames of a drive: neighbours look alike, and a frame held out
between two others would be known. So would a date that another member of an ensemble has: then the last dates are
held out in all.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product
from typing import NamedTuple

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.samples.batch import IGNORED
from mpitrain.data.samples.protocols import Indices, LazyRows, Rows, bands, in_files, positions, window_of
from mpitrain.data.samples.shuffle import hashed
from mpitrain.errors import UsageError

BLOCKS = 10
AT_ONCE = 1 << 18  # labels


class Split(NamedTuple):
    """Of so many samples, `held` of every `period` are held out; `held` is less than `period`, or 1."""

    samples: int
    period: int
    held: int

    @classmethod
    def every_tenth(cls, samples: int) -> "Split":
        """For samples that have nothing to do with their neighbours."""
        return cls(samples, 10, 1)

    @classmethod
    def blocks(cls, samples: int) -> "Split":
        """The last tenth of each of ten equal stretches."""
        period = max(2, math.ceil(samples / BLOCKS))
        return cls(samples, period, max(1, period // 10))

    @property
    def test_count(self) -> int:
        whole, rest = divmod(self.samples, self.period)
        return whole * self.held + max(0, rest - (self.period - self.held))

    @property
    def train_count(self) -> int:
        return self.samples - self.test_count

    def train(self, i: np.ndarray) -> np.ndarray:
        """Where the samples to train on lie among all."""
        stretch, place = np.divmod(i, self.period - self.held)
        return stretch * self.period + place

    def test(self, i: np.ndarray) -> np.ndarray:
        """Where the samples held out lie among all."""
        stretch, place = np.divmod(i, self.held)
        return stretch * self.period + (self.period - self.held) + place

    def train_before(self, places: np.ndarray) -> np.ndarray:
        """Return how many samples to train on come before these places among all."""
        stretch, place = np.divmod(places, self.period)
        return stretch * (self.period - self.held) + np.minimum(place, self.period - self.held)


class Chosen(NamedTuple):
    """A split by a list: `before[j]` samples to train on come before held-out sample j. It is used like a `Split`."""

    samples: int
    before: np.ndarray

    @classmethod
    def at(cls, samples: int, places: np.ndarray) -> "Chosen":
        """Return the split that holds out some rising `places`."""
        return cls(samples, places - np.arange(len(places)))

    @classmethod
    def of(cls, request: Request, what: object, samples: int, held: Callable[[], Iterable[np.ndarray]]) -> "Chosen":
        """Return the split that holds out the rising places which `held` yields. A long list goes to the cache."""

        def blocks() -> Iterator[np.ndarray]:
            count = 0
            for places in held():
                yield places - np.arange(count, count + len(places))
                count += len(places)

        if samples <= AT_ONCE:
            return cls(samples, np.concatenate([np.empty(0, np.int64), *blocks()]))
        entry = request.prepared(what, lambda draft: draft.stream("before", "holding samples out", np.int64, blocks))
        return cls(samples, entry.arrays["before"])

    @property
    def test_count(self) -> int:
        return len(self.before)

    @property
    def train_count(self) -> int:
        return self.samples - self.test_count

    def train(self, i: np.ndarray) -> np.ndarray:
        """Return where these samples to train on are among all."""
        return i + np.searchsorted(self.before, i, side="right")

    def test(self, i: np.ndarray) -> np.ndarray:
        """Return where these held-out samples are among all."""
        return self.before[i] + i

    def train_before(self, places: np.ndarray) -> np.ndarray:
        """Return how many samples to train on come before these places among all."""
        low, high = np.zeros(len(places), np.int64), np.full(len(places), self.test_count)
        while (low < high).any():  # bisect the held-out samples, for all places at once
            middle = np.minimum((low + high) // 2, self.test_count - 1)
            earlier = self.test(middle) < places
            low, high = np.where(earlier, middle + 1, low), np.where(earlier, high, middle)
        return places - low


def first_held_date(dates: np.ndarray) -> float:
    """Return the date from which on a tenth of the samples is held out; the first date only if it is the only one."""
    return float(max(np.sort(dates)[-max(1, len(dates) // 10)], np.unique(dates)[:2][-1]))


def all_dates_are_shared(request: Request) -> UsageError:
    """Return the error for data that have nothing to train on, once the held-out dates are left out."""
    return UsageError(
        f"{request.path}: all samples to train on share dates with held-out ones, expected some on other dates; give "
        f"such samples, or if the simulations are independent, give their times as durations, in units such as 'hours'"
    )


def class_counts(labels: Rows, classes: int, step: int = 1) -> np.ndarray:
    """Return how many of the labels each class has; with a `step` of 10, how many in every tenth sample."""
    counts, rows = np.zeros(classes, np.int64), max(1, AT_ONCE // math.prod(labels.shape[1:])) * step
    for band, start in product(bands(labels), range(0, len(labels), rows)):
        some = np.asarray(band[start : start + rows])[step - 1 :: step].astype(np.intp)
        counts += np.bincount(some[some != IGNORED], minlength=classes)
    return counts


def by_class(labels: Rows, counts: Sequence[int]) -> Iterator[np.ndarray]:
    """Yield the places of the held-out samples, rising. A class of 2 to 9 samples gives one, too."""
    totals = np.array(counts)
    seen, among = np.zeros(len(totals), np.int64), np.clip(totals, 1, 10).astype(np.uint64)
    for start in range(0, len(labels), AT_ONCE):
        some = np.asarray(labels[start : start + AT_ONCE]).astype(np.min_scalar_type(len(totals)))
        here = np.bincount(some, minlength=len(totals))
        tens = np.where(here > 0, (seen + here + 9) // 10 - seen // 10, 0)  # that have samples here, of each class
        label = np.repeat(np.arange(len(totals)), tens)
        ten = np.arange(len(label)) - (np.cumsum(tens) - tens - seen // 10)[label]
        nth = 10 * ten + (hashed(label, ten) % among[label]).astype(np.int64) - seen[label]
        inside = (nth >= 0) & (nth < here[label]) & (totals[label] > 1)
        yield start + np.sort(np.argsort(some, kind="stable")[((np.cumsum(here) - here)[label] + nth)[inside]])
        seen += here


def tenth_is_fair(labels: Rows, counts: Sequence[int]) -> bool:
    """Return whether to hold out every tenth sample gives each class about its share, as far as chance allows."""
    totals, held = np.array(counts), class_counts(labels, len(counts), step=10)
    far = abs(held - totals / 10) > 5 * np.sqrt(0.09 * totals) + 1
    return not (far | ((totals >= 20) & (held == 0)) | ((totals >= 2) & (held == totals))).any()


class Subset(LazyRows):
    """The rows to train on, or those held out, of rows that hold both."""

    def __init__(self, rows: Rows, split: Split | Chosen, held_out: bool):
        self.rows, self.split, self.held_out = rows, split, held_out
        self.shape = (split.test_count if held_out else split.train_count, *rows.shape[1:])
        self.dtype = rows.dtype
        self.in_files = in_files(rows)
        self._place = split.test if held_out else split.train

    def __getitem__(self, indices: Indices) -> np.ndarray:
        return np.asarray(self.rows[self._place(positions(indices, len(self)))])

    def window(self, axis: int, part: range) -> Rows:
        """Return the rows with only this part of an axis of space."""
        return Subset(window_of(self.rows, axis, part), self.split, self.held_out)

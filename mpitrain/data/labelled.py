"""Inputs with their classes or with numbers to predict, to train on and held out: what images and series share."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import ClassVar, NamedTuple, Self

import numpy as np

from mpitrain.data.samples import Indices, Rows, SampleKind, in_files
from mpitrain.errors import UsageError
from mpitrain.memory import empty

# Inputs to mean 0 and deviation 1, channel by channel (the last axis), by numbers from the training part alone.
#
# They are taken from at most LOOKED_AT bytes: of a larger part, from samples evenly spaced, so that no rank reads
# through a file of which it needs a share. Every rank finds the same numbers. Values that are missing (NaN) do not
# count.

LOOKED_AT = 1 << 28  # bytes
AT_ONCE = 1 << 17  # bytes, of which copies are made that are several times larger


class Statistics(NamedTuple):
    """Mean and deviation of each channel, float64 (channels,); the deviation of what is all alike counts as 1."""

    mean: np.ndarray
    deviation: np.ndarray

    @classmethod
    def of(cls, rows: Rows) -> "Statistics":
        return _of_bytes(rows) if rows.dtype == np.uint8 else _of_numbers(rows)

    def normalised(self, rows: np.ndarray, gaps: bool = False) -> np.ndarray:
        """As float32, in new memory; with `gaps`, NaN is what is missing, and becomes 0, the mean.

        `UsageError` for other numbers that are not finite.
        """
        normalised = self._scaled(rows)
        if rows.dtype.kind in "biu":
            return normalised
        if gaps:
            np.nan_to_num(normalised, copy=False, nan=0.0, posinf=np.inf, neginf=-np.inf)
        if not np.isfinite(normalised).all():
            raise UsageError(
                "some inputs are infinite: expected finite numbers, or NaN if missing"
                if gaps
                else "some inputs are NaN or infinite: expected finite numbers"
            )
        return normalised

    def _scaled(self, rows: np.ndarray) -> np.ndarray:
        normalised = empty(rows.shape, np.float32)
        if np.can_cast(rows.dtype, np.float32):
            normalised[...] = rows
        else:  # numbers with more digits, such as times since 1970: what is left of them has fewer
            np.subtract(rows, self.mean, out=normalised, casting="same_kind")
            return np.divide(normalised, self.deviation.astype(np.float32), out=normalised)
        flat = normalised.reshape(*rows.shape[:-2], rows.shape[-2] * rows.shape[-1])  # long rows: NumPy's loops are
        mean, deviation = self.mean, self.deviation
        if len(mean) > 1:
            mean, deviation = np.tile(mean, rows.shape[-2]), np.tile(deviation, rows.shape[-2])
        flat -= mean.astype(np.float32)
        flat *= (1 / deviation).astype(np.float32)
        return normalised


def _parts(rows: Rows) -> Iterator[np.ndarray]:
    """Rows to look at, some at a time, as (values, channels)."""
    row_bytes = max(1, int(np.prod(rows.shape[1:])) * rows.dtype.itemsize)
    few = min(len(rows), max(1, LOOKED_AT // row_bytes))
    looked_at = np.arange(few) * len(rows) // few
    step = max(1, AT_ONCE // row_bytes)
    for start in range(0, few, step):
        yield rows[looked_at[start : start + step]].reshape(-1, rows.shape[-1])


def _of_bytes(rows: Rows) -> Statistics:
    """From the histogram, in whole numbers, so that they are exact and the same everywhere."""
    channels = rows.shape[-1]
    histogram = np.zeros((channels, 256), np.int64)
    for part in _parts(rows):
        for channel in range(channels):
            histogram[channel] += np.bincount(part[:, channel], minlength=256)
    levels = np.arange(256)
    moments = [(int(counts.sum()), int(counts @ levels), int(counts @ levels**2)) for counts in histogram]
    mean = [first / count for count, first, _ in moments]
    variance = [second / count - (first / count) ** 2 for count, first, second in moments]
    return Statistics(np.array(mean), _deviation(np.array(variance)))


def _of_numbers(rows: Rows) -> Statistics:
    """Moments part by part. T. Chan, G. Golub, R. LeVeque: Updating Formulae and a Pairwise Algorithm, 1979."""
    channels = rows.shape[-1]
    count, mean, squares = np.zeros(channels), np.zeros(channels), np.zeros(channels)
    for part in _parts(rows):
        values = part.astype(np.float64)
        if np.isinf(values).any():
            raise UsageError("the inputs to train on hold infinite numbers: expected finite ones, or NaN if missing")
        there = ~np.isnan(values)
        more = there.sum(axis=0)
        own_mean = np.where(there, values, 0).sum(axis=0) / np.maximum(more, 1)
        own_squares = np.where(there, values - own_mean, 0)
        total, apart = np.maximum(count + more, 1), own_mean - mean
        squares += np.einsum("vc,vc->c", own_squares, own_squares) + apart**2 * count * more / total
        mean += apart * more / total
        count += more
    return Statistics(mean, _deviation(squares / np.maximum(count, 1)))


def _deviation(variance: np.ndarray) -> np.ndarray:
    return np.sqrt(np.where(variance > 0, variance, 1.0))


@dataclass(frozen=True, eq=False)
class Labelled:
    """Rows of inputs, whose last axis is that of the channels, in a part to train on and a part held out.

    Targets are whole numbers (n,), less than `classes`; where `classes` is None, numbers to predict (n, values). Rows
    may lie in files: batches read only their own. Batches are normalised.
    """

    name: str
    classes: int | None
    train_inputs: Rows
    train_targets: Rows
    test_inputs: Rows
    test_targets: Rows

    predictions: ClassVar[int] = 1
    gaps: ClassVar[bool] = True  # inputs may be NaN
    axes: ClassVar[tuple[str, ...]]  # of one input

    def __post_init__(self) -> None:
        """`UsageError` for arrays that cannot be trained on."""
        for part, inputs, targets in (
            ("to train on", self.train_inputs, self.train_targets), ("held out", self.test_inputs, self.test_targets)
        ):  # fmt: skip
            if isinstance(inputs, list) or isinstance(targets, list):
                raise UsageError(f"{self.name}: a list {part}: expected arrays, as np.array(...) makes them")
            if len(inputs.shape) != 1 + len(self.axes):
                last = "; x[..., None] adds the last one" if len(inputs.shape) == len(self.axes) > 1 else ""
                raise UsageError(
                    f"{self.name}: inputs of shape {inputs.shape}, expected (n, {', '.join(self.axes)}){last}"
                )
            if len(inputs) != len(targets):
                raise UsageError(f"{self.name}: {len(inputs)} inputs {part}, but {len(targets)} targets")
            if isinstance(targets, np.ndarray) and targets.dtype.kind == "f":
                with np.errstate(over="ignore"):
                    infinite = ~np.isfinite(targets.astype(np.float32, copy=False))
                if infinite.any():
                    place = int(np.argwhere(infinite)[0][0])
                    raise UsageError(f"{self.name}: target {place} {part} is not a finite float32 number, expected one")
            if self.classes is None or not isinstance(targets, np.ndarray) or not len(targets):
                continue
            whole = targets.ndim == 1 and targets.dtype.kind in "iub"
            if not whole or not 0 <= targets.min() <= targets.max() < self.classes:
                raise UsageError(
                    f"{self.name}: labels {part} are {targets.dtype} {targets.shape} from {targets.min()} to "
                    f"{targets.max()}, expected whole numbers (n,) from 0 to {self.classes - 1}"
                    f"{'' if whole else ': labels.ravel().astype(int)'}; to predict numbers, set classes=None"
                )

    @property
    def count(self) -> int:
        """Samples to train on."""
        return len(self.train_targets)

    @property
    def test_count(self) -> int:
        """Samples held out."""
        return len(self.test_targets)

    @property
    def streamed(self) -> bool:
        """Whether inputs to train on are read from files when a batch asks."""
        return in_files(self.train_inputs)

    def batch(self, indices: Indices) -> tuple[np.ndarray, np.ndarray]:
        """These inputs to train on, normalised float32, and their targets."""
        return self._normalised(self.train_inputs[indices]), self._targets(self.train_targets[indices])

    def test_batch(self, indices: Indices) -> tuple[np.ndarray, np.ndarray]:
        """The same of those held out, normalised by the mean and deviation of the inputs to train on."""
        return self._normalised(self.test_inputs[indices]), self._targets(self.test_targets[indices])

    @cached_property
    def statistics(self) -> Statistics:
        """Of the inputs to train on, channel by channel."""
        return Statistics.of(self.train_inputs)

    def normalised_by(self, statistics: Statistics) -> Self:
        """The same data for a network that was trained on others."""
        alike = replace(self)
        vars(alike)["statistics"] = statistics
        return alike

    def _normalised(self, inputs: np.ndarray) -> np.ndarray:
        return self.statistics.normalised(inputs, self.gaps)

    def _targets(self, rows: np.ndarray) -> np.ndarray:
        if self.classes is None:
            return rows.astype(np.float32, copy=False)[(...,) if rows.ndim > 1 else (slice(None), None)]
        return rows.astype(np.int64, copy=False)


# Images with their classes or with numbers to predict, to train on and held out.


@dataclass(frozen=True, eq=False)
class Images(Labelled):
    """Images (n, height, width, colours), uint8 or floats."""

    kind: ClassVar[SampleKind] = "images"
    axes: ClassVar[tuple[str, ...]] = ("height", "width", "colours")
    gaps: ClassVar[bool] = False

    @property
    def shape(self) -> tuple[int, int, int]:
        """Height, width and colours of an image."""
        _, height, width, colours = self.train_inputs.shape
        return height, width, colours


# Series, and rows of features, with their classes or with numbers to predict, to train on and held out.


@dataclass(frozen=True, eq=False)
class Series(Labelled):
    """Series (n, length, channels).

    NaN is what is missing, or the end of a series that is shorter than others: 0 in a batch, the mean.
    """

    kind: ClassVar[SampleKind] = "series"
    axes: ClassVar[tuple[str, ...]] = ("length", "channels")

    @property
    def shape(self) -> tuple[int, int]:
        """Length and channels of a series."""
        _, length, channels = self.train_inputs.shape
        return length, channels


@dataclass(frozen=True, eq=False)
class Features(Series):
    """Tables of numbers (n, features), each column normalised by itself; NaN is missing."""

    kind: ClassVar[SampleKind] = "features"
    axes: ClassVar[tuple[str, ...]] = ("features",)

    @property
    def shape(self) -> tuple[int]:  # type: ignore[override]
        """How many there are."""
        return (self.train_inputs.shape[1],)

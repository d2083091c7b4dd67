"""Inputs to mean 0 and deviation 1, channel by channel (the last axis), by numbers from the training part alone.

They are taken from at most LOOKED_AT bytes: of a larger part, from samples evenly spaced, so that no rank reads
through a file of which it needs a share. Every rank finds the same numbers. Values that are missing (NaN) do not
count.

An input that hardly varies may be a small signal, or a constant with rounding errors. Its deviation is kept either way.
Another value of it would be a huge number for the model, and is refused.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.tensor_files import release_pages
from mpitrain.base.memory import empty
from mpitrain.data.samples.protocols import Rows, bands, bytes_per_row
from mpitrain.errors import UsageError

LOOKED_AT = 1 << 28  # bytes
AT_ONCE = 1 << 17  # bytes, of which copies are made that are several times larger

ROUNDING = 16 * 2.0**-52
"""Numbers that differ by at most this share of their size count as equal, such as 0.3 and 0.1 + 0.2."""

STEADY = 1e-3
"""An input whose deviation is below this share of its mean is nearly constant."""

NOISE = 1e-5
"""An input whose deviation is below this may be 0 with rounding errors."""

LARGE = 100
"""Deviations by which a nearly constant input may be off in a sample, on average over its pixels or steps."""

HUGE = 10_000
"""Deviations by which a single value, or noise around 0, may be off. Of n numbers none is more than sqrt(n) away."""

KEPT_FACTORS = 1 << 13
"""The longest row of factors that is kept. For a small batch, to compute them takes longer than to apply them."""

SHORT_ROW = 64
"""Channels, below which a row is too short for NumPy's loops."""


class Statistics(NamedTuple):
    """Mean and deviation of each channel, float64 (channels,); the deviation of a constant counts as 1."""

    mean: np.ndarray
    deviation: np.ndarray

    @classmethod
    def of(cls, rows: Rows, prefix: str = "") -> "Statistics":
        """Measure some rows. Raise `UsageError` for infinite numbers; its text begins with `prefix`, such as a path."""
        return _of_bytes(rows) if rows.dtype == np.uint8 else _of_numbers(rows, prefix)

    def for_inputs(self, train: Rows, held_out: Rows | None = None) -> "Statistics":
        """Return the statistics with deviations that keep constant and nearly constant inputs small.

        A constant gets its own size, since the model learns nothing of it. The others are widened until `check`
        accepts the rows to `train` on, of which these statistics may have seen only some.
        """
        mean, deviation = self
        if not (np.isfinite(self.limits()) | (deviation == 1)).any():
            return self
        rounding = 4 * 2.0**-23 if train.dtype == np.float32 else ROUNDING
        reach = _reach(train, mean)
        is_constant = reach <= np.minimum(rounding * abs(mean), 0.25)
        if held_out is not None and len(held_out) and is_constant.any():
            reach = _reach(held_out, mean)
        varies = np.isfinite(self.limits()) & ~is_constant
        excess = np.max([self._excess(some) for some in samples_of(train)], axis=0) if varies.any() else 0
        size = np.maximum(np.maximum(abs(mean), reach), 1)
        return Statistics(mean, np.where(is_constant, size, np.where(excess > 1, 2 * excess * deviation, deviation)))

    def limits(self) -> np.ndarray:
        """Return the deviations by which each channel may be off in a sample; infinity unless it hardly varies."""
        mean, deviation = self
        return np.where(deviation < STEADY * abs(mean), LARGE, np.where(deviation < NOISE, HUGE, np.inf))

    def _excess(self, rows: np.ndarray, least: float = 0) -> np.ndarray:
        """Return for each channel by what factor some rows exceed its limits, of which none is below `least`."""
        limits, excess = np.maximum(self.limits(), least), np.zeros(len(self.mean))
        if rows.size and len(at := np.flatnonzero(np.isfinite(limits))):
            values = rows[..., at].reshape(len(rows), -1, len(at))
            off = np.nan_to_num(abs(values - self.mean[at]), posinf=0) / self.deviation[at]
            excess[at] = np.maximum(off.mean(axis=1).max(axis=0) / limits[at], off.max(axis=(0, 1)) / HUGE)
        return excess

    def check(self, rows: np.ndarray, where: object, names: Sequence[str] = (), least: float = 0) -> None:
        """Raise `UsageError` if an input that hardly varied in training is beyond its `limits`, and beyond `least`."""
        if (excess := self._excess(rows, least)).max(initial=0) > 1:
            at = int(excess.argmax())
            values, mean = rows[..., at].ravel(), self.mean[at]
            raise UsageError(
                f"{where}: {names[at] if len(names) else f'input channel {at}'} is "
                f"{values[np.nanargmax(abs(values - mean))]:.7g}, expected about {mean:.7g}: it was nearly constant in "
                f"training, with a deviation of {self.deviation[at]:.1e}; leave out such samples, or train anew "
                f"without that input, or on data in which it varies"
            )

    def check_all(self, rows: Rows, where: object, names: Sequence[str] = (), least: float = 0) -> None:
        """Do `check` for rows that may be in files. Read none unless some input hardly varies."""
        if len(rows) and np.isfinite(self.limits()).any():
            for some in samples_of(rows):
                self.check(some, where, names, least)

    def normalised(self, rows: np.ndarray, gaps: bool = False) -> np.ndarray:
        """As float32, in new memory; with `gaps`, NaN is what is missing, and becomes 0, the mean.

        `UsageError` for other numbers that are not finite.
        """
        mean, deviation = self
        repeats = rows.shape[-2] if 1 < len(mean) < SHORT_ROW and rows.ndim > 1 else 1
        compute = _factors if repeats * len(mean) <= KEPT_FACTORS else _factors.__wrapped__
        factors = compute((mean.tobytes(), mean.dtype), (deviation.tobytes(), deviation.dtype), repeats)
        normalised = self._scaled(rows, factors)
        if rows.dtype.kind in "biu" or np.isfinite(normalised).all():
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

    def _scaled(self, rows: np.ndarray, factors: "Factors") -> np.ndarray:
        normalised = empty(rows.shape, np.float32)
        if factors.scale is None:
            return np.divide(rows - self.mean, self.deviation, out=normalised, casting="same_kind")
        if np.can_cast(rows.dtype, np.float32):
            normalised[...] = rows
        else:  # numbers with more digits, such as times since 1970: what is left of them has fewer
            np.subtract(rows, self.mean, out=normalised, casting="same_kind")
            return np.divide(normalised, self.deviation.astype(np.float32), out=normalised)
        flat = normalised
        if len(factors.shift) != len(self.mean):
            flat = normalised.reshape(*rows.shape[:-2], rows.shape[-2] * rows.shape[-1])
        flat -= factors.shift
        flat *= factors.scale
        return normalised


class Factors(NamedTuple):
    """What normalises rows in float32. `scale` is None if it would overflow."""

    shift: np.ndarray
    scale: np.ndarray | None


@lru_cache(8)
def _factors(means: tuple[bytes, Any], deviations: tuple[bytes, Any], repeats: int) -> Factors:
    """Return the factors of some statistics, given as bytes and their type, each so many times."""
    mean, deviation = np.frombuffer(*means), np.frombuffer(*deviations)
    with np.errstate(over="ignore", divide="ignore"):
        shift, scale = (np.tile(one, repeats).astype(np.float32) for one in (mean, 1 / deviation))
    overflows = deviation.min(initial=1) < np.finfo(np.float32).tiny
    return Factors(shift, None if overflows else scale)


def _reach(rows: Rows, mean: np.ndarray) -> np.ndarray:
    """Return for each channel how far its farthest finite value is from the `mean`."""
    return np.asarray(
        np.max([np.nan_to_num(abs(part - mean), posinf=0).max(axis=0) for part in parts_of(rows)], axis=0)
    )


def evenly_spaced(rows: Rows, count: int) -> np.ndarray:
    """Return 1 or more rows from all over a file, and leave none of the pages around them in memory."""
    found = []
    for places in np.array_split(np.arange(count) * len(rows) // count, -(-count // 32)):
        found.append(np.asarray(rows[places]))
        release_pages()
    return np.concatenate(found)


def spread(rows: Rows) -> list[float]:
    """Return the lowest and the highest number of up to 256 evenly spaced rows; zeros if all are missing."""
    few = max(1, min(len(rows), 256, 8 * AT_ONCE // bytes_per_row(rows)))
    low = high = np.nan
    for band in bands(rows):
        some = evenly_spaced(band, few)
        low = np.fmin(low, float(np.fmin.reduce(some, axis=None)))
        high = np.fmax(high, float(np.fmax.reduce(some, axis=None)))
    return [float(np.nan_to_num(extreme)) for extreme in (low, high)]


def samples_of(rows: Rows) -> Iterator[np.ndarray]:
    """Yield the rows to look at: some at a time, or a large field in bands."""
    few = min(len(rows), max(1, LOOKED_AT // bytes_per_row(rows)))
    looked_at = np.arange(few) * len(rows) // few
    step = max(1, AT_ONCE // bytes_per_row(rows))
    for band in bands(rows):
        for start in range(0, few, step):
            yield band[looked_at[start : start + step]]


def parts_of(rows: Rows) -> Iterator[np.ndarray]:
    """Yield what `samples_of` does as (values, channels)."""
    return (some.reshape(-1, rows.shape[-1]) for some in samples_of(rows))


def missing_together(rows: Rows, inputs: int, candidates: Sequence[int]) -> list[int | None]:
    """Return for each target one of the `candidates` among the inputs without which it is never there, or None.

    The channels of the `rows` are so many `inputs`, and then the targets. Of several, it is the one most often missing.
    """
    gaps = np.zeros(len(candidates))
    is_there = np.zeros((len(candidates), rows.shape[-1] - inputs), bool)
    for part in parts_of(rows):
        missing = np.isnan(part[:, candidates])
        gaps += missing.sum(axis=0)
        is_there |= missing.T.astype(np.float32) @ np.isfinite(part[:, inputs:]).astype(np.float32) > 0
    worth = np.where(is_there, 0, gaps[:, np.newaxis])
    return [candidates[int(own.argmax())] if own.any() else None for own in worth.T]


def _of_bytes(rows: Rows) -> Statistics:
    """From the histogram, in whole numbers, so that they are exact and the same everywhere."""
    channels = rows.shape[-1]
    histogram = np.zeros((channels, 256), np.int64)
    for part in parts_of(rows):
        for channel in range(channels):
            histogram[channel] += np.bincount(part[:, channel], minlength=256)
    levels = np.arange(256)
    moments = [(int(counts.sum()), int(counts @ levels), int(counts @ levels**2)) for counts in histogram]
    mean = [first / count for count, first, _ in moments]
    variance = [second / count - (first / count) ** 2 for count, first, second in moments]
    return Statistics(np.array(mean), _deviation(np.array(variance)))


def _of_numbers(rows: Rows, prefix: str) -> Statistics:
    """Moments part by part. T. Chan, G. Golub, R. LeVeque: Updating Formulae and a Pairwise Algorithm, 1979."""
    channels = rows.shape[-1]
    count, mean, squares = np.zeros(channels), np.zeros(channels), np.zeros(channels)
    low, high = np.full(channels, np.nan), np.full(channels, np.nan)
    for part in parts_of(rows):
        values = part.astype(np.float64)
        if np.isinf(values).any():
            raise UsageError(
                f"{prefix}the inputs to train on hold infinite numbers: expected finite ones, or NaN if missing"
            )
        there = ~np.isnan(values)
        more = there.sum(axis=0)
        own_mean = np.where(there, values, 0).sum(axis=0) / np.maximum(more, 1)
        own_squares = np.where(there, values - own_mean, 0)
        total, apart = np.maximum(count + more, 1), own_mean - mean
        squares += np.einsum("vc,vc->c", own_squares, own_squares) + apart**2 * count * more / total
        mean += apart * more / total
        count += more
        low = np.fmin(low, np.fmin.reduce(values, initial=np.nan))
        high = np.fmax(high, np.fmax.reduce(values, initial=np.nan))
    # The sums round, so only the range shows a constant. Whole numbers that differ are never one.
    is_constant = high - low <= np.minimum(ROUNDING * abs(high), 0.5)
    variance = np.where(is_constant, 0, squares / np.maximum(count, 1))
    return Statistics(np.where(is_constant, low, mean), _deviation(variance))


def _deviation(variance: np.ndarray) -> np.ndarray:
    return np.sqrt(np.where(variance > 0, variance, 1.0))

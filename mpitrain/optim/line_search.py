"""A line search for the strong Wolfe conditions. It sees only numbers, so ranks with the same numbers decide alike.

    sufficient decrease    loss(t) <= loss(0) + DECREASE * t * slope(0)
    curvature              |slope(t)| <= CURVATURE * |slope(0)|

The length t grows until an interval is known to hold such a point. Then that interval shrinks. Each new length is the
minimum of the cubic through two earlier trials.

Nocedal and Wright 2006, Numerical optimization, algorithms 3.5 and 3.6, and equation 3.59. The limits that the book
leaves open have PyTorch's values, so that both try the same lengths.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

DECREASE, CURVATURE = 1e-4, 0.9

MOST_TRIALS = 25

MARGIN = 0.1
"""The share of an interval that counts as near one of its ends."""


class Trial(NamedTuple):
    """A point on the line: the length of the step to it, the loss there, and the loss's derivative along the line."""

    length: float
    loss: float
    slope: float


def strong_wolfe(evaluate: Callable[[float], Trial], start: Trial, length: float, noise: float) -> Trial:
    """Return a trial that meets both conditions. If none is found, return the best one, which may be the `start`.

    A trial whose loss or slope is not finite counts as too long.

    Args:
        evaluate: Returns the trial of a length.
        start: The point of length 0. Its slope is negative.
        length: The first length to try.
        noise: The rounding error of the loss. The search ends when it cannot gain more than that.
    """
    low, high, was_near = start, None, False
    for number in range(MOST_TRIALS):
        trial, before = evaluate(length), low
        is_finite = math.isfinite(trial.loss) and math.isfinite(trial.slope)
        decreases = is_finite and trial.loss <= start.loss + DECREASE * length * start.slope
        is_early = high is None and number < 2  # such a step may be too short to change the rounded loss
        if not decreases or (trial.loss >= low.loss and not is_early):
            high = trial
        elif abs(trial.slope) <= -CURVATURE * start.slope:
            return trial
        else:
            onwards = 1.0 if high is None else high.length - low.length
            if trial.slope * onwards >= 0:  # it has passed a minimum
                high = low
            low = trial
        if high is None:
            length = _cubic_minimum(before, low, length + 0.01 * (length - before.length), 10 * length)
        elif abs((high.length - low.length) * start.slope) > noise:
            length, was_near = _length_between(low, high, was_near)
        else:
            break
    return low


def _length_between(low: Trial, high: Trial, was_near: bool) -> tuple[float, bool]:
    """Return the next length in an interval, and whether it is near an end. It never is twice in a row."""
    first, last = sorted((low.length, high.length))
    length, margin = _cubic_minimum(low, high, first, last), MARGIN * (last - first)
    inner = min(max(length, first + margin), last - margin)
    if was_near or not first < length < last:
        return inner, False
    return length, length != inner


def _cubic_minimum(one: Trial, other: Trial, first: float, last: float) -> float:
    """Return the minimum of the cubic through two trials, clipped to `first` and `last`; without one, their middle."""
    width = other.length - one.length
    try:
        bend = one.slope + other.slope - 3 * (other.loss - one.loss) / width
        root = math.copysign(math.sqrt(bend * bend - one.slope * other.slope), width)
        length = other.length - width * (other.slope + root - bend) / (other.slope - one.slope + 2 * root)
    except (ValueError, ZeroDivisionError):
        length = math.nan
    return min(max(length, first), last) if math.isfinite(length) else (first + last) / 2

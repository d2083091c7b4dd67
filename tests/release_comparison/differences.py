"""Find the differences between the observations of two sides that are more than rounding."""

import math
import re
from typing import NamedTuple

TOLERANCE = 1e-4
"""By how much numbers may differ, as a share of the largest number in their list."""

TOLERANCE_OF_16_BITS = 0.02
"""A product that rounds otherwise in float32 can change the last of bfloat16's 8 bits."""

TOLERANCE_OF_COMPRESSION = 1e-3
"""The same for gradients that travel in 16 bits, where it changes only a few numbers of an update."""

DECIMAL = re.compile(r"(-?\d+\.\d+)")


class Difference(NamedTuple):
    """An `observation` that differs, with its phase as in "stored: split", and a `text` that shows how."""

    observation: str
    text: str


def tolerance_for(text):
    """Return the tolerance for the program with this text."""
    if re.search(r"precision\W+(bf|fp)16\b", text):
        return TOLERANCE_OF_16_BITS
    return TOLERANCE_OF_COMPRESSION if re.search(r"\b(bf|fp|int)16\b", text) else TOLERANCE


def differences(phase, old, new, tolerance=TOLERANCE):
    """Yield the differences between two runs of a program. If the new one fails, it need not have observed all."""
    if new.exit_code != old.exit_code:
        unreached = next((name for name in old.values if name not in new.values), "the end")
        text = f"{old.exit_code} -> {new.exit_code}, with: {new.error}"
        yield Difference(f"{phase}: exit code before {unreached}", text)
    for name in old.values | new.values:
        if name in new.values or new.exit_code == 0:
            text = first_difference(old.values.get(name, []), new.values.get(name, []), tolerance)
            if text:
                yield Difference(f"{phase}: {name}", text)


def first_difference(old, new, tolerance, scale=0.0):
    """Return the first place where two values differ, as "old -> new"; None if there is none."""
    if isinstance(old, list) and isinstance(new, list):
        scale = max((abs(one) for one in old if isinstance(one, float) and math.isfinite(one)), default=0.0)
        for before, after in zip(old, new, strict=False):
            if text := first_difference(before, after, tolerance, scale):
                return text
        return None if len(old) == len(new) else f"{len(old)} values -> {len(new)} values"
    return None if is_close(old, new, tolerance * scale) else f"{old!r} -> {new!r}"


def is_close(old, new, margin):
    """Return whether two numbers or texts are equal up to rounding. Floats may differ by the `margin`."""
    if isinstance(old, float) and isinstance(new, float):
        return (math.isnan(old) and math.isnan(new)) or math.isclose(old, new, abs_tol=margin)
    if isinstance(old, str) and isinstance(new, str):
        before, after = DECIMAL.split(old), DECIMAL.split(new)
        return before[::2] == after[::2] and all(map(prints_alike, before[1::2], after[1::2]))
    return old == new


def prints_alike(old, new):
    """Return whether two printed numbers differ by at most rounding, or one in their last digit."""
    last_digit = 10.0 ** -len(old.partition(".")[2])
    return math.isclose(float(old), float(new), rel_tol=TOLERANCE, abs_tol=1.5 * last_digit)

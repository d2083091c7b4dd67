"""Sizes in bytes as text: what options and files may say, and what messages and tables show.

K, M, G and T are powers of 1024, however they are written: 1K, 1KB and 1 KiB are the same size.
"""

import math
import re
from fractions import Fraction

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30

UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
PREFIXES = {"": 1, "k": KIB, "m": MIB, "g": GIB, "t": 1 << 40}

SIZE = re.compile(r"(\d{1,30}(?:\.\d{1,30})?(?:e[+-]?\d{1,2})?) *([KMGT]?)i?B?", re.IGNORECASE)
"""The digits are limited, so that every size can be a float."""


def parse_size(text: str) -> int | None:
    """Return the bytes of a size such as 4096, 64K or 1.5 GiB, rounded down. Return None for any other text."""
    found = SIZE.fullmatch(text)
    return None if found is None else int(Fraction(found[1]) * PREFIXES[found[2].lower()])


def format_size(nbytes: float) -> str:
    """Return a number of bytes with three digits and a unit, such as 12 B or 1.25 GiB; 1000 to 1023 keep all four."""
    power = 0
    while nbytes >= 1023.5 and power < len(UNITS) - 1:
        nbytes, power = nbytes / 1024, power + 1
    digits = f"{nbytes:.3g}" if nbytes < 999.5 else f"{nbytes:.0f}"
    return f"{digits} {UNITS[power]}"


def format_limit(nbytes: int) -> str:
    """Return a size for an option such as --memory: one word, such as 1.3G, that is no less than `nbytes`."""
    if nbytes >= GIB:
        return f"{math.ceil(10 * nbytes / GIB) / 10:.1f}G"
    return f"{math.ceil(nbytes / MIB)}M" if nbytes >= MIB else f"{math.ceil(nbytes / KIB)}K"

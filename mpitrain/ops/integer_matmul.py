"""The matrix product on 16-bit integers, in NumPy. kernels/native/integer_matmul.c computes the same bits.

One instruction multiplies twice as many 16-bit integers as floats. A product is cut into blocks, and in each:

    1. balance     column k of a is divided by a power of two, and row k of b is multiplied by it. The product stays,
                   but a channel that is 1,000 times the others no longer takes the bits that these need.
    2. quantise    each line (a row of a, a column of b) gets a scale of its own, and is rounded to integers.
    3. multiply    the integers exactly, and the sums by both scales. The blocks of the depth are added in float32.

A line's integers have a Euclidean length below the root of 2^31. So no sum leaves 32 bits, by the Cauchy-Schwarz
inequality, and typical numbers keep 12 bits. Balancing follows Xiao et al. 2023, SmoothQuant. It looks at all rows of a
block, so the rounding of a row depends on the others.
"""

from collections.abc import Iterator

import numpy as np

BLOCK_LINES = 2048
BLOCK_DEPTH = 640
# A deeper product sums over a vocabulary: many tiny probabilities beside one large, which must not all round to zero.
DEEP, BLOCK_OF_DEEP = 8192, 128

COARSE_TOP = 127  # a line's length is measured on integers up to this, whose squares have an exact sum
LARGEST_INTEGER = 16383  # the kernel adds two of them
LONGEST_LINE = 46000
SMALLEST_TOP = np.float32(2.0**-112)  # of a line; else its factor would overflow
BALANCE_FLOOR = 16  # a channel counts as no smaller than the mean over this, which limits what one row does to others
MOST_SHIFT = 110  # of the first balancing, so that both together give a factor in float32
MOST_SECOND_SHIFT = 2


def integer_product(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return a @ b for matrices of float32. A line with NaN or infinity gives results that are not finite."""
    out = np.empty((len(a), b.shape[1]), np.float32)
    with np.errstate(all="ignore"):
        for rows in _blocks(len(a), BLOCK_LINES, 32):
            for columns in _blocks(b.shape[1], BLOCK_LINES, 32):
                for depth in _blocks(len(b), BLOCK_OF_DEEP if len(b) > DEEP else BLOCK_DEPTH, 8):
                    part = _block_product(a[rows, depth], b[depth, columns].T)
                    out[rows, columns] = out[rows, columns] + part if depth.start else part
    return out


def _blocks(size: int, most: int, unit: int) -> Iterator[slice]:
    """Cut `size` into the fewest blocks of at `most` so many. All but the last are equal multiples of `unit`."""
    step = -(-size // (-(-size // most) * unit)) * unit
    return (slice(start, start + step) for start in range(0, size, step))


def _block_product(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """Return the inner products of two sets of lines, each (lines, depth)."""
    shifts = _balancing_shifts(left, right)
    of_left, left_scales = quantise(np.ldexp(left, -shifts))
    of_right, right_scales = quantise(np.ldexp(right, shifts))
    sums = (of_left @ of_right.T).astype(np.float32)
    return sums * np.float32(2.0**-30) * left_scales * right_scales.T


def _balancing_shifts(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """Return for each channel, a place of the depth, the exponent of 2 that moves from the left lines to the right.

    First, sizes that many lines share are levelled, however far apart they are: a channel has such a size if both its
    even and its odd lines reach it. Then the largest numbers are, but only so far that the other lines lose little.
    """
    tops = _tops(left), _tops(right)
    of_left, of_right = (_relative(top.min(axis=0)) for top in tops)
    least = _mean(of_left * of_right) / BALANCE_FLOOR or 1.0  # a channel adds no less than this to the product
    of_left, of_right = (
        np.maximum(own, least / np.maximum(other, np.sqrt(least)))
        for own, other in ((of_left, of_right), (of_right, of_left))
    )
    shifts = _shift_for(of_left / of_right, MOST_SHIFT)
    of_left, of_right = (
        np.maximum(_relative(np.ldexp(top.max(axis=0), own)), 1 / BALANCE_FLOOR)
        for top, own in zip(tops, (-shifts, shifts), strict=True)
    )
    return shifts + _shift_for(of_left / of_right, MOST_SECOND_SHIFT)


def _shift_for(ratios: np.ndarray, most: int) -> np.ndarray:
    """Return half of each ratio's logarithm to the base 2, rounded, and at `most` this far from 0."""
    return np.clip(np.frexp(ratios)[1] // 2, -most, most)


def _tops(lines: np.ndarray) -> np.ndarray:
    """Return each channel's largest magnitude in the even lines and in the odd ones; 0 where that is not finite."""
    tops = [np.abs(lines[first::2]).max(axis=0, initial=0) for first in (0, 1)]
    return np.nan_to_num(np.array(tops, np.float64), posinf=0)


def _mean(numbers: np.ndarray) -> float:
    return float(np.cumsum(numbers)[-1] / len(numbers))  # in the kernel's order


def _relative(sizes: np.ndarray) -> np.ndarray:
    """Return sizes as multiples of their mean."""
    return sizes * (1 / (_mean(sizes) or 1.0))


def quantise(lines: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the integers of each line, and a column of 2^15 times the value of their 1.

    The integers are in float64, which sums their products exactly. The 2^15 keeps scales in the range of their lines.
    """
    exact = lines.astype(np.float64)
    coarse = np.float32(COARSE_TOP) / np.maximum(np.abs(lines).max(axis=1, keepdims=True), SMALLEST_TOP)
    squares = np.square(np.rint(exact * coarse)).sum(axis=1, keepdims=True).astype(np.float32)
    length = np.sqrt(squares) + np.sqrt(np.float32(lines.shape[1])) / 2  # the most before that rounding
    fine = coarse * np.minimum(LONGEST_LINE / length, LARGEST_INTEGER // COARSE_TOP)
    return np.rint(exact * fine), 2**15 / fine

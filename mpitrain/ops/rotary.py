"""Rotary positions: each pair of numbers of a query or a key turned by an angle that grows with its position.

Pair i of `width` / 2 of the vector at position p, seen as a complex number x_2i + i x_2i+1, is multiplied by exp(i p
theta_i), theta_i = base^(-2i / width) (Su et al. 2021, equation 34). The product of a query and a key then depends
on how far they are apart, not on where they are. Turning back is multiplying by the conjugate. A `Rotary` gives other
frequencies theta_i. The CUDA twin is kernels/rotary.cu.
"""

import math
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from types import ModuleType
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.native import compiled
from mpitrain.ops.cast import for_kernel, is_half
from mpitrain.ops.gather import Origins
from mpitrain.ops.launch import NULL, THREADS, blocks, launch, type_name

SHARED_LENGTH = 128  # sequences whose lengths round up to the same multiple of it share their table of turns


@dataclass(frozen=True, init=False, repr=False)
class Rotary:
    """Rotary positions with given frequencies, as models for long contexts scale them.

    Args:
        frequencies: Radians a position, for the features (0, 1) of a head, then (2, 3), and so on. Features beyond
            them are not turned.
        factor: Multiplies the turned features of queries and keys, as in YaRN (Peng et al. 2023).

    Raises:
        ValueError: If there is no frequency, or a number is not finite.
    """

    frequencies: tuple[float, ...]
    factor: float

    def __init__(self, frequencies: Iterable[float], factor: float = 1.0):
        vars(self).update(frequencies=tuple(map(float, frequencies)), factor=float(factor))
        if not self.frequencies or not all(map(math.isfinite, (*self.frequencies, factor))):
            raise ValueError(f"rotary positions: expected at least one frequency and only finite numbers, found {self}")

    def __hash__(self) -> int:
        return hash((len(self.frequencies), self.frequencies[-1], self.factor))  # each call asks, and all take long

    def __repr__(self) -> str:
        checksum = zlib.crc32(np.array(self.frequencies, "<f4").tobytes())  # the last bits depend on the machine
        return f"Rotary({len(self.frequencies)} frequencies with checksum {checksum:08x}, factor={self.factor:g})"


def rotate(
    x: Array, rotary: float | Rotary, back: bool = False, start: int = 0, origins: Origins | None = None
) -> None:
    """Turn x (batch, length, heads, width) in place, position p of `length` by `start` + p steps.

    `rotary` may be the base of the usual frequencies. With `back`, turn a gradient the other way. The
    `origins` of packed samples give the positions, if there are any.

    x may be a view of an array (batch, length, ...) whose heads lie one behind the other. Raises ValueError for an odd
    width.
    """
    xp, (batch, length, heads, width) = namespace(x), x.shape
    if width % 2:
        raise ValueError(f"rotary positions need heads of even width, found {width}")
    if xp is not np:
        if x.size:
            rows, length = (NULL, length) if origins is None else origins
            stride = x.strides[1] // x.itemsize
            args = (x, rows, *_arguments(xp, x.device.id, x.shape, stride, length, rotary, back, start))
            launch(xp, "rotary.cu", f"rotary_{type_name(x.dtype)}", blocks(x.size // (2 * heads)), THREADS, args)
        return
    rows = x.reshape(batch, length, heads * width)
    if x.size and not np.may_share_memory(rows, x):
        raise ValueError(f"rotary positions need heads that lie one behind the other, found strides {x.strides}")
    kind = np.result_type(x.dtype, np.complex64)  # of half types, too: they are turned in float32
    rounded = length if start else -(-length // SHARED_LENGTH) * SHARED_LENGTH
    steps = (
        range(start, start + rounded) if origins is None else tuple((start + origins.rows % origins.length).tolist())
    )
    if x.size and rows.strides[-1] == x.itemsize and (kernels := compiled(strided=True, bfloat16=(rows,))):
        cosines, sines = _cosines_and_sines(steps, heads, width, rotary, back)
        kernels.rotary(for_kernel(rows), cosines[:length], sines[:length])
        return
    turns = _turns(steps, heads, width, rotary, back, kind)[:length]
    if is_half(x.dtype):
        whole = rows.astype(np.float32).view(kind)
        whole *= turns
        rows[...] = whole.view(np.float32)
        return
    # One product of complex numbers for all pairs of all heads: NumPy is slow on rows as short as a head's.
    pairs = rows.view(kind)
    pairs *= turns


@lru_cache(maxsize=8)
def _turns(steps: Sequence[int], heads: int, width: int, rotary: float | Rotary, back: bool, kind: Any) -> Array:
    """Return (positions, heads * width / 2) complex numbers, for positions that are so many `steps` from the first."""
    angles = np.outer(steps, _frequencies(rotary, width))
    turns = np.ones((len(steps), width // 2), kind)
    turns[:, : angles.shape[1]] = _factor(rotary) * np.exp((-1j if back else 1j) * angles)
    return np.tile(turns, heads)


@lru_cache(maxsize=8)
def _cosines_and_sines(
    steps: Sequence[int], heads: int, width: int, rotary: float | Rotary, back: bool
) -> tuple[Array, Array]:
    """Return the real and the imaginary parts of the `_turns`, each contiguous."""
    turns = _turns.__wrapped__(steps, heads, width, rotary, back, np.complex64)
    return turns.real.copy(), turns.imag.copy()


@lru_cache(maxsize=64)
def _arguments(
    xp: ModuleType,
    device: int,
    shape: tuple[int, ...],
    stride: int,
    length: int,
    rotary: float | Rotary,
    back: bool,
    start: int,
) -> tuple[Any, ...]:
    """Return the kernel's arguments from `rows` on. All blocks of a model have the same."""
    batch, positions, heads, width = shape
    frequencies = _on_device(xp, device, rotary, width)
    sizes = (np.int64(batch * positions), np.int32(length), np.int32(heads), np.int32(width), np.int64(stride))
    turning = (frequencies, np.int32(len(frequencies)), np.float64(_factor(rotary)))
    return *sizes, *turning, np.int32(back), np.int64(start)


@cache
def _on_device(xp: ModuleType, device: int, rotary: float | Rotary, width: int) -> Array:
    """Return the frequencies on a device. They stay there, since a CUDA graph may hold their address."""
    return xp.asarray(_frequencies(rotary, width))


def _frequencies(rotary: float | Rotary, width: int) -> Array:
    return np.array(rotary.frequencies) if isinstance(rotary, Rotary) else rotary ** (-np.arange(0, width, 2) / width)


def _factor(rotary: float | Rotary) -> float:
    return rotary.factor if isinstance(rotary, Rotary) else 1.0

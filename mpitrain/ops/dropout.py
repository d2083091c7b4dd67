"""Dropout by counting: whether a number is dropped is a function of what it is, not of who computes it or when.

    key       the run's seed and the layer's path
    counter   (block, sample's low word, sample's high word, step): a block is 8 numbers of a sample, in memory's order

Philox makes 128 bits of each counter, 16 for each of the 8 numbers, from the lowest bits of the first word to the
highest of the fourth. A number is dropped if its 16 bits are below p 2^16. So the mask is the same for any number of
ranks and any cut into microbatches; p is rounded to a multiple of 2^-16, and what is kept is scaled to the rounded one.

Drawing costs NumPy 2 ns a number, more than all the rest. So the forward keeps the mask, a bit for each number, and the
backward does not draw again. A device draws faster than it reads: it keeps what to count, and the backward is the same
kernel as the forward, kernels/dropout.cu. The twin for CPUs is kernels/native/dropout.c.
"""

import hashlib
import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled, compiled_alike
from mpitrain.base.process import set_to
from mpitrain.ops.cast import for_kernel, wide_type
from mpitrain.ops.gather import Origins
from mpitrain.ops.launch import NULL, THREADS, blocks, in_packs, launch, type_name

# Philox4x32-10: random numbers by counting (Salmon et al. 2011, "Parallel random numbers: as easy as 1, 2, 3").
#
# A key of 64 bits picks a sequence, a counter of 128 bits a place in it, and ten rounds of multiplying and mixing turn
# the counter into four words of 32 bits. There is no state: whoever knows the place has the number, on any rank, in
# any order. The words are those of the authors' library Random123, and of the CUDA twin, kernels/philox.cuh.

ROUNDS = 10
MULTIPLIERS = np.array([[0xD2511F53], [0xCD9E8D57]], np.uint64)
KEY_STEPS = np.array([[0x9E3779B9], [0xBB67AE85]], np.uint64)  # from the golden ratio, and the square root of 3
MASK = np.uint64(0xFFFFFFFF)
HALF = np.uint64(32)


def philox(counter: np.ndarray, key: tuple[int, int] | np.ndarray) -> np.ndarray:
    """The words (4, n) of counters (4, n), both uint64 of which the lower 32 bits count. `key` may be (2, n).

    They are kept as even and odd words, since a round multiplies the even ones and mixes them into the odd:

        (c0, c2), (c1, c3) -> (high(c2 m1) ^ c1 ^ k0, high(c0 m0) ^ c3 ^ k1), (low(c2 m1), low(c0 m0))
    """
    even, odd = counter[0::2].copy(), counter[1::2].copy()
    keys = np.array(key, np.uint64).reshape(2, -1)
    product, high = empty(even.shape, np.uint64), empty(even.shape, np.uint64)
    for _ in range(ROUNDS):
        np.multiply(even, MULTIPLIERS, out=product)
        np.right_shift(product, HALF, out=high)
        np.bitwise_xor(high[::-1], odd, out=even)
        np.bitwise_xor(even, keys, out=even)
        np.bitwise_and(product[::-1], MASK, out=odd)
        keys = keys + KEY_STEPS & MASK
    words = empty((4, counter.shape[1]), np.uint64)
    words[0::2], words[1::2] = even, odd
    return words


@lru_cache(maxsize=4096, typed=True)
def philox_key(seed: int, path: str) -> tuple[int, int]:
    """A key for one layer's numbers in one run, the same in every process."""
    digest = hashlib.sha256(f"{seed} {path}".encode()).digest()
    return int.from_bytes(digest[:4], "little"), int.from_bytes(digest[4:8], "little")


def random_words(samples: np.ndarray, blocks: int, key: tuple[int, int], step: int, first: int = 0) -> np.ndarray:
    """Return the words of so many `blocks` of each sample, from the `first`: (4, samples, blocks), uint64 < 2^32."""
    words = empty((4, len(samples), blocks), np.uint64)
    if not first and 0 <= step < 1 << 32 and (kernels := compiled()):
        kernels.random_words(np.require(samples, np.int64, ("C", "A")), words.view(np.int64), *key, int(step))
        return words
    ids = np.asarray(samples).astype(np.uint64)[:, np.newaxis]
    words[0], words[1], words[2], words[3] = np.arange(first, first + blocks), ids & MASK, ids >> HALF, step
    return philox(words.reshape(4, -1), key).reshape(words.shape)


LEVELS = 1 << 16
BLOCK = 8  # numbers that one counter serves
TILE = 1 << 14  # blocks; their counters and words in uint64 are 1 MiB, about a core's second-level cache


_placed: ContextVar[tuple[Any, Array]] = ContextVar("placed", default=(None, None))
"""The last result of `counters_on_device`, behind what it was made of."""


def counters_on_device(xp: ModuleType, samples: Array, step: int) -> Array:
    """Return int64 (1 + batch,) on a device: the `step`, then the numbers of the `samples`, which kernels count from.

    They are in memory, not among a launch's arguments, so that a CUDA graph can draw anew. All layers of a pass get the
    same array.
    """
    if namespace(samples) is not np:
        return xp.concatenate([xp.full(1, step, np.int64), samples.astype(np.int64)])
    if (last := _placed.get())[0] != (made_of := _made_of(xp, samples, step)):
        _placed.set(last := (made_of, xp.asarray(np.append(np.int64(step), np.asarray(samples, np.int64)))))
    return last[1]


@contextmanager
def counting_from(counters: Array, samples: np.ndarray, step: int) -> Iterator[None]:
    """Make `counters_on_device` return these `counters` for these `samples` at this `step`, within the block."""
    with set_to(_placed, (_made_of(namespace(counters), samples, step), counters)):
        yield


def _made_of(xp: ModuleType, samples: np.ndarray, step: int) -> tuple[Any, ...]:
    return xp, xp.cuda.Device().id, step, np.asarray(samples, np.int64).tobytes()


class Places(NamedTuple):
    """Whose numbers are drawn, instead of a mask: on a device."""

    key: tuple[int, int]
    counters: Array  # see `counters_on_device`
    first: int
    origins: Origins | None


def drop_level(p: float) -> int:
    """How many of the 2^16 levels are dropped."""
    return round(p * LEVELS)


def dropout(
    x: Array,
    level: int,
    key: tuple[int, int],
    samples: Array,
    step: int,
    out: Array,
    first: int = 0,
    origins: Origins | None = None,
) -> Any:
    """out = x with each number 0 with probability level / 2^16, else scaled up by what is missing.

    `x` (batch, ...) is contiguous, `samples` (batch,) int64, on the host or x's device. Returns what `dropout_backward`
    is to be given: the mask, or what to draw again. If the rows are parts of samples, they begin at the block `first`.
    On a device, `x` may be packed samples (1, positions, ...) with these `origins`.
    """
    xp = namespace(x)
    kept = (
        kept_bits(math.prod(x.shape[1:]), level, key, samples, step, first)
        if xp is np
        else Places(key, counters_on_device(xp, samples, step), first, origins)
    )
    dropout_backward(kept, x, level, out)
    return kept


def dropout_backward(kept: Any, dy: Array, level: int, out: Array) -> None:
    """out = dy where the forward kept, scaled up, and 0 elsewhere."""
    scale = LEVELS / (LEVELS - level)
    if isinstance(kept, Places):
        _on_gpu(kept, dy, level, scale, out)
        return
    rows, groups = kept.shape
    width = dy.size // rows if rows else 0
    factor = np.asarray(scale, wide_type(dy.dtype))
    flat_dy, flat_out = dy.reshape(rows, width), out.reshape(rows, width)
    if rows and (kernels := compiled_alike(flat_dy, flat_out)):
        kernels.dropout(kept, for_kernel(flat_dy), for_kernel(flat_out), scale)
        return
    step = max(1, TILE // max(1, groups))
    for start in range(0, rows, step):
        tile = slice(start, start + step)
        mask = np.unpackbits(kept[tile], axis=1, count=width, bitorder="little").view(bool)
        flat_out[tile] = np.multiply(flat_dy[tile] * factor, mask)


def kept_bits(width: int, level: int, key: tuple[int, int], samples: Array, step: int, first: int = 0) -> Array:
    """(batch, groups) bytes, a bit for each of a sample's `width` numbers: whether it is kept, lowest bit first."""
    groups = -(-width // BLOCK)
    bits = empty((len(samples), groups), np.uint8)
    if 0 <= step < 1 << 32 and (kernels := compiled()):
        kernels.dropout_mask(np.require(samples, np.int64, ("C", "A")), bits, level, *key, int(step), first)
        return bits
    flat = bits.reshape(-1)
    for start in range(0, len(flat), TILE):
        place = np.arange(start, min(start + TILE, len(flat)))
        sample = samples[place // groups].astype(np.uint64)
        counter = empty((4, len(place)), np.uint64)
        counter[0] = first + place % groups
        np.bitwise_and(sample, np.uint64(0xFFFFFFFF), out=counter[1])
        np.right_shift(sample, np.uint64(32), out=counter[2])
        counter[3] = step
        a, b, c, d = philox(counter, key)
        words = empty((len(place), 2), np.uint64)
        words[:, 0] = b << np.uint64(32) | a
        words[:, 1] = d << np.uint64(32) | c
        flat[start : start + TILE] = np.packbits(words.view("<u2") >= level, bitorder="little")
    return bits


class WeightDropout(NamedTuple):
    """The dropout of attention weights. A weight's fate depends on its sample, head, query and key, not on any length.

        key       (first word + head, second word + sample's high word)
        counter   (key's position // 8, sample's low word, query's position, step)

    Attributes:
        level: See `drop_level`.
        key: See `philox_key`.
        step: The number of the training step.
        samples: (batch,) int64, the number of each sample, on the device of the queries.
        heads: (heads,) int64, the number of each head in the whole layer, on that device.
    """

    level: int
    key: tuple[int, int]
    step: int
    samples: Array
    heads: Array

    @property
    def scale(self) -> float:
        """The factor of the weights that are kept."""
        return LEVELS / (LEVELS - self.level)

    def kept(self, samples: slice, heads: slice, keys: range, queries: range) -> Array:
        """Return whether each weight is kept, as (samples, heads, keys, queries). The ranges are positions."""
        ids, numbers = self.samples[samples].astype(np.uint64), self.heads[heads].astype(np.uint64)
        groups = range(keys.start // BLOCK, -(-keys.stop // BLOCK))
        axes = (ids, numbers, np.array(groups, np.uint64), np.array(queries, np.uint64))
        grid = np.meshgrid(*axes, indexing="ij")
        sample, head, group, query = (axis.reshape(-1) for axis in grid)
        counter = np.stack([group, sample & MASK, query, np.full_like(query, self.step & int(MASK))])
        words = philox(counter, np.stack([self.key[0] + head, self.key[1] + (sample >> HALF)]) & MASK)
        kept = np.ascontiguousarray(words.T, "<u4").view("<u2").reshape(*grid[0].shape, BLOCK) >= self.level
        by_key = kept.swapaxes(3, 4).reshape(len(ids), len(numbers), len(groups) * BLOCK, len(queries))
        return by_key[:, :, keys.start % BLOCK :][:, :, : len(keys)]


def _on_gpu(places: Places, dy: Array, level: int, scale: float, out: Array) -> None:
    xp, (origins, length) = namespace(dy), places.origins or (NULL, 1)
    rows, *rest = dy.shape if places.origins is None else dy.shape[1:]
    dy, width = xp.ascontiguousarray(dy), math.prod(rest)
    draws = (*map(np.uint32, (level, *places.key)), wide_type(dy.dtype).type(scale))
    sizes = (np.int32(in_packs(width, dy, out)), np.int64(rows), np.int64(width), np.uint32(places.first))
    args = (dy, places.counters, out, *draws, *sizes, origins, np.int32(length))
    launch(xp, "dropout.cu", f"dropout_{type_name(dy.dtype)}", blocks(rows * -(-width // BLOCK)), THREADS, args)

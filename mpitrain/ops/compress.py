"""Smaller gradients to send: 8 bits an element, signs, or only the largest elements."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.ops import flat
from mpitrain.ops.cast import widened
from mpitrain.ops.dropout import random_words
from mpitrain.ops.flat import check_vector
from mpitrain.ops.launch import PACK, THREADS, blocks, launch, type_name
from mpitrain.ops.norm import BLOCKS, add_partial

# A vector in 8 bits an element, with a scale for each group of elements: what a quantised gradient sends.
#
#     scale = max |x| / 127        code = x * (127 / max |x|), rounded        x ~ code * scale
#
# over each group, all in float32. A group of numbers below 1e-30 is 0. There are two ways to round:
#
#     to nearest, ties to even: no number moves by more than half its group's scale
#     down, after a random number from [0, 1) has been added: by less than the scale, and not at all in the mean
#
# The second is what QSGD wants (Alistarh et al. 2017, section 3.1, with levels of the maximum norm): the mean of many
# ranks' gradients is right although each is rough. Its random numbers are Philox's (ops/dropout.py): word i % 4 of the
# counter (i / 4, step) for number i. So every machine and device rounds alike. They repeat after PERIOD numbers of a
# vector: the paper's mean and variance need independence only between ranks and between steps.

LEVELS = 127  # on both sides of 0
SMALLEST = 1e-30
PERIOD = 1 << 14
MARGIN = 2.0**-15  # of the random numbers from 0 and 1, so that no code is beyond LEVELS


class Quantised(NamedTuple):
    codes: Array
    """int8 (count,), from -127 to 127."""
    scales: Array
    """float32 (ceil(count / group),)."""


def quantise(vector: Array, group: int = 1024, key: tuple[int, int] | None = None, step: int = 0) -> Quantised:
    """A contiguous vector of any floating-point type, finite, in groups of so many elements, the last perhaps fewer.

    With a `key`, such as `philox_key` makes for each rank, it is rounded by chance, by another in every `step`.
    Raises ValueError if it is none, or a group has no elements.
    """
    check_vector("vector", vector)
    if group < 1:
        raise ValueError(f"a group must have at least 1 element, found {group}")
    xp, count = namespace(vector), len(vector)
    groups = -(-count // group)
    quantised = Quantised(empty((count,), np.int8, xp), empty((groups,), np.float32, xp))
    if xp is not np:
        chance = (np.int32(key is not None), *map(np.uint32, key or (0, 0)), np.uint32(step))
        args = (vector, *quantised, np.int64(group), np.int64(count), *chance)
        launch(xp, "quantise.cu", f"quantise_{type_name(vector.dtype)}", groups, THREADS, args)
        return quantised
    chances = None if key is None else _chances(min(count, PERIOD + GROUPS * group), key, step)
    for number, part, codes in _groups(vector, quantised.codes, group):
        part = part.astype(np.float32, copy=False)
        numbers = np.abs(part)
        largest = numbers.view(np.int32).max(axis=1).view(np.float32)  # in the same order, and faster
        nothing = largest < SMALLEST
        quantised.scales[number : number + len(part)] = np.where(nothing, np.float32(0), largest / LEVELS)
        largest[nothing] = np.inf
        _scale_rows(part, LEVELS / largest, numbers)
        if chances is None:
            codes[...] = np.rint(numbers, out=numbers)
        else:
            numbers += chances[number * group % PERIOD :][: part.size].reshape(part.shape)
            codes[...] = np.floor(numbers, out=numbers)
    return quantised


def dequantise(quantised: Quantised, out: Array, group: int = 1024) -> Array:
    """What the codes stand for, into `out`, a contiguous vector of any floating-point type, which is returned."""
    check_vector("out", out)
    xp, count = namespace(out), len(out)
    if xp is not np:
        args = (*quantised, out, np.int64(group), np.int64(count))
        launch(xp, "quantise.cu", f"dequantise_{type_name(out.dtype)}", -(-count // group), THREADS, args)
        return out
    for number, codes, part in _groups(quantised.codes, out, group):
        numbers = part if part.dtype == np.float32 else np.empty(part.shape, np.float32)
        numbers[...] = codes  # the conversion alone is fast, within a multiplication it is not
        _scale_rows(numbers, quantised.scales[number : number + len(part)], part)
    return out


def _scale_rows(rows: Array, factors: Array, out: Array) -> None:
    """Multiply each of the `rows` by its factor, into `out`."""
    with np.errstate():  # it restores the buffer's size
        np.setbufsize(1024)  # NumPy copies rows that are shorter than its buffer, which doubles the time
        np.multiply(rows, factors[:, None], out=out, casting="unsafe")


def _chances(count: int, key: tuple[int, int], step: int) -> Array:
    """Return the random numbers for the first `count` numbers of a vector, as float32."""
    words = random_words(np.array([step << 32], np.uint64), -(-min(count, PERIOD) // 4), key, 0)
    chances = (words.view(np.int64)[:, 0] >> 8).astype(np.float32).T.reshape(-1) * np.float32(2**-24)
    return np.resize(chances.clip(MARGIN, 1 - MARGIN), count)


GROUPS = 64  # that go through the cache at a time


def _groups(source: Array, target: Array, group: int) -> Any:
    """Pieces of two vectors as (groups, elements), and the number of their first group; a short last one by itself."""
    whole = len(source) // group
    for number in range(0, whole, GROUPS):
        piece = slice(number * group, min(number + GROUPS, whole) * group)
        yield number, source[piece].reshape(-1, group), target[piece].reshape(-1, group)
    if whole * group < len(source):
        yield whole, source[None, whole * group :], target[None, whole * group :]


# The signs of a vector, a bit each, with one scale for all: what sign-SGD with error feedback sends.
#
#     vector ~ scale * sign(vector)        scale = mean |vector|
#
# Karimireddy et al. 2019, Error feedback fixes signSGD and other gradient compression schemes, section 4. 0 counts as
# positive: a bit has no third value.


SIGNS_OF_BYTES = np.where(np.arange(256)[:, None] >> np.arange(8) & 1, np.float32(-1), np.float32(1))


class Signs(NamedTuple):
    bits: Array
    """uint8 (ceil(count / 8),): bit i % 8 of byte i // 8 is 1 where number i is below 0; behind the last they are 0."""
    scale: Array
    """float32 (1,)."""


def pack_signs(vector: Array) -> Signs:
    """Of a contiguous vector of any floating-point type. Raises ValueError if it is none."""
    flat.check_vector("vector", vector)
    xp, count = namespace(vector), len(vector)
    signs = Signs(empty((-(-count // 8),), np.uint8, xp), xp.zeros((1,), np.float32))
    if count == 0:
        return signs
    if xp is not np:
        grid = min(-(-len(signs.bits) // THREADS), BLOCKS)
        partial = empty((1, grid), np.float64, xp)
        args = (vector, signs.bits, partial, np.int64(count))
        launch(xp, "sign.cu", f"sign_pack_{type_name(vector.dtype)}", grid, THREADS, args)
        launch(xp, "sign.cu", "sign_scale", 1, 1, (add_partial(partial), np.int64(count), signs.scale))
        return signs
    total = 0.0
    for part, bits in _sign_tiles(vector, signs.bits):
        bits[...] = np.packbits(part < 0, bitorder="little")
        total += float(np.abs(widened(part)).sum())
    signs.scale[0] = total / count
    return signs


def unpack_signs(signs: Signs, out: Array) -> Array:
    """The scale or its negative, into `out`, a contiguous vector of any floating-point type, which is returned."""
    flat.check_vector("out", out)
    xp, count = namespace(out), len(out)
    if xp is not np:
        each = PACK // out.dtype.itemsize
        name, grid = f"sign_unpack_{type_name(out.dtype)}", blocks(-(-count // each))
        launch(xp, "sign.cu", name, grid, THREADS, (*signs, out, np.int64(count)))
        return out
    table = (SIGNS_OF_BYTES * signs.scale).astype(out.dtype, copy=False)
    for part, bits in _sign_tiles(out, signs.bits):
        whole, rest = divmod(len(part), 8)
        table.take(bits[:whole], axis=0, out=part[: 8 * whole].reshape(-1, 8), mode="wrap")  # "raise" makes a copy
        part[8 * whole :] = table[bits[-1], :rest]
    return out


def _sign_tiles(vector: Array, bits: Array) -> Iterator[tuple[Array, Array]]:
    """Yield each tile of a vector with the bytes of its signs."""
    for start in range(0, len(vector), flat.TILE):
        yield vector[start : start + flat.TILE], bits[start // 8 : (start + flat.TILE) // 8]


LONGEST = 2**31 - 1  # elements, since indices are int32: half of what is sent
TALLIES = THREADS  # at most: each has a thread in the one block that adds up their tallies


def top_k(vector: Array, k: int) -> tuple[Array, Array]:
    """Indices, int32 (k,), ascending, and the numbers there, (k,), of a contiguous vector of any floating-point type.

    Raises ValueError if it is none, k is below 0 or above its length, or it has more than 2^31 - 1 elements.
    """
    check_vector("vector", vector)
    count = len(vector)
    if not 0 <= k <= count:
        raise ValueError(f"k must be from 0 to the vector's length {count}, found {k}")
    if count > LONGEST:
        raise ValueError(f"the vector must have at most {LONGEST} elements, found {count}; split it")
    xp = namespace(vector)
    if k == 0:
        return empty((0,), np.int32, xp), empty((0,), vector.dtype, xp)
    if xp is not np:
        return _on_device(vector, k)
    sure = _candidates(vector, k)
    keys = _keys(vector[sure] if sure is not None else vector)
    edge = np.partition(keys, len(keys) - k)[len(keys) - k]
    chosen = keys > edge
    wanted = k - np.count_nonzero(chosen)
    chosen[np.flatnonzero(keys == edge)[:wanted]] = True
    found = np.flatnonzero(chosen)
    indices = (found if sure is None else sure[found]).astype(np.int32)
    return indices, vector[indices]


def _keys(vector: Array) -> Array:
    """Whole numbers that are in the order of the absolute values: the bits without the sign."""
    kind = np.dtype(f"u{vector.dtype.itemsize}")
    return vector.view(kind) & kind.type(np.iinfo(kind).max >> 1)


SAMPLE = 1 << 16


def _candidates(vector: Array, k: int) -> Array | None:
    """Ascending places of all numbers above a bound that a sample gives, if the k largest are among them: to look for
    them there takes a fraction of the time."""
    count = len(vector)
    if count < 4 * SAMPLE or k > count // 8:
        return None
    sample = _keys(vector[:: count // SAMPLE].copy())
    expected = k * len(sample) / count
    above = min(len(sample) - 1, int(expected + 4 * expected**0.5) + 4)
    edge = np.partition(sample, len(sample) - 1 - above)[len(sample) - 1 - above]
    found = np.concatenate([
        np.flatnonzero(_keys(vector[tile]) >= edge) + tile.start for tile in flat.tiles(count)
    ])  # fmt: skip
    return found if len(found) >= k else None


def _on_device(vector: Array, k: int) -> tuple[Array, Array]:
    xp, name, count = namespace(vector), vector.dtype.name, np.int64(len(vector))
    state = xp.zeros((2,), np.uint64)  # the digits that are known, and how many numbers are wanted
    state[1] = k
    digits = vector.dtype.itemsize
    counts = xp.zeros((digits, 256), np.int32)
    for digit in range(digits):
        shift, own = np.int32(8 * (digits - 1 - digit)), counts[digit]
        launch(
            xp,
            "topk.cu",
            f"topk_count_{name}",
            blocks(len(vector)),
            THREADS,
            (vector, state, own, shift, count),
        )
        launch(xp, "topk.cu", "topk_digit", 1, THREADS, (state, own))
    grid = min(-(-len(vector) // THREADS), TALLIES)
    tallies = empty((grid, 2), np.int32, xp)
    indices, values = empty((k,), np.int32, xp), empty((k,), vector.dtype, xp)
    launch(xp, "topk.cu", f"topk_tally_{name}", grid, THREADS, (vector, state, tallies, count))
    launch(xp, "topk.cu", "topk_offsets", 1, THREADS, (tallies, np.int32(grid)))
    launch(xp, "topk.cu", f"topk_gather_{name}", grid, THREADS, (vector, state, tallies, indices, values, count))
    return indices, values

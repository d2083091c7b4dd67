"""Scaled dot-product attention whose memory grows with the sequence, not with its square (Dao et al. 2022).

    y_i = sum over j of p_ij v_j,   p_ij = exp(scale q_i k_j - logsumexp_i)

The square of probabilities is made for a few queries at a time, in a scratch that fits the cache, and forgotten. The
backward makes it again, from the logsumexp of each query, which is all that the forward keeps besides y:

    ds_ij = p_ij (dy_i v_j - dy_i y_i),   dq = scale ds k,   dk = scale ds^T q,   dv = p^T dy

The scratch is (keys, heads, queries), not (heads, queries, keys): the maximum and the sum over keys then run along
rows as long as all heads' queries, three times as fast as NumPy's maximum of each short row.

Causal: query i sees the keys up to i + keys - queries, so that the last query sees all. A block of queries leaves out
the keys that none of it sees, also those beyond a window. A mask (batch, keys) says which keys are real. A query that
sees none gets 0.

With a cap c, a score s becomes c tanh(s / c), and ds gets the factor 1 - tanh^2. Dropout multiplies p_ij in y and dv,
and dy_i v_j in ds, by 0 or by its scale; the backward draws again. The twins are kernels/attention.cu and
kernels/native/attention.c.
"""

import math
from collections.abc import Iterator
from functools import cache, lru_cache
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled, compiled_alike
from mpitrain.base.process.capturing import one_call
from mpitrain.errors import UsageError
from mpitrain.ops.cast import for_kernel, wide_type
from mpitrain.ops.dropout import LEVELS, WeightDropout
from mpitrain.ops.exponential import exponentiate
from mpitrain.ops.launch import NULL, launch, type_name
from mpitrain.ops.product_precision import tiles_for


class Bounds(NamedTuple):
    """Where the samples are in arrays that hold them one behind the other, as (1, all positions, heads, width).

    Attributes:
        starts: (samples + 1,) int32 on the device, from 0 to all positions. Sample s is rows starts[s]:starts[s + 1].
        longest: No sample has more rows.
    """

    starts: Array
    longest: int


class Variant(NamedTuple):
    """How an attention differs from the plain one.

    Attributes:
        window: A query sees only keys that are fewer than so many positions away. None: at any distance.
        cap: Scaled scores s become cap tanh(s / cap). None: they stay.
        dropout: Which weights are dropped. None: none.
        starts: The positions of the first query and the first key. None: the keys start at 0 and end with the queries.
        bounds: The rows are packed samples, each of which attends to itself as if it were alone. The mask is then
            (samples, `longest` or more). Only on a device.
    """

    window: int | None = None
    cap: float | None = None
    dropout: WeightDropout | None = None
    starts: tuple[int, int] | None = None
    bounds: Bounds | None = None


PLAIN = Variant()


class Band(NamedTuple):
    """Query i sees key j if `low` <= j - i <= `high`. They stand at the positions `query` + i and `key` + j."""

    low: int
    high: int
    query: int
    key: int


def band_of(queries: int, keys: int, causal: bool, variant: Variant) -> Band:
    """Return which of so many keys each of so many queries sees."""
    query, key = variant.starts or (keys - queries, 0)
    ahead, reach = query - key, math.inf if variant.window is None else variant.window - 1
    return Band(int(max(-queries, ahead - reach)), int(min(keys, ahead if causal else ahead + reach)), query, key)


def pairs_seen(queries: int, keys: int, band: Band) -> int:
    """Return the number of pairs of a query and a key within the band."""

    def up_to(offset: int) -> int:
        """Count the pairs with j - i <= offset: a triangle without the corners that lie outside the square."""
        sides = (offset + queries, offset + queries - keys, offset, offset - keys)
        whole, right, below, both = (max(0, side) * (side + 1) // 2 for side in sides)
        return whole - right - below + both

    return max(0, up_to(band.high) - up_to(band.low - 1))


# Attention on a device, for heads of up to 256 numbers in float32 and half types: the launches of its kernels.
#
# Half types go through tensor cores (kernels/attention_tensor.cu) where the device has such as take them, from compute
# capability 8.0 on, and for heads of up to 128; all else is kernels/attention.cu.
#
# Queries, keys and values may be views of one array, as long as each batch's rows are evenly spaced and heads lie one
# behind the other.
#
# All layers of a model launch with the same numbers, so these are checked and converted once.

FILE, TENSOR_FILE = "attention.cu", "attention_tensor.cu"
OWN = {32: 8, 64: 8, 128: 4, 256: 2}  # rows that a warp owns, by the width of a head, rounded up
TENSOR_OWN, TENSOR_WIDEST = 16, 128
WARPS, LANES = 4, 32  # of a block; as many rows as lanes stream past it at a time
_MOST_BLOCKS = 65_535  # along y and z of a grid
DTYPES = ("float32", "float16", "bfloat16")
NO_DROPOUT = WeightDropout(0, (0, 0), 0, NULL, NULL)


def forward(
    xp: ModuleType, q: Array, k: Array, v: Array, scale: float, causal: bool, mask: Array | None, variant: Variant
) -> tuple[Array, Array]:
    """As `attention`."""
    batch, queries, heads, _ = q.shape
    y, logsumexp = xp.empty(q.shape, q.dtype), xp.empty((batch, heads, queries), np.float32)
    args = (q, k, v, y, logsumexp, *_strides(q, k, v), *_shape(xp, q, k, scale, causal, mask, variant))
    _launch(xp, "forward", q, variant.bounds, args)
    return y, logsumexp


def backward(
    xp: ModuleType, q: Array, k: Array, v: Array, y: Array, logsumexp: Array, dy: Array,
    slopes: tuple[Array, Array, Array], scale: float, causal: bool, mask: Array | None, variant: Variant,
) -> None:  # fmt: skip
    """As `attention_backward`; y and dy contiguous."""
    delta = xp.empty(logsumexp.shape, np.float32)
    shape = _shape(xp, q, k, scale, causal, mask, variant)
    args = (q, k, v, y, dy, logsumexp, delta, *slopes, *_strides(q, k, v, *slopes), *shape)
    _launch(xp, "queries", q, variant.bounds, args)  # writes delta, too
    _launch(xp, "keys", k, variant.bounds, args)


def _launch(xp: ModuleType, name: str, owned: Array, bounds: Bounds | None, args: tuple[Any, ...]) -> None:
    """Launch a kernel whose blocks each own some rows of one head of `owned`."""
    samples, rows, heads, width = owned.shape
    if bounds is not None:
        samples, rows = len(bounds.starts) - 1, bounds.longest
    file, kernel, each, shared = _kernel(name, owned.dtype, width, _has_tensor_cores(xp, owned.device.id))
    if heads > _MOST_BLOCKS:
        raise UsageError(f"attention on a GPU: {heads:,} heads, expected at most {_MOST_BLOCKS:,}; make them samples")
    for first in range(0, samples, _MOST_BLOCKS):
        grid = -(-rows // each), heads, min(samples - first, _MOST_BLOCKS)
        launch(xp, file, kernel, grid, WARPS * LANES, (*args, np.uint32(first)), shared)


@cache
def _has_tensor_cores(xp: ModuleType, device: int) -> bool:
    return int(xp.cuda.Device(device).compute_capability) >= 80


@cache
def _kernel(name: str, dtype: np.dtype[Any], width: int, has_tensor_cores: bool) -> tuple[str, str, int, int]:
    """Return a kernel's file and full name, the rows that a block owns, and its bytes of shared memory."""
    if dtype.name not in DTYPES or width > max(OWN):
        raise ValueError(
            f"attention on a device supports heads of up to {max(OWN)} numbers in {', '.join(DTYPES)}, found "
            f"{width} in {dtype}"
        )
    wide = next(wide for wide in OWN if width <= wide)
    tensor = dtype.itemsize == 2 and wide <= TENSOR_WIDEST and has_tensor_cores
    owned = WARPS * (TENSOR_OWN if tensor else OWN[wide])
    # Rows of tiles are padded. The forward owns one tile and streams two, the backward has two of each.
    row = 2 * (wide + 8) if tensor else 4 * (wide + 4)
    streamed = 2 * LANES if tensor and name == "forward" and wide <= 64 else LANES
    places = 1 if wide > 128 else 2  # for streamed tiles: see IN_TURNS
    tiles = row * ((1 if name == "forward" else 2) * owned + places * streamed)
    floats = LANES * (2 if tensor else owned)  # logsumexp and delta of the streamed rows, or the transposed factors
    file, kind = (TENSOR_FILE, "attention_tensor") if tensor else (FILE, "attention")
    return file, f"{kind}_{name}_{wide}_{type_name(dtype)}", owned, tiles + 4 * floats


def _shape(
    xp: ModuleType, q: Array, k: Array, scale: float, causal: bool, mask: Array | None, variant: Variant
) -> tuple[Any, ...]:
    """Return the arguments that kernels/attention_shape.cuh calls SHAPE, but for the last."""
    window, cap, dropout, starts, bounds = variant
    level, key, _, counters, heads = dropout or NO_DROPOUT
    mask, mask_stride = (NULL, 0) if mask is None else (xp.ascontiguousarray(mask), mask.shape[1])
    scalars = _scalars(mask_stride, q.shape, k.shape, scale, causal, window, cap, starts, level, *key)
    return NULL if bounds is None else bounds.starts, mask, counters, heads, *scalars


@lru_cache(maxsize=1024)
def _scalars(
    mask_stride: int,
    q_shape: tuple[int, ...],
    k_shape: tuple[int, ...],
    scale: float,
    causal: bool,
    window: int | None,
    cap: float | None,
    starts: tuple[int, int] | None,
    level: int,
    *key: int,
) -> tuple[Any, ...]:
    (_, queries, heads, width), (_, keys, key_heads, _) = q_shape, k_shape
    band = band_of(queries, keys, causal, Variant(window, starts=starts))
    return (
        np.int64(mask_stride),
        *np.array((queries, keys, heads, key_heads, width, band.low, band.high), np.int32),
        *np.array((scale, cap or 0, 1 / (cap or 1)), np.float32),
        *np.array((level, *key, band.query, band.key), np.int64).astype(np.uint32),
        np.float32(LEVELS / (LEVELS - level)),
    )


def _strides(*arrays: Array) -> list[np.int64]:
    return [_stride(x.shape, x.strides, x.itemsize) for x in arrays]


@lru_cache(maxsize=1024)
def _stride(shape: tuple[int, ...], strides: tuple[int, ...], itemsize: int) -> np.int64:
    """Return the elements from one position to the next. Raises ValueError unless heads lie one behind the other."""
    _, length, _, width = shape
    row = strides[1 if length > 1 else 0] // itemsize
    expected = tuple(itemsize * step for step in (length * row, row, width, 1))
    # Where there is one thing there is no step to the next.
    steps = zip(shape, strides, expected, strict=True)
    if all(shape) and any(size > 1 and step != right for size, step, right in steps):
        raise ValueError(f"expected evenly spaced rows of heads side by side, found strides {strides} of {shape}")
    return np.int64(row)


ROOM = 1 << 18  # elements of the scratch: a second-level cache in float32; the backward has two
QUERIES = 64  # of a block at most; fewer leave out more of a causal square, but make for small products
FEWEST = 16  # of a block, however long the sequence; then the scratch grows with it


class Block(NamedTuple):
    """Some samples, some heads and some queries, and the keys that those queries see: at least one."""

    samples: slice
    heads: slice
    queries: slice
    keys: slice


def attention(
    q: Array,
    k: Array,
    v: Array,
    scale: float,
    causal: bool = False,
    mask: Array | None = None,
    variant: Variant = PLAIN,
) -> tuple[Array, Array]:
    """(y, logsumexp) of q (batch, queries, heads, width), k and v (batch, keys, heads, width).

    They may be views, as long as the last axis is contiguous. y is like q, contiguous; logsumexp (batch, heads,
    queries) in float32, or float64 if q is. `mask` (batch, keys) is true for keys that may be seen.

    On a device k and v may have fewer heads, a divisor of q's: query head h uses head h mod their number. There the
    `samples` of a dropout are the result of `counters_on_device`, and its `step` is not read.
    """
    xp = namespace(q)
    _check(xp, q, k, v, causal, mask, variant)
    if xp is not np and k.shape[1]:
        return forward(xp, q, k, v, scale, causal, mask, variant)
    (batch, queries, heads, _), wide = q.shape, wide_type(q.dtype)
    if not k.shape[1]:
        return xp.zeros(q.shape, q.dtype), xp.full((batch, heads, queries), np.inf, wide)
    kernels = _compiled_for(q, k, v)
    if wide != q.dtype and not kernels:
        q_wide, k_wide, v_wide = (x.astype(wide) for x in (q, k, v))
        y, logsumexp = attention(q_wide, k_wide, v_wide, scale, causal, mask, variant)
        return y.astype(q.dtype), logsumexp
    y = empty(q.shape, q.dtype)
    logsumexp = empty((batch, heads, queries), wide)
    band = band_of(queries, k.shape[1], causal, variant)
    if kernels:
        settings = (_contiguous(mask), scale, *_for_kernels(band, variant), tiles_for(q))
        kernels.attention(*map(for_kernel, (q, k, v, y)), logsumexp, *settings)
        return y, logsumexp
    q_heads, k_heads, v_heads, y_heads = (x.swapaxes(1, 2) for x in (q, k, v, y))
    hidden, ones = _hidden(mask, wide), np.ones(k.shape[1], wide)
    scratch = empty((_room(q, k),), wide)
    may_be_blind = mask is not None or band.high < 0 or queries + band.low > k.shape[1]
    for block in _blocks(q, k, band):
        here, keys = (block.samples, block.heads), block.keys
        queried = _scaled(q_heads[*here, block.queries], scale)
        scores, square = _square(scratch, keys, queried)
        np.matmul(k_heads[*here, keys], queried.swapaxes(-1, -2), out=square)
        if variant.cap is not None:
            _cap(scores, variant.cap)
        _hide(square, block, band, hidden)
        largest = scores.max(axis=0)
        if may_be_blind:
            np.maximum(largest, np.finfo(wide).min, out=largest)  # -inf less itself would be NaN
        scores -= largest
        exponentiate(scores)
        total = np.matmul(ones[keys], scores)
        if may_be_blind:
            np.copyto(total, np.inf, where=total == 0)
        if variant.dropout is not None:
            square *= _dropout_factors(variant.dropout, block, band, wide)
        result = y_heads[*here, block.queries]
        np.matmul(square.swapaxes(-1, -2), v_heads[*here, keys], out=result)
        result /= total.reshape(*queried.shape[:-1], 1)
        largest += np.log(total, out=total)
        logsumexp[*here, block.queries] = largest.reshape(queried.shape[:-1])
    return y, logsumexp


def attention_backward(
    q: Array, k: Array, v: Array, y: Array, logsumexp: Array, dy: Array, slopes: tuple[Array, Array, Array],
    scale: float, causal: bool = False, mask: Array | None = None, variant: Variant = PLAIN,
) -> None:  # fmt: skip
    """Write the gradients of q, k and v into `slopes`, given what the forward took and gave and dy, that of y."""
    if not (q.size and k.size):
        for slope in slopes:
            slope[...] = 0
        return
    if (xp := namespace(q)) is not np:
        backward(xp, q, k, v, y, logsumexp, dy, slopes, scale, causal, mask, variant)
        return
    wide = wide_type(q.dtype)
    kernels = _compiled_for(q, k, v, y, dy, *slopes)
    if wide != q.dtype and not kernels:
        dq, dk, dv = (empty(x.shape, wide) for x in slopes)
        q, k, v, y, dy = (x.astype(wide) for x in (q, k, v, y, dy))
        attention_backward(q, k, v, y, logsumexp, dy, (dq, dk, dv), scale, causal, mask, variant)
        for slope, whole in zip(slopes, (dq, dk, dv), strict=True):
            slope[...] = whole
        return
    band = band_of(q.shape[1], k.shape[1], causal, variant)
    if kernels:
        settings = (_contiguous(mask), scale, *_for_kernels(band, variant), tiles_for(q))
        gradients = map(for_kernel, (dy, *slopes))
        kernels.attention_backward(*map(for_kernel, (q, k, v, y)), _contiguous(logsumexp), *settings, *gradients)
        return
    queries = q.shape[1]
    q, k, v, y, dy, dq, dk, dv = (x.swapaxes(1, 2) for x in (q, k, v, y, dy, *slopes))
    hidden = _hidden(mask, wide)
    scratches = empty((2, _room(q.swapaxes(1, 2), k.swapaxes(1, 2))), wide)
    # The last block of queries comes first. If it sees all keys, it overwrites their gradients, and the others add.
    overwrites = queries - 1 + band.low <= 0 and queries + band.high >= k.shape[2]
    if not overwrites:
        dk[...] = dv[...] = 0
    for block in _blocks(q.swapaxes(1, 2), k.swapaxes(1, 2), band):
        here, keys = (block.samples, block.heads), block.keys
        rows = (*here, block.queries)
        queried, slope = _scaled(q[rows], scale), dy[rows]
        chances, square = _square(scratches[0], keys, queried)
        np.matmul(k[*here, keys], queried.swapaxes(-1, -2), out=square)
        if variant.cap is not None:
            _cap(chances, variant.cap)
            derivative = 1 - np.square(chances / variant.cap)
        _hide(square, block, band, hidden)
        chances -= logsumexp[rows].reshape(-1)
        exponentiate(chances)

        moves, moved = _square(scratches[1], keys, queried)
        np.matmul(v[*here, keys], slope.swapaxes(-1, -2), out=moved)
        if variant.dropout is not None:
            factors = _dropout_factors(variant.dropout, block, band, wide)
            moved *= factors
        moves -= np.vecdot(slope, y[rows]).reshape(-1)
        moves *= chances
        if variant.cap is not None:
            moves *= derivative
        if variant.dropout is not None:
            square *= factors

        add = block.queries.stop < queries or not overwrites
        _take(dv[*here, keys], square, slope, add)
        _take(dk[*here, keys], moved, queried, add)
        result = dq[rows]
        np.matmul(moved.swapaxes(-1, -2), k[*here, keys], out=result)
        result *= wide.type(scale)


def attend_last(q: Array, k: Array, v: Array, scale: float, cap: float | None) -> Array | None:
    """Return the y of `attention` for a single query that sees all keys, by kernels/native/last_query.c.

    k and v may have fewer heads than q, as on a device. Return None if the kernel does not serve these arrays.
    """
    if q.shape[:2] != (1, 1) or not (kernels := compiled(q, k, v)):
        return None
    y = np.empty_like(q)
    kernels.last_query(q[0, 0], k[0], v[0], y[0, 0], scale, cap or 0.0)
    return y


def _compiled_for(*arrays: Array) -> Any:
    """Return the kernels, unless an array is empty or has gaps in the numbers of a head."""
    fit = all(array.size and array.strides[-1] == array.itemsize for array in arrays)
    return compiled_alike(*arrays, strided=True) if fit else None


def _for_kernels(band: Band, variant: Variant) -> tuple[Any, ...]:
    """Return the arguments of the C kernels from `low` to `draws`."""
    dropout, first = variant.dropout, (band.low, band.high, variant.cap or 0.0)
    if dropout is None:
        return *first, None, None, None
    draws = np.array([dropout.level, *dropout.key, dropout.step, band.query, band.key], np.int64)
    return *first, *(np.require(one, np.int64, ("C", "A")) for one in (dropout.samples, dropout.heads)), draws


def _contiguous(array: Array | None) -> Array | None:
    return None if array is None else one_call(np.ascontiguousarray, array)


def _check(xp: ModuleType, q: Array, k: Array, v: Array, causal: bool, mask: Array | None, variant: Variant) -> None:
    (samples, queries, heads, width), keys = q.shape, k.shape[1]
    if xp is not np and k.ndim == 4 and k.shape[2] and heads % k.shape[2] == 0:
        heads = k.shape[2]
    if not k.shape == v.shape == (samples, keys, heads, width):
        raise ValueError(f"keys and values must be {(samples, keys, heads, width)}, found {k.shape} and {v.shape}")
    if causal and keys < queries:
        raise ValueError(f"causal attention of {queries} queries to {keys} keys: expected as many keys or more")
    if (bounds := variant.bounds) is not None:
        if xp is np or samples != 1 or keys != queries or bounds.starts.dtype != np.int32:
            raise ValueError(
                f"packed samples need a device, a batch of 1, as many keys as queries and starts in int32: found "
                f"{xp.__name__}, a batch of {samples}, {keys} keys, {queries} queries and {bounds.starts.dtype}"
            )
        samples, keys = len(bounds.starts) - 1, max(bounds.longest, 0 if mask is None else mask.shape[-1])
    if mask is not None and (mask.shape != (samples, keys) or mask.dtype != bool):
        raise ValueError(f"the mask must be {(samples, keys)} bool, found {mask.shape} {mask.dtype}")
    if xp is not np and variant.dropout is not None and (found := len(variant.dropout.samples)) != 1 + samples:
        raise ValueError(f"dropout on a device needs {1 + samples} counters, the step and the samples: found {found}")


def _room(q: Array, k: Array) -> int:
    """Elements of a scratch for the largest block."""
    samples, heads, queries = _steps(q, k)
    return samples * heads * queries * k.shape[1]


def _steps(q: Array, k: Array) -> tuple[int, int, int]:
    """Samples, heads and queries of a block: as many as fit the room."""
    batch, length, heads, _ = q.shape
    keys = max(1, k.shape[1])
    queries = max(1, min(length, QUERIES, max(FEWEST, ROOM // keys)))
    side_by_side = max(1, ROOM // (keys * queries))
    return max(1, min(batch, side_by_side // heads)), min(heads, side_by_side), queries


def _blocks(q: Array, k: Array, band: Band) -> Iterator[Block]:
    """All blocks; of the same samples and heads those of the last queries first."""
    batch, length, heads, _ = q.shape
    sample_step, head_step, query_step = _steps(q, k)
    keys = k.shape[1]
    for sample in range(0, batch, sample_step):
        for head in range(0, heads, head_step):
            for query in reversed(range(0, length, query_step)):
                end = min(query + query_step, length)
                first = min(max(0, query + band.low), keys - 1)
                seen = slice(first, max(first + 1, min(end + band.high, keys)))
                yield Block(
                    slice(sample, min(sample + sample_step, batch)), slice(head, min(head + head_step, heads)),
                    slice(query, end), seen,
                )  # fmt: skip


def _scaled(q: Array, scale: float) -> Array:
    return np.multiply(q, q.dtype.type(scale), out=empty(q.shape, q.dtype))


def _square(scratch: Array, seen: slice, queried: Array) -> tuple[Array, Array]:
    """The scratch as a matrix with a row for each key, and the same as (samples, heads, keys, queries)."""
    samples, heads, queries, _ = queried.shape
    keys, columns = seen.stop - seen.start, samples * heads * queries
    matrix = scratch[: keys * columns].reshape(keys, columns)
    return matrix, matrix.reshape(keys, samples, heads, queries).transpose(1, 2, 0, 3)


def _hidden(mask: Array | None, dtype: Any) -> Array | None:
    """What is to be added to the scores of each key: 0, or -inf."""
    return None if mask is None else np.where(mask, dtype.type(0), dtype.type(-np.inf))


def _hide(square: Array, block: Block, band: Band, hidden: Array | None) -> None:
    """Put -inf where a query does not see a key."""
    keys, queries = block.keys, block.queries
    if hidden is not None:
        square += hidden[block.samples, None, keys, None]
    # All queries of the block see the keys between these two edges.
    early = range(keys.start, min(keys.stop, queries.stop - 1 + band.low))
    late = range(max(keys.start, queries.start + band.high + 1), keys.stop)
    for edge in filter(None, (early, late)):
        offsets = np.arange(edge.start, edge.stop)[:, None] - np.arange(queries.start, queries.stop)
        seen = (band.low <= offsets) & (offsets <= band.high)
        square[:, :, edge.start - keys.start : edge.stop - keys.start] += _hidden(seen, square.dtype)


def _cap(scores: Array, cap: float) -> None:
    scores /= cap
    np.tanh(scores, out=scores)
    scores *= cap


def _dropout_factors(dropout: WeightDropout, block: Block, band: Band, dtype: Any) -> Array:
    """Return 0 or the dropout's scale for each weight of a block: (samples, heads, keys, queries)."""
    keys = range(band.key + block.keys.start, band.key + block.keys.stop)
    queries = range(band.query + block.queries.start, band.query + block.queries.stop)
    return dropout.kept(block.samples, block.heads, keys, queries) * dtype.type(dropout.scale)


def _take(gradient: Array, a: Array, b: Array, add: bool) -> None:
    """gradient = a @ b, or += with `add`."""
    if add:
        gradient += np.matmul(a, b, out=empty(gradient.shape, gradient.dtype))
    else:
        np.matmul(a, b, out=gradient)

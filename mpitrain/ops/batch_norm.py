"""Batch normalisation of (rows, width) by the moments of each column (Ioffe and Szegedy 2015).

    xhat = (x - mean) / sqrt(variance + epsilon),    y = gain * xhat + bias

What ranks have to exchange are sums, so that those with fewer rows or none weigh rightly: forward a count, sum x and
sum x^2, backward sum dy and sum dy * xhat. They are float64, in which the squares of float32 numbers are exact; the
variance that is their difference is then off by (mean / deviation)^2 * 1e-16. Within a tile that fits the cache,
numbers are summed as they are, after the mean of some rows was taken off; the sums of tiles are added in float64.

The rest is linear in x and dy, with factors for each column that are computed in float64. Half types are computed in
float32. The twins are kernels/batch_norm.cu and kernels/native/columns.c.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops.cast import for_kernel, wide_type, widened
from mpitrain.ops.flat import drop_tiny
from mpitrain.ops.launch import (
    NULL,
    THREADS,
    Striding,
    fitted,
    in_packs,
    int32s,
    launch,
    over_rows,
    type_name,
    units_of,
)
from mpitrain.ops.matmul import as_rows

FILE = "batch_norm.cu"
TILE = 1 << 16  # elements that go through all passes while they are in the cache
RUN = 256  # elements at least for a pass's inner loop: narrow rows go several at once
SECTOR = 4  # numbers of float64 that a GPU reads at once, at least
SAMPLE = 64  # rows whose mean is taken off before squaring


class Moments(NamedTuple):
    """Of each column, float64: what to take off, and what to multiply by then."""

    mean: Array
    scale: Array  # 1 / sqrt(variance + epsilon)


class Running(NamedTuple):
    """Of each column, float32, which every batch's moments move by a fraction of the way."""

    mean: Array
    variance: Array


def as_taken(x: Array) -> Array:
    """Return (..., width) as the functions here take it: contiguous, and on the host as (rows, width)."""
    return as_rows(x) if isinstance(x, np.ndarray) else namespace(x).ascontiguousarray(x)


def column_sums(x: Array) -> Array:
    """The vector (count, sums of x, sums of x^2) of float64, for (rows, width)."""
    if namespace(x) is not np:
        return _sums_on_device("column_sums", (x,), (), (1 + 2 * x.shape[-1],))
    rows, width = x.shape
    shift = widened(x[:SAMPLE]).mean(axis=0, dtype=np.float64).astype(wide_type(x.dtype)) if rows else np.zeros(width)
    first, second = sums = np.zeros((2, width))
    if kernels := compiled(shift, halves=(x,)):
        kernels.column_sums(for_kernel(x), shift, None, sums)
    else:
        shifts, scratch = _repeated(shift, x), _scratch(x)
        for (numbers,) in _tiles(x):
            deviations = _like(numbers, scratch)
            np.subtract(numbers, shifts[: numbers.shape[1]], out=deviations, dtype=deviations.dtype)
            first += _column_sum(deviations, width)
            np.multiply(deviations, deviations, out=deviations)
            second += _column_sum(deviations, width)
    shift = shift.astype(np.float64)
    return np.concatenate([[rows], first + rows * shift, second + shift * (2 * first + rows * shift)])


def moments(sums: Array, epsilon: float, running: Running | None, momentum: float) -> Moments:
    """From the sums over all rows; moves `running`, unless there were no rows.

    The variance is the mean square deviation; the running one is corrected for the sample, as PyTorch's (of a single
    row it is 0).
    """
    if namespace(sums) is not np:
        return _moments_on_device(sums, epsilon, running, momentum)
    count, (first, second) = sums[0], sums[1:].reshape(2, -1)
    rows = np.maximum(count, 1)
    mean = first / rows
    variance = np.maximum(second / rows - mean * mean, 0)
    if running is not None and count:
        for kept, latest in zip(running, (mean, variance * (rows / np.maximum(rows - 1, 1))), strict=True):
            kept += momentum * (latest - kept)
            drop_tiny(kept)
    return Moments(mean, 1 / np.sqrt(variance + epsilon))


def running_moments(running: Running, epsilon: float) -> Moments:
    """For samples that are judged one by one."""
    mean, variance = (kept.astype(np.float64) for kept in running)
    return Moments(mean, 1 / namespace(variance).sqrt(variance + epsilon))


def normalise(x: Array, by: Moments, gain: Array, bias: Array, out: Array | None = None) -> Array:
    """Return gain * xhat + bias, in the contiguous array `out` if there is one."""
    y = empty(x.shape, x.dtype, namespace(x)) if out is None else out
    if namespace(x) is not np:
        _start("normalise", (x, y), *by, gain, bias)
        return y
    factor = gain * by.scale
    constant = bias - by.mean * factor
    if kernels := compiled(halves=(x,)):
        kernels.scale_columns(for_kernel(x), None, np.array([constant, factor], np.float32), for_kernel(y))
        return y
    factors, constants, scratch = _repeated(factor, x), _repeated(constant, x), _scratch(x)
    for numbers, result in _tiles(x, y):
        width = numbers.shape[1]
        total = result if x.dtype == scratch.dtype else _like(numbers, scratch)
        np.multiply(numbers, factors[:width], out=total, dtype=total.dtype)
        total += constants[:width]
        if total is not result:
            result[...] = total
    return y


def slope_sums(x: Array, dy: Array, by: Moments) -> Array:
    """(2, width) of float64: sums of dy and of dy * xhat."""
    width = x.shape[-1]
    if namespace(x) is not np:
        return _sums_on_device("slope_sums", (x, dy), by, (2, width))
    first, second = sums = np.zeros((2, width))
    if kernels := compiled(halves=(x, dy)):
        kernels.column_sums(for_kernel(x), by.mean.astype(np.float32), for_kernel(dy), sums)
    else:
        means, scratch = _repeated(by.mean, x), _scratch(x)
        for numbers, slopes in _tiles(x, dy):
            products = _like(numbers, scratch)
            first += _column_sum(slopes, width)
            np.subtract(numbers, means[: numbers.shape[1]], out=products, dtype=products.dtype)
            np.multiply(products, slopes, out=products)
            second += _column_sum(products, width)
    second *= by.scale
    return sums


def store_sums(sums: Array, bias: Array, gain: Array, adds: tuple[bool, bool]) -> None:
    """Write the `slope_sums` into the gradients of `bias` and `gain`; or add them, for each of the two that `adds`."""
    if (xp := namespace(sums)) is not np:
        arguments = (sums, bias, gain, *int32s(*adds, len(bias)))
        launch(xp, FILE, f"store_sums_{type_name(bias.dtype)}", -(-len(bias) // THREADS), THREADS, arguments)
        return
    for stored, total, is_added in zip((bias, gain), sums, adds, strict=True):
        stored[...] = stored + total if is_added else total


def gradient(
    x: Array, dy: Array, by: Moments, gain: Array, sums: Array, count: Array | None, out: Array | None = None
) -> Array:
    """That of x, where the moments are those of `count` rows and `sums` are `slope_sums` over all of them.

    The gain * scale * (dy - sum dy / count - xhat * sum (dy * xhat) / count) of the paper, sorted by dy and x. Without
    a count the moments are constants, and only the first term is left. `out` is as in `normalise`.
    """
    dx = empty(x.shape, x.dtype, namespace(x)) if out is None else out
    if namespace(x) is not np:
        _start("gradient", (x, dy, dx), *by, gain, sums, NULL if count is None else count)
        return dx
    factor = gain * by.scale
    shift, stretch = np.zeros(sums.shape) if count is None else sums / np.maximum(count, 1)
    by_x = -factor * by.scale * stretch
    constant = -factor * shift - by.mean * by_x
    if kernels := compiled(halves=(x, dy)):
        factors = np.array([constant, by_x, factor], np.float32)
        kernels.scale_columns(for_kernel(x), for_kernel(dy), factors, for_kernel(dx))
        return dx
    scratch = _scratch(x, 1 if x.dtype == wide_type(x.dtype) else 2)
    by_dys, by_xs, constants = (_repeated(vector, x) for vector in (factor, by_x, constant))
    for numbers, slopes, result in _tiles(x, dy, dx):
        width = numbers.shape[1]
        total = result if x.dtype == scratch.dtype else _like(numbers, scratch[1])
        term = _like(numbers, scratch if total is result else scratch[0])
        np.multiply(numbers, by_xs[:width], out=total, dtype=total.dtype)
        total += constants[:width]
        total += np.multiply(slopes, by_dys[:width], out=term, dtype=term.dtype)
        if total is not result:
            result[...] = total
    return dx


def _over(arrays: tuple[Array, ...]) -> tuple[Striding, tuple[int, int], tuple[Any, ...]]:
    """Return the grid and the block over arrays of (rows, width), and the last arguments of a kernel for them."""
    width = arrays[0].shape[-1]
    rows = arrays[0].size // width
    packed = in_packs(width, *arrays)
    return *over_rows(units_of(width, arrays[0], packed), rows), (np.uint32(rows), *int32s(width, packed))


def _start(kernel: str, arrays: tuple[Array, ...], *others: Any) -> None:
    """The others are what the kernel takes between the arrays and their sizes."""
    grid, block, sizes = _over(arrays)
    launch(namespace(arrays[0]), FILE, f"{kernel}_{type_name(arrays[0].dtype)}", grid, block, arrays + others + sizes)


def _sums_on_device(kernel: str, arrays: tuple[Array, ...], others: tuple[Array, ...], shape: tuple[int, ...]) -> Array:
    """Return two float64 sums for each column, in an array of this `shape`. A vector has the row count first."""
    xp, width, (wanted, block, sizes) = namespace(arrays[0]), arrays[0].shape[-1], _over(arrays)
    name = f"{kernel}_{type_name(arrays[0].dtype)}"
    grid = fitted(arrays[0], FILE, name, wanted, block)
    parts, totals = empty((grid[1], 2, width), np.float64, xp), empty(shape, np.float64, xp)
    launch(xp, FILE, name, grid, block, (*arrays, *others, parts, *sizes))
    arguments = (parts, totals, *int32s(grid[1], 2 * width, len(shape) == 1), sizes[0])
    launch(xp, FILE, "add_parts", -(-2 * width // SECTOR), (SECTOR, THREADS // SECTOR), arguments)
    return totals


def _moments_on_device(sums: Array, epsilon: float, running: Running | None, momentum: float) -> Moments:
    xp, width = namespace(sums), len(sums) // 2
    found = Moments(empty((width,), np.float64, xp), empty((width,), np.float64, xp))
    arguments = (sums, *found, *(running or (NULL, NULL)), np.float64(epsilon), np.float64(momentum), *int32s(width))
    launch(xp, FILE, "moments", -(-width // THREADS), THREADS, arguments)
    return found


def _tiles(*arrays: Array) -> Iterator[tuple[Array, ...]]:
    """Arrays of (rows, width) in tiles that belong together: views whose rows are several of the arrays' on end."""
    rows, width = arrays[0].shape
    whole = rows - rows % _together(width)
    ends = (
        [array[:whole].reshape(-1, _together(width) * width) for array in arrays],
        [array[whole:] for array in arrays],
    )
    for views in ends:
        step = max(1, TILE // views[0].shape[1])
        for start in range(0, len(views[0]), step):
            yield tuple(view[start : start + step] for view in views)


def _together(width: int) -> int:
    """How many rows a tile takes as one."""
    return max(1, RUN // width)


def _repeated(vector: Array, x: Array) -> Array:
    """One number a column, for all that a tile takes as one row; in the type of the arithmetic."""
    return np.tile(vector.astype(wide_type(x.dtype)), _together(x.shape[1]))


def _scratch(x: Array, tiles: int = 1) -> Array:
    """Room for a tile, or for each of several."""
    length = min(max(TILE, _together(x.shape[1]) * x.shape[1]), x.size)
    return empty((length,) if tiles == 1 else (tiles, length), wide_type(x.dtype))


def _like(tile: Array, scratch: Array) -> Array:
    """As much of the scratch as a tile has numbers, in its shape."""
    return scratch[: tile.size].reshape(tile.shape)


def _column_sum(tile: Array, width: int) -> Array:
    """Of a tile, the sums of each column as float64; BLAS sums faster than `sum(axis=0)`."""
    ones = np.ones(len(tile), wide_type(tile.dtype))
    return (ones @ tile).reshape(-1, width).sum(axis=0, dtype=np.float64)

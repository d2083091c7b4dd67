"""The matrix product: by kernels/native/matmul.c for float32 and bfloat16 on the CPU, else by BLAS or cuBLAS.

Half types are multiplied in float32, summed in float32 and rounded once, which is what the tensor cores do. The
compiled product does so for bfloat16, on the processor's tiles if it has any. Else the operands are widened first.

The right factor alone may be of a half type: a frozen weight in its published type. The compiled product converts
bfloat16 while it packs. Else some columns at a time are converted first.

After a ReLU most activations are zero, and so are their gradients. A product skips the zeros of such a left factor.

With the precision int16, large products of float32 are computed on integers: see `product_precision.py`.

Large products stay with the compiled kernel, although OpenBLAS is some 5 % faster on them. With it the bits of a run
would depend on the number of threads, and its threads would spin on the cores that ours need for the next operation.
"""

import math
from functools import lru_cache
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import bfloat16_tiles, compiled, compiled_alike, kernel_path
from mpitrain.base.process.capturing import one_call
from mpitrain.ops import cublas
from mpitrain.ops.bias_activation import activation_number, bias_activation
from mpitrain.ops.cast import converted, copy_rounded, for_kernel, is_half, wide_type, widened
from mpitrain.ops.cublas import Span
from mpitrain.ops.integer_matmul import integer_product
from mpitrain.ops.launch import PACK, THREADS, Striding, fitted, in_packs, int32s, int64s, launch, type_name, units_of
from mpitrain.ops.product_precision import stacked_product, takes_integers

# Arrays of any shape as matrices of rows, which is how layers and kernels see what has one last axis to work on.


def as_rows(x: Array) -> Array:
    """(..., width) as a contiguous matrix (rows, width): a view, or a copy if `x` itself is a view with gaps."""
    shape = x.shape
    if (xp := namespace(x)) is not np:  # there a view takes longer than anything else here
        return xp.ascontiguousarray(x if len(shape) == 2 else x.reshape(math.prod(shape[:-1]), shape[-1]))
    rows = x.reshape(math.prod(shape[:-1]), shape[-1])
    return rows if rows.flags.c_contiguous else rows.copy()


def host_rows(x: Array) -> Array:
    """Return `as_rows(x)` on the host, where the bits of a sum depend on gaps. A device takes `x` as it is."""
    return as_rows(x) if isinstance(x, np.ndarray) else x


def empty_aligned(shape: tuple[int, ...], like: Array) -> Array:
    """Return a new array of the type and device of `like`. On a device each row begins on 16 bytes, after a gap."""
    xp, width = namespace(like), shape[-1]
    gap = 0 if xp is np else -width % (PACK // like.itemsize)
    return empty((*shape[:-1], width + gap), like.dtype, xp)[..., :width] if gap else empty(shape, like.dtype, xp)


FEW_ROWS = 64  # up to which it is faster to transpose the rows and their result than a large weight

CONVERTED = 1 << 20  # numbers of a half type that become float32 at a time, where no kernel takes them

# When kernels/native/sparse_matmul.c is faster than the dense product. With AVX2 the two meet at about half zeros.
MOST_NONZERO = 0.5  # of the numbers of a
MOST_NONZERO_AVX512 = 0.35  # wider vectors help the dense product more
LEAST_SIDE = 32  # rows and columns of a, at least
LEAST_COLUMNS = 384  # of b, at least: they share the work of finding the zeros
SAMPLE_STEP = 251  # every so many numbers of a are counted; a prime, so that they lie in all columns


def matmul(a: Array, b: Array, out: Array, accumulate: bool = False, reproducible: bool = False) -> Array:
    """Set out = a @ b, or out += a @ b, and return it: matrices, stacks of them, or a vector in the place of one.

    `out` shares no memory with a or b. A `reproducible` product has the same bits on every compiled path, since it
    rounds after each operation. That of BLAS depends on the processor and the number of threads.
    """
    xp = namespace(out)
    if xp is not np:
        cublas.product(a, b, out, accumulate)
    elif b.ndim == 2 and is_half(b.dtype) and not is_half(out.dtype):
        _times_half(a, b, out, accumulate, reproducible)
    elif not reproducible and _may_be_sparse(a, b) and _compiled_for(a, b, out):
        one_call(_sparse_or_dense, _sample_of(a), *_as_stacks(a, b, out), accumulate, writes=[out])
    elif not accumulate and _has_few_rows(a, b):
        _transposed_product(a, b, out, reproducible)
    elif kernels := _compiled_for(a, b, out):
        if _has_one_row_or_column(a, b) and not reproducible:
            out[...] = _times_vector(kernels, a, b) + out if accumulate else _times_vector(kernels, a, b)
        else:
            _by_kernel(kernels, a, b, out, accumulate, reproducible)
    elif is_half(out.dtype):
        sums = matmul(widened(a), widened(b), empty(out.shape, np.float32), False, reproducible)
        copy_rounded(np.add(sums, widened(out), out=sums) if accumulate else sums, out)
    elif accumulate:
        out += matmul(a, b, empty(out.shape, out.dtype), False, reproducible)
    elif not reproducible and _is_for_integers(a, b):
        one_call(_on_integers, a, b, out, writes=[out])
    else:
        np.matmul(a, b, out=out)
    return out


def _by_kernel(kernels: Any, a: Array, b: Array, out: Array, accumulate: bool, reproducible: bool) -> None:
    if reproducible:
        kernels.matmul(*map(for_kernel, _as_stacks(a, b, out)), None, None, 0, bool(accumulate), True, 0)
    else:
        stacked_product(kernels, *_as_stacks(a, b, out), accumulate=bool(accumulate))


def _is_for_integers(a: Array, b: Array) -> bool:
    """Return whether these are matrices of float32, or stacks of them, that are multiplied on integers now."""
    if min(a.ndim, b.ndim) < 2 or max(a.ndim, b.ndim) > 3:
        return False
    return bool(takes_integers(a.shape[-2], a.shape[-1], b.shape[-1]) and a.dtype == b.dtype == np.float32)


def _on_integers(a: Array, b: Array, out: Array) -> None:
    """Multiply on integers where the kernel cannot write into `out`, or there is none."""
    if _compiled_for(a, b, contiguous := empty(out.shape, out.dtype)):
        out[...] = matmul(a, b, contiguous)
        return
    for left, right, result in zip(*_as_stacks(a, b, out), strict=True):
        result[...] = integer_product(left, right)


def rows_product(
    a: Array, b: Array, out: Array, transposed: tuple[bool, bool] = (False, False), accumulate: bool = False,
    scale: float = 1.0, columns: tuple[Span, Span, Span] = (None, None, None),
) -> None:  # fmt: skip
    """Do `matmul` with the rows of three arrays (..., width) as matrices. `out` must have evenly spaced rows.

    Args:
        transposed: Whether a, and whether b, is transposed then.
        scale: A factor of the product, if it is not added.
        columns: For each array, the only columns that are taken.
    """
    if not isinstance(out, np.ndarray):
        cublas.rows_product(a, b, out, transposed, accumulate, scale, columns)
        return
    a, b = cublas.matrix_of(a, columns[0]), cublas.matrix_of(b, columns[1])
    out = matmul(
        a.T if transposed[0] else a, b.T if transposed[1] else b, cublas.matrix_of(out, columns[2]), accumulate
    )
    if scale != 1:
        out *= scale


def _times_half(a: Array, b: Array, out: Array, accumulate: bool, reproducible: bool) -> None:
    """Do the work of `matmul` for a matrix b of a half type."""
    if kernels := _compiled_for(a, b, out):
        _by_kernel(kernels, a, b, out, accumulate, reproducible)
        return
    step = max(FEW_ROWS, CONVERTED // max(1, len(b)))
    for start in range(0, b.shape[1], step):
        columns = slice(start, start + step)
        matmul(a, converted(b[:, columns], out.dtype), out[..., columns], accumulate, reproducible)


def reproducible_product(a: Array, b: Array) -> Array:
    """Return a @ b of two matrices, for what every replica computes by itself: see `matmul`."""
    return matmul(a, b, empty((len(a), b.shape[1]), a.dtype, namespace(a)), reproducible=True)


def linear(
    x: Array, weight: Array, bias: Array | None, activation: str, out: Array, slope: Array | None = None
) -> Array:
    """Set out = f(x @ weight + bias) for matrices, and return it. The rest is as in `bias_activation`.

    The compiled kernel applies bias and activation to each part of the product while that is in the cache.
    """
    is_alike = x.itemsize == weight.itemsize
    has_own_kernel = is_alike and _has_one_row_or_column(x, weight)
    if not has_own_kernel and (kernels := _compiled_for(x, weight, out)) and _fit_result(out, bias, slope):
        stacks = _as_stacks(x, weight, out)
        if is_alike and _may_be_sparse(x, weight):
            one_call(_sparse_or_dense_linear, _sample_of(x), *stacks, bias, activation, slope, writes=[out, slope])
        else:
            stacked_product(kernels, *stacks, bias, slope, activation_number(activation))
        return out
    matmul(x, weight, out)
    if bias is not None or activation != "identity":
        bias_activation(out, bias, activation, out, slope)
    return out


def _fit_result(out: Array, bias: Array | None, slope: Array | None) -> bool:
    """Return whether the compiled product takes a bias and a slope beside this result."""
    return bool(compiled(bfloat16=(bias, slope)) if out.itemsize == 2 else compiled(bias, slope))


# A product that may skip zeros chooses its kernel by the numbers, and so does each replay of it. Its matrices come as
# stacks of one, since a replay has such views for free.


def _may_be_sparse(a: Array, b: Array) -> bool:
    """Return whether the product is large enough to gain by skipping the zeros of `a`."""
    if not (a.ndim == b.ndim == 2 and b.shape[1] >= LEAST_COLUMNS and min(a.shape) >= LEAST_SIDE):
        return False
    return isinstance(a, np.ndarray) and a.flags.forc and not takes_integers(len(a), len(b), b.shape[1])


def _sample_of(a: Array) -> Array:
    return a.ravel("K")[::SAMPLE_STEP]


def _is_sparse(sample: Array) -> bool:
    """Return whether so much of a matrix is zero, by a `sample` of it, that it is faster to skip the zeros."""
    most = MOST_NONZERO_AVX512 if kernel_path().name == "avx512" else MOST_NONZERO
    if sample.itemsize == 2:
        most /= bfloat16_tiles().gain
    return int(np.count_nonzero(sample)) <= most * len(sample)


def _sparse_or_dense(sample: Array, a: Array, b: Array, out: Array, accumulate: bool) -> None:
    kernels = compiled()
    if _is_sparse(sample):
        kernels.sparse_matmul(for_kernel(a[0]), for_kernel(b[0]), for_kernel(out[0]), bool(accumulate))
    elif not accumulate and a.shape[1] <= FEW_ROWS and _has_few_rows(a[0], b[0]):
        _transposed_product(a[0], b[0], out[0], False)
    else:
        stacked_product(kernels, a, b, out, None, None, 0, bool(accumulate))


def _sparse_or_dense_linear(
    sample: Array, x: Array, weight: Array, out: Array, bias: Array | None, activation: str, slope: Array | None
) -> None:
    kernels = compiled()
    if not _is_sparse(sample):
        stacked_product(kernels, x, weight, out, bias, slope, activation_number(activation))
        return
    kernels.sparse_matmul(for_kernel(x[0]), for_kernel(weight[0]), for_kernel(y := out[0]), False)
    if bias is not None or activation != "identity":
        bias_activation(y, bias, activation, y, slope)


def _transposed_product(a: Array, b: Array, out: Array, reproducible: bool) -> None:
    """Set out = (b.T @ a.T).T, which packs the few rows of `a` instead of a large `b`."""
    out[...] = matmul(b.T, a.T, empty(out.shape[::-1], out.dtype), False, reproducible).T


def _has_few_rows(a: Array, b: Array) -> bool:
    """Return whether b is a transposed matrix that is large beside the rows of a, and is packed as floats."""
    if b.itemsize == 2:
        return False
    return bool(a.ndim == b.ndim == 2 and 1 < len(a) <= FEW_ROWS < b.shape[1] and 8 * len(a) <= len(b) and b.flags.fnc)


def _has_one_row_or_column(a: Array, b: Array) -> bool:
    """Return whether these are a vector, as a matrix, and a matrix without gaps."""
    return bool(a.ndim == b.ndim == 2 and (b.flags.forc if len(a) == 1 else b.shape[1] == 1 and a.flags.forc))


def _times_vector(kernels: Any, a: Array, b: Array) -> Array:
    """Return their product in float64."""
    matrix, vector = (b.T, a) if len(a) == 1 else (a, b)
    sums = empty((len(matrix),), np.float64)
    if matrix.flags.c_contiguous:
        kernels.row_dots(for_kernel(matrix), widened(vector.ravel()), sums)
    else:
        kernels.column_dots(for_kernel(matrix.T), widened(vector.ravel()), sums)
    return sums.reshape(len(a), b.shape[1])


def _compiled_for(a: Array, b: Array, out: Array) -> Any:
    """Return the kernels, or None for what is left to NumPy: 1-D arrays, empty sums, results with gaps in a row."""
    if not (min(a.ndim, b.ndim) >= 2 and max(a.ndim, b.ndim) == out.ndim <= 3 and a.shape[-1]):
        return None
    if out.shape[-1] != 1 and out.strides[-1] != out.itemsize:
        return None
    if b.dtype.char != "E" or out.itemsize == 2:
        return compiled_alike(a, b, out, strided=True)
    if a.itemsize == 2:
        return compiled(out, strided=True, bfloat16=(a, b))
    return compiled(a, out, strided=True, bfloat16=(b,))


def _as_stacks(a: Array, b: Array, out: Array) -> tuple[Array, Array, Array]:
    if out.ndim == 2:
        return a[np.newaxis], b[np.newaxis], out[np.newaxis]
    a, b = (np.broadcast_to(matrix, (len(out), *matrix.shape[-2:])) for matrix in (a, b))
    return a, b, out


# The sum over the rows of a matrix: the gradient of a bias.
#
# BLAS has it as the product of ones and the matrix, several times faster than `sum(axis=0)` for a tall one.
# On a device the CUDA twin, kernels/row_sum.cu, reads each number once, which a product of half types with one row
# does not promise.

ACROSS = 32  # threads of a block beside each other in a row, at most: 512 bytes of 16 each
PARTS = 256  # sums that the first launch leaves for each column, at most


def row_sum(matrix: Array, out: Array, accumulate: bool = False) -> None:
    """out = the sum over the rows of `matrix`, or out += that. It is as `host_rows` returns it.

    Half types are summed in float32.
    """
    xp = namespace(matrix)
    if xp is not np:
        _on_gpu(matrix, out, accumulate)
        return
    if kernels := compiled(halves=(matrix,)) or compiled(matrix := widened(matrix)):
        sums = empty((1, matrix.shape[1]), np.float64)
        kernels.column_sums(for_kernel(matrix), None, None, sums)
        out[...] = out + sums[0] if accumulate else sums[0]
        return
    ones = empty((len(matrix),), matrix.dtype)
    ones[...] = 1
    matmul(ones, matrix, out, accumulate)


def _on_gpu(matrix: Array, out: Array, accumulate: bool) -> None:
    xp, width = namespace(matrix), matrix.shape[-1]
    matrix, rows = xp.ascontiguousarray(matrix), math.prod(matrix.shape[:-1])
    packed, wide = in_packs(width, matrix), wide_type(matrix.dtype)
    groups = units_of(width, matrix, packed)

    columns, across, down = _block(groups)
    name = f"row_sum_begin_{type_name(matrix.dtype)}"
    shared = THREADS * wide.itemsize * (width // groups if groups else 1)
    wanted = Striding((columns, max(min(-(-rows // down), PARTS), 1)))
    _, count = fitted(matrix, "row_sum.cu", name, wanted, (across, down), shared)
    parts = empty((count, width), wide, xp)
    given = (matrix, parts, *int32s(packed), *int64s(rows, width))
    launch(xp, "row_sum.cu", name, (columns, count), (across, down), given, shared)

    columns, across, down = _block(width)
    given, name = (parts, out, *int32s(accumulate), *int64s(count, width)), f"row_sum_end_{type_name(out.dtype)}"
    launch(xp, "row_sum.cu", name, columns, (across, down), given, THREADS * wide.itemsize)


@lru_cache(maxsize=256)
def _block(groups: int) -> tuple[int, int, int]:
    """Blocks beside each other over so many groups of columns, and the threads of one: across, and down the rows."""
    across = min(ACROSS, 1 << max(groups - 1, 0).bit_length())
    return -(-groups // across), across, THREADS // across

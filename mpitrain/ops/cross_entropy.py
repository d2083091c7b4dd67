"""Softmax and cross-entropy of rows of logits in one pass, forward and backward together.

With p = softmax(row), K classes, and the target q = (1 - smoothing) onehot(label) + smoothing / K (Szegedy et al. 2016,
section 7):

    loss     = -sum_j q_j log p_j
    gradient = p - q

so whoever has the softmax for the one has all but done the other. The softmax is that of row - max(row), of which no
exponential overflows.

In NumPy a tile of rows goes through all steps while it is in the cache. The twins are kernels/cross_entropy.cu, where a
block takes a row, and kernels/native/cross_entropy.c.
"""

from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.ops.cast import for_kernel, is_half, wide_type, widened
from mpitrain.ops.exponential import exponentiate
from mpitrain.ops.launch import NULL, attribute, in_packs, int32s, launch, type_name, units_of
from mpitrain.ops.matmul import matmul
from mpitrain.ops.norm import add_partial

TILE = 1 << 16  # elements; logits and gradient in float32 are half of a core's second-level cache

# On a device a row waits in shared memory for the gradient, if two blocks with such rows find room in a multiprocessor
# of an H100 (228 KiB, of which each block takes 1 KiB for itself).
MOST_HELD = 112 << 10  # bytes
_STATIC = 1 << 10  # bytes of shared memory that the kernel takes beside the row: so many in float64, else half
PIECES = 4  # of 16 bytes for a thread, in rows that are long enough


class CrossEntropy(NamedTuple):
    """Sums over the rows, and d(scale * loss_sum) / d(logits)."""

    loss_sum: Any
    right: Any
    gradient: Array


def cross_entropy(
    logits: Array,
    labels: Array,
    scale: float,
    smoothing: float = 0.0,
    ignore: int | None = None,
    in_place: bool = False,
    weights: Array | None = None,
) -> CrossEntropy:
    """Of (rows, classes) logits and (rows,) integer labels; a row whose label is `ignore` counts for nothing.

    Right is a row whose largest logit, the first if there are several, is the label's. The loss is a Python float,
    summed in float64, the count an int; on a device both are float64 arrays of no dimension. Raises ValueError for
    labels that are no class; on a device the loss is NaN then.
    `in_place`: the gradient may overwrite the logits.
    `weights` (classes,): a row's loss and gradient are multiplied by the weight of its label.
    On a device, `scale` may be an array there, float64 (1,): a CUDA graph can change that.
    """
    if namespace(logits) is not np:
        return _on_gpu(logits, labels, scale, smoothing, ignore, in_place, weights)
    rows, classes = logits.shape
    counted = None if ignore is None else labels != ignore
    labels = labels if counted is None else np.where(counted, labels, 0)
    labels = labels.astype(np.int64) if labels.dtype == bool else labels
    check_labels(labels, classes)
    gradient = logits if in_place else empty(logits.shape, logits.dtype)
    factors = None if weights is None else weights[labels]
    rounds_twice = weights is not None and is_half(logits.dtype)  # if it were weighed after the kernel
    if rows and not rounds_twice and (kernels := compiled(halves=(logits,))):
        return CrossEntropy(
            *_by_kernel(kernels, logits, labels, counted, scale, smoothing, gradient, factors), gradient
        )
    counted = np.ones(rows, bool) if counted is None else counted
    loss_sum, right = 0.0, 0
    step = max(1, TILE // max(1, classes))
    for start in range(0, rows, step):
        tile = slice(start, start + step)
        own = None if factors is None else factors[tile]
        loss, hits = _tile(logits[tile], labels[tile], counted[tile], scale, smoothing, gradient[tile], own)
        loss_sum, right = loss_sum + loss, right + hits
    return CrossEntropy(loss_sum, right, gradient)


def check_labels(labels: Array, classes: int) -> None:
    """Raise ValueError for a label on the host that is no class. For few labels, `min` and `max` would take longer."""
    if len(labels) and not 0 <= labels.item(labels.argmin()) <= labels.item(labels.argmax()) < classes:
        wrong = labels[(labels < 0) | (labels >= classes)][0]
        raise ValueError(
            f"labels must be 0 to {classes - 1}, found {wrong}: the last layer must give a number for each class"
        )


def _tile(
    logits: Array, labels: Array, counted: Array, scale: float, smoothing: float, gradient: Array, factors: Array | None
) -> tuple[float, int]:
    if is_half(logits.dtype):
        slope = empty(logits.shape, np.float32)
        sums = _tile(widened(logits), labels, counted, scale, smoothing, slope, factors)
        gradient[...] = slope
        return sums
    if kernels := compiled(logits, gradient):
        return _by_kernel(kernels, logits, labels, counted, scale, smoothing, gradient, factors)
    classes, every = logits.shape[1], np.arange(len(logits))
    best = logits.argmax(axis=1)  # several times faster than max
    np.subtract(logits, logits[every, best, np.newaxis], out=gradient)
    losses = -(1 - smoothing) * gradient[every, labels]
    if smoothing:
        losses -= smoothing / classes * gradient.sum(axis=1)
    exponentiate(gradient)
    ones = np.ones(classes, logits.dtype)
    totals = matmul(gradient, ones, out=empty((len(logits),), logits.dtype))  # BLAS sums rows faster than `sum`
    losses += np.log(totals)
    gradient *= (scale / totals)[:, np.newaxis]
    if smoothing:
        gradient -= np.asarray(scale * smoothing / classes, logits.dtype)
    gradient[every, labels] -= np.asarray(scale * (1 - smoothing), logits.dtype)
    if not counted.all():
        gradient[~counted] = 0
    _weigh(losses, gradient, factors)
    return float(losses.sum(where=counted, dtype=np.float64)), int(((best == labels) & counted).sum())


def _by_kernel(
    kernels: Any,
    logits: Array,
    labels: Array,
    counted: Array | None,
    scale: float,
    smoothing: float,
    gradient: Array,
    factors: Array | None,
) -> tuple[float, int]:
    losses, hits = np.empty(len(logits)), bytearray(len(logits))
    labels = labels.astype(np.int64, casting="same_kind")
    if counted is not None:
        labels[~counted] = -1
    scale = scale if type(scale) is float else np.asarray(scale).item()
    kernels.cross_entropy(for_kernel(logits), labels, for_kernel(gradient), losses, hits, scale, smoothing)
    _weigh(losses, gradient, factors)
    return float(np.add.reduce(losses)), hits.count(1)


def _weigh(losses: Array, gradient: Array, factors: Array | None) -> None:
    """Multiply the loss and the gradient of each row by its factor, in place."""
    if factors is not None:
        losses *= factors.astype(losses.dtype)
        gradient *= factors.astype(gradient.dtype)[:, np.newaxis]


def _on_gpu(
    logits: Array, labels: Array, scale: float, smoothing: float, ignore: int | None, in_place: bool, weights: Array
) -> CrossEntropy:
    xp, (rows, classes), (down, across) = namespace(logits), logits.shape, logits.strides
    if not (in_place and across == logits.itemsize and down >= classes * across):  # else rows may have gaps
        logits, down = xp.ascontiguousarray(logits), classes * logits.itemsize
    labels, wide, stride = xp.ascontiguousarray(labels, np.int64), wide_type(logits.dtype), down // logits.itemsize
    gradient = logits if in_place else empty(logits.shape, logits.dtype, xp)
    results = empty((2, rows), np.float64, xp)

    packed = in_packs(stride, logits, gradient)
    pieces = units_of(classes, logits, packed)
    threads = min(max(-(-pieces // (32 * PIECES)), 1) * 32, 1024)
    held = classes * logits.itemsize <= min(attribute(logits, "MaxSharedMemoryPerBlockOptin") - _STATIC, MOST_HELD)
    scales = (NULL, wide.type(scale)) if namespace(scale) is np else (scale, wide.type(0))
    target = (*scales, wide.type(smoothing), np.int64(ignore or 0), np.int32(ignore is not None))
    launch(
        xp,
        "cross_entropy.cu",
        f"cross_entropy_{type_name(logits.dtype)}",
        rows,
        threads,
        (logits, labels, gradient, results, *int32s(classes, stride), *target, *int32s(packed, held)),
        classes * logits.itemsize if held else 0,
    )
    if weights is not None:  # a label that is no class is ignored, or has made its loss NaN
        _weigh(results[0], gradient, xp.asarray(weights)[xp.clip(labels, 0, classes - 1)])
    sums = add_partial(results)
    return CrossEntropy(sums[0, 0], sums[1, 0], gradient)

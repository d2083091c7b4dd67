"""The losses: each gives the sum over the predictions of a batch, a score, and the gradient, in one call.

With `scale` = 1 / predictions of the global batch, the gradients of any cut of that batch sum to those of the mean.
Half types are computed in float32, and the gradient is rounded to them once.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.ops.cast import widened
from mpitrain.ops.cross_entropy import cross_entropy


class Scored(NamedTuple):
    """The result of a loss function for one batch.

    On the host the sums are Python numbers, and the loss is summed in float64. On a device they are arrays of no
    dimension, so that the host need not wait for them.

    Attributes:
        loss_sum: The sum of the loss over all predictions, not scaled.
        score_sum: The number of right predictions, or for a regression the sum of squared errors.
        gradient: The gradient of scale * loss_sum with respect to the output, in the output's shape and dtype.
    """

    loss_sum: Any
    score_sum: Any
    gradient: Array


def total(sums: Sequence[Any]) -> Any:
    """Add up some `loss_sum`s or `score_sum`s. It does not start from 0, which on a device would cost a launch."""
    return sum(sums[1:], sums[0]) if sums else 0


def softmax_cross_entropy(
    logits: Array,
    labels: Array,
    scale: float,
    smoothing: float = 0.0,
    ignore: int | None = None,
    in_place: bool = False,
    weights: Array | None = None,
) -> Scored:
    """Compute the cross-entropy loss of a classification, -log softmax(logits)[label], and its gradient.

    Args:
        logits: The model's output, (..., classes).
        labels: The right classes as integers, (...).
        scale: The factor of the gradient. For a mean, use 1 / predictions of the global batch.
        smoothing: Label smoothing: the share of the target that is spread evenly over all classes (Szegedy et al. 2016,
            section 7).
        ignore: Predictions with this label add nothing to loss, score and gradient.
        in_place: Let the gradient overwrite the logits. With a large vocabulary they are the largest array of a step.
        weights: Class weights, (classes,): the loss of each prediction is multiplied by the weight of its label.

    Returns:
        The summed loss, the number of predictions whose largest logit is the label's, and the gradient.

    Raises:
        ValueError: If the labels or the weights have another shape, or, on the host, if a label is not a class.
    """
    check_label_shape(logits.shape, labels.shape)
    if weights is not None and weights.shape != logits.shape[-1:]:
        raise ValueError(f"logits {logits.shape} need {logits.shape[-1]} class weights, found {weights.size}")
    rows = math.prod(labels.shape)
    found = cross_entropy(
        logits.reshape(rows, logits.shape[-1]), labels.reshape(rows), scale, smoothing, ignore, in_place, weights
    )
    return Scored(found.loss_sum, found.right, found.gradient.reshape(logits.shape))


def check_label_shape(logits: tuple[int, ...], labels: tuple[int, ...]) -> None:
    """Raise ValueError unless labels of this shape have one for each row of such logits."""
    if labels != logits[:-1]:
        raise ValueError(f"labels for logits {logits} must have shape {logits[:-1]}, found {labels}")


def mean_squared_error(output: Array, targets: Array, scale: float) -> Scored:
    """Compute the squared error (output - target)^2 of a regression, and its gradient.

    Args:
        output: The model's output.
        targets: The right values, in the same shape.
        scale: The factor of the gradient. For a mean, use 1 / predictions of the global batch.

    Returns:
        The sum of squared errors, both as loss and as score, and the gradient.

    Raises:
        ValueError: If the shapes differ.
    """
    error = _error(output, targets)
    squares = _sum(error * error)
    error *= 2 * scale
    return Scored(squares, squares, _rounded(error, output))


def mean_absolute_error(output: Array, targets: Array, scale: float) -> Scored:
    """Compute the absolute error |output - target| of a regression, and its gradient, which is 0 at no error.

    Args:
        output: The network's output.
        targets: The right values, in the same shape.
        scale: The factor of the gradient. For a mean, use 1 / predictions of the global batch.

    Returns:
        The summed loss, the sum of squared errors as score, and the gradient.

    Raises:
        ValueError: If the shapes differ.
    """
    error = _error(output, targets)
    gradient = namespace(output).sign(error)
    gradient *= scale
    return Scored(_sum(abs(error)), _sum(error * error), _rounded(gradient, output))


def huber(output: Array, targets: Array, scale: float, delta: float = 1.0) -> Scored:
    """Compute the Huber loss of a regression (Huber 1964), and its gradient.

    An error e costs e^2 / 2 up to `delta`, and delta (|e| - delta / 2) beyond it.

    Args:
        output: The model's output.
        targets: The right values, in the same shape.
        scale: The factor of the gradient. For a mean, use 1 / predictions of the global batch.
        delta: The size of error at which the loss turns from quadratic to linear.

    Returns:
        The summed loss, the sum of squared errors as score, and the gradient.

    Raises:
        ValueError: If the shapes differ.
    """
    xp, error = namespace(output), _error(output, targets)
    clipped = xp.clip(error, -delta, delta)
    loss_sum = _sum(clipped * (error - clipped / 2))
    score_sum = _sum(error * error)
    clipped *= scale
    return Scored(loss_sum, score_sum, _rounded(clipped, output))


def binary_cross_entropy(logits: Array, targets: Array, scale: float) -> Scored:
    """Compute the loss -t log p - (1 - t) log(1 - p) with p = sigmoid(logit), and its gradient.

    Args:
        logits: The model's output, before any sigmoid.
        targets: The probabilities t from 0 to 1, in the same shape.
        scale: The factor of the gradient. For a mean, use 1 / predictions of the global batch.

    Returns:
        The summed loss, the number of right decisions, and the gradient. A decision is right if logit > 0 and t > 1/2
        are both true or both false.

    Raises:
        ValueError: If the shapes differ.
    """
    xp = namespace(logits)
    _check_shapes(logits, targets)
    x = widened(logits)
    t = targets.astype(x.dtype)
    # log(1 + exp(-|x|)) overflows nowhere.
    loss_sum = _sum(xp.maximum(x, 0) - x * t + xp.log1p(xp.exp(-abs(x))))
    right = ((x > 0) == (t > 0.5)).sum()
    gradient = xp.tanh(x / 2) / 2 + 0.5 - t
    gradient *= scale
    return Scored(loss_sum, int(right) if xp is np else right, _rounded(gradient, logits))


def _error(output: Array, targets: Array) -> Array:
    _check_shapes(output, targets)
    wide, xp = widened(output), namespace(output)
    return xp.subtract(wide, targets.astype(wide.dtype), out=empty(wide.shape, wide.dtype, xp))


def _check_shapes(output: Array, targets: Array) -> None:
    if output.shape != targets.shape:
        raise ValueError(f"targets must have the output's shape {output.shape}, found {targets.shape}")


def _rounded(gradient: Array, output: Array) -> Array:
    return gradient.astype(output.dtype, copy=False)


def _sum(numbers: Array) -> Any:
    total = numbers.sum(dtype=np.float64)
    return float(total) if namespace(numbers) is np else total

"""Clipping by the global norm: gradients longer than a limit are shortened to it, all by one factor.

    scale = scale * min(1, limit / (norm + 1e-6))          norm = |scale * gradients|

Pascanu, Mikolov and Bengio 2013, algorithm 1; the 1e-6 is PyTorch's. The gradients are only read: the factor is handed
to the optimiser's step, which multiplies by it as it reads them.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from mpitrain.base.array import Array
from mpitrain.ops.norm import clip_factor, sum_of_squares

UNLIMITED = float("inf")


class Clipped(NamedTuple):
    """The result of `clip_norm`: two numbers, or on a device two arrays of one number, for which nothing waits.

    Args:
        norm: the norm of all gradients, times the scale that was given. It is not finite exactly if one of them is
            not (see ops/norm.py).
        scale: the factor for the optimiser's `step`.
    """

    norm: Any
    scale: Any


def clip_norm(
    gradients: Array,
    limit: float = UNLIMITED,
    scale: float = 1.0,
    reduce: Callable[[Array], Array] | None = None,
) -> Clipped:
    """Compute the factor that clips gradients to a norm. The gradients are not changed.

    Args:
        gradients: a flat vector.
        limit: the largest norm that `scale` * `gradients` may have.
        scale: a factor that applies before clipping, such as the inverse of the scale of the loss.
        reduce: sums an array of one float64 over the ranks, if the vector is a rank's shard. It also keeps replicas
            identical on different GPUs, whose sums may differ in the last bit: let each rank take the norm of a share.

    Returns:
        The norm, and the `scale` to pass to the optimiser's `step`.
    """
    squares = sum_of_squares(gradients)
    if reduce is not None:
        squares = reduce(squares)
    return Clipped(*clip_factor(squares, limit, scale))

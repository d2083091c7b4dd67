"""Marks what a module computes from results that have lost the positions of a padded batch, such as a pooled one.

Such an array has no padding, even if an axis of it is as long as the batch by chance. Rules hand it to `apply`, which
passes the mark on unless another operand may have the positions. It exists only in the forward of a padded batch.
"""

from copy import copy
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.process import set_to
from mpitrain.ops.tape.moves import MASKS, unmoved
from mpitrain.ops.tape.traced import Distributed, Operand, Traced, flattened, is_array, mapped


class Pooled(Distributed):
    """The traced array `local`, which has no positions of the batch.

    Attributes:
        is_stretched: Code has made its axis 1 from steps, or as long as the batch. That may stand for the positions.
    """

    __slots__ = ("is_stretched",)

    def __init__(self, local: Array, is_stretched: bool = False):
        self.local, self.is_stretched = local, is_stretched

    shape = property(lambda x: x.local.shape)
    dtype = property(lambda x: x.local.dtype)
    ndim = property(lambda x: x.local.ndim)

    def __repr__(self) -> str:
        return repr(self.local)

    def __reduce__(self) -> Any:
        return self.local.__reduce__()

    def __copy__(self) -> "Pooled":
        return self.like(copy(self.local))

    def __array_ufunc__(self, ufunc: Any, method: str, *operands: Any, **options: Any) -> Any:
        return self.apply(getattr(ufunc, method), *operands, **options)

    def resolved(self) -> Array:
        return self.local.resolved() if isinstance(self.local, Operand) else self.local

    def like(self, local: Array) -> "Pooled":
        return Pooled(local, self.is_stretched)

    def apply(self, function: Any, /, *arguments: Any, **options: Any) -> Any:
        operands = [x for x in flattened((arguments, options), local=False)[0] if is_array(x)]
        own, others = [x for x in operands if type(x) is Pooled], [x for x in operands if type(x) is not Pooled]
        masks = MASKS.get()
        with set_to(MASKS, masks if any(x.ndim > 1 for x in others) else None):
            results = function(*map(bare, arguments), **bare(options))

        def marked(y: Any) -> Any:
            if type(y) is not Traced or y.shape[:1] != self.shape[:1]:
                return y
            if any(_may_have_positions(x, own, y) for x in others):
                return y
            is_longer = y.ndim > 2 and all(x.size < y.size and x.shape[1:2] != y.shape[1:2] for x in own)
            is_as_batch = masks is not None and y.shape[:2] == masks.shape
            is_new = function is np.stack or (is_longer and (is_as_batch or function is np.concatenate))
            return Pooled(unmoved(y), y.ndim > 2 and (is_new or any(x.is_stretched for x in own)))

        return mapped(marked, results, local=False) if self.ndim and masks is not None else results


def _may_have_positions(x: Array, own: list[Pooled], y: Array) -> bool:
    """Return whether an operand `x` may bring positions into the result `y` of an operation on pooled arrays."""
    if x.ndim == 2:  # a matrix of weights, rows of features, or a number for each position
        return len(x) == len(y) and x.shape[1] > 1 and (y.ndim > 2 or all(one.size <= len(y) for one in own))
    return x.ndim > 2 and x.shape[1] > 1 and (len(x) > 1 or len(y) == 1)


def bare(tree: Any) -> Any:
    """Return nested arrays without their marks. If none has one, it is the same object."""
    if not any(type(x) is Pooled for x in flattened(tree, local=False)[0]):
        return tree
    return mapped(lambda x: x.local if type(x) is Pooled else x, tree, local=False)

"""Rows taken by their indices on a device, in one launch (kernels/gather.cu): how nn/packing.py packs and unpacks."""

from typing import NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.ops.launch import PACK, in_packs, launch, over_rows


class Origins(NamedTuple):
    """Where packed positions stand in their padded batch.

    Attributes:
        rows: (positions,) int32: the index of the sample times `length`, plus the position in it.
        length: The length of the padded batch.
    """

    rows: Array
    length: int


def gather(x: Array, indices: Array, shape: tuple[int, ...]) -> Array:
    """Return the rows of `x` (..., width) that the int32 `indices` name, as (*shape, width). Row -1 is zeros."""
    xp, width = namespace(x), x.shape[-1]
    x, out = xp.ascontiguousarray(x), xp.empty((*shape, width), x.dtype)
    unit = PACK if in_packs(width, x, out) else 2
    units = width * x.itemsize // unit
    args = (x, indices, out, np.int64(len(indices)), np.int32(units))
    launch(xp, "gather.cu", f"gather_{unit}", *over_rows(units, len(indices)), args)
    return out

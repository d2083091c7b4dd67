"""Parameters in boxes of a few megabytes, so that no rank reads or copies more of one than it holds."""

import math
from collections.abc import Iterator

import numpy as np

from mpitrain.base.array import Array, assign, namespace
from mpitrain.nn.layer import Cut

BLOCK = 1 << 20
"""The most elements of a parameter that are read, drawn or converted at once."""

Box = tuple[slice, ...]
"""A part of an array: a plain slice for each axis."""


def boxes(shape: tuple[int, ...], start: int, stop: int, most: int) -> Iterator[Box]:
    """Cover the elements `start:stop` of a flattened array of `shape` with boxes, in order, each of `most` at most."""
    while start < stop:
        axis = next((n for n in range(len(shape)) if _begins_row(shape[n + 1 :], start, min(most, stop - start))), None)
        if axis is None:  # a single number has no axes
            yield ()
            return
        index, row = [int(at) for at in np.unravel_index(start, shape)], math.prod(shape[axis + 1 :])
        rows = min(shape[axis] - index[axis], min(most, stop - start) // row)
        before, after = (slice(at, at + 1) for at in index[:axis]), (slice(0, side) for side in shape[axis + 1 :])
        yield (*before, slice(index[axis], index[axis] + rows), *after)
        start += rows * row


def _begins_row(row: tuple[int, ...], start: int, left: int) -> bool:
    return start % math.prod(row) == 0 and math.prod(row) <= left


def box_shape(box: Box) -> tuple[int, ...]:
    """Return the shape of a box."""
    return tuple(side.stop - side.start for side in box)


def regions(part: Array, shape: tuple[int, ...], cut: Cut | None, start: int, most: int) -> Iterator[tuple[Box, Array]]:
    """Yield views that cover the flat array `part`, each with its place in the whole parameter.

    Args:
        part: The elements from `start` on of what a rank holds of the parameter.
        shape: The shape of the whole parameter.
        cut: What the rank holds, or None for all.
        start: See `part`.
        most: The most elements of one view.
    """
    axis = 0 if cut is None else cut.axis
    held = shape if cut is None else (*shape[:axis], cut.groups, cut.stop - cut.start, *shape[axis + 1 :])
    done = 0
    for box in boxes(held, start, start + part.size, most):
        view = part[done : done + math.prod(box_shape(box))].reshape(box_shape(box))
        done += view.size
        if cut is None:
            yield box, view
            continue
        groups, within = box[axis : axis + 2]
        for group in range(groups.start, groups.stop):
            first = group * (shape[axis] // cut.groups) + cut.start
            place = (*box[:axis], slice(first + within.start, first + within.stop), *box[axis + 2 :])
            yield place, view[(*(slice(None),) * axis, group - groups.start)]


def read_part(whole: Array, part: Array, cut: Cut | None = None, start: int = 0) -> None:
    """Fill `part`, as in `regions`, from the parameter `whole`, which may be lazy and of another type."""
    for box, view in regions(part, tuple(whole.shape), cut, start, BLOCK):
        block = whole[box]
        if namespace(view) is np:
            copy_block(np.asarray(block), view)
        elif namespace(block) is np:
            assign(view, copy_block(np.asarray(block), np.empty(view.shape, view.dtype)))
        else:
            assign(view, block)


TILE = 64
"""The columns of a transposed block that are copied at once: their cache lines serve the next rows, too."""


def copy_block(block: np.ndarray, into: np.ndarray) -> np.ndarray:
    """Copy `block`, which may be a transposed view, `into` an array of its shape, and return that."""
    if block.ndim < 2 or abs(block.strides[-1]) <= block.itemsize:
        into[...] = block
        return into
    step = max(TILE, TILE * TILE * block.shape[-1] // max(1, block.size))
    for first in range(0, block.shape[-1], step):
        into[..., first : first + step] = block[..., first : first + step]
    return into

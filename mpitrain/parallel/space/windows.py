"""Which rows of its input a slab of a layer's result needs.

a convolution of reach 3, stride 2, padding 1        a transposed one of reach 3, stride 2

padded input   . 0 1 2 3 4 5 .                       input    0   1   2
result           0   1   2                           result   0 1 2 3 4 5 6
row 1 needs        1 2 3                             rows 2 and 3 need 0 and 1
"""

from typing import NamedTuple

import numpy as np

from mpitrain.nn.layers.shape import Windowed
from mpitrain.parallel.space.slabs import Route, padded, route_of

MODES = {"zeros": "constant", "lowest": "constant", "periodic": "wrap", "reflect": "reflect", "edge": "edge"}
"""What `np.pad` calls the padding of a layer."""


class SlidingWindow(NamedTuple):
    """How a window slides along the split axis: the fields of `AxisWindow`. It serves as the `Needs` of a route."""

    reach: int
    stride: int
    padding: int
    mode: str
    is_transposed: bool
    output_padding: int
    margin: int = 0

    @property
    def fill(self) -> float:
        """The constant of the padding."""
        return -np.inf if self.mode == "lowest" else 0.0

    @property
    def extra(self) -> int:
        """The rows by which the input is extended at each end."""
        return self.reach + self.margin if self.is_transposed else self.padding

    def results(self, length: int) -> int:
        """Return the rows of the result, for an input of so many."""
        if self.is_transposed:
            return (length - 1) * self.stride - 2 * self.padding + self.reach + self.output_padding
        return (length + 2 * self.padding - self.reach) // self.stride + 1

    def route(self, rank: int, size: int, length: int) -> Route:
        """Return what one of `size` ranks sends and receives of an input of this `length`."""
        extended = padded(length, self.extra, self.extra, MODES[self.mode])
        return route_of(rank, size, length, extended, self.results(length), self)

    def __call__(self, starts: np.ndarray, stops: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the ranges of the extended input that these ranges of the result need."""
        reach, stride = self.reach, self.stride
        if not self.is_transposed:
            return starts * stride, (stops - 1) * stride + reach
        # All windows that touch the range. Where windows leave gaps, also those around it: the gaps get the bias.
        first, last = starts + self.padding, stops - 1 + self.padding
        low = np.minimum((first - reach) // stride + 1, first // stride)
        high = np.maximum(last // stride, (last - reach) // stride + 1)
        return low + self.extra - self.margin, high + 1 + self.extra + self.margin

    def place(self, own: range, rows: range) -> slice:
        """Return where the slab `own` of the result is in what the layer makes of some `rows`, without padding."""
        start = own.start + self.padding - (rows.start - self.extra) * self.stride if self.is_transposed and own else 0
        return slice(start, start + len(own))


def geometry_of(layer: Windowed) -> SlidingWindow:
    """Return how the window of a layer slides along axis 1 of its input."""
    return SlidingWindow(*layer._first_axis())


def most_halo_rows(geometry: SlidingWindow, length: int, size: int) -> int:
    """Return how many rows the busiest of `size` ranks sends to others. Of many ranks, some are asked."""
    ranks = {*range(min(size, 8)), size // 2, size - 1}
    return max(
        sum(move.rows for move in geometry.route(rank, size, length).sent if move.peer != rank) for rank in ranks
    )

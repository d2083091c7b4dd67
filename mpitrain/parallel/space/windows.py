"""Which rows of its input a slab of a layer's result needs.

a convolution of reach 3, stride 2, padding 1        a transposed one of reach 3, stride 2

padded input   . 0 1 2 3 4 5 .                       input    0   1   2
result           0   1   2                           result   0 1 2 3 4 5 6
row 1 needs        1 2 3                             rows 2 and 3 need 0 and 1
"""

from typing import NamedTuple

import numpy as np

from mpitrain.data import share
from mpitrain.nn.layers.shape import Windowed
from mpitrain.nn.layers.upsample import Upsample
from mpitrain.parallel.space.slabs import Route, padded, route_of

MODES = {"zeros": "constant", "lowest": "constant", "periodic": "wrap", "reflect": "reflect", "edge": "edge"}
"""What `np.pad` calls the padding of a layer."""


class Geometry(NamedTuple):
    """How a window slides along the split axis: the fields of `AxisWindow`. It is called as the `Needs` of a route.

    Attributes:
        margin: The further rows that a transposed layer reads on each side, as an interpolation does.
    """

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


def geometry_of(layer: Windowed | Upsample) -> Geometry:
    """Return how the window of a layer slides along axis 1 of its input."""
    if isinstance(layer, Upsample):
        return Geometry(layer.factor, layer.factor, 0, "edge", True, 0, margin=int(layer.mode != "nearest"))
    return Geometry(*layer._first_axis())


def most_halo_rows(geometry: Geometry, length: int, size: int) -> int:
    """Return how many rows the busiest of `size` ranks sends to others. Of many ranks, some are asked."""
    ranks = {*range(min(size, 8)), size // 2, size - 1}
    return max(
        sum(move.rows for move in geometry.route(rank, size, length).sent if move.peer != rank) for rank in ranks
    )


def drawn(size: int) -> str:
    """Return tables of the rows that each rank holds and fetches, for some convolutions of a small field."""
    length = 3 * size + 1
    examples = {
        "kernel 3, padding 1": Geometry(3, 1, 1, "zeros", False, 0),
        "kernel 3, padding 1, periodic": Geometry(3, 1, 1, "periodic", False, 0),
        "kernel 3, padding 1, stride 2: the slabs of the result are thinner": Geometry(3, 2, 1, "zeros", False, 0),
        "kernel 3, padding 4, dilation 4: a halo reaches beyond the next rank": Geometry(9, 1, 4, "zeros", False, 0),
    }
    return "\n".join([
        f"halos, {size} rank{'s' * (size > 1)}, a field of {length} rows",
        "  4-6      rows 4 to 6 of the rank's own slab",
        "  [3 <0]   row 3, which rank 0 sends. The backward returns its gradient, and rank 0 adds it",
        "  .        a row of zeros",
        *(f"\n{name}\n{_table(geometry, size, length)}" for name, geometry in examples.items()),
    ])  # fmt: skip


def _table(geometry: Geometry, size: int, length: int) -> str:
    """Return a line for each rank: its slab, the rows on which it computes, and its slab of the result."""
    rows = [["", "holds", "computes on", "result"]]
    for rank in range(size):
        route = geometry.route(rank, size, length)
        cells = {place.start: " ".join("." * (place.stop - place.start)) for place in route.filled}
        for peer, place, count in route.received:
            first = (route.wanted.start + place.start - geometry.extra) % length
            cells[place.start] = ("{}" if peer == rank else "[{} <{}]").format(_span(range(first, first + count)), peer)
        own, result = (_span(share(count, rank, size)) for count in (length, geometry.results(length)))
        rows.append([f"rank {rank}", own, " ".join(cells[start] for start in sorted(cells)), result])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("   ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def _span(rows: range) -> str:
    return f"{rows[0]}-{rows[-1]}" if len(rows) > 1 else "".join(map(str, rows))

"""A convolution that keeps the length of a thick slab, without a copy of that slab.

A convolution is linear. So it runs on the slab as if zeros surrounded that, and adds what the halos give to the edges:

    result =    0  slab  0     +     halo 0 0  (its first rows)     +     0 0 halo  (its last rows)

The two thin strips are one small batch. To join slab and halos instead would take a tenth of a U-Net's step.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.layer import Call, Layer
from mpitrain.ops.tape.primitive import zeros
from mpitrain.parallel.space.slabs import Route, Slabs, padded
from mpitrain.parallel.space.windows import MODES

THICK = 16
"""A slab with so many rows for each row of a halo is thick. In thinner ones a copy costs less than the strips."""


def has_thick_slabs(layer: Any, length: int, size: int) -> bool:
    """Return whether `EdgeConvolution` serves a layer, for an axis of this `length` on `size` ranks."""
    declared = declaration_of(layer)
    if declared.operator != "Conv" or declared.overridden:
        return False
    reach, stride, padding, *_ = layer._first_axis()
    return stride == 1 and reach == 2 * padding + 1 and 0 < THICK * padding <= length // size


@dataclass(frozen=True)
class Halo:
    """The `Needs` of a route for so many `rows` before each slab, or after it."""

    rows: int
    is_after: bool

    def __call__(self, starts: np.ndarray, stops: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        first = stops + self.rows if self.is_after else starts
        return first, first + self.rows


class EdgeConvolution(Layer):
    """Computes a convolution `layer` on this rank's slab of an axis of some `length`. Its passes are collective."""

    def __init__(self, layer: Any, slabs: Slabs, length: int):
        self._layer, self._slabs, self._length = layer, slabs, length
        self._rows = layer._first_axis().padding

    def is_trainable(self) -> bool:
        return self._layer.is_trainable()

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        (of_slab, of_strips), rows = self._layers(), self._rows
        strips = zeros((2 * len(x), 3 * rows, *x.shape[2:]), x.dtype, namespace(x))
        for route, place in self._halos(len(x)):
            strips[place] = self._slabs.fetch(x, 1, route)
        (y, context), (edges, kept) = of_slab.forward(x, call), of_strips.forward(strips, call)
        first, last = y[:, :rows], y[:, -rows:]
        first += edges[: len(x)]
        last += edges[len(x) :]
        return y, (context, kept)

    def backward_input(self, context: Any, dy: Array) -> Array:
        of_slab, of_strips = self._layers()
        dx, strips = of_slab.backward_input(context[0], dy), of_strips.backward_input(context[1], self._edges(dy))
        for route, place in self._halos(len(dy)):
            self._slabs.add_to_owners(strips[place], 1, route, dx)
        return dx

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        of_slab, of_strips = self._layers()
        of_slab.backward_weights(context[0], dy, accumulate)
        of_strips.backward_weights(context[1], self._edges(dy), True)

    def _layers(self) -> tuple[Layer, Layer]:
        """Return the layer with zeros along the split axis, and with neither padding there nor a bias."""
        of_slab, of_strips = self._layer._with_first_padding(self._rows), self._layer._with_first_padding(0)
        of_strips.bias = False
        return of_slab, of_strips

    def _edges(self, dy: Array) -> Array:
        return namespace(dy).concatenate([dy[:, : self._rows], dy[:, -self._rows :]])

    def _halos(self, samples: int) -> Iterator[tuple[Route, tuple[slice, slice]]]:
        """Yield the route of each halo, and its place in the strips of so many `samples`."""
        rows, length = self._rows, self._length
        extended = padded(length, rows, rows, MODES[self._layer._first_axis().mode])
        for is_after, place in enumerate((np.s_[:samples, :rows], np.s_[samples:, -rows:])):
            yield self._slabs.route(length, extended, length, Halo(rows, bool(is_after))), place

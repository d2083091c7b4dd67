"""Upsampling: the way back to a finer grid. The sides grow one after the other, so any number of them is one case."""

import math
from typing import Any, Literal

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.layer import Call, Layer
from mpitrain.ops.cast import widened

Mode = Literal["nearest", "linear", "bilinear", "trilinear"]
SIDES = {"nearest": None, "linear": None, "bilinear": 2, "trilinear": 3}
"""How many sides an input must have in each mode; None for any number."""


class Upsample(Layer):
    """Enlarges series, images or volumes, as `torch.nn.Upsample` does with its default, `align_corners=False`.

    It takes (batch, ..., channels) to the same with each side `factor` times as long. It keeps nothing.

    Args:
        factor: How many pixels each pixel becomes along each side.
        mode: "nearest" repeats each pixel. "linear" interpolates between the centres of neighbours, along each side;
            beyond the outermost centres it repeats them. For images this is also called "bilinear", and for
            volumes "trilinear".

    Raises:
        ValueError: If `factor` is not a whole number of at least 1, or `mode` is unknown.
    """

    def __init__(self, factor: int = 2, mode: Mode = "nearest"):
        if not hasattr(factor, "__index__") or factor < 1:
            raise ValueError(f"factor must be at least 1, and a whole number, found {factor}")
        if mode not in SIDES:
            raise ValueError(f"mode {mode!r}: expected one of {', '.join(SIDES)}")
        self.factor, self.mode = int(factor), mode

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        name, sides = self.path or "Upsample", SIDES[self.mode]
        if x.ndim < 3:
            raise ValueError(f"{name}: expected images or series with channels, found {x.shape}")
        if sides not in (None, x.ndim - 2):
            raise ValueError(f"{name}: mode {self.mode!r} expects {sides} sides, found {x.shape}; use mode 'linear'")
        y = x if self.mode == "nearest" else widened(x)
        for axis in reversed(range(1, x.ndim - 1)):  # the last has the shortest runs, and so gets the fewest numbers
            y = self._enlarged(y, axis)
        return y.astype(x.dtype, copy=False), None

    def backward_input(self, context: Any, dy: Array) -> Array:
        dx = widened(dy)
        for axis in range(1, dy.ndim - 1):
            dx = self._gathered(dx, axis)
        return dx.astype(dy.dtype, copy=False)

    def _enlarged(self, x: Array, axis: int) -> Array:
        """Return `x` with one side enlarged."""
        xp, before, side, after = namespace(x), x.shape[:axis], x.shape[axis], x.shape[axis + 1 :]
        x = x.reshape(math.prod(before), side, math.prod(after))
        y = empty((len(x), side, self.factor, x.shape[2]), x.dtype, xp)
        y[...] = x[:, :, None]
        if offsets := self._offsets():
            rise, term = empty((2, *x[:, 1:].shape), x.dtype, xp)
            xp.subtract(x[:, 1:], x[:, :-1], out=rise)
            for copy, pixels, offset in offsets:
                moved = y[:, pixels, copy]
                moved += xp.multiply(rise, offset, out=term)
        return y.reshape(*before, side * self.factor, *after)

    def _gathered(self, dy: Array, axis: int) -> Array:
        """Return the gradient of what `_enlarged` took."""
        xp, before, side, after = namespace(dy), dy.shape[:axis], dy.shape[axis] // self.factor, dy.shape[axis + 1 :]
        dy = dy.reshape(math.prod(before), side, self.factor, math.prod(after))
        dx = empty((len(dy), side, dy.shape[3]), dy.dtype, xp)
        dx[...] = dy[:, :, 0]
        for copy in range(1, self.factor):
            dx += dy[:, :, copy]
        if offsets := self._offsets():
            earlier, later = dx[:, :-1], dx[:, 1:]
            term = empty(later.shape, dy.dtype, xp)
            for copy, pixels, offset in offsets:
                later += xp.multiply(dy[:, pixels, copy], offset, out=term)
                earlier -= term
        return dx.reshape(*before, side, *after)

    def _offsets(self) -> list[tuple[int, slice, float]]:
        """Return the copies of a pixel that are interpolated.

        Each comes with the pixels that have a neighbour on its side, and with its distance from their centres.
        """
        offsets = [] if self.mode == "nearest" else [(copy + 0.5) / self.factor - 0.5 for copy in range(self.factor)]
        return [(copy, slice(-1) if far > 0 else slice(1, None), far) for copy, far in enumerate(offsets) if far]

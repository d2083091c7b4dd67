"""Upsampling: the way back to a finer grid. The sides grow one after the other, so any number of them is one case."""

import math
from typing import Any, Literal, Self

import numpy as np

from mpitrain.base.array import Array
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.layer import Call
from mpitrain.nn.layers.shape import AxisWindow, Windowed
from mpitrain.nn.layers.unpadded import is_padded, without_padding
from mpitrain.ops.cast import widened
from mpitrain.ops.upsample import upsample, upsample_gradient

Mode = Literal["nearest", "linear", "bilinear", "trilinear"]
SIDES = {"nearest": None, "linear": None, "bilinear": 2, "trilinear": 3}
"""How many sides an input must have in each mode; None for any number."""


@without_padding
class Upsample(Windowed):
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

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return math.prod(y_shape)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        name, sides = self.path or "Upsample", SIDES[self.mode]
        if x.ndim < 3:
            raise ValueError(f"{name}: expected images or series with channels, found {x.shape}")
        if sides not in (None, x.ndim - 2):
            raise ValueError(f"{name}: mode {self.mode!r} expects {sides} sides, found {x.shape}; use mode 'linear'")
        y = x if self.mode == "nearest" else widened(x)
        for axis in reversed(range(1, x.ndim - 1)):  # the last has the shortest runs, and so gets the fewest numbers
            y = upsample(y, axis, self.factor, self.mode != "nearest")
        return y.astype(x.dtype, copy=False), None

    def backward_input(self, context: Any, dy: Array) -> Array:
        dx = widened(dy)
        for axis in range(1, dy.ndim - 1):
            dx = upsample_gradient(dx, axis, self.factor, self.mode != "nearest")
        return dx.astype(dy.dtype, copy=False)

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="window")

    def _define(self, x: Any, scope: Scope) -> Any:
        if x.ndim < 3 or SIDES[self.mode] not in (None, x.ndim - 2) or not scope.takes_indices:
            return None
        if is_padded(self, x, scope.call):
            return None
        for axis in range(1, x.ndim - 1):
            pixels = np.arange(x.shape[axis] * self.factor)
            if self.mode == "nearest":
                x = np.take(x, pixels // self.factor, axis)
                continue
            places = ((pixels + 0.5) / self.factor - 0.5).clip(0, x.shape[axis] - 1)
            low, high = (np.take(x, one(places).astype(int), axis) for one in (np.floor, np.ceil))
            x = low + (high - low) * (places % 1).reshape(-1, *(1,) * (x.ndim - 1 - axis))
        return x

    def _first_axis(self) -> AxisWindow:
        return AxisWindow(self.factor, self.factor, 0, "edge", is_transposed=True, margin=int(self.mode != "nearest"))

    def _with_first_padding(self, zeros: int) -> Self:
        return self

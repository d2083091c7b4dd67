"""The connection of a U-Net past its coarser grids, for series, images and volumes with their channels last."""

from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.errors import UsageError
from mpitrain.nn.container import Container, put_off
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.layer import Call, Finished, Later, Layer, named
from mpitrain.nn.padding import Move, fits, on_host, tamed


class Skip(Container):
    """A skip connection of a U-Net: the channels of x, followed by those of body(x) (Ronneberger et al. 2015).

    A body that halves an odd side and doubles it again returns one pixel too many. So its result is cut to the sides of
    x, at the far edges.

    Args:
        body: The layers that are skipped. Their result may have longer sides than their input, but no shorter ones.
    """

    def __init__(self, body: Layer):
        super().__init__({"body": body})

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        x = x if call.mask is None else tamed(self, x, call.mask)
        inner, context = self.layers["body"].forward(x, call)
        if inner.ndim != x.ndim or any(a < b for a, b in zip(inner.shape[:-1], x.shape[:-1], strict=True)):
            raise ValueError(
                f"{self.path or 'Skip'}: the body takes {x.shape} to {inner.shape}, expected sides at least as long"
            )
        if (move := self._move(x, inner, call.mask)) is not None:
            inner = move.apply(inner)
        channels = x.shape[-1]
        y = empty((*x.shape[:-1], channels + inner.shape[-1]), inner.dtype, namespace(x))
        y[..., :channels] = x
        y[..., channels:] = inner[_corner(x.shape)]
        return y, (inner.shape, move, None if call.forgetting else context)

    def _move(self, x: Array, inner: Array, mask: Array | None) -> Move | None:
        """Return the move that takes the first real positions of the body's result `inner` to those of a padded `x`."""
        after = self.layers["body"].mask_after(mask)
        if mask is None or after is None or after is mask or not (fits(mask, x) and fits(after, inner)):
            return None
        real, of_body = on_host(mask), on_host(after)
        counts = real.sum(axis=1, keepdims=True)
        if (of_body.sum(axis=1, keepdims=True) < counts).any():
            raise UsageError(
                f"{named(self)}: the body shortens a padded sequence, expected at least as many real positions; give "
                f"its strided layers padding, or use lengths that the strides divide"
            )
        target = np.pad(real, ((0, 0), (0, of_body.shape[1] - real.shape[1])))
        return Move(of_body & (of_body.cumsum(axis=1) <= counts), target)

    def backward(
        self,
        context: Any,
        dy: Array,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Later | None = None,
    ) -> Array | None:
        (shape, move, of_body), body = context, self.layers["body"]
        if not (input_gradient or body.is_trainable()):
            return None
        report = self._reports(finished, "body")
        inner = _of_body(dy, shape, move)
        dx = body.backward(of_body, inner, accumulate, report, input_gradient, **put_off(body, later))
        return _with_skipped(dx, dy) if input_gradient else None

    def backward_input(self, context: Any, dy: Array) -> Array:
        (shape, move, of_body), body = context, self.layers["body"]
        return _with_skipped(body.backward_input(*body.prepare_backward(of_body, _of_body(dy, shape, move))), dy)

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="channels", joins="skip")

    def _define(self, x: Any, scope: Scope) -> Any:
        if self.layers["body"].mask_after(scope.call.mask) is not scope.call.mask:
            return None
        inner = scope.run(self.layers["body"], x)
        return np.concatenate([x, inner[(slice(None), *_corner(x.shape)[1:])]], axis=-1)


def _corner(shape: tuple[int, ...]) -> tuple[slice, ...]:
    """Return the index of as many first positions as an array of this shape has, with all their channels."""
    return tuple(slice(side) for side in shape[:-1])


def _of_body(dy: Array, shape: tuple[int, ...], move: Move | None) -> Array:
    """Return the gradient of the body's result, which has this shape. It is 0 where that was cut off."""
    gradient = empty(shape, dy.dtype, namespace(dy))
    if shape[:-1] != dy.shape[:-1]:
        gradient[...] = 0
    gradient[_corner(dy.shape)] = dy[..., dy.shape[-1] - shape[-1] :]
    return gradient if move is None else move.undo(gradient)


def _with_skipped(dx: Array, dy: Array) -> Array:
    """Return the gradient `dx` that came through the body, plus the part of `dy` that went past it."""
    return namespace(dx).add(dx, dy[..., : dx.shape[-1]], out=empty(dx.shape, dx.dtype, namespace(dx)))

"""Derivatives of convolutions, of any order, by the layers' own kernels.

Without its bias, a convolution y(x, w) is linear in x and in w. Its gradients dx(dy, w) and dw(x, dy) are bilinear,
too, and the gradients of each of the three are the other two:

    a gradient g of      gives the first operand      and the second
    y(x, w)              dx(g, w)                     dw(x, g)
    dx(dy, w)            y(g, w)                      dw(g, dy)
    dw(x, dy)            dx(dy, g)                    y(x, g)
"""

from copy import copy
from typing import Any, NamedTuple

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.process.capturing import one_call
from mpitrain.nn.layer import INFERENCE, Paused
from mpitrain.nn.notes import ShapeOnly
from mpitrain.ops.tape.counting import LISTENER
from mpitrain.ops.tape.primitive import Function, fitted, primitive
from mpitrain.ops.tape.traced import Distributed


class ConvolutionCall(NamedTuple):
    """One call of a convolution: the class whose methods compute it, the layer, and the shapes of x and w."""

    kind: Any
    layer: Any
    x_shape: tuple[int, ...]
    w_shape: tuple[int, ...]

    def bare(self, weight: Array | None = None, gradient: Array | None = None) -> Any:
        """Return a copy of the layer without a bias, which has this `weight`, or this memory for its `gradient`."""
        layer = copy(self.layer)
        layer.bias, layer.values, layer.gradients = False, {"weight": fitted(weight, None)}, {"weight": gradient}
        return layer

    def count_flops(self, y: Array) -> None:
        """Report the operations of one of the three products, given the result or its gradient."""
        if (listener := LISTENER.get()) is not None:
            listener(self.layer.flops(self.x_shape, y.shape))


def _compute_result(x: Array, w: Array, of: ConvolutionCall) -> Array:
    with Paused():
        y = of.kind.forward(of.bare(w), fitted(x, w), INFERENCE)[0]
    of.count_flops(y)
    return y


def _compute_input_gradient(dy: Array, w: Array, of: ConvolutionCall) -> Array:
    of.count_flops(dy)
    with Paused():
        return of.kind.backward_input(of.bare(w), ShapeOnly(of.x_shape), fitted(dy, w))


def _compute_weight_gradient(x: Array, dy: Array, of: ConvolutionCall) -> Array:
    of.count_flops(dy)
    dw = empty(of.w_shape, dy.dtype, namespace(dy))
    with Paused():
        of.kind.backward_weights(of.bare(gradient=dw), fitted(x, dy), fitted(dy, None))
    return dw


_result: Function = primitive(
    lambda x, w, of: one_call(_compute_result, x, w, of),
    (
        lambda y, x, w, of: lambda g: _input_gradient(g, w, of=of),
        lambda y, x, w, of: lambda g: _weight_gradient(x, g, of=of),
    ),
)
_input_gradient: Function = primitive(
    lambda dy, w, of: one_call(_compute_input_gradient, dy, w, of),
    (
        lambda dx, dy, w, of: lambda g: _result(g, w, of=of),
        lambda dx, dy, w, of: lambda g: _weight_gradient(g, dy, of=of),
    ),
)
_weight_gradient: Function = primitive(
    lambda x, dy, of: one_call(_compute_weight_gradient, x, dy, of),
    (
        lambda dw, x, dy, of: lambda g: _input_gradient(dy, g, of=of),
        lambda dw, x, dy, of: lambda g: _result(x, g, of=of),
    ),
)


def convolve(kind: type, layer: Any, x: Array) -> Array:
    """Compute a convolution `layer` by the methods of its class `kind`, so that every open tape sees through it."""
    weight = layer.values["weight"]
    y = without_bias(kind, layer, x.astype(weight.dtype, copy=False), weight)
    return y + layer.values["bias"] if layer.bias else y


def without_bias(kind: type, layer: Any, x: Array, weight: Array) -> Array:
    """Do the work of `convolve`, given the layer's `weight`, and leave out the bias."""
    if isinstance(x, Distributed):
        return x.apply(without_bias, kind, layer, x, weight)
    return _result(x, weight, of=ConvolutionCall(kind, layer, x.shape, weight.shape))

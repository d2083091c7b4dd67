"""A fully connected layer: y = f(x W + b)."""

import math
from collections.abc import Callable
from typing import Any

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.initialise import he_normal, zeros
from mpitrain.nn.layer import Call, Finished, Later, Layer, Parameter, take_product, take_row_sum
from mpitrain.ops.bias_activation import activation_backward, check_activation, keeps_slope
from mpitrain.ops.matmul import as_rows, linear, matmul


class Linear(Layer):
    """(..., inputs) to (..., outputs), with `weight` (inputs, outputs) and, unless told otherwise, `bias` (outputs,).

    `transposed` weights are stored as (outputs, inputs), which is the shape of an embedding's table: so that the two
    can be tied. `activation` is one of identity, relu, gelu, silu, tanh and sigmoid, done in the product's own pass.

    The context is x and, for an activation, its result or its slope (see ops/bias_activation.py). Raises ValueError
    for an activation that there is not.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        initialise: Callable[..., Array] = he_normal,
        *,
        bias: bool = True,
        transposed: bool = False,
        activation: str = "identity",
    ):
        check_activation(activation)
        self.inputs, self.outputs, self.initialise = inputs, outputs, initialise
        self.bias, self.transposed, self.activation = bias, transposed, activation

    def parameters(self) -> tuple[Parameter, ...]:
        if self.transposed:
            weight = Parameter("weight", (self.outputs, self.inputs), self._initialise_transposed)
        else:
            weight = Parameter("weight", (self.inputs, self.outputs), self.initialise)
        return (weight, Parameter("bias", (self.outputs,), zeros)) if self.bias else (weight,)

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self.inputs * math.prod(y_shape)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.shape[-1] != self.inputs:
            raise ValueError(
                f"{self.path or 'Linear'}: expected {self.inputs} numbers on the last axis, found {x.shape}"
            )
        y = empty((*x.shape[:-1], self.outputs), x.dtype, namespace(x))
        weight = self._weight()
        bias = self.values["bias"] if self.bias else None
        slope = empty(y.shape, y.dtype, namespace(y)) if call.training and keeps_slope(self.activation) else None
        linear(as_rows(x), weight, bias, self.activation, as_rows(y), None if slope is None else as_rows(slope))
        return y, (x, slope if self.activation == "identity" or keeps_slope(self.activation) else y)

    def backward(
        self,
        context: Any,
        dy: Array,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Later | None = None,
    ) -> Array | None:
        """As in `Layer`; both halves want the gradient before the activation, which is computed once for them."""
        x, _ = context
        how = (accumulate, finished, input_gradient, later)
        return super().backward((x, None), self._before_activation(context, dy), *how)

    def backward_input(self, context: Any, dy: Array) -> Array:
        x, _ = context
        dx = empty(x.shape, dy.dtype, namespace(dy))
        matmul(as_rows(self._before_activation(context, dy)), self._weight().T, out=as_rows(dx))
        return dx

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        x, dy = as_rows(context[0]), as_rows(self._before_activation(context, dy))
        a, b = (dy, x) if self.transposed else (x, dy)
        take_product(self.gradients["weight"], a.T, b, self.adds("weight", accumulate))
        if self.bias:
            take_row_sum(self.gradients["bias"], dy, self.adds("bias", accumulate))

    def _weight(self) -> Array:
        """As (inputs, outputs)."""
        return self.values["weight"].T if self.transposed else self.values["weight"]

    def _before_activation(self, context: Any, dy: Array) -> Array:
        """The gradient of x W + b, given that of the result."""
        _, kept = context
        if kept is None:
            return dy
        dz = empty(dy.shape, dy.dtype, namespace(dy))
        activation_backward(kept, dy, self.activation, dz)
        return dz

    def _initialise_transposed(self, generator: Any, shape: tuple[int, ...]) -> Array:
        return self.initialise(generator, shape[::-1]).T

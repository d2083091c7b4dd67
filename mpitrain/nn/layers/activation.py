"""The nonlinearities: ReLU, LeakyReLU, GELU, SiLU, Tanh and Sigmoid, of each element; and the gate SwiGLU.

Their formulas and costs are in ops/bias_activation.py. `Linear(activation=...)` does the same in its own pass over its
result, together with the bias; as layers of their own they are for where no Linear stands before.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.layer import Call, Layer
from mpitrain.ops.bias_activation import CUBIC, STEEPNESS, activation_backward, bias_activation, keeps_slope, leaky
from mpitrain.ops.cast import widened
from mpitrain.ops.matmul import as_rows
from mpitrain.ops.swiglu import check_gate, swiglu, swiglu_backward
from mpitrain.ops.tape.functions import sigmoid
from mpitrain.ops.tape.primitive import copied, primitive
from mpitrain.ops.tape.rules.elementwise import relu


class Activation(Layer):
    """The base class of activation layers: one function of the table in ops/bias_activation.py.

    The context is the result, which the next layer keeps anyway, or the derivative for GELU and SiLU. If no backward
    can follow, no derivative is kept.

    Args:
        in_place: Overwrite the input. This is right only if nobody else needs it: after a convolution, a pool or a
            normalisation, which keep only their own inputs. A view with gaps is not overwritten.
    """

    function = "identity"

    def __init__(self, in_place: bool = False):
        self.in_place = in_place

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        overwritten = self.in_place and x.flags.c_contiguous
        return activated(x, None, self.function, call, x if overwritten else empty(x.shape, x.dtype, namespace(x)))

    def backward_input(self, context: Any, dy: Array) -> Array:
        return activation_backward(context, dy, self.function, empty(dy.shape, dy.dtype, namespace(dy)))

    def _declare(self) -> Declaration:
        return _elementwise(self._define)

    def _define(self, x: Any, scope: Scope) -> Any:
        return ACTIVATIONS[self.function](x)


class ReLU(Activation):
    """The rectified linear unit: max(x, 0) of each element. Its derivative at 0 is 0.

    Args:
        in_place: Overwrite the input. This is right only if nobody else needs it: after a convolution, a pool or a
            normalisation, which keep only their own inputs. A view with gaps is not overwritten.
    """

    function = "relu"


class LeakyReLU(Activation):
    """The leaky rectified linear unit (Maas et al. 2013): x where x > 0, and `negative_slope` * x elsewhere.

    Args:
        negative_slope: The derivative at 0 and below, between 0 and 1.

    Raises:
        ValueError: If `negative_slope` is out of its range.
    """

    function = "leaky_relu"  # not in the kernels' table, whose functions have no setting
    positionwise = True

    def __init__(self, negative_slope: float = 0.01):
        if not 0 <= negative_slope <= 1:
            raise ValueError(f"negative_slope must be between 0 and 1, found {negative_slope}")
        self.negative_slope = float(negative_slope)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y = leaky(x, x, self.negative_slope)
        return y, y

    def backward_input(self, context: Any, dy: Array) -> Array:
        return leaky(context, dy, self.negative_slope)

    def _declare(self) -> Declaration:
        return _elementwise(self._define)

    def _define(self, x: Any, scope: Scope) -> Any:
        return np.where(x > 0, x, self.negative_slope * x)


class GELU(Activation):
    """The Gaussian error linear unit (Hendrycks & Gimpel 2016): x times the normal distribution function of x.

    This is the tanh form that GPT-2 uses. It differs by less than 5e-4 from `ExactGELU`.

    Args:
        in_place: Overwrite the input. This is right only if nobody else needs it: after a convolution, a pool or a
            normalisation, which keep only their own inputs. A view with gaps is not overwritten.
    """

    function = "gelu"


class ExactGELU(Activation):
    """The Gaussian error linear unit in the exact form that BERT uses: x (1 + erf(x / sqrt(2))) / 2 of each element.

    Args:
        in_place: Overwrite the input. This is right only if nobody else needs it: after a convolution, a pool or a
            normalisation, which keep only their own inputs. A view with gaps is not overwritten.
    """

    function = "gelu_exact"


class SiLU(Activation):
    """The sigmoid linear unit, also called swish: x sigmoid(x) of each element.

    Args:
        in_place: Overwrite the input. This is right only if nobody else needs it: after a convolution, a pool or a
            normalisation, which keep only their own inputs. A view with gaps is not overwritten.
    """

    function = "silu"


class Tanh(Activation):
    """The hyperbolic tangent of each element.

    Args:
        in_place: Overwrite the input. This is right only if nobody else needs it: after a convolution, a pool or a
            normalisation, which keep only their own inputs. A view with gaps is not overwritten.
    """

    function = "tanh"


class Sigmoid(Activation):
    """The logistic function 1 / (1 + exp(-x)) of each element.

    Args:
        in_place: Overwrite the input. This is right only if nobody else needs it: after a convolution, a pool or a
            normalisation, which keep only their own inputs. A view with gaps is not overwritten.
    """

    function = "sigmoid"


class SwiGLU(Layer):
    """The gated unit of Llama (Shazeer 2020): silu(first half) * second half, from (..., 2 width) to (..., width).

    One `Linear` layer before it computes both halves. For the backward it keeps only its input.

    Args:
        activation: The function of the first half: silu; or gelu or gelu_exact, which make the GeGLU of Gemma.

    Raises:
        ValueError: If the activation is another one.
    """

    def __init__(self, activation: str = "silu"):
        check_gate(activation)
        self.activation = activation

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.shape[-1] % 2:
            raise ValueError(f"{self.path or 'SwiGLU'}: expected an even length of the last axis, found {x.shape}")
        rows = as_rows(x)
        return swiglu(rows, self.activation).reshape(*x.shape[:-1], x.shape[-1] // 2), rows

    def backward_input(self, context: Any, dy: Array) -> Array:
        return swiglu_backward(context, as_rows(dy), self.activation).reshape(*dy.shape[:-1], context.shape[1])

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="channels", packs=True, cut="halves")

    def _define(self, x: Any, scope: Scope) -> Any:
        return None if x.shape[-1] % 2 else gated(x, self.activation)


class Scale(Layer):
    """Each element times a constant `factor`."""

    positionwise = True

    def __init__(self, factor: float):
        self.factor = factor

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        return _scaled(x, self.factor), None

    def backward_input(self, context: Any, dy: Array) -> Array:
        return _scaled(dy, self.factor)

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="nothing", packs=True)

    def _define(self, x: Any, scope: Scope) -> Any:
        return x * self.factor


class SoftCap(Layer):
    """`limit` tanh(x / `limit`) of each element, which keeps Gemma 2's logits within the limit. It keeps its result."""

    positionwise = True

    def __init__(self, limit: float):
        self.limit = limit

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        inner = _scaled(x, 1 / self.limit)
        bias_activation(inner, None, "tanh", inner)
        y = _scaled(inner, self.limit)
        return y, y

    def backward_input(self, context: Any, dy: Array) -> Array:
        dx = empty(dy.shape, dy.dtype, namespace(dy))
        return activation_backward(_scaled(context, 1 / self.limit), dy, "tanh", dx)

    def _declare(self) -> Declaration:
        return Declaration(self._define, is_differentiable=True, mixes="nothing", packs=True, role="cap")

    def _define(self, x: Any, scope: Scope) -> Any:
        return self.limit * np.tanh(x / self.limit)


def _scaled(x: Array, factor: float) -> Array:
    xp, wide = namespace(x), widened(x)
    return xp.multiply(wide, factor, out=empty(x.shape, wide.dtype, xp)).astype(x.dtype, copy=False)


def activated(x: Array, bias: Array | None, function: str, call: Call, out: Array) -> tuple[Array, Array | None]:
    """f(x + bias) in `out`, and what `activation_backward` will want of it."""
    if not keeps_slope(function):
        bias_activation(x, bias, function, out)
        return out, out
    slope = empty(x.shape, x.dtype, namespace(x)) if call.training or not call.forgetting else None
    bias_activation(x, bias, function, out, slope)
    return out, slope


def _elementwise(definition: Callable[[Any, Scope], Any]) -> Declaration:
    return Declaration(definition, is_differentiable=True, mixes="nothing", packs=True, captures=True, cut="elements")


# The same in functions of the tape.


def _compute_exact_gelu(x: Array, slope: bool) -> Array:
    y, steepness = empty((2, *x.shape), x.dtype, namespace(x))
    bias_activation(copied(x), None, "gelu_exact", y, steepness)
    return steepness if slope else y


def _exact_gelu_rule(y: Array, x: Array, slope: bool) -> Any:
    if slope:
        return lambda dy: dy * np.exp(x * x / -2) * (2 - x * x) / math.sqrt(2 * math.pi)
    return lambda dy: dy * _exact_gelu(x, slope=True)


_exact_gelu = primitive(_compute_exact_gelu, (_exact_gelu_rule,))
"""Returns the exact GELU or its `slope`, by the kernel: NumPy has no error function."""


ACTIVATIONS: dict[str, Callable[[Array], Array]] = {
    "identity": lambda z: z,
    "relu": relu,
    "tanh": np.tanh,
    "sigmoid": sigmoid,
    "silu": lambda z: z * sigmoid(z),
    "gelu": lambda z: z * (1 + np.tanh(STEEPNESS * (z + CUBIC * z * z * z))) / 2,
    "gelu_exact": lambda z: _exact_gelu(z, slope=False),
}


def gated(x: Any, function: str) -> Any:
    """Return the `function` of the first half of the last axis, times the second half."""
    half = x.shape[-1] // 2
    return ACTIVATIONS[function](x[..., :half]) * x[..., half:]

"""A fully connected layer: y = f(x W + b)."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.process.capturing import tracked
from mpitrain.nn.declaration import Declaration, SampleBytes, Scope, TorchName
from mpitrain.nn.initialise import he_normal, zeros
from mpitrain.nn.layer import Call, Layer, Parameter
from mpitrain.nn.layers.activation import ACTIVATIONS
from mpitrain.nn.layers.lora import A, Adapter, B
from mpitrain.nn.notes import as_stored, kept_for_weight, notes_on
from mpitrain.ops.bias_activation import activation_backward, bias_activation, check_activation, keeps_slope
from mpitrain.ops.matmul import as_rows, empty_aligned, host_rows, linear, row_sum, rows_product
from mpitrain.ops.tape.rules.products import affine
from mpitrain.ops.tape.traced import Distributed


class Linear(Layer):
    """A fully connected layer, y = activation(x weight + bias), from (..., inputs) to (..., outputs).

    For the backward it keeps the activation's result or derivative (see ops/bias_activation.py), and x if the weight or
    an adapter learns.

    Args:
        inputs: The length of the input's last axis.
        outputs: The length of the result's last axis.
        initialise: Draws the initial `weight` (inputs, outputs); see `mpitrain.nn.initialise`.
        bias: Add a parameter `bias` (outputs,).
        transposed: Store `weight` as (outputs, inputs). That is the shape of an embedding's table, so the two can be
            tied.
        activation: One of identity, relu, gelu, gelu_exact, silu, tanh and sigmoid. It is applied in the same pass as
            the product.

    Raises:
        ValueError: If the activation is unknown.
    """

    adapter: Adapter | None = None  # LoRA; see lora.py
    _aligns_rows = False  # its result is `empty_aligned`, for a caller that takes gaps; see logits.py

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
        own = (weight, Parameter("bias", (self.outputs,), zeros)) if self.bias else (weight,)
        return own if self.adapter is None else (*own, *self.adapter.parameters(self.inputs, self.outputs))

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * self.inputs * math.prod(y_shape)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.shape[-1] != self.inputs:
            raise ValueError(
                f"{self.path or 'Linear'}: expected {self.inputs} numbers on the last axis, found {x.shape}"
            )
        shape = (*x.shape[:-1], self.outputs)
        y = empty_aligned(shape, x) if self._aligns_rows else empty(shape, x.dtype, namespace(x))
        weight = tracked(as_stored(self, "weight"))  # a frozen one may be of a half type
        bias = tracked(self.values["bias"]) if self.bias else None
        has_slope = keeps_slope(self.activation) and (call.training or not call.forgetting)
        slope = empty(shape, x.dtype, namespace(x)) if has_slope else None
        if self.adapter is None and isinstance(x, np.ndarray):
            slopes = None if slope is None else as_rows(slope)
            linear(as_rows(x), weight.T if self.transposed else weight, bias, self.activation, as_rows(y), slopes)
            kept = kept_for_weight(self, x)
        else:
            kept = self._product(x, y)
            if bias is not None or self.activation != "identity":
                bias_activation(y, bias, self.activation, y, slope)
        return y, (kept, slope if self.activation == "identity" or keeps_slope(self.activation) else y)

    def prepare_backward(self, context: Any, dy: Array) -> tuple[Any, Array]:
        """Turn `dy` into the gradient before the activation."""
        dz = self._before_activation(context[1], dy)
        return (self._prepared_input(context[0], dz), None), dz

    def backward_input(self, context: Any, dy: Array) -> Array:
        dx = empty(context[0].shape, dy.dtype, namespace(dy))
        dz = host_rows(self._before_activation(context[1], dy))
        rows_product(dz, tracked(as_stored(self, "weight")), dx, (False, not self.transposed))
        if self.adapter is not None:
            self.adapter.add_input_gradient(self, context[0], dz, dx)
        return dx

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        dz = self._before_activation(context[1], dy)
        self._store_weight_gradient(context[0], dz, accumulate)
        self._store_bias_gradient(dz, accumulate)

    def _prepared_input(self, kept: Any, dz: Array) -> Any:
        """Return what was `kept` of the input, with the adapter's work that both halves of the backward share."""
        return kept if self.adapter is None else self.adapter.prepared(self, kept, host_rows(dz))

    def _store_weight_gradient(self, kept: Any, dz: Array, accumulate: bool) -> None:
        if "weight" not in notes_on(self).frozen:
            x = kept if self.adapter is None else kept.x
            a, b = (dz, x) if self.transposed else (x, dz)
            gradient = tracked(self.gradients["weight"])
            rows_product(host_rows(a), host_rows(b), gradient, (True, False), self.adds("weight", accumulate))
        if self.adapter is not None:
            self.adapter.store_gradients(self, kept, host_rows(dz), accumulate)

    def _store_bias_gradient(self, dz: Array, accumulate: bool) -> None:
        if self.bias and "bias" not in notes_on(self).frozen:
            row_sum(host_rows(dz), tracked(self.gradients["bias"]), self.adds("bias", accumulate))

    def _product(self, x: Array, out: Array) -> Any:
        """Write x times the weight into `out`, with the adapter's share. Return what the backward needs."""
        rows_product(host_rows(x), tracked(as_stored(self, "weight")), out, (False, self.transposed))
        return kept_for_weight(self, x) if self.adapter is None else self.adapter.add_forward(self, x, out)

    def _before_activation(self, kept: Array | None, dy: Array) -> Array:
        """Return the gradient of x W + b, given that of the result and what the activation has kept."""
        if kept is None:
            return dy
        return activation_backward(kept, dy, self.activation, empty(dy.shape, dy.dtype, namespace(dy)))

    def _initialise_transposed(self, generator: Any, shape: tuple[int, ...]) -> Array:
        return self.initialise(generator, shape[::-1]).T

    def _declare(self) -> Declaration:
        return Declaration(
            self._define,
            is_differentiable=self.adapter is None,
            mixes="channels",
            packs=True,
            captures=self.adapter is None,
            cut="features" if type(self) is Linear else "",  # a method that a subclass adds may read the whole weight
            role="linear",
            torch_names={
                "weight": TorchName("weight", np.asarray if self.transposed else np.transpose),
                "bias": TorchName("bias"),
            },
            memory=self._planned_bytes,
        )

    def _define(self, x: Any, scope: Scope) -> Any:
        if x.shape[-1:] != (self.inputs,):
            return None
        weight = self.values["weight"].T if self.transposed else self.values["weight"]
        if self.adapter is not None:
            weight = self.adapter.merged(weight, self.values[A], self.values[B])
        rows = x.astype(weight.dtype, copy=False)
        if isinstance(x, Distributed):  # its positions cannot become rows
            return ACTIVATIONS[self.activation](rows @ weight + self.values["bias"] if self.bias else rows @ weight)
        rows = rows if x.ndim == 2 else rows.reshape(math.prod(x.shape[:-1]), self.inputs)
        y = ACTIVATIONS[self.activation](affine(rows, weight, self.values["bias"]) if self.bias else rows @ weight)
        return y if x.ndim == 2 else y.reshape(*x.shape[:-1], self.outputs)

    def _planned_bytes(self, size: SampleBytes) -> tuple[float, float, float]:
        before_activation = size.given * size.uneven * (self.activation != "identity")
        return size.kept, size.x + size.dy, size.dy + size.x + before_activation


class VocabularyHead(Linear):
    """The last layer of a language model, from (..., width) to one logit for each token of the vocabulary.

    Its `weight` is (vocabulary, width), so it can be tied to the table of an `Embedding`. Tensor parallelism splits
    both by tokens.

    Args:
        width: Features at each position.
        vocabulary: The number of tokens.
        initialise: Draws the initial `weight`; see `mpitrain.nn.initialise`.
        bias: Add a parameter `bias` (vocabulary,).
    """

    def __init__(self, width: int, vocabulary: int, initialise: Callable[..., Array] = he_normal, bias: bool = False):
        super().__init__(width, vocabulary, initialise, bias=bias, transposed=True)

    def _declare(self) -> Declaration:
        return super()._declare()._replace(cut="tokens" if type(self) is VocabularyHead else "")

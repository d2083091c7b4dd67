"""Low-rank adaptation (LoRA): a frozen weight W learns through two thin matrices beside it.

    y = x W + scale (x A) B        W (inputs, outputs), A (inputs, rank), B (rank, outputs)

B starts at zero, so training starts from the network as it was. Afterwards W + scale A B is an ordinary weight again.

One weight may hold several projections side by side, such as queries, keys and values. Each has an A and a B of its
own, or none. Those are stored side by side, too, so that one product serves all As:

    W = [ Wq | Wk | Wv ]        A = [ Aq | Av ]        B = [ Bq | Bv ]

    Hu et al., LoRA: low-rank adaptation of large language models, 2021 (section 4.1)
"""

import math
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.container import joined, leaves
from mpitrain.nn.initialise import uniform, zeros
from mpitrain.nn.layer import Cut, Layer, Parameter
from mpitrain.ops.cublas import Span
from mpitrain.ops.matmul import host_rows, rows_product

A, B = "lora_a", "lora_b"
"""The names of an adapter's parameters, beside the `weight` that they adapt."""

USUAL_SCALE = 2.0


class Columns(NamedTuple):
    """The columns that one adapted projection has in the `weight`, in `a` and in `b`."""

    weight: slice
    a: slice
    b: slice


class AdaptedInput(NamedTuple):
    """What an adapted layer keeps for its backward: its input `x`, scale x A, and later the gradient of x A."""

    x: Array
    thin: Array
    thin_gradient: Array | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.x.shape)


class Adapter(NamedTuple):
    """The size of a layer's adapters, and their arithmetic. The layer holds their parameters.

    Attributes:
        rank: The columns of each A.
        scale: The factor of A B, which is alpha / rank.
        shares: The proportions in which the projections divide the columns of the weight.
        adapted: The numbers of the projections that have an adapter.
    """

    rank: int
    scale: float
    shares: tuple[int, ...] = (1,)
    adapted: tuple[int, ...] = (0,)

    def __repr__(self) -> str:  # stored runs know a layer by this text
        parts = f", shares={self.shares}, adapted={self.adapted}" * (len(self.shares) > 1)
        return f"Adapter(rank={self.rank}, scale={self.scale}{parts})"

    def parameters(self, inputs: int, outputs: int) -> tuple[Parameter, Parameter]:
        """Return A and B for a weight (inputs, outputs)."""
        return (
            Parameter(A, (inputs, self.rank * len(self.adapted)), uniform(1 / math.sqrt(inputs))),
            Parameter(B, (self.rank, self._adapted_part(outputs)), zeros),
        )

    def cut(self, columns: Cut) -> Cut:
        """Return the cut of B, given that of the weight's `columns`. Each projection is some of its groups."""
        return columns._replace(groups=self._adapted_part(columns.groups))

    def columns(self, outputs: int) -> Iterator[Columns]:
        """Yield the columns of each adapted projection, for a weight with so many `outputs`."""
        in_b, total = 0, sum(self.shares)
        for place, number in enumerate(self.adapted):
            start, width = outputs * sum(self.shares[:number]) // total, outputs * self.shares[number] // total
            in_a = slice(place * self.rank, (place + 1) * self.rank)
            yield Columns(slice(start, start + width), in_a, slice(in_b, in_b + width))
            in_b += width

    def merged(self, weight: np.ndarray, a: np.ndarray, b: np.ndarray) -> np.ndarray:
        """Return a copy of the `weight` (inputs, outputs) with the adapters added to it."""
        merged = weight.copy()
        for own in self.columns(weight.shape[1]):
            merged[:, own.weight] += self.scale * a[:, own.a] @ b[:, own.b]
        return merged

    def add_forward(self, layer: Layer, x: Array, product: Array) -> AdaptedInput:
        """Add the adapter's share to the `product` of `x` and the weight."""
        a, b = layer.values[A], layer.values[B]
        thin = empty((math.prod(x.shape[:-1]), a.shape[1]), x.dtype, namespace(x))
        rows_product(host_rows(x), a, thin, scale=self.scale)
        for in_weight, in_a, in_b in _spans(self, product.shape[-1]):
            rows_product(thin, b, product, accumulate=True, columns=(in_a, in_b, in_weight))
        return AdaptedInput(x, thin)

    def prepared(self, layer: Layer, kept: AdaptedInput, dy: Array) -> AdaptedInput:
        """Return `kept` with the gradient of x A, given the gradient `dy` of the product."""
        if kept.thin_gradient is not None:
            return kept
        gradient, b = empty(kept.thin.shape, dy.dtype, namespace(dy)), layer.values[B]
        for in_weight, in_a, in_b in _spans(self, dy.shape[-1]):
            rows_product(dy, b, gradient, (False, True), scale=self.scale, columns=(in_weight, in_b, in_a))
        return AdaptedInput(kept.x, kept.thin, gradient)

    def add_input_gradient(self, layer: Layer, kept: AdaptedInput, dy: Array, dx: Array) -> None:
        """Add the adapter's share to `dx`, given the gradient `dy` of the product."""
        rows_product(self.prepared(layer, kept, dy).thin_gradient, layer.values[A], dx, (False, True), accumulate=True)

    def store_gradients(self, layer: Layer, kept: AdaptedInput, dy: Array, accumulate: bool) -> None:
        """Compute the gradients of A and B, given the gradient `dy` of the product."""
        x, thin, thin_gradient = self.prepared(layer, kept, dy)
        rows_product(host_rows(x), thin_gradient, layer.gradients[A], (True, False), layer.adds(A, accumulate))
        db, adds = layer.gradients[B], layer.adds(B, accumulate)
        for in_weight, in_a, in_b in _spans(self, dy.shape[-1]):
            rows_product(thin, dy, db, (True, False), adds, columns=(in_a, in_weight, in_b))

    def _adapted_part(self, count: int) -> int:
        """Return how many of `count` columns or groups belong to the adapted projections."""
        return count * sum(self.shares[number] for number in self.adapted) // sum(self.shares)


@cache
def _spans(adapter: Adapter, outputs: int) -> list[list[Span]]:
    """Return the adapter's `columns` as `rows_product` takes them."""
    return [[(part.start, part.stop) for part in own] for own in adapter.columns(outputs)]


def layers_and_parts(model: Layer) -> Iterator[tuple[str, Any, Any]]:
    """Yield the path of each leaf and of each of its parts, such as an attention's `qkv`; the leaf; and that layer."""
    for path, leaf in leaves(model):
        yield path, leaf, leaf
        if isinstance(parts := getattr(leaf, "parts", None), dict):
            yield from ((joined(path, str(name)), leaf, part) for name, part in parts.items())


def share_adapters(model: Layer, weights: Mapping[str, Any]) -> bool:
    """Let projections share their A where the `weights` of a stored run do. Return True if the model has changed."""
    found = list(shared_adapters(model, weights))
    for _, leaf, adapter in found:
        leaf.adapter = Adapter(adapter.rank, adapter.scale)
    return bool(found)


def shared_adapters(model: Layer, weights: Mapping[str, Any]) -> Iterator[tuple[str, Any, Adapter]]:
    """Yield the name of each A that the `weights` have once for all projections, its leaf, and today's adapter."""
    for path, leaf, layer in layers_and_parts(model):
        adapter, name = getattr(layer, "adapter", None), joined(path, A)
        if not isinstance(adapter, Adapter) or adapter.scale != USUAL_SCALE or name not in weights:
            continue
        if 1 < len(adapter.adapted) == len(adapter.shares) and weights[name].shape[1:] == (adapter.rank,):
            yield name, leaf, adapter

"""Low-rank adaptation (LoRA): a frozen weight W learns through two thin matrices beside it.

    y = x W + scale (x A) B        W (inputs, outputs), A (inputs, rank), B (rank, outputs)

B starts at zero, so training starts from the network as it was. Afterwards W + scale A B is an ordinary weight again.

    Hu et al., LoRA: low-rank adaptation of large language models, 2021 (section 4.1)
"""

import math
from typing import NamedTuple

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.initialise import uniform, zeros
from mpitrain.nn.layer import Layer, Parameter, take_product
from mpitrain.ops.matmul import matmul

A, B = "lora_a", "lora_b"
"""The names of an adapter's parameters, beside the `weight` that they adapt."""


class Adapter(NamedTuple):
    """The size of a layer's adapters, and their arithmetic. The layer holds their parameters.

    In each method, `prefix` is what stands before "weight" in the name of the adapted parameter, such as "qkv.".
    """

    rank: int
    scale: float

    def parameters(self, prefix: str, inputs: int, outputs: int) -> tuple[Parameter, Parameter]:
        """Return A and B for a weight (inputs, outputs)."""
        return (
            Parameter(prefix + A, (inputs, self.rank), uniform(1 / math.sqrt(inputs))),
            Parameter(prefix + B, (self.rank, outputs), zeros),
        )

    def add_forward(self, layer: Layer, prefix: str, rows: Array, product: Array) -> None:
        """Add the adapter's share to `product`, which is `rows` times the weight."""
        matmul(self._thin(rows, layer.values[prefix + A]), layer.values[prefix + B], product, accumulate=True)

    def add_input_gradient(self, layer: Layer, prefix: str, dy: Array, dx: Array) -> None:
        """Add the adapter's share to `dx`, given the gradient `dy` of the product. Both are matrices."""
        matmul(self._thin(dy, layer.values[prefix + B].T), layer.values[prefix + A].T, dx, accumulate=True)

    def store_gradients(self, layer: Layer, prefix: str, rows: Array, dy: Array, accumulate: bool) -> None:
        """Compute the gradients of A and B from the product's input `rows` and its gradient `dy`."""
        a, b = prefix + A, prefix + B
        take_product(layer.gradients[a], rows.T, self._thin(dy, layer.values[b].T), layer.adds(a, accumulate))
        take_product(layer.gradients[b], self._thin(rows, layer.values[a]).T, dy, layer.adds(b, accumulate))

    def _thin(self, rows: Array, matrix: Array) -> Array:
        """Return scale times `rows @ matrix`, which has `rank` columns."""
        thin = matmul(rows, matrix, empty((len(rows), self.rank), rows.dtype, namespace(rows)))
        thin *= self.scale
        return thin

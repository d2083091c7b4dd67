"""Error feedback: what a compressor omits is not lost. It is kept as the error, and added to the next vector.

vector + error = sent + new error
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from mpitrain.base.array import Array, assign, namespace
from mpitrain.engines.cores import check_same_products
from mpitrain.errors import UsageError
from mpitrain.ops.flat import accumulate
from mpitrain.parallel.compressors import Compressor, PowerSGD, TopK, without_later_copies
from mpitrain.world import World


class ErrorFeedback:
    """A compressor, and the error: what this rank has not sent yet."""

    def __init__(self, world: World, compressor: Compressor, like: Array):
        """Collective."""
        if like.dtype.itemsize > 4 and isinstance(compressor, TopK):
            raise UsageError(f"compress topk: expected precision fp32, found {like.dtype}", agreed=True)
        if isinstance(compressor, PowerSGD):
            check_same_products(world, "--compress powersgd", namespace(like))
        self.world, self.compressor = world, compressor
        self.error = np.zeros_like(like)

    def average(self, vector: Array, factor: float = 1.0) -> None:
        """Replace `vector` by `factor` times the mean of what all ranks send of it and of their errors. Collective.

        It must have the type of the error.
        """
        layout = getattr(self.compressor, "layout", None)
        if not (vector.size and getattr(layout, "size", 1)):  # a stage or a shard without parameters
            return
        accumulate(self.error, vector)  # the error of idle weights shrinks with each step, until it is dropped
        if layout is not None:
            without_later_copies(self.error, layout)
        self.compressor.mean(self.world, self.error, vector, factor)

    def state(self) -> dict[str, Array]:
        return {"error": self.error} | self.compressor.state()

    def load_state(self, state: Mapping[str, Any]) -> None:
        for name, array in self.state().items():
            assign(array, state[name])

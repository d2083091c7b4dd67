"""A moving average of the weights, which often predicts better than the weights themselves (Polyak and Juditsky 1992).

    average = decay * average + (1 - decay) * values          after each step

The decay of update n, from 1, is at most (1 + n) / (10 + n), so that the first, bad weights are soon forgotten
(TensorFlow's ExponentialMovingAverage).
"""

from collections.abc import Mapping

import numpy as np

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.ops import flat
from mpitrain.ops.launch import PACK, THREADS, blocks, launch
from mpitrain.optim.optimiser import check_below_one, load_arrays


class Average:
    """Follows `values`, a flat vector of float32 or float64. It starts as they are."""

    def __init__(self, values: Array, decay: float = 0.999):
        check_below_one(decay=decay)
        self.values, self.decay, self.average = values, decay, values.copy()
        self.updates = np.zeros((), np.int64)

    def update(self) -> None:
        """Take in the values, after each step."""
        self.updates += 1
        values, number = self.values, int(self.updates)
        take = values.dtype.type(1 - min(self.decay, (1 + number) / (10 + number)))
        if namespace(values) is not np:
            xp, count, each = namespace(values), len(values), PACK // values.dtype.itemsize
            args = (self.average, values, take, np.int64(count))
            launch(xp, "average.cu", f"average_{values.dtype}", blocks(values, -(-count // each)), THREADS, args)
            return
        if step := flat.compiled_step(self.average, values, 1.0, None, self.average):
            step.run("average", slice(None), (take,))
            return
        scratch = empty((flat.tile_of(len(values)),), values.dtype)
        for tile in flat.tiles(len(values)):
            own = self.average[tile]
            way = np.subtract(values[tile], own, out=scratch[: len(own)])
            np.multiply(way, take, out=way)
            np.add(own, way, out=own)

    def state(self) -> dict[str, Array]:
        """What a checkpoint keeps. These are the average's own arrays, not copies."""
        return {"average": self.average, "updates": self.updates}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Go on from a `state()` saved earlier. `UsageError`, and no change, if it is not one of this kind."""
        load_arrays(self.state(), state, "average", "Average")

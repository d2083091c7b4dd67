"""A moving average of the weights, which often predicts better than the weights themselves (Polyak and Juditsky 1992).

average = decay * average + (1 - decay) * values          after each step
"""

from collections.abc import Mapping
from functools import partial

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.ops import flat
from mpitrain.ops.launch import NULL, PACK, THREADS, blocks, launch
from mpitrain.optim.optimiser import check_below_one, load_arrays


class Average:
    """An exponential moving average of the parameters. It starts at their present values.

    Args:
        values: the flat vector of float32 or float64 to follow.
        decay: how much of the average each update keeps.
        warm_up: limit the decay of update n, from 1, to (1 + n) / (10 + n), so that the first, bad weights are soon
            forgotten (as in TensorFlow's ExponentialMovingAverage).
        corrected: start from 0, and let `read` divide by the sum of all shares, as in Adam (Kingma and Ba 2015, section
            7.2).
    """

    def __init__(self, values: Array, decay: float = 0.999, warm_up: bool = True, corrected: bool = False):
        check_below_one(decay=decay)
        self.values, self.decay, self.warm_up, self.corrected = values, decay, warm_up, corrected
        self.average = namespace(values).zeros_like(values) if corrected else values.copy()
        self.updates = np.zeros((), np.int64)
        self.kept = np.ones(())  # the product of all decays

    @property
    def last_decay(self) -> float:
        """How much of the average the latest update has kept."""
        number = int(self.updates)
        return min(self.decay, (1 + number) / (10 + number)) if self.warm_up else self.decay

    def update(self) -> None:
        """Move the average towards the present values. Call this after each step."""
        self.updates += 1
        values, decay = self.values, self.last_decay
        self.kept *= decay
        take = values.dtype.type(1 - decay)
        if namespace(values) is not np:
            flat.launch_or_note(partial(self._launch, take), [1 - decay])
        elif step := flat.compiled_step(self.average, values, 1.0, None, self.average):
            step.run("average", slice(None), (take,))
        else:
            scratch = empty((flat.tile_of(len(values)),), values.dtype)
            for tile in flat.tiles(len(values)):
                own = self.average[tile]
                way = np.subtract(values[tile], own, out=scratch[: len(own)])
                np.multiply(way, take, out=way)
                np.add(own, way, out=own)
                flat.drop_tiny(own)

    def _launch(self, take: np.floating, scale: Array = NULL, live: Array = NULL) -> None:
        values = self.values
        grid, args = blocks(-(-values.nbytes // PACK)), (self.average, values, take, scale, live, np.int64(len(values)))
        launch(namespace(values), "average.cu", f"average_{values.dtype}", grid, THREADS, args)

    def read(self, out: Array) -> None:
        """Write the averaged weights into `out`, a vector like the values. Before any update these are the values."""
        if not self.corrected:
            out[...] = self.average
        elif self.updates == 0:
            out[...] = self.values
        else:
            namespace(out).divide(self.average, out.dtype.type(1 - self.kept), out=out)

    def state(self) -> dict[str, Array]:
        """Return the arrays that a checkpoint keeps, by name. They are not copies."""
        return {"average": self.average, "updates": self.updates} | ({"kept": self.kept} if self.corrected else {})

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state.

        Args:
            state: what `state()` has returned earlier.

        Raises:
            UsageError: its names, shapes or dtypes differ from this average's. Then nothing is changed.
        """
        needed = {name: state[name] for name in state if self.corrected or name != "kept"}
        load_arrays(self.state(), needed, "average", "Average")

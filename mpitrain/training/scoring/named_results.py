"""The named results of a custom training step or a custom evaluation, averaged over all ranks."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.errors import UsageError
from mpitrain.ops.tape.traced import is_array, plain
from mpitrain.training.replica.terms import Summands, sums_by_name
from mpitrain.training.store.metric_fields import is_built_in
from mpitrain.world import World


class Results:
    """This rank's sum and sample count of each named result. `source` names the custom code in error messages."""

    def __init__(self, source: str):
        self._source = source
        self._sums: dict[str, np.ndarray] = {}

    def add(self, name: str, total: Any, samples: int) -> None:
        """Add `total`, a sum over `samples` samples, to the result `name`."""
        if not isinstance(name, str) or not name or (is_built_in(name) and name != "loss"):
            raise UsageError(f"{self._source}: a result has the name {name!r}, expected one that the run does not use")
        self._sums[name] = self._sums.get(name, 0.0) + np.array([float(total) if samples else 0.0, samples])

    def add_returned(self, returned: Any, samples: int) -> None:
        """Add the dict of results that the custom code has `returned` for `samples` samples."""
        if not isinstance(returned, Mapping | None):
            raise UsageError(
                f"{self._source} returns {type(plain(returned)).__name__}, expected a dict of results by name, such "
                f'as {{"loss": loss}}'
            )
        for name, value in (returned or {}).items():
            numbers = np.asarray(to_host(plain(value)) if is_array(value) else value)
            is_real = numbers.dtype.kind in "biuf" or numbers.dtype.name == "bfloat16"
            if numbers.shape not in ((), (samples,)) or not is_real:
                raise UsageError(
                    f"{self._source}: the result {name} is {numbers.dtype} of shape {numbers.shape}, expected a number "
                    f"for each of the {samples} samples, or their mean"
                )
            self.add(name, numbers.astype(np.float64).sum() * (1 if numbers.shape else samples), samples)

    def means(
        self, world: World, besides: Sequence[float] = (), weight: float = 1
    ) -> tuple[dict[str, float], tuple[float, ...]]:
        """Return each result's mean over all ranks, in the code's order, and the sums of `besides`. Collective.

        Each sample of this rank has that `weight`.
        """
        summands: Summands = [(f"besides {place}", number) for place, number in enumerate(besides)]
        for place, (name, (total, count)) in enumerate(self._sums.items()):
            summands += [(f"total {name}", weight * total), (f"count {name}", weight * count), (f"place {name}", place)]
        sums = sums_by_name(world, summands)
        names = [key.removeprefix("count ") for key in sums if key.startswith("count ") and sums[key]]
        names.sort(key=lambda name: sums[f"place {name}"])
        means = {name: sums[f"total {name}"] / sums[f"count {name}"] for name in names}
        return means, tuple(sums[f"besides {place}"] for place in range(len(besides)))

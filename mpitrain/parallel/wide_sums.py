"""Sums of bfloat16 gradients over many ranks, in float32.

Each addition in bfloat16 errs by about 0.17 % of its result, and the errors add up as the root of their number. A ring
passes 0.4 % at about 10 ranks, and even a balanced tree at 64. A sum in float32 is rounded once, on any number of
ranks, and sends twice the bytes.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.ops.cast import cast
from mpitrain.world import Plan, Work

MOST_NARROW = 8
"""Ranks that sum in bfloat16 itself: in any order, their error stays below 0.4 %."""


def sum_type(dtype: Any, ranks: int, algorithm: Any = "auto") -> np.dtype:
    """Return the type in which so many `ranks` sum gradients. A named `algorithm` gets them as they are."""
    is_widened = ranks > MOST_NARROW and algorithm == "auto" and np.dtype(dtype).name == "bfloat16"
    return np.dtype(np.float32 if is_widened else dtype)


class WidenedSum:
    """Stands for a plan on the array `narrow`, and for its work. It runs a `plan` on the buffer `wide`.

    That buffer is free once the `earlier` sums have ended.
    """

    def __init__(self, plan: Plan, narrow: Array, wide: Array, earlier: Sequence["WidenedSum"]):
        self._plan = plan
        self._narrow = narrow
        self._wide = wide
        self._earlier = earlier
        self._work: Work | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plan, name)

    def start(self) -> "WidenedSum":
        """Widen the array, and start the sum."""
        for other in self._earlier:
            other.wait()
        cast(self._narrow, self._wide)
        self._work = self._plan.start()
        return self

    def test(self) -> bool:
        """Return whether the sum is in the array."""
        if self._work is not None and self._work.test():
            self.wait()
        return self._work is None

    def wait(self) -> Array:
        """Wait for the sum, and round it into the array."""
        work, self._work = self._work, None
        if work is not None:
            work.wait()
            cast(self._wide, self._narrow)
        return self._narrow

    def run(self) -> Array:
        """Start the sum, and wait for it."""
        return self.start().wait()

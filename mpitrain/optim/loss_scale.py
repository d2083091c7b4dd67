"""A scale for the loss, so that small gradients do not vanish in float16, which ends at 6e-8; it finds itself.

    gradients not finite in a step -> the step is skipped, the scale falls by `backoff`
    `interval` good steps in a row -> the scale grows by `growth`

Micikevicius et al. 2018, Mixed precision training, section 3.2; PyTorch's GradScaler does the same.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from mpitrain.base.array import Array

LEAST_SCALE = 2.0**-24
"""The smallest number of float16. A gradient that is not finite at a smaller scale has not overflowed."""


class LossScale(NamedTuple):
    """A dynamic scale of the loss, which keeps small float16 gradients from becoming 0.

    Args:
        scale: the factor on the loss. Gradients are multiplied by its inverse as they are read.
        good: the number of steps in a row with finite gradients.
        growth: the factor on the scale after `interval` such steps.
        backoff: the factor on the scale after a step whose gradients are not finite.
        interval: the number of good steps after which the scale grows.
    """

    scale: float = 2.0**16
    good: int = 0  # steps in a row
    growth: float = 2.0
    backoff: float = 0.5
    interval: int = 2000

    def after(self, finite: bool) -> "LossScale":
        """Return the loss scale for the next step.

        Args:
            finite: whether this step's gradients were finite. All ranks must agree on it, or their scales will differ.
        """
        if not finite:
            return self._replace(scale=self.scale * self.backoff, good=0)
        if self.good + 1 == self.interval:
            return self._replace(scale=self.scale * self.growth, good=0)
        return self._replace(good=self.good + 1)

    def state(self) -> dict[str, Array]:
        """Return the arrays that a checkpoint keeps, by name."""
        return {"scale": np.array(self.scale), "good": np.array(self.good)}

    def from_state(self, state: Mapping[str, Array]) -> "LossScale":
        """Return a loss scale with these options, which continues from a saved state.

        Args:
            state: what `state()` has returned earlier.
        """
        return self._replace(scale=float(state["scale"]), good=int(state["good"]))

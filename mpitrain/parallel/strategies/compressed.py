"""Data parallel training that sends less: each rank's gradients are compressed, and what is left out goes with the next
ones. The update is the same on all ranks."""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.nn.layout import Layout
from mpitrain.ops.cast import cast, widened
from mpitrain.parallel.compressors import Compressor, compressor_for
from mpitrain.parallel.error_feedback import ErrorFeedback
from mpitrain.parallel.strategies.strategy import Exchanged, Strategy
from mpitrain.parallel.update import Update
from mpitrain.world import World


class CompressedGradients(Strategy):
    """Data parallelism with gradient compression and error feedback.

    All gradients are exchanged at once, after the backward pass.
    """

    algorithms = "compressed gradients"
    why = "--compress"
    feedback: ErrorFeedback

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        compress: Callable[[Layout, int], Compressor],
        seed: int = 0,
        dtype: Any = np.float32,
    ):
        super().__init__(world, layout)
        self.gradients = world.empty(layout.count, dtype)
        self.hold(updating, seed, dtype)
        self.feedback = ErrorFeedback(world, compressor_for(compress, layout, world.rank), self.masters)

    def step(self, lr: float) -> tuple[Exchanged, bool]:
        update = self.update
        scale = self.update.scale
        overflows = not update.are_finite(self.gradients)
        arrived = self.world.now()
        sums = np.array([*map(float, self.sums), *self.asked, overflows], np.float64)
        loss_sum, score_sum, *asked, overflows = self.world.allreduce(sums).tolist()
        finite = math.isfinite(loss_sum)
        if overflows and update.loss_scale is not None:  # all ranks skip the step
            self.gradients[...] = math.inf
        elif overflows:  # a PyTorch loop may skip the step or repair the sum, so the error must stay finite
            with np.errstate(over="ignore", invalid="ignore"):
                self.world.allreduce(self.gradients)
        elif finite:
            gradients = widened(self.gradients)
            self.feedback.average(gradients, self.world.size)
            if gradients is not self.gradients:
                cast(gradients, self.gradients)
        exchanged = Exchanged(loss_sum, score_sum, 0.0, arrived, self.world.now(), tuple(asked))
        moved = finite and update.apply(self.gradients, lr)
        if update.scale != scale:  # the error is one of scaled gradients, and float16 may not have held them
            error = self.feedback.error
            error[...] = np.where(np.isfinite(error), error * (update.scale / scale), 0)
        return exchanged, moved

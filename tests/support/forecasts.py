"""Samples of a forecast, made by hand: a field that drifts along its first axis."""

import numpy as np

from mpitrain.data import Batch
from mpitrain.data.samples.forecast import Forecast, Variable
from mpitrain.data.samples.schema import Schema

H, U, RAIN, DEPTH = Variable("h", "m"), Variable("u", "m/s"), Variable("rain"), Variable("depth", "m")
MEANS, DEVIATIONS = {H: 10.0, U: 0.0, RAIN: 1.0}, {H: 100.0, U: 0.5, RAIN: 2.0}


class Drifting:
    """The inputs h, u and the constant depth, normalised. All samples are held out, too.

    A share of the targets may be `missing`.
    """

    name, kind, classes, count, test_count = "drift", "images", None, 7, 7

    def __init__(self, space=(6, 5), history=1, rollout=3, targets=(U, RAIN, H), missing=0.0):
        self.forecast = Forecast(
            lead=2, history=history, rollout=rollout, varying=(H, U), constants=(DEPTH,), targets=targets, step=3,
            step_unit="hours",
        )  # fmt: skip
        generator = np.random.default_rng(0)
        start = {one: generator.normal(size=(self.count, *space)).astype(np.float32) for one in (H, U, RAIN, DEPTH)}

        def at(step, variables):
            return np.stack([np.roll(start[one], step, axis=1) for one in variables], axis=-1)

        inputs = np.concatenate([*(at(step, (H, U)) for step in range(1 - history, 1)), at(0, [DEPTH])], axis=-1)
        later = np.stack([at(step + 1, targets) for step in range(rollout)], axis=-2) if rollout > 1 else at(1, targets)
        self.all = Batch(inputs, later, None, generator.random(later.shape) >= missing if missing else None)
        self.mean, self.deviation = (np.array([table[one] for one in targets]) for table in (MEANS, DEVIATIONS))
        self.shape = inputs.shape[1:]
        self.schema = Schema(
            kind="images", shape=self.shape, targets=tuple(one.name for one in targets), per_position=True,
            target_mean=tuple(self.mean), target_deviation=tuple(self.deviation), forecast=self.forecast,
        )  # fmt: skip

    def batch(self, indices):
        return self.all.rows(indices)

    test_batch = batch

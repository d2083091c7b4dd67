"""A trained network, ready to be used: built from a checkpoint alone, without the data that it has learnt from.

Only a checkpoint of format 1 needs the data, for their shape and their normalisation.
"""

from collections.abc import Iterator

import numpy as np

from mpitrain.data.samples import Form, Samples
from mpitrain.errors import UsageError
from mpitrain.models import MODELS
from mpitrain.nn.layer import Call
from mpitrain.nn.layout import Layout
from mpitrain.training.checkpoint import Checkpoint, Weights
from mpitrain.training.config import Config

AT_ONCE = 64
"""Samples."""


class Trained:
    """`model` with the weights of a checkpoint."""

    def __init__(self, config: Config, checkpoint: Checkpoint):
        self.config, self.checkpoint, self.weights = config, checkpoint, Weights(checkpoint)
        self.form = checkpoint.origin.samples or Form.of(config.load(old_rules=True))
        self.model = MODELS[config.model].build(self.form, config.recipe)
        Layout.of(self.model).check(self.weights, str(checkpoint.path))
        layout = Layout.of(self.model).starting(self.weights)
        values = np.empty(layout.count, np.float32)
        layout.initialise(values, 0)
        if not np.isfinite(values).all():
            raise UsageError(f"{checkpoint.path}: some weights are infinite or NaN, expected finite ones: train again")
        layout.bind(self.model, values, np.empty_like(values))

    def outputs(self, samples: Samples) -> Iterator[np.ndarray]:
        """Yield the network's outputs for the held-out samples, some at a time."""
        for start in range(0, samples.test_count, AT_ONCE):
            inputs, _ = samples.test_batch(slice(start, start + AT_ONCE))
            yield self.model.forward(inputs, Call(False, forgetting=True))[0].copy()

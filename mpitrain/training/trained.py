"""A trained network, ready to be used: built from a checkpoint alone, without the data that it has learnt from.

Only a checkpoint of format 1 needs the data, for their shape and their normalisation.
"""

import numpy as np

from mpitrain.data.normalise import Statistics
from mpitrain.data.samples import Form
from mpitrain.errors import UsageError
from mpitrain.models import MODELS
from mpitrain.nn.layer import Call
from mpitrain.nn.layout import Layout
from mpitrain.training.checkpoint import Checkpoint, Weights
from mpitrain.training.config import Config

AT_ONCE = 64
"""Samples."""


class Trained:
    """`model` with the weights of a checkpoint; called with inputs as they are in files, it gives its outputs."""

    def __init__(self, config: Config, checkpoint: Checkpoint):
        self.config, self.weights = config, Weights(checkpoint)
        self.form = checkpoint.origin.samples or Form.of(config.load())
        self.model = MODELS[config.model].build(self.form, config.recipe)
        Layout.of(self.model).check(self.weights, str(checkpoint.path))
        layout = Layout.of(self.model).starting(self.weights)
        values = np.empty(layout.count, np.float32)
        layout.initialise(values, 0)
        if not np.isfinite(values).all():
            raise UsageError(f"{checkpoint.path}: some weights are infinite or NaN, expected finite ones: train again")
        layout.bind(self.model, values, np.empty_like(values))

    def __call__(self, inputs: np.ndarray) -> np.ndarray:
        """Of (n, ...) inputs. `UsageError` for those of another shape."""
        if (*inputs.shape[1:], 1) == self.form.shape:
            inputs = inputs[..., np.newaxis]  # of one colour, or channel
        if inputs.shape[1:] != self.form.shape:
            raise UsageError(
                f"inputs of shape {inputs.shape}, expected (n, {', '.join(map(str, self.form.shape))}) like those that "
                f"the network was trained on"
            )
        statistics = Statistics(np.array(self.form.mean), np.array(self.form.deviation))
        outputs = []
        for start in range(0, len(inputs), AT_ONCE):
            batch = statistics.normalised(inputs[start : start + AT_ONCE], gaps=self.form.kind != "images")
            outputs.append(self.model.forward(batch, Call(False, forgetting=True))[0].copy())
        return np.concatenate(outputs) if outputs else np.empty((0, self.form.outputs), np.float32)

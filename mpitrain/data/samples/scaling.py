"""How the data of a run were scaled: so that `predict` takes inputs, and gives outputs, in their own units."""

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError
from mpitrain.ops.tape.traced import flattened

if TYPE_CHECKING:
    from mpitrain.data.samples.forecast import Forecast


class Scaling(NamedTuple):
    """Mean and deviation of the inputs, and of the numbers to predict. None: those were not scaled."""

    of_inputs: Statistics | None = None
    of_targets: Statistics | None = None
    axes: int = 0  # of one input
    schema: Schema | None = None  # of those data, for the export of a published model

    @classmethod
    def of(cls, form: Form | None, schema: Schema | None) -> "Scaling":
        """Return the scaling of samples with this form and schema."""
        scaling = cls()
        if form is not None and form.mean:
            scaling = cls(Statistics(np.array(form.mean), np.array(form.deviation)), None, len(form.shape))
        if schema is not None and (any(schema.target_mean) or any(one != 1 for one in schema.target_deviation)):
            targets = Statistics(np.array(schema.target_mean), np.array(schema.target_deviation))
            scaling = scaling._replace(of_targets=targets)
        return scaling._replace(schema=schema)

    @property
    def forecast(self) -> "Forecast | None":
        """What the data say of their steps, if they are a forecast."""
        return None if self.schema is None else self.schema.forecast

    def masked(self, raw: Any, outputs: Any) -> Any:
        """Return the outputs for some `raw` inputs; if they are fields, with NaN where nothing is predicted."""
        if self.schema is None or getattr(outputs, "shape", ())[-1:] != (len(self.schema.mask_channels),):
            return outputs
        return self.schema.masked(raw, outputs) if not isinstance(raw, tuple) else outputs

    def for_channels(self, channels: int) -> Statistics:
        """Return the statistics of inputs with so many channels: those of one step, or of a rollout with forcings."""
        assert self.of_inputs is not None
        if self.forecast is None or channels != len(places := self.forecast.rollout_channels):
            return self.of_inputs
        return Statistics(self.of_inputs.mean[places], self.of_inputs.deviation[places])

    def inputs(self, raw: Any) -> Any:
        """Return a batch as the network got it in training. Raise `UsageError` if the model cannot take it."""
        if self.of_inputs is None or isinstance(raw, tuple):
            return raw
        statistics = self.for_channels(raw.shape[-1])
        if raw.ndim != 1 + self.axes or raw.shape[-1] != len(statistics.mean):
            raise UsageError(
                f"predict: inputs of shape {raw.shape[1:]} for each sample, expected {self.axes} "
                f"ax{'i' if self.axes == 1 else 'e'}s with {len(statistics.mean)} on the last, as in training"
            )
        statistics.check(raw, "predict")
        return self.normalised(raw)

    def normalised(self, raw: np.ndarray) -> np.ndarray:
        """Return a batch with the scale of the training. NaN is missing, and becomes the mean."""
        normalised = self.for_channels(raw.shape[-1]).normalised(raw, gaps=True)
        return normalised if self.forecast is None else self.forecast.marked(raw, normalised)

    def outputs(self, scaled: Any) -> Any:
        """Return outputs or targets of the network in the unit of the data.

        Of several outputs the first is the prediction, if it has a number for each target. The others stay as they are.
        """
        if self.of_targets is None:
            return scaled
        (first, *others), nested = flattened(scaled, local=False)
        if first is not scaled and (first.shape[1:] or (1,))[-1] != len(self.of_targets.mean):
            return scaled
        return nested([first * self.of_targets.deviation + self.of_targets.mean, *others])

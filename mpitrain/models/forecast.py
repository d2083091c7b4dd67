"""Forecasts: networks that predict changes or run on their own predictions, and the errors at each lead time.

    inputs --> network --> output 1 --> network --> output 2 --> ...        the same weights in each step

Training through several steps teaches a network to correct its own errors. data/samples/forecast.py has the layout of
inputs and targets.
"""

from functools import partial
from typing import Any

import numpy as np

from mpitrain.array import Array
from mpitrain.data.samples.batch import Batch, counted_targets
from mpitrain.data.samples.forecast import Forecast
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError
from mpitrain.models.task import Metric, Task
from mpitrain.nn.layer import Layer
from mpitrain.nn.modules.module import Module, Weight
from mpitrain.nn.predict import widened_copy
from mpitrain.tape.traced import flattened

NORMALISED_RMSE = "normalised_rmse"
"""The score by which forecasts are compared: the RMSE, with each variable divided by its standard deviation."""

FIRST_GAIN = 0.1
"""The factor of the changes that a new network predicts, so that it begins near persistence."""


def rollout_of(schema: Schema | None) -> int:
    """Return how many times a network runs on each sample of data with this schema."""
    return 1 if schema is None or schema.forecast is None else schema.forecast.rollout


def next_inputs(forecast: Forecast, inputs: Array, output: Array) -> Array:
    """Return the inputs of the next step: the oldest step is dropped, and the `output` becomes the newest.

    Both arrays are normalised, or both are in the units of the data. Each varying input must be a target.
    """
    width, order = len(forecast.varying), [forecast.targets.index(one) for one in forecast.varying]
    is_in_order = order == list(range(len(forecast.targets)))
    parts = [inputs[..., width : forecast.history * width]] if forecast.history > 1 else []
    parts += [output] if is_in_order else [output[..., target : target + 1] for target in order]
    parts += [inputs[..., forecast.history * width :]] if forecast.constants else []
    return np.concatenate(parts, axis=-1) if len(parts) > 1 else parts[0]


class FromPersistence(Module):
    """Lets a network predict how the targets change: it adds its output, times a learnt gain, to their newest inputs.

    Where little changes in a step, a network that must rebuild the whole field hardly beats persistence.
    """

    static = True

    def __init__(self, network: Layer, forecast: Forecast):
        self.changes, self._newest = network, forecast.newest
        self.gain = Weight([1.0 if channel is None else FIRST_GAIN for channel in self._newest])

    def __call__(self, x: Array) -> Array:  # type: ignore[override]
        first, count = self._newest[0], len(self._newest)
        if first is not None and self._newest == tuple(range(first, first + count)):
            newest = x[..., first : first + count]
        else:
            newest = np.concatenate([0 * x[..., :1] if at is None else x[..., at : at + 1] for at in self._newest], -1)
        return newest + self.changes(x) * self.gain


def unrolled(network: Layer, forecast: Forecast | None) -> Layer:
    """Return a network whose outputs are all steps of a forecast's rollout. Without one, return the `network`."""
    return network if forecast is None or forecast.rollout == 1 else Unrolled(network, forecast)


class Unrolled(Module):
    """Runs a network of one step on its own outputs, and stacks these as (batch, *space, rollout, targets).

    The network is a layer without a name, so that its parameters keep theirs.
    """

    static = True

    def __init__(self, network: Layer, forecast: Forecast):
        setattr(self, "", network)
        self._forecast = forecast

    def _apply(self, x: Any) -> Any:
        # Not in `__call__`: this module has the path of its network, and would be recomputed in that one's place.
        network, forecast, outputs = getattr(self, ""), self._forecast, list[Array]()
        for _ in range(forecast.rollout):
            x = next_inputs(forecast, x, outputs[-1]) if outputs else x
            outputs.append(network(x))
            _check_output(outputs[-1], (*x.shape[1:-1], len(forecast.targets)))
        return np.stack(outputs, axis=-2)


def _check_output(output: Any, expected: tuple[int, ...]) -> None:
    """Raise `UsageError` unless the output is one array, whose samples have the `expected` shape."""
    is_one = not isinstance(output, tuple | list | dict)
    if not is_one or tuple(output.shape[1:]) != expected:
        found = f"an output of shape {tuple(output.shape[1:])}" if is_one else "several outputs"
        raise UsageError(
            f"rollout: the model has {found} for a sample, expected one of shape {expected}: the targets of one step"
        )


class LeadTimeMetric(Metric):
    """The normalised RMSE. Its sums also hold the errors of each variable at each lead time, and of persistence."""

    _reads_batch = True
    _judges_as = ".4f"


def with_lead_times(task: Task, forecast: Forecast | None) -> Task:
    """Return the task with the `LeadTimeMetric`, if the data are a forecast. The task's own metrics keep their say."""
    if forecast is None or any(metric.name == NORMALISED_RMSE for metric in task.metrics):
        return task
    metric = LeadTimeMetric(NORMALISED_RMSE, partial(_squared_errors, forecast), _root_of_mean, higher_is_better=False)
    return task._replace(metrics=(metric, *task.metrics))


def _squared_errors(forecast: Forecast, output: Any, batch: Batch) -> np.ndarray:
    """Return sums over the pixels that count, as (3, rollout, targets), of normalised numbers.

    These are their count, and the squared errors of the network and of persistence. Persistence predicts the newest
    input for all steps; its sum is NaN for a target that is no input. Of several outputs, the first is the prediction.
    """
    predicted, truth, counted = flattened(output)[0][0], batch.targets, counted_targets(batch)
    sums = np.full((3, forecast.rollout, len(forecast.targets)), np.nan)
    for step, target in np.ndindex(sums.shape[1:]):  # one at a time, so that the copies are small
        at = (..., step, target) if forecast.rollout > 1 else (..., target)
        where, channel = counted[at], forecast.newest[target]
        sums[0, step, target] = np.count_nonzero(where)
        if predicted.shape == truth.shape:
            sums[1, step, target] = np.square(widened_copy(predicted[at]) - truth[at]).sum(dtype=float, where=where)
        if channel is not None:
            sums[2, step, target] = np.square(batch.inputs[..., channel] - truth[at]).sum(dtype=float, where=where)
    return sums


def _root_of_mean(total: np.ndarray) -> float:
    return float(np.sqrt(total[1].sum() / total[0].sum()))

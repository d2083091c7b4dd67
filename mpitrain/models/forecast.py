"""Forecasts: networks that predict changes or run on their own predictions, and the errors at each lead time.

    inputs --> network --> output 1 --> network --> output 2 --> ...        the same weights in each step

Training through several steps teaches a network to correct its own errors. data/samples/forecast.py has the layout of
inputs and targets.
"""

from functools import partial
from itertools import groupby
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data.samples.batch import Batch, counted_targets
from mpitrain.data.samples.forecast import Forecast
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError
from mpitrain.models.task import Metric, Task
from mpitrain.nn.layer import Layer
from mpitrain.nn.modules.module import Module, Weight
from mpitrain.nn.predict import widened_copy
from mpitrain.ops.tape.traced import flattened

NORMALISED_RMSE = "normalised_rmse"
"""The score by which forecasts are compared: the RMSE, with each variable divided by its standard deviation."""

GAIN = 0.3
"""The factor of a network's output, as a share of the usual change. So a new network begins near persistence."""

LEAST_CHANGES = {"bf16": 2.0**-7, "fp16": 2.0**-10}
"""The spacing of each half type at one standard deviation of a normalised field."""

FIRST_GAIN = 0.1
"""Where the runs of 0.5.0 began to learn that factor, as a share of the variable's deviation."""


def next_inputs(forecast: Forecast, inputs: Array, output: Array, forcings: Array | None = None) -> Array:
    """Return the inputs of the next step: the oldest step is dropped, and `output` and `forcings` become the newest.

    All arrays are normalised, or all are in the units of the data.
    """
    width, known = len(forecast.varying), forecast.targets + forecast.forcings
    order = [known.index(one) for one in forecast.varying]
    newest = output if forcings is None else np.concatenate([output, forcings], axis=-1)
    parts = [inputs[..., width : forecast.history * width]] if forecast.history > 1 else []
    for _, run in groupby(enumerate(order), lambda pair: pair[1] - pair[0]):
        channels = [channel for _, channel in run]
        parts.append(newest if len(channels) == len(known) else newest[..., channels[0] : channels[-1] + 1])
    parts += [inputs[..., forecast.history * width :]] if forecast.constants else []
    return np.concatenate(parts, axis=-1) if len(parts) > 1 else parts[0]


def _newest_targets(x: Array, newest: tuple[int | None, ...]) -> Array:
    """Return the channels of the inputs that `Forecast.newest` names, with 0 for a target that is no input."""
    first, count = newest[0], len(newest)
    if first is not None and newest == tuple(range(first, first + count)):
        return x[..., first : first + count]
    return np.concatenate([0 * x[..., :1] if at is None else x[..., at : at + 1] for at in newest], -1)


class FromPersistence(Module):
    """Lets a network predict how the targets change: it adds its output, times a gain, to their newest inputs.

    Where little changes in a step, a network that must rebuild the whole field hardly beats persistence. The gain
    follows from the usual change, and is not learnt: for a slow field, one step of Adam would be far larger.
    """

    static = True

    def __init__(self, network: Layer, forecast: Forecast):
        self.changes, self._newest = network, forecast.newest
        if forecast.changes:
            self.always_frozen = ("gain",)
        gains = [GAIN * change for change in forecast.changes] or [FIRST_GAIN] * len(self._newest)
        self.gain = Weight(
            [1.0 if channel is None else gain for channel, gain in zip(self._newest, gains, strict=True)]
        )

    def __call__(self, x: Array) -> Array:  # type: ignore[override]
        return _newest_targets(x, self._newest) + self.changes(x) * self.gain


def check_resolution(forecast: Forecast | None, precision: str) -> None:
    """Raise `UsageError` if a half `precision` would round away much of what a forecast's targets change in a step."""
    if forecast is None or precision not in LEAST_CHANGES:
        return
    for target, channel, change in zip(forecast.targets, forecast.newest, forecast.changes, strict=False):
        if channel is not None and 0 < change < LEAST_CHANGES[precision]:
            raise UsageError(
                f"--precision {precision}: {target} changes by {change:.2g} standard deviations in a step, which "
                f"this type would round away; expected {LEAST_CHANGES[precision]:.2g} or more: use --precision fp32"
            )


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
        if isinstance(network, FromPersistence) and network.always_frozen:
            self.always_frozen = network.always_frozen

    def _apply(self, x: Any) -> Any:
        # Not in `__call__`: this module has the path of its network, and would be recomputed in that one's place.
        network, forecast, outputs = getattr(self, ""), self._forecast, list[Array]()
        width, forced, given = len(forecast.channels), len(forecast.forcings), x
        if forced:
            _check_forcings(forecast, x.shape[-1])
            x = given[..., :width]
        missing = _newest_targets(x, forecast.newest) == 0 if forecast.keeps_missing else None
        for step in range(forecast.rollout):
            if outputs:
                output = outputs[-1] if missing is None else np.where(missing, 0, outputs[-1])
                forcings = given[..., width + (step - 1) * forced : width + step * forced] if forced else None
                x = next_inputs(forecast, x, output, forcings)
            outputs.append(network(x))
            _check_output(outputs[-1], (*x.shape[1:-1], len(forecast.targets)))
        return np.stack(outputs, axis=-2)


def _check_forcings(forecast: Forecast, channels: int) -> None:
    """Raise `UsageError` unless inputs of so many channels hold the forcings of all steps."""
    if channels != len(forecast.rollout_channels):
        raise UsageError(
            f"rollout: inputs with {channels} channels, expected {len(forecast.rollout_channels)}: those of one step, "
            f"and then {listed(one.name for one in forecast.forcings)} at each of the {forecast.rollout - 1} later ones"
        )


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

    reads_batch = True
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

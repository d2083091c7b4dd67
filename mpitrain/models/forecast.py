"""Forecasts: a network of one step that runs on its own predictions, and the errors at each lead time.

    inputs --> network --> output 1 --> network --> output 2 --> ...        the same weights in each step

Training through several steps teaches a network to correct its own errors. data/samples/forecast.py has the layout of
inputs and targets.
"""

from typing import Any

import numpy as np

from mpitrain.array import Array
from mpitrain.data.samples.forecast import Forecast
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Layer
from mpitrain.nn.modules.module import Module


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
            f"rollout: the network has {found} for a sample, expected one of shape {expected}: the targets of one step"
        )

"""What is measured of the steps to train on: the scale of each variable and of its changes, and where it is missing."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.samples.forecast import Forecast
from mpitrain.data.samples.normalise import LOOKED_AT, Statistics, missing_together, parts_of
from mpitrain.data.samples.protocols import Picked, Rows, Stacked, bytes_of, bytes_per_row
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import epoch_order

MEASURED = 1024  # steps, at most, from which the statistics come
CHANGES_MEASURED = 128  # samples
SMALLEST_CHANGE = 1e-3
"""The scale of the changes of a variable that was not seen to change, as a fraction of its standard deviation."""


def some_of(steps: np.ndarray, step_bytes: int, most: int = MEASURED) -> np.ndarray:
    """Return the steps to measure. They are drawn at random: even spacing might meet one hour of each day."""
    return np.sort(steps[epoch_order(len(steps), 0, 0)[: max(1, min(most, LOOKED_AT // step_bytes))]])


def scales_of(
    request: Request, what: Any, arrays: Mapping[str, Rows], targets: Collection[str]
) -> dict[str, list[tuple[float, float]]]:
    """Return the mean and the deviation of each channel of each array (steps, *space, channels). Collective."""

    def measure(name: str) -> list[tuple[float, float]]:
        mean, deviation = found = Statistics.of(arrays[name], f"{request.path}: {name}: ")
        if request.rules.tames_constants and name not in targets:
            mean, deviation = found.for_inputs(arrays[name])
        return list(zip(mean.tolist(), deviation.tolist(), strict=True))

    found = request.prepared(what, lambda draft: draft.team.map("measuring the variables", measure, list(arrays)))
    return dict(zip(arrays, found.about, strict=True))


def with_changes(request: Request, what: Any, schema: Schema, windows: Callable[[Forecast], Sequence[Rows]]) -> Schema:
    """Return the schema with the scale of each target's changes, and the input without which it is missing. Collective.

    `windows` returns the inputs and the targets of the samples to train on, for a forecast.
    """
    assert schema.forecast is not None
    forecast = schema.forecast
    inputs, targets = windows(replace(forecast, rollout=1))
    both = Stacked([inputs, targets], len(schema.shape))
    some, width = Picked(both, some_of(np.arange(len(both)), bytes_per_row(both), CHANGES_MEASURED)), inputs.shape[-1]

    def measure() -> tuple[list[float], list[int | None]]:
        counts, squares = np.zeros((2, len(forecast.targets)))
        for part in parts_of(some):
            changes = part[:, width:].astype(np.float64) - part[:, [channel or 0 for channel in forecast.newest]]
            counts += np.isfinite(changes).sum(axis=0)
            squares += np.nansum(np.square(changes / schema.target_deviation), axis=0)
        found = np.where(squares > 0, np.sqrt(squares / np.maximum(counts, 1)), SMALLEST_CHANGE)
        newest = range(width - len(forecast.constants) - len(forecast.varying), width)
        others = missing_together(some, width, newest) if None in forecast.newest else forecast.newest
        return (
            [
                1.0 if channel is None else change
                for channel, change in zip(forecast.newest, found.tolist(), strict=True)
            ],
            [other if channel is None else channel for channel, other in zip(forecast.newest, others, strict=True)],
        )

    changes, channels = request.prepared(what, lambda draft: request.once(measure, "measuring the changes")).about
    measured = replace(forecast, changes=tuple(changes), keeps_missing=True)
    return replace(
        schema, forecast=measured, missing_with=() if tuple(channels) == forecast.newest else tuple(channels)
    )


def are_complete(request: Request, what: Any, targets: Mapping[str, Rows]) -> bool:
    """Return whether no value of these arrays is missing; False if they are too many to look at. Collective."""
    largest = max(map(bytes_of, targets.values()))
    if max(map(len, targets.values())) > MEASURED or largest > LOOKED_AT:
        return False

    def has_gaps(name: str) -> bool:
        return any(np.isnan(part).any() for part in parts_of(targets[name]))

    what = ["missing targets", what]
    found = request.prepared(what, lambda draft: draft.team.map("reading the targets", has_gaps, list(targets)))
    return not any(found.about)

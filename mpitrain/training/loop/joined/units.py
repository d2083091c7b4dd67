"""Whether a site's numbers have the units of the founder's.

A run stores three quantiles of each input and target, rounded, as the founder's files have them. Another unit
multiplies both the size of a column and its spread; or it shifts the column far away, as from Celsius to Kelvin. Sites
that only have other classes differ by much less.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from mpitrain.base.graph import Graph, arrays_of
from mpitrain.data.samples.batch import unpacked_targets
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.schema import schema_in
from mpitrain.ops.tape.traced import flattened
from mpitrain.training.batches.same_data import read_spread
from mpitrain.training.description.options import Options

ANY_UNITS = "MPITRAIN_ANY_UNITS"
"""The environment variable by which a user says that a site's ranges are right."""

MOST_SAMPLES = 512
LEAST_SAMPLES = 4
MOST_NUMBERS = 1 << 22
"""How much of a site is read."""

LEAST_VALUES = 8
"""The fewest values above its lowest one by which a column is compared."""

SIZE = 20
SPREAD = 10
SHIFT = 10
"""The factors on a column's size and on its spread, and the spreads of distance, that mean another unit."""

FEW_CHANNELS = 64
MOST_CHANNELS = 4096
"""Among more than a few channels, such as pixels, the sparse ones are not compared. More than the most count as one."""

Ranges = Mapping[str, Sequence[float]]
"""By name, the 10 %, 50 % and 90 % quantiles of each input and target that varies."""


def ranges_of(samples: Any, options: Options) -> Ranges:
    """Return the ranges of some training samples. Not collective."""
    ranges = {}
    for label, names, array in _float_arrays(samples, options):
        values = array.reshape(-1, array.shape[-1] if array.ndim > 1 and array.shape[-1] <= MOST_CHANNELS else 1)
        count = values.shape[1]
        for at, column in enumerate(np.nan_to_num(values.T.astype(np.float64))):
            name = names[at] if len(names) == count else f"{label}{f' {at}' if count > 1 else ''}"
            own = column[column > column.min()]  # without the zeros of a sparse column
            if len(own) >= (LEAST_VALUES if count <= FEW_CHANNELS else max(LEAST_VALUES, 0.95 * len(column))):
                ranges[name] = [float(f"{one:.4g}") for one in np.quantile(own, (0.1, 0.5, 0.9))]
    return ranges


def _float_arrays(samples: Any, options: Options) -> Iterator[tuple[str, Sequence[str], np.ndarray]]:
    """Yield each array of floats in a batch, without our normalisation: with a label, and the names of its channels."""

    def arrays(count: int) -> tuple[list[Any], list[Any]]:
        inputs, targets, *_ = read_spread(samples, options, count)
        inputs = arrays_of(inputs) if isinstance(inputs, Graph) else inputs
        return flattened(inputs)[0], flattened(unpacked_targets(targets))[0]

    size = sum(np.size(one) for part in arrays(1) for one in part)
    inputs, targets = arrays(min(MOST_SAMPLES, max(LEAST_SAMPLES, MOST_NUMBERS // size)))
    schema = schema_in(samples)
    names = (schema.feature_names(), schema.target_names) if schema else ((), ())
    if isinstance(samples, Labelled):
        if samples.statistics is not None:
            inputs[0] = inputs[0] * samples.statistics.deviation + samples.statistics.mean
        if schema is not None and schema.target_mean:
            targets[0] = targets[0] * schema.target_deviation + schema.target_mean
    for kind, part, known in zip(("input", "target"), (inputs, targets), names, strict=True):
        for number, array in enumerate(part):
            if isinstance(array, np.ndarray) and array.dtype.kind == "f" and array.size:
                yield (f"{kind} array {number}, channel" if number else kind), () if number else known, array


def other_unit(run: Ranges, own: Ranges) -> str:
    """Return a sentence about the first input or target whose `own` unit is not the `run`'s; "" if there is none."""
    for name in (name for name in own if name in run):
        low, median, high = np.array([own[name], run[name]]).T
        sizes = np.maximum(abs(low), abs(high))
        spreads = high - low
        large = sizes.argmax()
        is_scaled = sizes[large] > SIZE * sizes[1 - large] and spreads[large] > SPREAD * spreads[1 - large]
        if spreads.all() and (is_scaled or np.ptp(median) > SHIFT * spreads.max()):
            return f"{name} is mostly {low[0]:.4g} to {high[0]:.4g}, expected about {low[1]:.4g} to {high[1]:.4g}"
    return ""

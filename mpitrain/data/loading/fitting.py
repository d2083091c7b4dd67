"""Fit new data to the schema of a run: convert what can be converted, and name what cannot."""

import math
import re
from collections.abc import Sequence
from functools import partial

import numpy as np

from mpitrain.data.loading.found import Found
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.normalise import ROUNDING, Statistics, evenly_spaced, spread
from mpitrain.data.samples.preprocessing import KINDS_TAKEN
from mpitrain.data.samples.protocols import Converted, Joined, Rows, bands, bytes_per_row, window_of
from mpitrain.data.samples.schema import Schema
from mpitrain.data.tasks import DATA_TASKS
from mpitrain.data.wording import counted, folded, listed
from mpitrain.errors import UsageError

FAR = 5
"""New inputs whose mean is so many of the run's deviations from the run's mean are named."""

NARROW = 20
"""New inputs whose deviation is so many times larger or smaller than the run's are named."""

BEYOND = 300
"""New inputs of which most are so many deviations away are refused. Of 65,536 measured rows, none can be."""

COMPARED = 1 << 24  # bytes of new inputs


def check_kind(request: Request, kind: str) -> None:
    """Raise `UsageError` if the request has the schema of another kind of samples, or a model for another."""
    if request.schema is not None and request.schema.kind != kind:
        found, expected = (IN_WORDS.get(one, one) for one in (kind, request.schema.kind))
        raise UsageError(f"{request.path}: {found}, expected {expected} like those that the model was trained on")
    if request.takes is not None and kind not in KINDS_TAKEN[request.takes]:
        expected = request.takes if request.takes in ("images", "sound") else "text"
        raise UsageError(f"{request.path}: {IN_WORDS.get(kind, kind)}, expected {expected}, which this model takes")


def check_task(request: Request, found: Schema) -> None:
    """Raise `UsageError` if a pretrained model's task or files do not serve for the data that were `found`."""
    model = request.options.preprocessing
    wanted = DATA_TASKS.get(model.task if model else "")
    if wanted is not None and found.task_record is not wanted:
        raise UsageError(f"{request.path}: expected {wanted.needs}, since the model has the task {wanted.name}")
    is_models = request.options.tokenizer is None and (found.tokenizer or found.kind not in ("text", "texts"))
    uses = (found.task, "chats" if found.dialogue else "", "inputs" if is_models else "")
    for use, why in model.refusals if model is not None and request.schema is None else ():
        if use in uses:
            raise UsageError(why)


IN_WORDS = {"table": "ratings", "texts": "texts with labels", "features": "rows of features"}


def fitted_inputs(request: Request, found: Found) -> list[Rows]:
    """Return the inputs of each part in the shape and range of the request's schema."""
    schema = request.schema
    assert schema is not None
    check_kind(request, found.schema.kind)
    parts = [_in_shape(request, schema, part.inputs) for part in found.parts]
    if schema.preprocessing is not None:  # its statistics are the model's, not those of the run's data
        return parts
    if not schema.mean or (request.purpose == "train" and request.rules.fits_new_data):  # the run's own data
        return parts
    if schema.may_be_pixels and request.rules.fits_new_data:
        factor = request.once(lambda: _factor(request, schema, parts[0]))
        if factor != 1:
            parts = [Converted(rows, lambda some: some.astype(np.float32) * np.float32(factor), 0) for rows in parts]
    request.once(lambda: compare_ranges(request, schema, parts[0], found.channels))
    return parts


def _in_shape(request: Request, schema: Schema, inputs: Rows) -> Rows:
    shape = tuple(inputs.shape[1:])
    any_size = schema.per_position and len(shape) == len(schema.shape) and shape[-1] == schema.shape[-1]
    any_length = schema.kind == "texts" and schema.preprocessing is not None  # `framed` has cut them
    if shape == schema.shape or any_size or any_length:
        return inputs
    if schema.kind == "series" and shape[1:] == schema.shape[1:]:
        if shape[0] > schema.shape[0]:
            request.note(f"series of up to {shape[0]:,} steps are cut to the {schema.shape[0]:,} of the run")
        return Converted(inputs, partial(with_length, schema.shape[0]))
    sides = [*["any"] * (len(schema.shape) - 1), schema.shape[-1]] if schema.per_position else schema.shape
    raise UsageError(
        f"{request.path}: inputs of shape {tuple(inputs.shape)}, expected (n, {', '.join(map(str, sides))}) "
        f"like those that the model was trained on"
    )


def with_length(length: int, series: np.ndarray) -> np.ndarray:
    """Return series (n, steps, channels) with `length` steps: cut off, or filled up with NaN."""
    result = np.full((len(series), length, series.shape[2]), np.nan, np.result_type(series.dtype, np.float32))
    result[:, : series.shape[1]] = series[:, :length]
    return result


def _factor(request: Request, schema: Schema, images: Rows) -> float:
    """Return what turns pixels of 0 to 1 into the run's 0 to 255, or the other way; 1 if they are not those."""
    low, high = spread(images)
    was_low, was_high = schema.value_range or (0, schema.mean[0] + schema.deviation[0])
    if min(low, was_low) < 0 or max(high, was_high) > 255:
        return 1
    if was_high > 8 and 0 < high <= 1 and images.dtype.kind not in "iu":
        request.note(f"the range of the pixels is {low:g} to {high:.3g}, the run's is 0 to 255: converted, times 255")
        return 255
    if was_high <= 1 and high > 8:
        request.note(f"the range of the pixels is {low:g} to {high:g}, the run's is 0 to 1: converted, divided by 255")
        return 1 / 255
    return 1


def compare_ranges(request: Request, schema: Schema, inputs: Rows, channels: Sequence[str]) -> None:
    """Note the channels whose numbers are far from those of the training. Raise `UsageError` if they are `BEYOND`."""
    if len(parts := bands(inputs)) > 1:  # of a large field, a line from the middle of each band
        inputs = Joined([window_of(part, 1, range(part.shape[1] // 2, part.shape[1] // 2 + 1)) for part in parts])
    few = max(1, min(len(inputs), 1024, COMPARED // bytes_per_row(inputs)))
    some = evenly_spaced(inputs, few)
    values = some.reshape(-1, some.shape[-1]).astype(np.float64)
    if np.isinf(values).any():
        raise UsageError(f"{request.path}: some inputs are infinite, expected finite numbers, or NaN if missing")
    mean, deviation = Statistics.of(values)
    was_mean, was_deviation = np.array(schema.mean), np.array(schema.deviation)
    present = (~np.isnan(values)).sum(axis=0)
    varied = (present >= 20) & (np.fmax.reduce(values) - np.fmin.reduce(values) > ROUNDING * abs(mean))
    far = (present > 0) & (abs(mean - was_mean) > FAR * was_deviation)
    far |= varied & (abs(np.log(deviation / was_deviation)) > math.log(NARROW))
    names = channels or [f"channel {number}" if len(mean) > 1 else "the input" for number in range(len(mean))]
    Statistics(was_mean, was_deviation).check(some, request.path, names)
    beyond = (abs(values - was_mean) > BEYOND * was_deviation).sum(axis=0) > present / 2
    for place in (place for place in np.flatnonzero(beyond).tolist() if names[place]):
        raise UsageError(
            f"{request.path}: {names[place]} is about {np.nanmedian(values[:, place]):.4g}, expected numbers as in "
            f"training, with the mean {was_mean[place]:.4g} and the deviation {was_deviation[place]:.4g}; convert it "
            f"to the run's unit, or train on such data"
        )
    if odd := [place for place in np.flatnonzero(far).tolist() if names[place]]:
        first = odd[0]
        request.note(
            f"another range than in training, in {listed((names[place] for place in odd), 3)}: mean {mean[first]:.4g}"
            f"{f' and deviation {deviation[first]:.4g}' * bool(varied[first])}, where the run had "
            f"{was_mean[first]:.4g} and deviation {was_deviation[first]:.4g}; is the unit the same?"
        )


def numbers_of(values: Sequence[str], known: Sequence[str]) -> np.ndarray:
    """Return the place of each value in `known`, if need be in another case; -1 for those that are not there."""
    exact = {value: place for place, value in enumerate(known)}
    if all(value in exact for value in values):
        return np.array([exact[value] for value in values], np.int64)
    loose: dict[str, int] = {}
    for place, value in enumerate(known):
        loose[_loosely(value)] = -1 if _loosely(value) in loose else place
    for digit, word in (("0", "false"), ("1", "true")):
        loose |= {digit: loose.get(digit, loose.get(word, -1)), word: loose.get(word, loose.get(digit, -1))}
    return np.array([exact.get(value, loose.get(_loosely(value), -1)) for value in values], np.int64)


def _loosely(value: str) -> str:
    """Return a name without what another format loses or adds: case, zeros in front, the digits of a float32."""
    if value.isascii() and value.isdigit():
        return value.lstrip("0") or "0"
    if re.fullmatch(r"-?\d{1,9}\.\d{7,}", value) and float(np.float32(value)) == float(value):
        return str(np.float32(value))
    return folded(value)


def fitted_classes(request: Request, classes: Sequence[str], counts: np.ndarray) -> np.ndarray:
    """Return the run's number of each of these classes. Raise `UsageError` for samples of a class that it lacks."""
    schema = request.schema
    assert schema is not None
    numbers = numbers_of(classes, schema.classes)
    unknown = np.flatnonzero((numbers < 0) & (counts > 0))
    nameless = schema.edition == 1 and schema.classes == tuple(map(str, range(len(classes))))
    if len(unknown) and nameless:
        request.note(f"the run has stored no names of classes: they are taken in this order: {listed(classes)}")
        return np.arange(len(classes))
    if len(unknown):
        raise UsageError(
            f"{request.path}: {counted(int(counts[unknown].sum()), schema.labelled)} of the unknown "
            f"{'class' if len(unknown) == 1 else 'classes'} {listed((repr(classes[i]) for i in unknown.tolist()), 5)}, "
            f"expected those of the run: {listed(schema.classes)}; remove these samples, or train anew"
        )
    return np.maximum(numbers, 0)

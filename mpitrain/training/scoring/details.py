"""The details of a held-out score: the baseline's score, and the results for each class or target.

The details are plain values, as summary.json holds them; docs/reference/runs-and-checkpoints.md lists their keys.
The definitions are scikit-learn's. A value that is not defined, such as the precision of a class that is never
predicted, is None. In the macro means it counts as 0, as in `classification_report`.
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.data.samples.batch import Batch, counted_targets
from mpitrain.data.samples.normalise import ROUNDING
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import Schema
from mpitrain.models.task import Score
from mpitrain.training.scoring.tallies import MOST_CLASSES, NO_FIELD, Classes, Numbers, Tally, Tokens

if TYPE_CHECKING:
    from mpitrain.data.samples.forecast import Forecast

Details = dict[str, Any]

MOST_TARGETS = 12
"""The most targets that the details list one by one. With more targets, none is listed."""

CLEAR_POINTS = 0.02
"""The gain in accuracy that clearly beats the baseline. A smaller gain must halve the baseline's errors."""

CLEAR_SHARE = 0.05
"""The fraction of the baseline's squared error (for tokens, of its loss) that a model must remove to beat it."""

MOST_SIDE = 96
"""The most pixels on each side of a field's picture. A one-dimensional field keeps up to `MOST_POINTS_OF_LINE`."""

MOST_POINTS_OF_LINE = 512


def details_of(tally: Tally, score: Score, loss: float, value: float, schema: Schema | None) -> Details:
    """Return the details of an evaluation that had this `loss`, and this `value` of the `score`."""
    with np.errstate(all="ignore"):
        if isinstance(tally, Classes):
            details = _of_classes(tally, schema.classes if schema else ())
        elif isinstance(tally, Numbers):
            details = _of_numbers(tally, value, schema.target_names if schema else ())
        else:
            details = _of_tokens(tally, score, loss)
    return dict(_plain(details | {"shown_guess": score.shown(details["guess"])}))


def _of_classes(tally: Classes, names: Sequence[str]) -> Details:
    truth, predicted, right = tally.counts
    names = names if len(names) == len(truth) else [str(number) for number in range(len(truth))]
    count = truth.sum()
    accuracy, guess = right.sum() / count, truth.max() / count
    precision, recall, f1 = right / predicted, right / truth, 2 * right / (truth + predicted)
    # Of many classes, those with the lowest F1. NaN, for a class that never occurs, is sorted last.
    listed = np.sort(np.argsort(f1, kind="stable")[:MOST_CLASSES])
    gain, noise = accuracy - guess, np.sqrt((accuracy * (1 - accuracy) + guess * (1 - guess)) / count)
    occurs = truth + predicted > 0
    each = {"precision": precision, "recall": recall, "f1": f1}
    details = {
        "predictions": count,
        "guess": guess,
        "guessed_by": f"always class {names[truth.argmax()]}",
        "beats_guess": gain > 2 * noise and gain >= min(CLEAR_POINTS, (1 - guess) / 2),
        "class_count": len(truth),
        "classes_present": np.count_nonzero(truth),
        "balanced_accuracy": _mean(recall[truth > 0]),
        "macro": {key: _mean(np.nan_to_num(values[occurs])) for key, values in each.items()},
        "classes": [
            {"name": names[i], "count": truth[i], "precision": precision[i], "recall": recall[i], "f1": f1[i]}
            for i in listed
        ],
    }
    if tally.confusion.size:
        details["confusion"] = tally.confusion
    if len(truth) == 2:
        no, yes = tally.at_margins.astype(float)
        details["auc"] = (yes * (np.cumsum(no) - no / 2)).sum() / (no.sum() * yes.sum())  # a tie counts half
    return details


def _of_numbers(tally: Numbers, rmse: float, names: Sequence[str]) -> Details:
    counts, (absolute, squared) = tally.counts, tally.errors
    if len(names) != len(counts):
        names = [f"{names[0] if names else 'target'} {number + 1}" for number in range(len(counts))]
    guessed_by, spreads = _guess_of_numbers(tally)
    spreads = np.where(spreads <= counts * (ROUNDING / 2 * tally.means) ** 2, 0, spreads)
    count, spread, defined = counts.sum(), spreads.sum(), counts > 1
    # As in `r2_score`, a constant target has 1 if it is predicted exactly, else 0. No network beats guessing on it.
    gain = np.where(spreads > 0, 1 - squared / spreads, 0 * squared)
    r2 = np.where(defined, np.where(squared == 0, 1, gain), np.nan)
    mae, root = absolute / counts, np.sqrt(squared / counts)
    clear = np.maximum(CLEAR_SHARE, 4 / (counts + 2))  # a correlation of two standard errors
    return {
        "predictions": count,
        # From the task's own RMSE, so that both are means over the same thing.
        "guess": rmse * np.sqrt(spread / squared.sum()) if squared.any() else np.sqrt(spread / count),
        "guessed_by": guessed_by,
        "beats_guess": _mean(gain[defined]) > clear.min(),
        "mae": absolute.sum() / count,
        "r2": _mean(r2[defined]),
        "target_count": len(counts),
        "targets": [
            {"name": name, "mae": mae[i], "rmse": root[i], "r2": r2[i], "beats_guess": gain[i] > clear[i]}
            for i, name in enumerate(names)
            if len(counts) <= MOST_TARGETS
        ],
        "points": [
            [int(target), float(f"{truth:.7g}"), float(f"{predicted:.7g}")]
            for target, truth, predicted in tally.points
            if math.isfinite(truth + predicted)
        ],
    }


def _guess_of_numbers(tally: Numbers) -> tuple[str, np.ndarray]:
    """Return a description of the regression baseline, and its sum of squared errors for each target."""
    if tally.layout[0] == NO_FIELD:
        return "always the mean", tally.spreads
    counts, _, spreads = tally.cells
    counts = counts[counts > 0]
    # Where only a few samples count, as at the end of padded series, their mean is too good a guess.
    if len(counts) and counts.min() == counts.max() > 1:
        return "always the mean at each position", spreads.sum(axis=0)
    return "always the mean, the same at all positions", tally.spreads


def _of_tokens(tally: Tokens, score: Score, loss: float) -> Details:
    """Return the details for tokens. The baseline is a token's frequency among all others, with Laplace smoothing."""
    count, seen = tally.targets.sum(), tally.targets[tally.targets > 0]
    guessed = -(seen * np.log(seen / (count - 1 + len(tally.targets)))).sum() / count
    return {
        "predictions": count,
        "guess": score.of(guessed, 0.0),
        "guessed_by": "by frequency alone",
        "beats_guess": loss < (1 - CLEAR_SHARE) * guessed,
    }


def with_forecast(
    details: Details | None, total: np.ndarray, field: tuple[Batch, np.ndarray], scaling: Scaling
) -> Details:
    """Return the details with the key "forecast", given the `total` of a `LeadTimeMetric` and a predicted `field`."""
    assert scaling.schema is not None and scaling.schema.forecast is not None
    forecast, deviation = scaling.schema.forecast, np.array(scaling.schema.target_deviation)
    with np.errstate(all="ignore"):
        rmse, persistence = np.sqrt(total[1:] / total[0]) * deviation
        normalised = np.sqrt(total[1:].sum(axis=(1, 2)) / total[0].sum())
        pooled = np.sqrt((total[2] * deviation**2).sum() / total[0].sum())
    beaten = total[1] < (1 - CLEAR_SHARE) * total[2]
    variables = [
        one._asdict() | {"rmse": rmse[:, i], "persistence": persistence[:, i], "beats_persistence": beaten[:, i]}
        for i, one in enumerate(forecast.targets)
    ]
    own = {
        "lead_times": [forecast.lead_time(step + 1) for step in range(forecast.rollout)],
        "persistence": pooled,
        "normalised_rmse": normalised[0],
        "normalised_persistence": normalised[1],
        "variables": variables,
        "field": _picture(forecast, *field, scaling),
    }
    return (details or {}) | {"forecast": _plain(own)}


def _picture(forecast: "Forecast", batch: Batch, output: np.ndarray, scaling: Scaling) -> Details | None:
    """Return truth and prediction of the first target at the last lead time, at a few evenly spaced pixels.

    A volume gives the middle slice of its first axis. None if the sample is no field, or the output has another shape.
    """
    truth = batch.targets
    space = truth.shape[1 : -1 if forecast.rollout == 1 else -2]
    if not space or output.shape != truth.shape:
        return None
    every = [math.ceil(side / (MOST_SIDE if len(space) > 1 else MOST_POINTS_OF_LINE)) for side in space[-2:]]
    middle = [side // 2 for side in space[:-2]]
    at = (0, *middle, *(slice(None, None, step) for step in every), *[-1] * (forecast.rollout > 1))
    counted = counted_targets(batch)[at][..., 0]
    fields = (np.where(counted, scaling.outputs(one[at])[..., 0], np.nan) for one in (truth, output))
    true, predicted = (np.char.mod("%.7g", one).astype(float) for one in fields)
    return {"shape": list(space), "slice": middle, "every": every, "truth": true, "predicted": predicted}


def _mean(values: np.ndarray) -> float:
    """Return the mean of the values; NaN if there are none."""
    return float(values.sum() / len(values))


def _plain(value: Any) -> Any:
    """Convert `value` to JSON types, with None for NaN and infinity."""
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if isinstance(value, dict):
        return {key: _plain(one) for key, one in value.items()}
    if isinstance(value, list):
        return [_plain(one) for one in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value

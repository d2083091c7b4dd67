"""The results of a run in numbers, words and tables, for the summary, `mpitrain eval` and the report."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.wording import counted, listed
from mpitrain.models.task import RMSE

Details = Mapping[str, Any]

MOST_SHOWN = 20
"""Classes. Of more, the table has the worst ones, and the most frequent mistakes stand for the confusion matrix."""

GROUPS = 5
"""Into which the points of a regression are sorted by their truth."""

IMBALANCED = 1.5
"""Classes are imbalanced if the largest has this many times an even share."""

MOST_LEAD_TIMES = 6
"""Columns of the table of a forecast on a screen."""

END = 20
"""The end of a training is the last of so many equal parts."""


class Listing(NamedTuple):
    """A table of text with a title. The first column names the rows; the others hold numbers."""

    title: str
    head: Sequence[str]
    rows: Sequence[Sequence[str]]


def final_mean(steps: Iterable[Mapping[str, Any]], name: str = "loss") -> float | None:
    """Return the mean of a value at the end of a training, given the metrics of its `steps`; None if none has it.

    The end is the last 5 % of the steps that have the value, but no more than an epoch has. Each counts by its samples.
    """
    found = [(line[name], line.get("samples") or 1, line.get("epoch", 1)) for line in steps if name in line]
    if not found:
        return None
    values, samples, _ = np.array(found[-math.ceil(len(found) / max(END, found[-1][2])) :], float).T
    return float(values @ (samples / samples.sum()))


def beside_guessing(details: Details | None) -> dict[str, str]:
    """Return, by name, the lines that say what the score is worth. Those that do not apply are left out."""
    if not details:
        return {}
    if "forecast" in details:
        return _beside_persistence(details)
    lines = {"baseline": f"{details['shown_guess']} ({details['guessed_by']})", "warning": _warning(details)}
    if "classes" in details and _is_imbalanced(details):
        even = 1 / details["classes_present"]
        lines["balanced accuracy"] = f"{details['balanced_accuracy']:.2%} (mean recall; baseline {even:.2%})"
    for name, key in (("AUC", "auc"), ("mean abs. error", "mae"), ("R squared", "r2")):
        lines[name] = "" if details.get(key) is None else _number(details[key])
    return {name: text for name, text in lines.items() if text}


def _beside_persistence(details: Details) -> dict[str, str]:
    """Do the work of `beside_guessing` for a forecast. With a score of your own, its details have nothing else."""
    forecast, lines = details["forecast"], {}
    if "guess" in details and forecast["persistence"] is not None:
        lines["persistence gets"] = f"{RMSE.shown(forecast['persistence'])} (always the newest input)"
    if "guess" in details:
        lines["baseline"] = f"{details['shown_guess']} ({details['guessed_by']})"
    own, persistence = (forecast[f"normalised_{key}"] for key in ("rmse", "persistence"))
    lines["normalised rmse"] = _number(own) + (
        "" if persistence is None else f" (persistence gets {_number(persistence)})"
    )
    weak = [
        str(one["name"])
        for one in forecast["variables"]
        if any(
            score is not None and not beats
            for score, beats in zip(one["persistence"], one["beats_persistence"], strict=True)
        )
    ]
    warnings = [f"this does not clearly beat persistence for {listed(weak, MOST_SHOWN)}"] if weak else []
    # Guessing knows the mean of the held-out steps, which is no fair baseline for a short stretch of time.
    warnings += [_warning(details)] if "guess" in details and persistence is None else []
    return lines | ({"warning": warning} if (warning := "; ".join(filter(None, warnings))) else {})


def with_unit(variable: Mapping[str, Any]) -> str:
    """Return the name of a forecast's variable with its unit, such as "h (m)"."""
    return f"{variable['name']} ({variable['unit']})" if variable["unit"] else str(variable["name"])


def by_lead_time(details: Details | None, most: int = MOST_LEAD_TIMES) -> Listing | None:
    """Return the RMSE of each variable beside that of persistence, at `most` lead times; None if it is no forecast."""
    if not details or "forecast" not in details:
        return None
    times, rows = details["forecast"]["lead_times"], []
    shown = np.linspace(0, len(times) - 1, min(most, len(times))).round().astype(int)
    for one in details["forecast"]["variables"]:
        for name, key in ((with_unit(one), "rmse"), ("  persistence", "persistence")):
            rows.append([name, *(_number(one[key][step]) for step in shown)])
    return Listing("RMSE at each lead time", ["variable", *(str(times[step]) for step in shown)], rows)


def pictured_field(details: Details) -> tuple[np.ndarray, np.ndarray] | None:
    """Return truth and prediction of a forecast's field, with NaN where they are missing; None if there is none."""
    if (field := details["forecast"]["field"]) is None:
        return None
    if not (details["forecast"]["variables"] and details["forecast"]["lead_times"]):
        raise ValueError("its field is of no variable or lead time")
    truth, predicted = np.array([field["truth"], field["predicted"]], float)
    if not 1 <= truth.ndim == len(field["every"]) == len(field["shape"]) - len(field["slice"]) <= 2:
        raise ValueError("its field has another shape than it says")
    return truth, predicted


def _warning(details: Details) -> str:
    targets = [dict(one) for one in details.get("targets", ())]
    weak = [str(one["name"]) for one in targets if not one.get("beats_guess", True)]  # older summaries lack the key
    warning = "this does not clearly beat the baseline"
    if details["beats_guess"]:
        return f"{warning} for {listed(weak, len(weak))}" if weak else ""
    if 0 < len(weak) < len(targets):
        return f"{warning} in the mean over the targets, nor for {listed(weak, len(weak))}"
    if "classes" not in details or not _is_imbalanced(details):
        return warning
    if details.get("class_weights"):
        return f"{warning}; with class weights, judge by the balanced accuracy"
    return f"{warning}; for rare classes, try class weights"


def _is_imbalanced(details: Details) -> bool:
    return bool(details["guess"] * details["classes_present"] >= IMBALANCED)


def by_class(details: Details) -> Listing:
    """Return precision, recall and F1 of each class, and their means."""
    classes, total, keys = details["classes"], details["class_count"], ("precision", "recall", "f1")
    title = "each class"
    if total > MOST_SHOWN:
        classes = sorted((one for one in classes if one["f1"] is not None), key=lambda one: one["f1"])[:MOST_SHOWN]
        title = f"the {len(classes)} of {total:,} classes with the lowest F1"
    rows = [[str(one["name"]), *(_share(one[key]) for key in keys), f"{one['count']:,}"] for one in classes]
    rows.append(["mean of all classes", *(_share(details["macro"][key]) for key in keys), ""])
    return Listing(title, ["class", "precision", "recall", "F1", "held out"], rows)


def confusion(details: Details, most: int = MOST_SHOWN) -> Listing | None:
    """Return the confusion matrix; for more than `most` classes, its largest mistakes. None if there is none."""
    if "confusion" not in details:
        return None
    names = [str(one["name"]) for one in details["classes"]]
    counts = np.array(details["confusion"], np.int64).reshape(len(names), len(names))
    if len(names) <= most:
        rows = [[name, *(f"{count:,}" for count in row)] for name, row in zip(names, counts, strict=True)]
        return Listing("confusion matrix (row: truth, column: predicted)", ["", *names], rows)
    np.fill_diagonal(counts, 0)
    largest = [divmod(place, len(names)) for place in np.argsort(-counts.ravel(), kind="stable")[:10]]
    rows = [[f"{names[i]} as {names[j]}", f"{counts[i, j]:,}"] for i, j in largest if counts[i, j]]
    return Listing("the most frequent mistakes", ["truth as predicted", "times"], rows) if rows else None


def by_target(details: Details) -> Listing | None:
    """Return the errors of each target of a regression; None if there is one, or too many to list."""
    rows = [[str(one["name"]), *(_number(one[key]) for key in ("mae", "rmse", "r2"))] for one in details["targets"]]
    return Listing("each target", ["target", "mean abs. error", "RMSE", "R squared"], rows) if len(rows) > 1 else None


def points_by_target(details: Details) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the name of each target, and its pairs of truth and prediction. Many targets share one set of pairs."""
    points = np.array(details["points"], float).reshape(-1, 3)
    if not details["targets"] and len(points):
        yield f"all {details['target_count']:,} targets", points[:, 1:]
    for number, target in enumerate(details["targets"]):
        if len(own := points[points[:, 0] == number, 1:]):
            yield str(target["name"]), own


def against_truth(details: Details) -> Listing:
    """Return the mean truth and the mean prediction of groups of points, from the lowest truths to the highest."""
    rows = []
    for name, pairs in points_by_target(details):
        groups = np.array_split(pairs[np.argsort(pairs[:, 0], kind="stable")], GROUPS)
        for column, what in enumerate(("truth", "predicted")):
            means = [_number(group[:, column].mean()) if len(group) else "" for group in groups]
            rows.append([f"{name}: {what}", *means])
    title = f"predictions against truth (means over fifths of {counted(len(details['points']), 'point')})"
    return Listing(title, ["", "lowest", "2nd", "3rd", "4th", "highest"], rows)


def listings(details: Details | None) -> list[Listing]:
    """Return all tables of these details."""
    found: list[Listing | None] = []
    if details and "classes" in details:
        found = [by_class(details), confusion(details)]
    elif details and "targets" in details:
        found = [by_target(details), against_truth(details)]
    return [one for one in (by_lead_time(details), *found) if one is not None]


def check_details(details: Any) -> None:
    """Raise `ValueError`, `TypeError` or `KeyError` unless details that were read from a file can be shown."""
    details = dict(details)
    try:
        beside_guessing(details)
        listings(details)
        numbers = [*np.array(details.get("points", []), float).ravel()]
        if "forecast" in details:
            by_lead_time(details, len(details["forecast"]["lead_times"]))
            pictured_field(details)
        if "forecast" not in details or "guess" in details:
            numbers += [details["predictions"], details["guess"] or 0]
        numbers += [count for row in details.get("confusion", ()) for count in row]
        finite = all(map(math.isfinite, numbers))
    except (ArithmeticError, IndexError):
        finite = False
    if not finite:
        raise ValueError("its details have a number that cannot be")


def _share(value: float | None) -> str:
    return "-" if value is None else f"{value:.1%}"


def _number(value: float | None) -> str:
    """Return four digits, or all before the point of a number in the thousands."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:#.4g}"

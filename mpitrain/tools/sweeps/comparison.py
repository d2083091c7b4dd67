"""The numbers of a comparison of strategies: their curves and their table, as means over the seeds.

The terminal, the figure, its CSV and the report all show these. They come from the runs' metrics and summaries.
"""

import math
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.messages.rank_names import numbered
from mpitrain.base.messages.sizes import UNITS, format_size
from mpitrain.data.wording import counted
from mpitrain.models.task import with_digits
from mpitrain.tools.pages.run_data import RunData

POINT = np.dtype([(name, float) for name in ("step", "seconds", "bytes", "score", "own_score", "worst_own_score")])
"""One evaluation of a run. `bytes`: what a rank has sent so far, in the mean. `score`: that of the mean model."""

WIDE = 8
"""An axis is logarithmic if one curve is this many times as long as another."""


def run_name(strategy: str, mark: str) -> str:
    """Return the --name of a strategy's runs, for their folders. The `mark` tells one comparison from others."""
    plain = re.sub(r"[^\w+.]+", "_", strategy.rpartition("/")[2], flags=re.ASCII).strip("_.")
    return f"{plain[:60]}-compare-{mark}"


def comparison_of(options: Mapping[str, Any]) -> str:
    """Return the mark of the comparison that a run with these options belongs to; "" if there is none."""
    found = re.search(r"-compare-([0-9a-f]{6})$", str(options.get("name")))
    return found[1] if found else ""


class Axis(NamedTuple):
    """A field of `POINT` as it is drawn: its values times `factor` are in the unit that the `title` names."""

    field: str
    title: str
    factor: float = 1.0
    is_log: bool = False


class Comparison:
    """The runs of some strategies, by their names; at least one has finished.

    A run without a summary counts in no mean, and its `state` says why. The strategy's name then shows that.
    """

    def __init__(self, runs: Mapping[str, Sequence[RunData]]):
        self.seeds = max(map(len, runs.values()))
        self._runs = {_labelled(name, own, self.seeds): own for name, own in runs.items()}
        self._finished = {name: done for name, own in self._runs.items() if (done := [r for r in own if r.summary])}
        self._first = next(iter(self._finished.values()))[0]
        self.summary = self._first.summary
        self._is_share = self.summary["shown_score"].endswith("%")
        self._has_own = any("apart" in own[0].summary for own in self._finished.values())
        self._points = {name: list(map(_points_of, own)) for name, own in self._finished.items()}
        self.curves = {name: _stacked(own) for name, own in self._points.items()}
        """The `POINT`s of each strategy, with a row for each seed."""
        self.unfinished = {name: own[0].state for name, own in self._runs.items() if name not in self._finished}
        """Why the other strategies have no curve, such as "diverged"."""

    @property
    def title(self) -> str:
        """What all runs have in common."""
        first = self.summary
        epochs = counted(int(first["epochs"]), "epoch")
        length = epochs if first["epochs"] % 1 == 0 else counted(first["steps"], "step")
        parts = [f"{counted(first['ranks'], 'rank')}, {length}, global batch {first['global_batch']}"]
        parts += [self._describe_option("non-iid"), self._describe_option("topology"), self._describe_faults()]
        if self.seeds > 1:
            parts.append(f"mean ± standard deviation of {self.seeds} seeds")
        return "; ".join(filter(None, parts))

    def _describe_option(self, option: str) -> str:
        """Return each value of an option, with the strategies that have it unless all do; "" if none has one."""
        having: dict[str, list[str]] = {}
        for name, runs in self._finished.items():
            if value := str(runs[0].options.get(option) or ""):
                having.setdefault(os.path.basename(value) if os.path.isabs(value) else value, []).append(name)
        return "; ".join(
            f"{option} {value}" if len(names) == len(self._finished) else f"{option} {value} for {', '.join(names)}"
            for value, names in having.items()
        )

    def _describe_faults(self) -> str:
        """Return the faults that the finished runs have outlived; "" if there were none."""
        faults = [one for name in self._finished for one in self._faults(name)]
        lost, arrived = (sum(one[f"{fate}_messages"] for one in faults) for fate in ("lost", "arrived"))
        parts = [f"{100 * lost / (lost + arrived):.2g} % of the messages lost"] if lost else []
        if crashed := max((len(_ever_crashed(one)) for one in faults), default=0):
            parts.append(f"{counted(crashed, 'rank')} crashed")
        elif any(one["silenced_messages"] for one in faults):
            parts.append("a cut link")
        return ", ".join(parts)

    def _faults(self, name: str) -> list[Mapping[str, Any]]:
        """Return what the faults have done to each finished run of a strategy."""
        return [run.summary["faults"] for run in self._finished[name] if run.summary.get("faults")]

    @property
    def scores(self) -> list[Axis]:
        """The vertical axes, the main one first. Runs up to 0.7.0 have not scored their own models."""
        title, factor = self.summary["score"] + " (%)" * self._is_share, 100 if self._is_share else 1
        if not self._has_own:
            return [Axis("score", f"held-out {title}", factor)]
        models = {"own_score": "ranks' own models", "score": "mean model", "worst_own_score": "worst rank's model"}
        known = [field for field in models if not any(np.isnan(one[field]).all() for one in self.curves.values())]
        return [Axis(field, f"{title} of the {models[field]}", factor) for field in known or ["score"]]

    @property
    def costs(self) -> list[Axis]:
        """The horizontal axes: steps, time and bytes."""
        seconds, nbytes = (
            [one[field].mean(0).max(initial=0) for one in self.curves.values()] for field in ("seconds", "bytes")
        )
        power = min(int(math.log(max(*nbytes, 1), 1024)), len(UNITS) - 1)
        time = "simulated time" if self.summary["network"] else "time on shared cores" if self.is_crowded else "time"
        return [
            Axis("step", "steps"),
            Axis("seconds", f"{time} (s)", 1, _is_wide(seconds)),
            Axis("bytes", f"sent by a rank ({UNITS[power]})", 1024**-power, _is_wide(nbytes)),
        ]

    @property
    def is_crowded(self) -> bool:
        """Whether the ranks have shared cores, so that their times say little."""
        return bool(self.summary.get("crowded"))

    def line(self, name: str, across: Axis, up: Axis) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return a strategy's curve in the units of the axes: its x, its y, and the standard deviation of y."""
        x, y = (axis.factor * self.curves[name][axis.field] for axis in (across, up))
        shown = np.isfinite(y).all(0) & ((x.mean(0) > 0) | (not across.is_log))
        return x.mean(0)[shown], y.mean(0)[shown], _deviation(y[:, shown])

    def csv_rows(self) -> Iterator[list[Any]]:
        """Yield a head, and a row for each point of the curves. A single seed has no standard deviation."""
        fields = POINT.names[1:] if POINT.names else ()
        yield ["strategy", "seeds", "metric", "step", *(field + end for field in fields for end in ("", "_std"))]
        for name, curve in self.curves.items():
            for seeds in curve.T:
                pairs = [(seeds[one].mean(), _deviation(seeds[one]) if len(seeds) > 1 else math.nan) for one in fields]
                cells = ["" if math.isnan(value) else float(f"{value:.12g}") for pair in pairs for value in pair]
                yield [name, len(seeds), self._first.score_key, int(seeds["step"][0]), *cells]

    def results(self) -> dict[str, dict[str, str]]:
        """Return what each strategy has learnt, by the titles of the columns; or why it has no result."""
        score, found = self.summary["score"] + " of\nmean model" * self._has_own, {}
        for name in self._runs:
            if name in self.unfinished:
                found[name] = {score: self.unfinished[name]}
                continue
            found[name] = {score: self._score(name, "score"), "loss": _spread(self._values(name, "test_loss"))}
            if self._has_own:
                found[name]["own\nmodels"] = self._score(name, "own_score")
                found[name]["worst\nown"] = self._score(name, "worst_own_score")
                found[name]["apart"] = f"{100 * np.nan_to_num(self._values(name, 'apart')).mean():.3g}%"
            if drifts := [one["drift"] for one in self._faults(name) if one["drift"] is not None]:
                found[name]["drift"] = f"{100 * np.mean(drifts):.3g}%"
            if crashed := {rank for one in self._faults(name) for rank in _ever_crashed(one)}:
                found[name]["crashed\nranks"] = numbered(sorted(crashed)).partition(" ")[2]
        return found

    def expenses(self) -> dict[str, dict[str, str]]:
        """Return the times and the bytes of each strategy, by the titles of the columns."""
        found: dict[str, dict[str, str]] = {name: {} for name in self._runs}
        if reached := self.times_to_target():
            target, times = reached
            whose = "own models'\n" if self.scores[0].field == "own_score" else ""
            title = f"{whose}time to\n{f'{target:.2%}' if self._is_share else with_digits(target)}"
            for name, own in times.items():
                found[name][title] = f"{_spread(own, _seconds)} s"
        for name, points in self._points.items():
            seconds = float(np.mean([one["seconds"][-1] for one in points]))
            found[name]["time\nin steps"] = f"{_seconds(seconds)} s"
            for title, key in (("mean\nsent", "bytes_a_step"), ("busiest\nrank sent", "most_bytes_a_step")):
                nbytes = self._values(name, key).mean()  # none if no step was left to take
                found[name][title] = "" if math.isnan(nbytes) else format_size(nbytes)
            if not self.is_crowded:
                found[name]["not\ncomputing"] = f"{self._values(name, 'communication_share').mean():.0%}"
        return found

    def times_to_target(self) -> tuple[float, dict[str, np.ndarray]] | None:
        """Return the best main score that every run has reached, and when each was first seen to; None if unknown."""
        judge, field = self.summary.get("judged_by") or {}, self.scores[0].field
        is_higher_better = judge["higher_is_better"] if judge.get("key") == self._first.score_key else self._is_share
        runs = [one for own in self._points.values() for one in own]
        if is_higher_better is None or any(np.isnan(one[field]).all() for one in runs):
            return None
        sign = 1 if is_higher_better else -1
        target = min(np.nanmax(sign * one[field]) for one in runs)
        return sign * target, {
            name: np.array([one["seconds"][sign * one[field] >= target][0] for one in own])
            for name, own in self._points.items()
        }

    def _values(self, name: str, key: str) -> np.ndarray:
        """Return an entry of the summaries of a strategy; NaN where one lacks it."""
        return np.array([run.summary.get(key) for run in self._finished[name]], float)

    def _score(self, name: str, field: str) -> str:
        """Return a last score of a strategy as text; of a single run, as that run shows it."""
        first, *others = self._finished[name]
        if not others and (shown := first.summary.get(f"shown_{field}")):
            return str(shown)
        last = np.array([one[field][-1] for one in self._points[name]])
        return _spread(100 * last, _percent) if self._is_share else _spread(last)


def _labelled(name: str, runs: Sequence[RunData], seeds: int) -> str:
    """Return the name of a strategy, and what has become of its seeds if only some have finished."""
    finished = sum(bool(run.summary) for run in runs)
    states = dict.fromkeys(run.state for run in runs if not run.summary)
    others = f"; others {', '.join(states)}" if states else ""
    return name if finished in (0, seeds) else f"{name} ({finished} of {seeds} seeds{others})"


def _points_of(run: RunData) -> np.ndarray:
    """Return the evaluations of a finished run. Its summary has the last one, also if --steps has cut it short."""
    summary, key = run.summary, f"test_{run.score_key}"
    lines = {line["step"]: line for line in run.reports if key in line}
    last = {name: summary.get(name) for name in (key, "own_score", "worst_own_score")}
    lines[summary["steps"]] = {"seconds": summary.get("training_seconds")} | lines.get(summary["steps"], {}) | last
    # Earlier releases have written only the time of each step, and the mean of its bytes.
    elapsed = dict(
        zip((one["step"] for one in run.steps), accumulate(one["seconds"] for one in run.steps), strict=True)
    )
    points = []
    for step, line in lines.items():
        own = [line.get(name if "apart" in summary else key) for name in ("own_score", "worst_own_score")]
        nbytes = line.get("sent_bytes", step * (summary["bytes_a_step"] or 0))
        points.append((step, line.get("seconds") or elapsed.get(step, 0), nbytes, line[key], *own))
    return np.array(points, POINT)


def _is_wide(ends: Sequence[float]) -> bool:
    return bool(0 < WIDE * min(ends) < max(ends))


def _stacked(runs: Sequence[np.ndarray]) -> np.ndarray:
    """Return the points of some runs at the steps that all have: some may have stopped early."""
    common = set.intersection(*(set(one["step"]) for one in runs))
    return np.array([one[np.isin(one["step"], [*common])] for one in runs])


def _deviation(values: np.ndarray) -> np.ndarray:
    """Return the sample standard deviation along the first axis; 0 of one sample, or if it is mere rounding."""
    deviation = values.std(0, ddof=int(len(values) > 1))
    return np.where(deviation < 1e-9 * abs(values[0]), 0, deviation)


def _spread(values: np.ndarray, as_text: Callable[[float], str] = with_digits) -> str:
    """Return the mean of some values; of several, with their standard deviation to as many decimals. "" for NaN."""
    if np.isnan(values).any():
        return ""
    mean, deviation = as_text(float(values.mean())), float(_deviation(values))
    if len(values) == 1:
        return mean
    if not deviation:
        return f"{mean} ± 0"
    decimals = len(mean.removesuffix("%").partition(".")[2])
    return f"{mean} ± {deviation:{'.1e' if 'e' in mean else f'.{decimals}f'}}"


def _percent(value: float) -> str:
    return f"{value:.2f}%"


def _seconds(value: float) -> str:
    return f"{value:#.3g}" if value < 99.95 else f"{value:.0f}"


def _ever_crashed(faults: Mapping[str, Any]) -> list[int]:
    """Return the ranks that have crashed according to a summary's `faults`, also those that have returned."""
    return [*faults["crashed_ranks"], *faults.get("returned_ranks", ())]

"""What closing a round computes: the weight of each change, the outer step, and the ledger of the next result.

Members with the same data count by the samples that they have trained on. Data sets count by their sizes, as in FedAvg.
So the samples of a small data set bring the run less far: a round counts as many samples as would give one mean
gradient the same variance (the effective sample size of Kish, Survey sampling, 1965).
"""

import json
import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import FAULTS
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError
from mpitrain.parallel.strategies.diloco import outer_step
from mpitrain.training.store.checkpoint import LAYERS, STATISTICS, run_notes
from mpitrain.training.store.rounds import Arrays, Result, open_change

VALUES, VELOCITY = "values/", "velocity/"


class Rules(NamedTuple):
    """What all members of a run agree on, besides its description.

    A round has at most `every` steps of a member. `epochs` are passes over the data of all; `schedule_steps`, unless it
    is 0, replaces them. The schedule counts steps of `batch` samples. `frozen` is a checksum of the frozen weights.
    With `sites_by_inputs`, data sets are known by `site_of`; in earlier runs, by their `fingerprint`.
    """

    every: int
    outer_lr: float
    momentum: float
    epochs: int
    schedule_steps: int
    batch: int
    by_samples: bool = True
    frozen: str = ""
    sites_by_inputs: bool = False


@dataclass(frozen=True)
class Report:
    """What a member says with its change.

    Attributes:
        data: A checksum of its data.
        size: Their number of training samples.
        batch: Its global batch.
        seed: The seed of its order of samples.
        steps: The steps that have made the change.
        samples: Their samples.
        wants: The number of batches that it asks for, from the common order of its data.
        pace: The seconds that it needs for a step, and to write a change.
        means: The means of its steps, such as the loss, by their names in the metrics.
        held_out: The number of samples on which it has evaluated the last result.
        scores: What that gave, by name.
        ranks: Its ranks.
        leaves: Whether this is its last round.
    """

    data: str
    size: int
    batch: int
    seed: str = "0"
    steps: int = 0
    samples: int = 0
    wants: int = 0
    pace: float = 0.0
    means: Mapping[str, float] = field(default_factory=dict)
    held_out: int = 0
    scores: Mapping[str, float] = field(default_factory=dict)
    ranks: int = 1
    leaves: bool = False

    @property
    def order(self) -> str:
        """The name of the order of batches that this member shares with others."""
        return f"{self.data} {self.batch} {self.seed}"


@dataclass(frozen=True)
class Ledger:
    """What a result says besides its weights.

    Attributes:
        run: A random name of the run.
        rules: Its rules.
        sizes: The training samples of each data set that has taken part, by its checksum.
        samples: The `effective_samples` of all rounds.
        seconds: The time of all rounds.
        sharing: The samples of the latest round, over those of its busiest member.
        cursors: For each `Report.order`, the first batch that no member has got.
        tickets: The first and the end of the batches that a member gets now. It has all whose changes have counted.
        expected: For each member that is to come to the next round, its pace and its steps so far.
        left_out: Why the change of a member has not counted.
        evaluates: If members evaluate this result, the kind of its line in the metrics; else "".
        has_ended: Whether it is the last one.
        trained: The training loss summed over the samples since the last evaluation, those samples, and their seconds.
        scores: The latest evaluation, pooled over the data sets; with the number of samples as "held_out".
        oldest: The oldest round that may still have files.
        offset: The bytes of the metrics before the `lines` of this round.
    """

    run: str
    rules: Rules
    sizes: Mapping[str, int]
    samples: int = 0
    seconds: float = 0.0
    sharing: float = 1.0
    cursors: Mapping[str, int] = field(default_factory=dict)
    tickets: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    expected: Mapping[str, tuple[float, int]] = field(default_factory=dict)
    left_out: Mapping[str, str] = field(default_factory=dict)
    evaluates: str = ""
    has_ended: bool = False
    trained: tuple[float, int, float] = 0.0, 0, 0.0
    scores: Mapping[str, float] = field(default_factory=dict)
    oldest: int = 0
    offset: int = 0
    lines: str = ""

    @classmethod
    def of(cls, stored: Mapping[str, Any]) -> "Ledger":
        """Return the ledger of which `stored` has made these plain values."""
        return cls(**{**stored, "rules": Rules(**stored["rules"])})

    def stored(self) -> dict[str, Any]:
        """Return the ledger in plain values."""
        return {**vars(self), "rules": self.rules._asdict()}

    @property
    def pool(self) -> int:
        """The samples of an epoch: those of all data sets."""
        return sum(self.sizes.values())

    @property
    def total(self) -> int:
        """The samples after which the run ends."""
        return self.rules.schedule_steps * self.rules.batch or self.rules.epochs * self.pool

    @property
    def steps(self) -> int:
        """The length of the schedule."""
        return self.rules.schedule_steps or self.rules.epochs * math.ceil(self.pool / self.rules.batch)

    def step_at(self, samples: int) -> int:
        """Return the step of the schedule that follows so many `samples`, from 0."""
        if self.rules.schedule_steps:
            return min(self.steps, samples // self.rules.batch)
        epochs, rest = divmod(samples, self.pool)
        return min(self.steps, epochs * math.ceil(self.pool / self.rules.batch) + rest // self.rules.batch)

    @property
    def step(self) -> int:
        """The steps of the schedule that are done."""
        return self.step_at(self.samples)

    def epoch(self, has_ended: bool = False) -> int:
        """Return the epoch of the latest step, from 1; or the one that `has_ended` in the latest round."""
        epochs = min(self.samples, self.total) / self.pool
        return max(1, math.floor(epochs) if has_ended and self.samples < self.total else math.ceil(epochs))

    def line(self, kind: str, **values: Any) -> str:
        """Return a line of the metrics at this point of the run."""
        return json.dumps({"kind": kind, "step": self.step, "epoch": self.epoch(kind == "epoch"), **values}) + "\n"


def weights_of(reports: Mapping[str, Report], by_samples: bool = True) -> dict[str, float]:
    """Return the weight of each member's change. Without `by_samples`, all data sets count equally."""
    trained = {name: one for name, one in reports.items() if one.samples}
    of_data = Counter[str]()
    for one in trained.values():
        of_data[one.data] += one.samples
    raw = {name: (one.size if by_samples else 1) * one.samples / of_data[one.data] for name, one in trained.items()}
    return {name: one / sum(raw.values()) for name, one in raw.items()}


def effective_samples(reports: Mapping[str, Report], weights: Mapping[str, float]) -> int:
    """Return how many samples a round counts as. With one data set, these are all that members have trained on."""
    return round(1 / sum(weight**2 / reports[name].samples for name, weight in weights.items())) if weights else 0


def _report_in(change: Arrays, base: Arrays) -> Report:
    """Return the report of a change. Raise `ValueError` unless all its numbers are finite and fit the `base`."""
    report = Report(**run_notes(change["run"]))
    counts = report.size - 1, report.batch - 1, report.steps, report.samples, report.wants, report.held_out
    if not all(type(one) is int and one >= 0 for one in counts) or (report.samples and not report.steps):
        raise ValueError("its counts are wrong")
    if not all(map(math.isfinite, (report.pace, *report.means.values(), *report.scores.values()))):
        raise ValueError("its results are not finite")
    if not report.samples:
        return report
    for key in _averaged(base):
        if (array := change[key]).shape != base[key].shape:
            raise ValueError(f"{key} has another shape")
        if key.startswith(VALUES) and not np.isfinite(array).all():
            raise ValueError(f"{key.removeprefix(VALUES)} is not finite")
        if (np.isfinite(base[key]) & ~np.isfinite(array)).any():
            raise ValueError(f"{key} is not finite")
    return report


def _averaged(arrays: Iterable[str]) -> list[str]:
    return [key for key in arrays if key.startswith((VALUES, f"{STATISTICS}/"))]


def next_result(
    base: Result, velocity: Arrays, oldest: int, files: Mapping[str, Path], seconds: float, eval_every: int | None
) -> tuple[Result, Arrays]:
    """Return the result that follows `base`, and its velocity.

    Args:
        base: The result from which the round has started.
        velocity: Its velocity; empty at first.
        oldest: The oldest round that is not deleted.
        files: The change of each member.
        seconds: The time of the round.
        eval_every: Members evaluate once in so many steps of the schedule; if None, after each epoch.
    """
    before = Ledger.of(base.ledger)
    changes, reports, left_out = dict[str, Arrays](), dict[str, Report](), dict[str, str]()
    for name, path in files.items():
        try:
            changes[name] = open_change(path)
            reports[name] = _report_in(changes[name], base.arrays)
        except (UsageError, OSError, KeyError, TypeError, AttributeError):
            left_out[name] = "its file is damaged, or cannot be read"
        except FAULTS as error:
            left_out[name] = str(error)
    weights = weights_of(reports, before.rules.by_samples)
    arrays, velocity = _moved(base.arrays, velocity, changes, weights, before.rules)
    ledger = _following(before, reports, weights, seconds, eval_every)
    lines = [*_evaluation(before, ledger), *_events(before, ledger, reports, left_out)]
    if weights:
        heaviest = reports[max(weights, key=weights.__getitem__)]
        means = {
            key: sum(weight * reports[name].means.get(key, value) for name, weight in weights.items())
            for key, value in heaviest.means.items()
        }
        counts = {"samples": ledger.samples - before.samples, "seconds": seconds, "members": len(weights)}
        lines.append(ledger.line("step", **means | counts))
    offset = before.offset + len(before.lines)
    ledger = replace(ledger, left_out=left_out, oldest=oldest, offset=offset, lines="".join(lines))
    origin = base.origin._replace(step=ledger.step)
    return base._replace(number=base.number + 1, origin=origin, arrays=arrays, ledger=ledger.stored()), velocity


def _moved(
    base: Arrays, velocity: Arrays, changes: Mapping[str, Arrays], weights: Mapping[str, float], rules: Rules
) -> tuple[Arrays, Arrays]:
    """Return the arrays and the velocity after the outer step. Attributes of layers are the heaviest member's."""
    if not weights:
        return base, velocity
    means = {key: np.zeros_like(base[key]) for key in _averaged(base)}
    for name, weight in weights.items():
        for key, mean in means.items():
            mean += weight * changes[name][key]
    heaviest, velocities = changes[max(weights, key=weights.__getitem__)], {}
    for key in (key for key in means if key.startswith(VALUES)):
        start, place = base[key].copy(), VELOCITY + key.removeprefix(VALUES)
        own = velocities[place] = velocity[place] if velocity else np.zeros_like(start)
        outer_step(start.reshape(-1), own.reshape(-1), means[key].reshape(-1), rules.outer_lr, rules.momentum)
        means[key] = start
    attributes = {key: heaviest[key] for key in heaviest if key.startswith(f"{LAYERS}/")}
    return means | attributes, velocities if rules.momentum else {}


def _following(
    before: Ledger, reports: Mapping[str, Report], weights: Mapping[str, float], seconds: float, eval_every: int | None
) -> Ledger:
    """Return the ledger after a round with these `reports`, but for its lines."""
    cursors, tickets = dict(before.cursors), {}
    for name, one in reports.items():
        first = cursors.get(one.order, 0)
        tickets[name], cursors[one.order] = (first, first + one.wants), first + one.wants
    samples = effective_samples(reports, weights)
    loss = samples * sum(weight * reports[name].means.get("loss", 0.0) for name, weight in weights.items())
    so_far = (0.0, 0, 0.0) if before.evaluates else before.trained
    has_ended = before.samples >= before.total  # the round has only evaluated
    after = replace(
        before,
        sizes=before.sizes if has_ended else {**before.sizes, **{one.data: one.size for one in reports.values()}},
        samples=before.samples + samples,
        seconds=before.seconds + (seconds if samples else 0.0),
        sharing=samples / max(one.samples for one in reports.values()) if samples else before.sharing,
        cursors=cursors,
        tickets=tickets,
        expected={
            name: (one.pace, before.expected.get(name, (0.0, 0))[1] + one.steps)
            for name, one in reports.items()
            if not (one.leaves or has_ended)
        },
        has_ended=has_ended,
        trained=(so_far[0] + loss, so_far[1] + samples, so_far[2] + seconds),
        scores=_pooled(reports) if before.evaluates else before.scores,
    )
    period = eval_every or math.ceil(after.pool / after.rules.batch)
    is_due = after.step // period > after.step_at(before.samples) // period or after.samples >= after.total
    kind = "epoch" if eval_every is None or after.samples >= after.total else "evaluation"
    return replace(after, evaluates=kind if is_due and not has_ended else "")


def _pooled(reports: Mapping[str, Report]) -> dict[str, float]:
    """Return the mean of the data sets' scores, by their held-out samples."""
    of_data = {one.data: one for one in reports.values() if one.scores}.values()
    if not (count := sum(one.held_out for one in of_data)):
        return {}
    names = [name for name in next(iter(of_data)).scores if all(name in one.scores for one in of_data)]
    means = {name: sum(one.held_out / count * one.scores[name] for one in of_data) for name in names}
    return means | {"held_out": count}


def _evaluation(before: Ledger, after: Ledger) -> Iterator[str]:
    """Yield the line of the evaluation that members have made at the start of a round, if any."""
    if before.evaluates:
        loss, samples, seconds = before.trained
        scores = {f"test_{name}": value for name, value in after.scores.items() if name != "held_out"}
        trained = {"train_loss": loss / (samples or 1), **scores, "samples_per_second": samples / (seconds or 1)}
        yield before.line(before.evaluates, **trained, seconds=before.seconds)


def _events(before: Ledger, after: Ledger, reports: Mapping[str, Report], left_out: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each member that has come or gone in a round."""
    events = [f"{name} is left out: {why}" for name, why in left_out.items()]
    for name, one in reports.items():
        if name not in before.expected and (one.steps or not one.leaves):
            events.append(f"{name} joins, with {counted(one.ranks, 'rank')} and {counted(one.size, 'sample')}")
    for name in sorted({*before.expected, *reports} - {*after.expected, *left_out}):
        steps = before.expected.get(name, (0.0, 0))[1] + (reports[name].steps if name in reports else 0)
        if steps:
            events.append(f"{name} {'leaves' if name in reports else 'is missing'} after {counted(steps, 'step')}")
    for event in events:
        yield before.line("member", event=event, time=time.time())

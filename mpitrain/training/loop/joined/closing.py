"""What closing a round computes: which changes count, the weight of each, the outer step, and the next ledger.

Members with the same data count by the samples that they have trained on. Sites count by their sizes, as in FedAvg.
So the samples of a small site bring the run less far: a round counts as many samples as would give one mean
gradient the same variance (the effective sample size of Kish, Survey sampling, 1965).
"""

import math
import statistics
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import FAULTS
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError
from mpitrain.parallel.strategies.diloco import Settings, adapted_settings, outer_step
from mpitrain.training.batches.held_out import with_earlier
from mpitrain.training.loop.joined.ledger import MUCH_LARGER, VALUES, Ledger, Report
from mpitrain.training.store.checkpoint import LAYERS, STATISTICS, run_notes
from mpitrain.training.store.rounds import Arrays, Result, read_change
from mpitrain.training.upgrade.joined import without_paces

VELOCITY = "velocity/"

TOO_LARGE = "it is far larger than those accepted so far"

FAR = 20
"""How many times larger than usual a change may be."""

FAR_FROM_WEIGHTS = 10
"""How many times larger than the weights a change may be, if its member's loss has fallen."""

FAR_STATISTICS = 1e6
"""How many times larger the running statistics may become in a round."""


class Given(NamedTuple):
    """A member's `report`, the `norm` of its change, and that of its running `statistics`."""

    report: Report
    norm: float
    statistics: float

    @property
    def rates(self) -> float:
        """The sum of the learning rates of its steps, with which a change grows."""
        return self.report.steps * self.report.means.get("lr", 1.0)


def weights_of(reports: Mapping[str, Report], by_samples: bool = True) -> dict[str, float]:
    """Return the weight of each member's change. Without `by_samples`, all sites count equally."""
    trained = {name: one for name, one in reports.items() if one.samples}
    of_data = Counter[str]()
    for one in trained.values():
        of_data[one.data] += one.samples
    raw = {name: (one.size if by_samples else 1) * one.samples / of_data[one.data] for name, one in trained.items()}
    return {name: one / sum(raw.values()) for name, one in raw.items()}


def effective_samples(reports: Mapping[str, Report], weights: Mapping[str, float]) -> int:
    """Return how many samples a round counts as. With one site, these are all that members have trained on."""
    return round(1 / sum(weight**2 / reports[name].samples for name, weight in weights.items())) if weights else 0


def next_result(
    base: Result, velocity: Arrays, oldest: int, files: Mapping[str, Path], seconds: float, eval_every: int | None
) -> tuple[Result, Arrays]:
    """Return the result that follows `base`, and its velocity. Only one change is in memory at a time.

    Args:
        base: The result from which the round has started.
        velocity: Its velocity; empty at first.
        oldest: The oldest round that is not deleted.
        files: The change of each member.
        seconds: The time of the round.
        eval_every: Members evaluate once in so many steps of the schedule; if None, after each epoch.
    """
    before = Ledger.of(base.ledger)
    given = dict[str, Given]()
    left_out = dict[str, str]()
    for name, path in files.items():
        try:
            given[name] = _checked(read_change(path), base.arrays)
        except (UsageError, OSError, KeyError, TypeError, AttributeError):
            left_out[name] = "its file is damaged, or cannot be read"
        except FAULTS as error:
            left_out[name] = str(error)
    left_out |= dict.fromkeys(too_large(given, base.arrays, before), TOO_LARGE)
    given = {name: one for name, one in given.items() if name not in left_out}
    reports = {name: one.report for name, one in given.items()}
    before = before.lengthened(max((one.length for one in reports.values()), default=0))

    weights = weights_of(reports, before.rules.by_samples)
    ledger = _following(before, reports, weights, seconds, eval_every)
    arrays = base.arrays
    if weights:
        heaviest = max(weights, key=weights.__getitem__)
        settings = _outer_settings(ledger, reports[heaviest].rates[0])
        arrays, velocity = _moved(arrays, velocity, files, weights, heaviest, settings)
    ledger = replace(
        ledger,
        left_out=left_out,
        usual=max(before.usual, _typical(given.values())),
        oldest=oldest,
        offset=before.offset + len(before.lines),
        lines="".join(_lines(before, ledger, reports, weights, left_out, seconds)),
    )
    notes = {**base.notes, "split": _with_sites(base.notes.get("split", {}), reports.values())}
    origin = base.origin._replace(step=ledger.step)
    return Result(
        base.number + 1, origin, base.schema, arrays, ledger.stored(), notes
    ), velocity if ledger.rules.momentum or ledger.rules.adapts else {}


# Which changes count


def _checked(change: Arrays, base: Arrays) -> Given:
    """Return what a member has given. Raise `ValueError` unless all its numbers are finite and fit the `base`."""
    report = Report(**without_paces(run_notes(change["run"])))
    counts = report.size - 1, report.batch - 1, report.steps, report.samples, report.wants, report.held_out
    if not all(type(one) is int and one >= 0 for one in counts) or (report.samples and not report.steps):
        raise ValueError("its counts are wrong")
    if not all(map(math.isfinite, (*report.rates, *report.means.values(), *report.scores.values()))):
        raise ValueError("its results are not finite")
    if not report.samples:
        return Given(report, 0.0, 0.0)
    for key in _averaged(base):
        if change[key].shape != base[key].shape:
            raise ValueError(f"{key} has another shape")
        if (np.isfinite(base[key]) & ~np.isfinite(change[key])).any():
            raise ValueError(f"{key.removeprefix(VALUES)} is not finite")
    return Given(report, _norm(change, VALUES), _norm(change, STATISTICS))


def _averaged(arrays: Iterable[str]) -> list[str]:
    return [key for key in arrays if key.startswith((VALUES, f"{STATISTICS}/"))]


def _norm(arrays: Arrays, prefix: str) -> float:
    """Return the norm of the finite numbers in those `arrays` whose keys have a `prefix`."""
    own = (one[np.isfinite(one)] for key, one in arrays.items() if key.startswith(prefix))
    return math.hypot(*(math.sqrt(np.einsum("i,i", one, one, dtype=np.float64)) for one in own))


def _typical(given: Iterable[Given]) -> float:
    """Return the median of the norms of some changes, each over its rates; 0 if there is none."""
    return statistics.median_low([one.norm / one.rates for one in given if one.rates > 0] or [0.0])


def too_large(given: Mapping[str, Given], base: Arrays, before: Ledger) -> Iterator[str]:
    """Yield the members whose changes would destroy the model in `base`.

    Such a change is `FAR` times as large as is usual for its learning rates; in the first round, as the others of
    that round. That alone may be healthy: a newcomer that brought new classes to a converged model made a change of
    thousands of times the usual, and four times the weights. So it must also be larger than the weights themselves;
    many times so, if the member's loss has fallen.
    """
    weights = _norm(base, VALUES)
    is_trained = bool(before.samples and weights)  # a run of format 19 has no `usual` at first
    most = FAR * (before.usual if is_trained else _typical(given.values()))
    most_statistics = FAR_STATISTICS * _norm(base, STATISTICS) if is_trained else 0.0  # at first they are only 0 and 1
    for name, one in given.items():
        limit = max(most * one.rates, weights * (FAR_FROM_WEIGHTS if one.report.has_learnt else 1))
        if ((most or is_trained) and one.norm > limit) or 0 < most_statistics < one.statistics:
            yield name


# The next result


def _outer_settings(after: Ledger, lr: float) -> Settings:
    """Return the settings of the outer step that leads to the ledger `after`, at the schedule's rate `lr`."""
    if not after.rules.adapts:
        return Settings(lr, after.rules.outer_lr, after.rules.momentum)
    return adapted_settings(lr if after.samples < after.total else 0.0, after.peak_lr, after.rounds, after.replicas)


def _moved(
    base: Arrays,
    velocity: Arrays,
    files: Mapping[str, Path],
    weights: Mapping[str, float],
    heaviest: str,
    how: Settings,
) -> tuple[Arrays, Arrays]:
    """Return the arrays and the velocity after the outer step. Attributes of layers are the `heaviest` member's."""
    means = {key: np.zeros_like(base[key]) for key in _averaged(base)}
    for name, weight in weights.items():
        change = read_change(files[name])
        for key, mean in means.items():
            mean += weight * change[key]
        if name == heaviest:
            attributes = {key: one.copy() for key, one in change.items() if key.startswith(f"{LAYERS}/")}
    velocities = {}
    for key in (key for key in means if key.startswith(VALUES)):
        start = base[key].copy()
        place = VELOCITY + key.removeprefix(VALUES)
        own = velocities[place] = velocity[place].copy() if velocity else np.zeros_like(start)
        outer_step(start.reshape(-1), own.reshape(-1), means[key].reshape(-1), how.outer_lr, how.momentum)
        means[key] = start
    return means | attributes, velocities


def _with_sites(split: Mapping[str, Any], reports: Iterable[Report]) -> Mapping[str, Any]:
    """Return the `split` that a result stores, with those of the sites that are new in some `reports`."""
    known = {one.get("site") for one in with_earlier(split)}
    new = {one.data: one.split for one in reports if one.split and one.data not in known}
    return {**split, "earlier": [*split.get("earlier", ()), *new.values()]} if new else split


def _following(
    before: Ledger, reports: Mapping[str, Report], weights: Mapping[str, float], seconds: float, eval_every: int | None
) -> Ledger:
    """Return the ledger after a round with these `reports`, but for its lines."""
    cursors = dict(before.cursors)
    tickets = {}
    for name, one in reports.items():
        first = cursors.get(one.order, 0)
        tickets[name] = first, first + one.wants
        cursors[one.order] = first + one.wants
    has_ended = before.samples >= before.total  # the round has only evaluated
    sizes = before.sizes if has_ended else {**before.sizes, **{one.data: one.size for one in reports.values()}}
    shares = sizes if before.rules.by_samples else dict.fromkeys(sizes, 1)
    present = {one.data for one in reports.values()} & shares.keys()
    own = sum(shares[data] for data in present)
    is_alone = bool(own) and any(shares[data] > MUCH_LARGER * own for data in shares.keys() - present)
    share = math.ceil(own / sum(shares.values()) * replace(before, sizes=sizes).total)
    samples = effective_samples(reports, weights)
    samples = min(samples, max(0, share - before.alone)) if is_alone else samples
    alone = before.alone + samples if is_alone or not own else 0
    loss = samples * sum(weight * reports[name].means.get("loss", 0.0) for name, weight in weights.items())
    so_far = (0.0, 0, 0.0) if before.evaluates else before.trained
    staying = {} if has_ended else {name: one for name, one in reports.items() if not one.leaves}
    after = replace(
        before,
        sizes=sizes,
        samples=before.samples + samples,
        seconds=before.seconds + (seconds if samples else 0.0),
        rounds=before.rounds + bool(weights),
        replicas=max(1.0, 1 / sum(weight**2 for weight in weights.values())) if weights else before.replicas,
        peak_lr=max([before.peak_lr, *(one.rates[1] for one in reports.values())]),
        sharing=samples / max(one.samples for one in reports.values()) if samples else before.sharing,
        alone=alone,
        lacks_large_site=is_alone and alone >= share and before.samples + samples < before.total,
        cursors=cursors,
        tickets=tickets,
        members={name: before.members.get(name, 0) + one.steps for name, one in staying.items()},
        has_ended=has_ended,
        trained=(so_far[0] + loss, so_far[1] + samples, so_far[2] + seconds),
        keep=max([before.keep, *(one.keep for one in reports.values())]),
        **_scored(before, reports) if before.evaluates else {},
    )
    period = eval_every or math.ceil(after.pool / after.rules.batch)
    is_due = after.step // period > after.step_at(before.samples) // period or after.samples >= after.total
    kind = "epoch" if eval_every is None or after.samples >= after.total else "evaluation"
    return replace(after, evaluates=kind if is_due and not has_ended else "")


def _scored(before: Ledger, reports: Mapping[str, Report]) -> dict[str, Any]:
    """Return the ledger's fields for the evaluation of the result `before`: the sites' mean, by their held-out samples.

    Only scores of the same sites can be compared. So the search for the best weights begins again with a new site, and
    with one that is back. While a site is away, the others decide.
    """
    sites = {one.data: one for one in reports.values() if one.scores}
    if not (count := sum(one.held_out for one in sites.values())):
        return {"scores": {}}
    names = [name for name in next(iter(sites.values())).scores if all(name in one.scores for one in sites.values())]
    scores = {name: sum(one.held_out / count * one.scores[name] for one in sites.values()) for name in names}
    metric = before.rules.metric
    best = before.best
    own = {data: [one.held_out, one.scores.get(metric), one.scores.get("loss", 0.0)] for data, one in sites.items()}
    theirs = best.get("sites", {})
    common = own.keys() & theirs.keys()

    def rank(of_sites: Mapping[str, Any]) -> tuple[float, float]:
        counts, values, losses = np.array([of_sites[data] for data in sorted(common)]).T
        return before.rules.sign * (counts @ values), -(counts @ losses)

    begins_again = not common or own.keys() > common == theirs.keys() or not own.keys() <= set(before.scored_by)
    if metric in scores and (begins_again or rank(own) > rank(theirs)):
        position = {"step": before.step, "epoch": before.epoch(before.evaluates == "epoch")}
        best = {"metric": metric, "value": scores[metric], "loss": scores.get("loss"), "sites": own, **position}
    return {"scores": scores | {"held_out": count}, "best": best, "scored_by": sorted({*before.scored_by, *sites})}


def _lines(
    before: Ledger,
    after: Ledger,
    reports: Mapping[str, Report],
    weights: Mapping[str, float],
    left_out: Mapping[str, str],
    seconds: float,
) -> Iterator[str]:
    """Yield a round's lines of the metrics: the evaluation at its start, who has come or gone, and its steps."""
    if before.evaluates:
        loss, samples, spent = before.trained
        scores = {f"test_{name}": value for name, value in after.scores.items() if name != "held_out"}
        trained = {"train_loss": loss / (samples or 1), **scores, "samples_per_second": samples / (spent or 1)}
        yield before.line(before.evaluates, **trained, seconds=before.seconds)
    events = [f"{name} is left out: {why}" for name, why in left_out.items()]
    for name, one in reports.items():
        if name not in before.members and (one.steps or not one.leaves):
            events.append(f"{name} joins, with {counted(one.ranks, 'rank')} and {counted(one.size, 'sample')}")
    for name in sorted({*before.members, *reports} - {*after.members, *left_out}):
        if steps := before.members.get(name, 0) + (reports[name].steps if name in reports else 0):
            events.append(f"{name} {'leaves' if name in reports else 'is missing'} after {counted(steps, 'step')}")
    yield from (before.line("member", event=event, time=time.time()) for event in events)
    if weights:
        means = {
            key: sum(weight * reports[name].means.get(key, value) for name, weight in weights.items())
            for key, value in reports[max(weights, key=weights.__getitem__)].means.items()
        }
        counts = {"samples": after.samples - before.samples, "seconds": seconds, "members": len(weights)}
        yield after.line("step", **means | counts)

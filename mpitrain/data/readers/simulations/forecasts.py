"""Samples of a forecast from simulations: which steps make a sample, which are held out, and their statistics.

    steps of a simulation     0 1 2 3 4 5 6 7 8 9      --lead 1 --rollout 2
    samples to train on       0-2  1-3  2-4  3-5  4-6
    held out                  7-9                      5-7 and 6-8 would share steps with both parts

Of `FEWEST_SIMULATIONS` or more, a tenth is held out whole. Of fewer, the last tenth of each.
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

from mpitrain.data.loading.chunked import KEPT, MOST_LANES
from mpitrain.data.loading.fitting import compare_ranges
from mpitrain.data.loading.folders import parts_of_stores
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.readers.simulations.file_sets import Steps, bytes_of, coordinates_of, open_store
from mpitrain.data.readers.simulations.timeline import Timeline, stretches, tolerance_of, usual_step
from mpitrain.data.readers.simulations.variables import (
    Simulations,
    find_variables,
    fit_to_shuffle,
    lanes_of,
    names_in,
    paths_of,
    simulations_in,
)
from mpitrain.data.samples.fields import Forecasts
from mpitrain.data.samples.forecast import Forecast, Variable, duration_text
from mpitrain.data.samples.normalise import LOOKED_AT, Statistics, parts_of
from mpitrain.data.samples.protocols import Converted, Picked, Rows, Stacked
from mpitrain.data.samples.report import Coordinate, Grid
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import Order, epoch_order, order_by_chunks
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError

FEWEST_SIMULATIONS = 5
MEASURED = 1024  # steps, at most, from which the statistics come


def read_forecasts(request: Request) -> Forecasts:
    """Read the files of simulations, for `--lead`."""
    paths, run = paths_of(request), request.schema and request.schema.forecast
    files, (inputs, targets) = find_variables(request, paths, _named(request, paths))
    found = simulations_in(request, paths, files, list(dict.fromkeys([*targets, *inputs])))
    forecast, step = _forecast(request, found, inputs, targets)
    later = forecast.rollout if request.purpose != "predict" else 0
    span = (forecast.history - 1 + later) * forecast.lead
    starts = _starts(request, found.timeline, step, span)
    simulations = counted(len(found.timeline.bounds) - 1, "simulation")
    request.format = f"{counted(len(paths), 'file')} with {counted(len(found.timeline.times), 'step')} of {simulations}"
    train, test, how = starts, starts, "all"
    if request.purpose == "train" and run and run.rollout != forecast.rollout:
        train, test, how = _split_as_run(request, paths, found.timeline, step, starts, span, run)
    elif request.purpose == "train":
        train, test, how = _split(request, paths, found.timeline, starts, span)
    kept = KEPT // len(found.variables)
    rows = {name: fit_to_shuffle(request, steps, kept) for name, steps in found.variables.items()}
    if request.schema is None:
        schema = _measured(request, found, rows, forecast, _steps_of(train, span, forecast.lead))
    else:
        schema = replace(request.schema, forecast=forecast)
    parts = [windows for some in (train, test) for windows in _windows(forecast, rows, some, bool(later))]
    if run and request.purpose != "train":
        names = [one.name for one in forecast.channels]
        request.once(partial(compare_ranges, request, schema, parts[0], names))
    return Forecasts(
        request.name,
        None,
        *parts,
        schema=schema,
        report=request.report(how)._replace(grid=partial(_grid, found, forecast, test, step)),
        own_order=_order(list(rows.values()), train),
        from_path=True,
        complete=not later or _are_complete(request, [found.variables[one.name] for one in forecast.targets]),
    )


def _named(request: Request, paths: Sequence[Path]) -> dict[str, Sequence[str]]:
    """Return the names of the inputs and of the targets. Each defaults to those of the run, or else to the other."""
    inputs, targets = request.options.inputs, request.options.target
    if request.schema is not None:
        inputs, targets = inputs or request.schema.inputs, targets or request.schema.targets
    if not inputs and not targets:
        names = request.once(partial(names_in, paths[0]))
        raise UsageError(f"--lead: expected --target, too, with some variables of {paths[0]}: {listed(names, 30)}")
    return {"--inputs": inputs, "--target": () if request.purpose == "predict" else targets}


def _forecast(request: Request, found: Simulations, inputs: list[str], targets: list[str]) -> tuple[Forecast, float]:
    """Return the variables and steps that the options or the run ask for, and the step in the unit of the times."""

    def variables(names: Sequence[str]) -> tuple[Variable, ...]:
        return tuple(Variable(name, next(iter(found.variables[name].arrays.values())).unit) for name in names)

    options, inputs = request.options, inputs or targets
    varying = [name for name in inputs if name not in found.constants]
    if fixed := [name for name in targets if name in found.constants]:
        raise UsageError(f"--target {fixed[0]}: it has no time, expected a variable that changes; give it to --inputs")
    if not varying:
        raise UsageError(f"--inputs {' '.join(inputs)}: none has time, expected a variable that changes, too")
    step = usual_step(found.timeline)
    time, unit = found.timeline.clock.duration(step or 1)
    forecast = Forecast(
        lead=options.lead or 1,
        history=options.history or 1,
        rollout=options.rollout or 1,
        varying=variables(varying),
        constants=variables([name for name in inputs if name in found.constants]),
        targets=variables(targets or varying),
        step=time,
        step_unit=unit,
        rises=found.rises,
    )
    if request.schema is not None:
        forecast, step = _as_in_run(request, request.schema, found, forecast, step)
    if forecast.rollout > 1 and (lacking := [one.name for one in forecast.varying if one not in forecast.targets]):
        remedy = "add it to --target, or use --rollout 1" if request.schema is None else "use --rollout 1"
        raise UsageError(
            f"--rollout {forecast.rollout}: the input {lacking[0]} has a time axis and is not predicted, expected "
            f"every such input among the targets, since they are the next inputs; {remedy}"
        )
    return forecast, step or 1


def _as_in_run(
    request: Request, schema: Schema, found: Simulations, own: Forecast, step: float | None
) -> tuple[Forecast, float | None]:
    """Return the run's forecast with the rollout that is asked for, and its step. Raise `UsageError` for other data."""
    run, options, clock = schema.forecast, request.options, found.timeline.clock
    assert run is not None
    for option, given, known in (("--lead", options.lead, run.lead), ("--history", options.history, run.history)):
        if given not in (None, known):
            raise UsageError(f"{option} {given}: expected {known} as in the run; omit it")
    if len(found.space) != len(schema.shape) - 1:
        raise UsageError(
            f"{request.path}: fields of {counted(len(found.space), 'dimension')}, expected {len(schema.shape) - 1} as "
            f"in the run"
        )
    if flipped := [axis for axis, rises in own.rises.items() if run.rises.get(axis, rises) != rises]:
        raise UsageError(
            f"{request.path}: {flipped[0]} {'rises' if own.rises[flipped[0]] else 'falls'}, expected the other order "
            f"as in the run; reverse that axis"
        )
    roles = {"inputs with time": (own.varying, run.varying), "constant inputs": (own.constants, run.constants)}
    roles |= {} if request.purpose == "predict" else {"targets": (own.targets, run.targets)}
    for role, (ours, theirs) in roles.items():
        if len(ours) != len(theirs):
            names = [listed(one.name for one in some) or "none" for some in (ours, theirs)]
            raise UsageError(f"{request.path}: the {role} are {names[0]}, expected {names[1]} as in the run")
        for one, other in zip(ours, theirs, strict=True):
            if one.unit != other.unit and one.unit and other.unit:
                raise UsageError(
                    f"{request.path}: {one.name} in {one.unit!r}, expected {other.unit!r} as in the run; convert it"
                )
            found.variables[other.name] = found.variables[one.name]
    wanted = Clock(clock.unit, clock.calendar).converted(np.array(run.step), Clock(run.step_unit, clock.calendar))
    ours_apart, theirs_apart = (duration_text(one.step, one.step_unit) for one in (own, run))
    if step is not None and wanted is None:
        request.note(f"steps of {ours_apart} are taken for those of the run, of {theirs_apart}")
    elif step is not None and wanted is not None and abs(step - wanted) > tolerance_of(found.timeline, wanted):
        raise UsageError(
            f"{request.path}: steps of {ours_apart}, expected {theirs_apart} as in the run; resample the data"
        )
    return replace(run, rollout=options.rollout or run.rollout), step or (None if wanted is None else float(wanted))


def _starts(request: Request, timeline: Timeline, step: float, span: int) -> np.ndarray:
    """Return the steps after which `span` more follow without a gap. Raise `UsageError` if there are none."""
    bounds, simulations = stretches(timeline, step), len(timeline.bounds) - 1
    gaps, usual = np.setdiff1d(bounds, timeline.bounds), duration_text(*timeline.clock.duration(step))
    if len(gaps) and span:
        apart = timeline.times[gaps] - timeline.times[gaps - 1]
        if (
            2 * len(gaps) > len(timeline.times) - simulations
            and (abs(apart / step - np.rint(apart / step)) > 0.1).any()
        ):
            raise UsageError(
                f"{request.path}: uneven steps, of {min(apart.min(), step):.6g} to {max(apart.max(), step):.6g}"
                f"{f' {timeline.clock.unit}'.rstrip()}, expected one length; interpolate them, as xarray's interp does"
            )
        first = f"the first after the time {timeline.times[gaps[0] - 1]:.10g} {timeline.clock.units}".strip()
        request.note(f"{counted(len(gaps), 'gap')} where a step is not {usual}, {first}: no sample spans one")
    starts = np.concatenate([np.arange(start, max(start, stop - span)) for start, stop in pairwise(bounds.tolist())])
    if not len(starts):
        raise UsageError(
            f"{request.path}: at most {counted(int(np.diff(bounds).max()), 'step')} in a row, expected {span + 1:,} "
            f"for one sample; give more steps, or a lower --lead, --history or --rollout"
        )
    return starts


def _split(
    request: Request, paths: Sequence[Path], timeline: Timeline, starts: np.ndarray, span: int
) -> tuple[np.ndarray, np.ndarray, str]:
    """Return the starts of the samples to train on and of those held out, and how they were chosen in words."""
    parts = np.array([part != "train" for part in parts_of_stores(request.path, paths)])
    held = np.cumsum([0, *parts[timeline.places[:, 0]]])
    held = held[starts + span + 1] - held[starts]  # steps of each sample
    if (held == 0).any() and (held > span).any():
        return starts[held == 0], starts[held > span], "as the files are named"
    own = [some for some in np.split(starts, np.searchsorted(starts, timeline.bounds[1:-1])) if len(some)]
    if short := len(timeline.bounds) - 1 - len(own):
        request.note(f"{counted(short, 'simulation')} left out, without {span + 1:,} even steps in a row")
    tests = [some[-max(1, len(some) // 10) :] for some in own]
    trains = [some[some + span < test[0]] for some, test in zip(own, tests, strict=True)]
    if len(own) >= FEWEST_SIMULATIONS or (len(own) > 1 and not all(map(len, trains))):
        count = max(1, len(own) // 10)
        chosen = (2 * np.arange(count) + 1) * len(own) // (2 * count)  # files are often sorted by a parameter
        test = np.concatenate([own[number] for number in chosen])
        return np.setdiff1d(starts, test), test, f"{count:,} of {len(own):,} simulations"
    if not len(trains[0]):
        raise UsageError(
            f"{request.path}: {counted(len(timeline.times), 'step')}, expected {span + 1:,} in a row to train on and "
            f"as many others to hold out; give more steps, or a lower --lead, --history or --rollout"
        )
    how = "the end of the time" + f" in each of {len(own)} simulations" * (len(own) > 1)
    return np.concatenate(trains), np.concatenate(tests), how


def _split_as_run(
    request: Request,
    paths: Sequence[Path],
    timeline: Timeline,
    step: float,
    starts: np.ndarray,
    span: int,
    run: Forecast,
) -> tuple[np.ndarray, np.ndarray, str]:
    """Return what `_split` does for another rollout than the run's: what the run has trained on is not held out."""
    own_span = (run.history - 1 + run.rollout) * run.lead
    trained, _, how = _split(request, paths, timeline, _starts(request, timeline, step, own_span), own_span)
    seen = np.cumsum([0, *np.isin(np.arange(len(timeline.times)), _steps_of(trained, own_span, 1))])
    is_new = seen[starts + span + 1] == seen[starts]
    if not is_new.any():
        raise UsageError(
            f"--rollout {request.options.rollout}: the run has held out fewer than {span + 1:,} steps in a row, "
            f"expected so many for one sample; use a lower --rollout, or other --data"
        )
    return starts[~is_new], starts[is_new], how


def _steps_of(starts: np.ndarray, span: int, lead: int) -> np.ndarray:
    """Return the steps that these samples hold."""
    return np.unique(np.concatenate([starts + later for later in range(0, span + 1, lead)]))


def _windows(forecast: Forecast, rows: dict[str, Rows], starts: np.ndarray, labelled: bool) -> tuple[Rows, Rows]:
    """Return the inputs and the targets of the samples at `starts`. Unless they are `labelled`, targets are zeros."""
    steps = [starts + number * forecast.lead for number in range(forecast.history + forecast.rollout * labelled)]
    varying = [Picked(rows[one.name], places) for places in steps[: forecast.history] for one in forecast.varying]
    inputs = Stacked(varying + [Picked(rows[one.name], starts) for one in forecast.constants])
    if not labelled:
        return inputs, np.broadcast_to(np.int8(0), (*inputs.shape[:-1], len(forecast.targets)))
    later = steps[forecast.history :]
    targets = Stacked([Picked(rows[one.name], places) for places in later for one in forecast.targets])
    last = (*[forecast.rollout] * (forecast.rollout > 1), len(forecast.targets))
    return inputs, Converted(targets, lambda some: some.reshape(*some.shape[:-1], *last), shift=0)


def _grid(found: Simulations, forecast: Forecast, starts: np.ndarray, step: float) -> Grid:
    """Return the coordinates of the predictions from `starts`: the `start` of each, and the `time` that it is for."""
    timeline, variable = found.timeline, found.variables[forecast.varying[0].name]
    newest = starts + (forecast.history - 1) * forecast.lead
    ahead = forecast.lead * np.arange(1, forecast.rollout + 1)
    bounds = stretches(timeline, step)
    last = bounds[np.searchsorted(bounds, newest, "right"), np.newaxis] - 1
    later = newest[:, np.newaxis] + ahead
    times = timeline.times[np.minimum(later, last)] + np.maximum(later - last, 0) * step  # the data's, if they have it
    files, members, _ = variable.places[newest].T
    several = len(timeline.bounds) > 2
    first = "sample" if several else "start" if forecast.rollout > 1 else "time"
    axes = (first, "lead")[: 1 + (forecast.rollout > 1)]
    coordinates = {
        "start": timeline.coordinate([first], timeline.times[newest]),
        "time": timeline.coordinate(axes, times.reshape(times.shape[: len(axes)])),
    }
    if forecast.rollout > 1:
        units = {"units": forecast.step_unit} if forecast.step_unit else {}
        coordinates["lead"] = Coordinate(["lead"], ahead * forecast.step, units)
    if several:
        folder = os.path.commonpath(variable.files.paths)
        names = [os.path.relpath(path, folder).encode(errors="replace") for path in variable.files.paths]
        coordinates["simulation"] = Coordinate([first], np.searchsorted(timeline.bounds, newest, "right") - 1)
        if len(names) > 1:
            coordinates["file"] = Coordinate([first], np.array([names[file] for file in files], object))
        if members.any():
            coordinates["member"] = Coordinate([first], members)
    coordinates |= coordinates_of(open_store(variable.files.paths[files[0]]), variable.name, found.space)
    return Grid((*axes, *found.space), coordinates)


def _order(variables: Sequence[Rows], starts: np.ndarray) -> "partial[Order] | None":
    """Return the order that reads each chunk once in an epoch; None if any order will do."""
    large = [one for one in variables if isinstance(one, Steps) and one.steps_in_chunk > 1 and bytes_of(one) > one.kept]
    if not large:
        return None
    slowest = min(large, key=lambda steps: lanes_of(steps, steps.kept))
    bounds = np.unique(np.searchsorted(starts, slowest.bounds))
    return partial(order_by_chunks, bounds, min(MOST_LANES, lanes_of(slowest, slowest.kept)))


def _measured(
    request: Request, found: Simulations, rows: dict[str, Rows], forecast: Forecast, steps: np.ndarray
) -> Schema:
    """Return the schema with the statistics of the `steps` to train on. Collective."""
    whole = next(iter(found.variables.values()))
    most = max(1, min(MEASURED, LOOKED_AT * len(whole) // bytes_of(whole)))
    some = np.sort(steps[epoch_order(len(steps), 0, 0)[:most]])  # even spacing might meet one hour of each day

    def measure(name: str) -> tuple[float, float]:
        own = rows[name]
        own = replace(own, kept=0) if isinstance(own, Steps) else own
        try:
            mean, deviation = Statistics.of(Stacked([Picked(own, some)]))
        except UsageError as error:
            raise UsageError(f"{request.path}: {name}: {error}" if "infinite" in str(error) else str(error)) from None
        return float(mean[0]), float(deviation[0])

    what = ["statistics", list(rows), found.space, forecast.lead, forecast.history, forecast.rollout]
    numbers = request.prepared(what, lambda draft: draft.team.map("measuring the variables", measure, list(rows))).about
    mean, deviation = (dict(zip(rows, column, strict=True)) for column in zip(*numbers, strict=True))
    return Schema(
        kind="series" if len(found.space) == 1 else "images",
        shape=(*whole.shape[1:], len(forecast.channels)),
        mean=tuple(mean[one.name] for one in forecast.channels),
        deviation=tuple(deviation[one.name] for one in forecast.channels),
        inputs=tuple(one.name for one in forecast.varying + forecast.constants),
        axes=found.space,
        targets=tuple(one.name for one in forecast.targets),
        target_mean=tuple(mean[one.name] for one in forecast.targets),
        target_deviation=tuple(deviation[one.name] for one in forecast.targets),
        edition=request.rules.edition,
        per_position=True,
        forecast=forecast,
    )


def _are_complete(request: Request, targets: Sequence[Steps]) -> bool:
    """Return whether no value of the targets is missing; False if they are too many to look at. Collective."""
    if len(targets[0]) > MEASURED or bytes_of(targets[0]) > LOOKED_AT:
        return False

    def has_gaps(steps: Steps) -> bool:
        return any(np.isnan(part).any() for part in parts_of(Stacked([steps])))

    what = ["missing targets", [steps.name for steps in targets]]
    return not any(request.prepared(what, lambda draft: draft.team.map("reading the targets", has_gaps, targets)).about)

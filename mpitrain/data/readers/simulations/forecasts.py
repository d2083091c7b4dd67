"""Samples of a forecast from simulations: which steps make a sample, which are held out, and their statistics.

    steps of a simulation     0 1 2 3 4 5 6 7 8 9      --lead 1 --rollout 2
    samples to train on       0-2  1-3  2-4  3-5  4-6
    held out                  7-9                      5-7 and 6-8 would share steps with both parts

Of `FEWEST_SIMULATIONS` or more, a tenth is held out whole. Of fewer, the last tenth of each.
But simulations with the same dates, as the members of an ensemble, know each other's weather: no held-out date is
trained on.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from mpitrain.data.loading.chunked import KEPT, MOST_LANES
from mpitrain.data.loading.fitting import compare_ranges
from mpitrain.data.loading.holdout import all_dates_are_shared, first_held_date
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations import axis_roles, scales
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.readers.simulations.file_sets import File, FileSet
from mpitrain.data.readers.simulations.forecast_labels import ForecastLabels, Source
from mpitrain.data.readers.simulations.steps import Steps, fit_to_shuffle, lanes_of
from mpitrain.data.readers.simulations.timeline import (
    Stride,
    Timeline,
    has_half_days,
    months_of,
    note_unread_dates,
    steps_at,
    stretches,
    times_after,
    tolerance_of,
    usual_step,
)
from mpitrain.data.readers.simulations.units import units_differ
from mpitrain.data.readers.simulations.variables import Simulations, check_levels, simulations_in, surveyed
from mpitrain.data.samples.field_keys import FieldAxes
from mpitrain.data.samples.fields import Forecasts
from mpitrain.data.samples.forecast import Forecast, Variable, duration_text
from mpitrain.data.samples.protocols import Converted, Picked, Rows, Stacked, bytes_of
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import Order, order_by_chunks
from mpitrain.data.wording import counted, in_order_of, listed, resolved
from mpitrain.errors import UsageError

FEWEST_SIMULATIONS = 5


def read_forecasts(request: Request) -> Forecasts:
    """Read the files of simulations, for `--lead`."""
    file_set, run = FileSet(request), request.schema and request.schema.forecast
    files, inputs, targets = _named(file_set)
    found = _simulations(file_set, files, inputs, targets)
    forecast, stride, sources = _forecast(request, found, inputs, targets)
    axes = found.axes if request.schema is None else request.schema.known_axes
    paths, timeline, labelled = file_set.paths, found.timeline, request.purpose != "predict"
    note_unread_dates(request, timeline)
    span = (forecast.history - 1 + forecast.rollout * labelled) * stride.steps
    kept = KEPT // len(found.variables)
    rows = {name: fit_to_shuffle(request, steps, kept) for name, steps in found.variables.items()}
    windows = _Windows(found, axes, rows, *sources, stride)
    starts = windows.with_forcings(request, forecast, _starts(request, timeline, stride.time, span))
    request.format = f"{counted(len(timeline.times), 'step')} of {counted(len(timeline.bounds) - 1, 'simulation')}"
    request.format = f"{counted(len(paths), 'file')} with " * (request.dataset is None) + request.format
    train, test, how = starts, starts, "all"
    if request.purpose == "train" and run and run.rollout != forecast.rollout:
        train, test, how = _split_as_run(
            request, _held_steps(file_set, found), timeline, stride.time, starts, span, run
        )
    elif request.purpose == "train":
        train, test, how = _split(request, _held_steps(file_set, found), timeline, starts, span)
    if request.schema is None:
        schema = _measured(file_set, windows, forecast, train, span)
    else:
        schema = replace(request.schema, forecast=forecast)
    assert schema.forecast is not None
    forecast = schema.forecast
    parts = [one for some in (train, test) for one in windows.of(forecast, some, labelled)]
    if run and request.purpose != "train":
        one_step = windows.of(replace(forecast, rollout=1), starts, labelled=False)[0]
        request.once(partial(compare_ranges, request, schema, one_step, [one.name for one in forecast.channels]))
    newest = test + (forecast.history - 1) * stride.steps
    labels = ForecastLabels(file_set, found, forecast, axes, windows.targets | windows.inputs, stride, newest)
    turned = [1 + place for place, axis in enumerate(found.axes.with_role("space")) if axis.name in found.turned]
    stored = {source.name: windows.channels(source, found.variables) for source in windows.targets.values()}
    has_no_mask = labelled and not any(set(schema.missing_with) - {None, *forecast.newest})
    return Forecasts(
        request.name,
        None,
        *parts,
        schema=schema,
        report=request.report(how)._replace(grid=labels.grid, turned=tuple(turned)),
        own_order=_order([one for name, one in rows.items() if len(one) == len(timeline.times)], train),
        from_path=True,
        complete=not labelled or (has_no_mask and scales.are_complete(request, repr(windows.targets), stored)),
    )


def _arrays_of_run(request: Request, variables: Sequence[Variable]) -> list[str]:
    """Return the arrays that hold some variables of the run."""
    assert request.schema is not None
    return request.schema.known_axes.arrays_of(one.name for one in variables)


def _named(file_set: FileSet) -> tuple[list[File], list[str], list[str]]:
    """Return what the files hold of the inputs and the targets, and their names. Collective.

    Each defaults to those of the run, or else stays empty.
    """
    request, run = file_set.request, file_set.request.schema and file_set.request.schema.forecast
    inputs, targets = list(request.options.inputs), list(request.options.target)
    if run:
        inputs = inputs or _arrays_of_run(request, run.varying + run.constants)
        targets = targets or _arrays_of_run(request, run.targets)
    names = list(dict.fromkeys(name for own in file_set.names for name in own))
    if not inputs and not targets:
        raise UsageError(
            f"--lead: expected --target, too, with some variables of {file_set.paths[0]}: {listed(names, 30)}"
        )
    given = {"--inputs": inputs, "--target": [] if request.purpose == "predict" else targets}
    wanted = [name for text in (*given["--target"], *inputs) for name in (text, *text.split(","))]
    file_set.choose(wanted)
    files = surveyed(file_set, set(wanted))
    found = dict.fromkeys(name for file in files for name in file.arrays)
    every = list(dict.fromkeys([*names, *found]))
    inputs, targets = (
        resolved(option, some, every, f"the variables of {request.path}") for option, some in given.items()
    )
    labels = {name.lower() for file in files for name in file.referred}.union(axis_roles.TIME_NAMES)
    if unused := [name for name in names if name not in found and name.rpartition("/")[2].lower() not in labels]:
        request.note(f"not used: {listed(unused)}")
    return files, inputs, targets


def _simulations(file_set: FileSet, files: Sequence[File], inputs: list[str], targets: list[str]) -> Simulations:
    """Return the steps of the inputs and the targets, with what a run knows of them. Collective."""
    request, run = file_set.request, file_set.request.schema and file_set.request.schema.forecast
    changing = _arrays_of_run(request, run.varying + run.targets) if run else []
    forcings = (
        _arrays_of_run(request, run.forcings) if run else [name for name in inputs if name not in (targets or inputs)]
    )
    constants = _arrays_of_run(request, run.constants) if run else []
    return simulations_in(file_set, files, list(dict.fromkeys([*targets, *inputs])), forcings, changing, constants)


Sources = dict[str, Source]


def _forecast(
    request: Request, found: Simulations, inputs: list[str], targets: list[str]
) -> tuple[Forecast, Stride, tuple[Sources, Sources]]:
    """Return what the options or the run ask for, the steps of one prediction, and where inputs and targets are."""

    def variables(names: Sequence[str]) -> tuple[Variable, ...]:
        return tuple(Variable(entry, _unit(found, name)) for name in names for entry in found.axes.entries(name))

    options, inputs = request.options, inputs or targets
    varying = [name for name in inputs if name not in found.constants]
    constants = [name for name in inputs if name in found.constants]
    if fixed := [name for name in targets if name in found.constants]:
        raise UsageError(f"--target {fixed[0]}: it has no time, expected a variable that changes; give it to --inputs")
    if not varying:
        raise UsageError(f"--inputs {' '.join(inputs)}: none has time, expected a variable that changes, too; add one")
    step = usual_step(found.timeline)
    if request.schema is not None and (run := request.schema.forecast) is not None:
        sources = _sources(request, found, "inputs with time", varying, run.varying)
        sources |= _sources(request, found, "constant inputs", constants, run.constants)
        of_targets = {} if request.purpose == "predict" else _sources(request, found, "targets", targets, run.targets)
        stride = _stride_of_run(request, run, found.timeline, step)
        return replace(run, rollout=options.rollout or run.rollout), stride, (sources, of_targets)
    time, unit = found.timeline.clock.duration(step or 1)
    forecast = Forecast(
        lead=options.lead or 1,
        history=options.history or 1,
        rollout=options.rollout or 1,
        varying=variables(varying),
        constants=variables(constants),
        targets=variables(targets or varying),
        step=time,
        step_unit=unit,
        rises={axis.name: axis.rises for axis in found.axes.with_role("space") if axis.rises is not None},
        months=months_of(found.timeline, step or 1),
        may_be_mid_month=has_half_days(found.timeline) or found.timeline.clock.calendar == "360_day",
    )
    own = {
        name: Source(name, [range(len(axis.entries)) for axis in found.axes.channel_axes(name)])
        for name in found.variables
    }
    stride = Stride(forecast.lead, step or 1, forecast.months)
    return forecast, stride, ({name: own[name] for name in inputs}, {name: own[name] for name in targets or varying})


def _unit(found: Simulations, name: str) -> str:
    return next(iter(found.variables[name].arrays.values())).unit


def _sources(request: Request, found: Simulations, what: str, names: Sequence[str], run: Sequence[Variable]) -> Sources:
    """Return where some variables of the `run` are among those with these `names`. Raise `UsageError` for others."""
    assert request.schema is not None
    axes, arrays, sources = request.schema.known_axes, _arrays_of_run(request, run), {}
    if len(names) != len(arrays):
        has, wanted = (listed(some) or "none" for some in (names, arrays))
        raise UsageError(f"{request.path}: the {what} are {has}, expected {wanted} as in the run; name as many")
    for array, name in zip(arrays, in_order_of(arrays, names), strict=True):
        unit, expected = _unit(found, name), dict(run)[axes.entries(array)[0]]
        if units_differ(unit, expected):
            raise UsageError(f"{request.path}: {name} in {unit!r}, expected {expected!r} as in the run; convert it")
        check_levels(request, name, array, found.variables[name].arrays.values())
        theirs, ours = axes.channel_axes(array), found.axes.channel_axes(name)
        if len(ours) != len(theirs) or (len(ours) > 1 and axis_roles.matched_axes(request, theirs, ours) != ours):
            has, wanted = (listed(axis.name for axis in some) or "none" for some in (ours, theirs))
            raise UsageError(
                f"{request.path}: the channel axes of {name} are {has}, expected {wanted} as in the run; name them "
                f"with --axes, or transpose them"
            )
        sources[array] = Source(
            name, [axis_roles.chosen_entries(request, *pair) for pair in zip(theirs, ours, strict=True)]
        )
    return sources


def _stride_of_run(request: Request, run: Forecast, timeline: Timeline, step: float | None) -> Stride:
    """Return the steps of one prediction in data with this `step`: the run's, or one that is as long as all those."""
    options, clock = request.options, timeline.clock
    for option, given, known in (("--lead", options.lead, run.lead), ("--history", options.history, run.history)):
        if given not in (None, known):
            raise UsageError(f"{option} {given}: expected {known} as in the run; omit it")
    wanted = Clock(clock.unit, clock.calendar).converted(np.array(run.step), Clock(run.step_unit, clock.calendar))
    theirs_apart = duration_text(run.step, run.step_unit)
    if step is None:  # one state. A run of 0.5.0 has not stored its months, but they gave it an odd mean step
        months = run.months or (
            0 if wanted is None or run.changes or run.step % 1 == 0 else int(clock.months_in(wanted))
        )
        return Stride(run.lead, 1 if wanted is None else float(wanted), months, run.may_be_mid_month)
    ours_apart = duration_text(*clock.duration(step))
    if wanted is None:
        request.note(f"steps of {ours_apart} are taken for those of the run, of {theirs_apart}")
        return Stride(run.lead, step, months_of(timeline, step))
    for steps in (run.lead, 1) if request.purpose != "train" else (run.lead,):
        length, months = wanted * run.lead / steps, run.months * run.lead // steps
        if abs(step - length) <= tolerance_of(timeline, length) or (months and months == months_of(timeline, step)):
            return Stride(steps, step, months if run.changes else months_of(timeline, step))
    raise UsageError(f"{request.path}: steps of {ours_apart}, expected {theirs_apart} as in the run; resample the data")


class _Windows(NamedTuple):
    """Makes samples of the steps of some variables.

    Attributes:
        found: The variables.
        axes: Those of the run.
        rows: The steps of each variable, fit to be shuffled.
        inputs: Where each array of the run's inputs is.
        targets: The same for its targets, if these are read.
        stride: The steps of one prediction.
    """

    found: Simulations
    axes: FieldAxes
    rows: Mapping[str, Rows]
    inputs: Sources
    targets: Sources
    stride: Stride

    @property
    def dimensions(self) -> int:
        """The number of axes of the steps and of space."""
        return 1 + len(self.found.axes.with_role("space"))

    def channels(self, source: Source, rows: Mapping[str, Rows] | None = None) -> Rows:
        """Return the steps of an array of the run as (steps, *space, channels)."""
        steps = (rows or self.rows)[source.name]
        sides = steps.shape[self.dimensions :]
        places = np.arange(np.prod(sides, dtype=int)).reshape(sides)[np.ix_(*source.entries)].ravel()
        flat = Stacked([steps], self.dimensions)
        return (
            flat
            if np.array_equal(places, range(flat.shape[-1]))
            else Converted(flat, lambda some: some[..., places], 0)
        )

    def steps_of(self, name: str, starts: np.ndarray, predictions: int) -> np.ndarray:
        """Return the steps of a variable so many `predictions` after some `starts`; -1 where a forcing lacks one."""
        timeline, own = self.found.timeline, self.found.timelines.get(name)
        if own is None:
            return starts
        is_alike = own is timeline or (
            np.array_equal(own.bounds, timeline.bounds) and np.array_equal(own.times, timeline.times)
        )
        later = starts + predictions * self.stride.steps
        if is_alike and (self.targets or not predictions):  # the samples then lie within the data
            return later
        times = times_after(timeline, starts, np.array([predictions]), self.stride)[:, 0]
        tolerance = min(2 * max(own.precision, timeline.precision) + self.stride.time / 1000, self.stride.time / 2)
        return steps_at(own, times, np.searchsorted(timeline.bounds, starts, "right") - 1, tolerance)

    def with_forcings(self, request: Request, forecast: Forecast, starts: np.ndarray) -> np.ndarray:
        """Return the `starts` for which the files have all forcings. Only `predict` may lose some, with a note."""
        timeline, predictions = self.found.timeline, range(forecast.history + forecast.rollout - 1)
        for name in (self.inputs[array].name for array in self.axes.arrays_of(one.name for one in forecast.forcings)):
            own = self.found.timelines[name]
            is_there = np.zeros(len(starts), bool)
            if len(own.bounds) in (2, len(timeline.bounds)):
                is_there = np.all([self.steps_of(name, starts, ahead) >= 0 for ahead in predictions], axis=0)
            if not is_there.all() and (request.purpose != "predict" or not is_there.any()):
                raise UsageError(
                    f"{request.path}: the forcing {name} has {counted(len(own.times), 'step')} in "
                    f"{counted(len(own.bounds) - 1, 'simulation')}, and lacks some for the sample at the time "
                    f"{timeline.clock.text(timeline.times[starts[is_there.argmin()]])}, expected it at the inputs of "
                    f"each prediction; give it for more times, or a lower --rollout"
                )
            if not is_there.all():
                request.note(
                    f"{counted(int((~is_there).sum()), 'forecast')} left out, for whose later steps {name} is missing"
                )
            starts = starts[is_there]
        return starts

    def of(self, forecast: Forecast, starts: np.ndarray, labelled: bool) -> tuple[Rows, Rows]:
        """Return the inputs and targets of the samples at `starts`. Unless they are `labelled`, targets are 0."""

        def at(sources: Sources, variables: Sequence[Variable], predictions: range) -> list[Rows]:
            chosen = [sources[array] for array in self.axes.arrays_of(one.name for one in variables)]
            return [
                Picked(self.channels(one), self.steps_of(one.name, starts, ahead))
                for ahead in predictions
                for one in chosen
            ]

        later = range(forecast.history, forecast.history + forecast.rollout)
        one_step = at(self.inputs, forecast.varying, range(forecast.history)) + at(
            self.inputs, forecast.constants, range(1)
        )
        inputs = Stacked(one_step + at(self.inputs, forecast.forcings, later[:-1]), self.dimensions)
        if not labelled:
            return inputs, np.broadcast_to(np.int8(0), (*inputs.shape[:-1], len(forecast.targets)))
        targets = Stacked(at(self.targets, forecast.targets, later), self.dimensions)
        last = (*[forecast.rollout] * (forecast.rollout > 1), len(forecast.targets))
        return inputs, Converted(targets, lambda some: some.reshape(*some.shape[:-1], *last), shift=0)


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
            ends = (duration_text(*timeline.clock.duration(end([*apart, step]))) for end in (min, max))
            raise UsageError(
                f"{request.path}: uneven steps, of {' to '.join(ends)}, expected one length; bring them to even times, "
                f"as xarray's resample and reindex do"
            )
        first = f"the first after the time {timeline.clock.text(timeline.times[gaps[0] - 1])}"
        request.note(f"{counted(len(gaps), 'gap')} where a step is not {usual}, {first}: no sample spans one")
    starts = np.concatenate([np.arange(start, max(start, stop - span)) for start, stop in pairwise(bounds.tolist())])
    if not len(starts) and timeline.clock.units == "steps" and 1 < simulations == len(timeline.times):
        raise UsageError(
            f"{request.path}: each file has one step, and no time that can be read, expected {span + 1:,} steps in a "
            f"row; if the files follow each other in the order of their names, add --axes {axis_roles.FILE}=time"
        )
    if not len(starts):
        raise UsageError(
            f"{request.path}: at most {counted(int(np.diff(bounds).max()), 'step')} in a row, expected {span + 1:,} "
            f"for one sample; give more steps, or a lower --lead, --history or --rollout"
        )
    return starts


def _held_steps(file_set: FileSet, found: Simulations) -> np.ndarray:
    """Return for each step whether a held-out file has one of the variables at its time."""
    main = found.timeline
    is_held = main.is_held.copy()
    simulations = np.repeat(np.arange(len(main.bounds) - 1), np.diff(main.bounds))
    for own in found.timelines.values():
        if file_set.request.field_rules and own.is_held.any() and len(own.bounds) in (2, len(main.bounds)):
            tolerance = 2 * max(own.precision, main.precision) + (usual_step(main) or 0) / 1000
            steps = steps_at(own, main.times, simulations, tolerance)
            is_held |= own.is_held[steps] & (steps >= 0)
    return is_held


def _split(
    request: Request, held_steps: np.ndarray, timeline: Timeline, starts: np.ndarray, span: int
) -> tuple[np.ndarray, np.ndarray, str]:
    """Return the starts of the samples to train on and of those held out, and how they were chosen in words."""
    train, test, how = _split_by_steps(request, held_steps, timeline, starts, span)
    if not (request.rules.holds_out_dates and timeline.clock.has_dates):
        return train, test, how
    times = timeline.times
    shared = np.cumsum([0, *np.isin(times, times[_steps_of(test, span, 1)])])
    is_free = shared[train + span + 1] == shared[train]
    if is_free.all() or not np.ptp(times[starts]):
        return train, test, how
    is_named = held_steps[test].all()
    if is_named and is_free.mean() >= 0.5:
        return train[is_free], test, f"{how}; their dates are not trained on"
    if not is_named:
        train = test = starts[~held_steps[starts] & ~held_steps[starts + span]]
    first = first_held_date(times[test])
    train, test = train[times[train + span] < first], test[times[test] >= first]
    if not len(train):
        raise all_dates_are_shared(request)
    return train, test, "the last dates of the held-out files" if is_named else "the last dates"


def _split_by_steps(
    request: Request, held_steps: np.ndarray, timeline: Timeline, starts: np.ndarray, span: int
) -> tuple[np.ndarray, np.ndarray, str]:
    """Return what `_split` does, whatever dates the simulations have."""
    held = np.cumsum([0, *held_steps])
    held = held[starts + span + 1] - held[starts]  # steps of each sample
    if (held == 0).any() and (held > span).any():
        return starts[held == 0], starts[held > span], "as the files are named"
    if held.all() and request.field_rules:
        raise UsageError(
            f"{request.path}: the files to train on have fewer than {span + 1:,} steps in a row, expected so many for "
            f"one sample; give more steps, or a lower --lead, --history or --rollout"
        )
    if held_steps.any() and request.field_rules:
        request.note(f"the held-out files have fewer than {span + 1:,} steps in a row, and are not used")
        starts = starts[held == 0]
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
    held_steps: np.ndarray,
    timeline: Timeline,
    step: float,
    starts: np.ndarray,
    span: int,
    run: Forecast,
) -> tuple[np.ndarray, np.ndarray, str]:
    """Return what `_split` does for another rollout than the run's: what the run has trained on is not held out."""
    own_span = (run.history - 1 + run.rollout) * run.lead
    trained, _, how = _split(request, held_steps, timeline, _starts(request, timeline, step, own_span), own_span)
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


def _order(variables: Sequence[Rows], starts: np.ndarray) -> "partial[Order] | None":
    """Return the order that reads each chunk once in an epoch; None if any order will do."""
    large = [one for one in variables if isinstance(one, Steps) and one.steps_in_chunk > 1 and bytes_of(one) > one.kept]
    if not large:
        return None
    slowest = min(large, key=lambda steps: lanes_of(steps, steps.kept))
    bounds = np.unique(np.searchsorted(starts, slowest.bounds))
    return partial(order_by_chunks, bounds, min(MOST_LANES, lanes_of(slowest, slowest.kept)))


def _measured(file_set: FileSet, windows: _Windows, forecast: Forecast, train: np.ndarray, span: int) -> Schema:
    """Return the schema with the statistics of the samples to `train` on, which `span` some steps. Collective."""
    request, found = file_set.request, windows.found
    whole = next(iter(found.variables.values()))
    some = scales.some_of(_steps_of(train, span, forecast.lead), bytes_of(whole) // len(whole))
    uncached = {name: replace(one, kept=0) if isinstance(one, Steps) else one for name, one in windows.rows.items()}
    arrays = {}
    for name, source in (windows.targets | windows.inputs).items():
        steps = windows.steps_of(name, some, 0)
        steps = steps[steps >= 0] if (steps >= 0).any() else windows.steps_of(name, train[:1], 0)
        arrays[name] = Picked(windows.channels(source, uncached), steps)
    what = [list(arrays), list(windows.targets), found.axes.axes, forecast.lead, forecast.history, forecast.rollout]
    numbers = scales.scales_of(request, ["statistics", what], arrays, windows.targets)
    scale = {
        entry: pair for name, own in numbers.items() for entry, pair in zip(found.axes.entries(name), own, strict=True)
    }
    space = found.axes.with_role("space")
    schema = Schema(
        kind="series" if len(space) == 1 else "images",
        shape=(*whole.shape[1 : windows.dimensions], len(forecast.channels)),
        mean=tuple(scale[one.name][0] for one in forecast.channels),
        deviation=tuple(scale[one.name][1] for one in forecast.channels),
        inputs=tuple(one.name for one in forecast.varying + forecast.constants),
        axes=tuple(axis.name for axis in space),
        targets=tuple(one.name for one in forecast.targets),
        target_mean=tuple(scale[one.name][0] for one in forecast.targets),
        target_deviation=tuple(scale[one.name][1] for one in forecast.targets),
        edition=request.rules.edition,
        per_position=True,
        forecast=forecast,
        field_axes=found.axes if file_set.by_labels else None,
        field_rules=request.field_rules,
    )
    what = ["changes", what, schema.inputs]
    return scales.with_changes(request, what, schema, partial(windows.of, starts=train, labelled=True))

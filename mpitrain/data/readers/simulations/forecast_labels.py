"""The labels of a forecast: its dates, its simulations, and the arrays that hold its targets."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from mpitrain.data.readers.simulations.file_sets import FileSet
from mpitrain.data.readers.simulations.output_labels import Labelling, output_array, with_arrays
from mpitrain.data.readers.simulations.timeline import Stride, times_after
from mpitrain.data.readers.simulations.variables import Simulations
from mpitrain.data.samples.field_keys import Axis, FieldAxes
from mpitrain.data.samples.forecast import Forecast
from mpitrain.data.samples.report import Coordinate, Grid, OutputArray

STANDARD_NAMES = {"start": "forecast_reference_time", "time": "time"}


class Source(NamedTuple):
    """Where an array of a run is in the files: the `name` of its variable, and the `entries` of each channel axis."""

    name: str
    entries: Sequence[Sequence[int]]


class ForecastLabels(NamedTuple):
    """Gives its `grid` to the forecasts from some steps.

    Attributes:
        file_set: The files.
        found: Their variables.
        forecast: What is predicted.
        run_axes: The axes of the run.
        sources: For each array of the run that is read, where it is.
        stride: The steps of one prediction.
        newest: For each sample, the step of its newest input.
    """

    file_set: FileSet
    found: Simulations
    forecast: Forecast
    run_axes: FieldAxes
    sources: Mapping[str, Source]
    stride: Stride
    newest: np.ndarray

    def grid(self) -> Grid:
        """Return the labels, with the `start` of each forecast and the `time` that it is for."""
        found, forecast, timeline = self.found, self.forecast, self.found.timeline
        several = len(timeline.bounds) > 2
        first = "sample" if several else "start" if forecast.rollout > 1 else "time"
        axes = (first, "lead")[: 1 + (forecast.rollout > 1)]
        space = [axis.name for axis in found.axes.with_role("space")]
        places = timeline.places[self.newest]
        grid = self._labelling(found.main).grid(places, axes, space, found.turned, with_times=False)
        ahead = np.arange(1, forecast.rollout + 1)
        times = times_after(timeline, self.newest, ahead, self.stride)
        own = {
            "start": timeline.coordinate([first], timeline.times[self.newest]),
            "time": timeline.coordinate(axes, times.reshape(times.shape[: len(axes)])),
        }
        for key, name in STANDARD_NAMES.items() if timeline.clock.has_dates else ():
            own[key] = own[key]._replace(attributes={**own[key].attributes, "standard_name": name})
        if forecast.rollout > 1:
            units = {"units": forecast.step_unit} if forecast.step_unit else {}
            own["lead"] = Coordinate(["lead"], ahead * forecast.lead * forecast.step, units)
        own |= self._of_simulations(grid, places) if several else {}
        grid = grid._replace(coordinates={key: one for key, one in grid.coordinates.items() if key not in own})
        arrays, of_channels = self._arrays(grid, space)
        coordinates = own | {key: one for key, one in {**grid.coordinates, **of_channels}.items() if key not in own}
        return with_arrays(grid._replace(coordinates=coordinates), arrays)

    def _labelling(self, name: str) -> Labelling:
        files = self.file_set
        return Labelling(lambda file: files.open(files.paths[file]), name, self.found.variables[name].arrays)

    def _of_simulations(self, grid: Grid, places: np.ndarray) -> dict[str, Coordinate]:
        """Return the simulation, the file and the member of each sample."""
        variable = self.found.variables[self.found.main]
        paths, members = variable.files.paths, list(variable.arrays[places[0, 0]].members)
        own = {"simulation": np.searchsorted(self.found.timeline.bounds, self.newest, "right") - 1}
        if len(paths) > 1:
            folder = os.path.commonpath(paths)
            names = [os.path.relpath(path, folder).encode(errors="replace") for path in paths]
            own["file"] = np.array([names[file] for file in places[:, 0]], object)
        found = {key: Coordinate(["sample"], values) for key, values in own.items()}
        if len(members) == 1 and members[0] in grid.coordinates:
            found["member"] = grid.coordinates[members[0]]
        elif places[:, 1].any() and "member" not in grid.coordinates:
            found["member"] = Coordinate(["sample"], places[:, 1])
        return found

    def _arrays(self, grid: Grid, space: Sequence[str]) -> tuple[list[OutputArray], dict[str, Coordinate]]:
        """Return the arrays that hold the targets, and the coordinates of their channel axes."""
        files, units = self.file_set, dict(self.forecast.targets)
        arrays, coordinates = [], dict[str, Coordinate]()
        for target in self.run_axes.arrays_of(units):
            source, channels = self.sources.get(target, Source(target, ())), self.run_axes.channel_axes(target)
            having = (
                files.open(path) for path, own in zip(files.paths, files.names, strict=True) if source.name in own
            )
            unit = units[self.run_axes.entries(target)[0]]
            output = output_array(grid, having, source.name, target, self.run_axes, target in self.sources)
            attributes = {**output.attributes, **({"units": unit} if unit else {})}
            names, before_space = [axis.name for axis in channels], False
            if source.entries:
                labelling = self._labelling(source.name)
                (file, array), *_ = labelling.arrays.items()
                names = [axis.name for axis in self.found.axes.channel_axes(source.name)]
                before_space = array.axes[-1] in space
                labels = labelling.dataset(file).variables if labelling.has_labels(file) else {}
                for name, entries in zip(names, source.entries, strict=True):
                    along = ((key, one) for key, one in labels.items() if one.dims == (name,))
                    coordinates |= {key: Coordinate([name], one.values[entries], one.attrs) for key, one in along}
            else:
                coordinates = {axis.name: _coordinate_of(axis) for axis in channels} | coordinates
            sizes = {name: len(axis.entries) for name, axis in zip(names, channels, strict=True)}
            arrays.append(OutputArray(target, attributes, sizes, before_space, output.scalars))
        return arrays, coordinates


def _coordinate_of(axis: Axis) -> Coordinate:
    """Return the coordinate of a channel axis, as far as a run has stored it."""
    values = np.array(axis.entries, object)
    with suppress(ValueError):
        values = values.astype(np.float64)
    return Coordinate([axis.name], values, {"units": axis.unit} if axis.unit else {})

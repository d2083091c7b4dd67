"""The coordinates and attributes that predictions get from their inputs.

xarray reads them. Without it, which runs of 0.5.0 do not need, predictions get the numeric coordinates of one file.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from importlib.util import find_spec
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.chunked import library_faults
from mpitrain.data.parsing.cf_conventions import attribute_text
from mpitrain.data.parsing.stores import Store
from mpitrain.data.readers.simulations.file_sets import TIME, FileArray, attributes_of, axes_of, values_of
from mpitrain.data.samples.field_keys import FieldAxes
from mpitrain.data.samples.report import Coordinate, Grid, OutputArray

BACKWARDS = slice(None, None, -1)
OF_THE_DATA = ("coordinates", "bounds", "grid_mapping", "actual_range", "ancillary_variables", "cell_measures")
"""The attributes of a variable that do not hold for its predictions as they are."""


class Labelling(NamedTuple):
    """Reads the labels of the variable `name` from the files that `open_file` opens, by the numbers of its `arrays`."""

    open_file: Callable[[int], Store]
    name: str
    arrays: Mapping[int, FileArray]

    def has_labels(self, file: int) -> bool:
        """Return whether the variable's axes have names in a file, and xarray is there to read their labels."""
        return all(axes_of(self.open_file(file), self.name)) and find_spec("xarray") is not None

    def grid(
        self, places: np.ndarray, axes: Sequence[str], space: Sequence[str], turned: Collection[str], with_times: bool
    ) -> Grid:
        """Return the labels of some samples. A coordinate has their axis only if it differs among them.

        Args:
            places: The file, member and step of each sample, as `Steps` has them.
            axes: The output's axes before those of space. The first is that of the samples.
            space: The axes of space.
            turned: Those that run the other way in the output than in the `arrays`.
            with_times: Include the coordinates that label the steps. That of the axis itself is called `TIME`.
        """
        first = int(places[0, 0])
        store, array = self.open_file(first), self.arrays[first]
        if not self.has_labels(first):
            return Grid((*axes, *space), _plain_coordinates(store, self.name, [*space, *axes[:with_times]]))
        from mpitrain.data.readers.simulations.labels import is_level, public_attributes

        of_samples = {TIME, *array.members}
        single = [axis for axis, size in array.sizes.items() if size == 1 and axis not in {*of_samples, *space}]
        channels = set(array.axes) - {*of_samples, *space, *single}

        @lru_cache(1)
        def labels_in(file: int) -> Any:
            chosen = dict.fromkeys(single, 0) | dict.fromkeys(turned, BACKWARDS)
            return self.dataset(file).isel(chosen, missing_dims="ignore")

        with library_faults(self.name):
            dataset = labels_in(first)
            variables = {
                key: one
                for key, one in dataset.variables.items()
                if not channels & {*one.dims} and (with_times or not _labels_steps(one, space, array.members))
            }
            blocks: dict[str, list[np.ndarray]] = {key: [] for key in variables}
            for file, rows in groupby(places.tolist(), lambda place: place[0]):
                own, steps = labels_in(file).variables, np.array(list(rows))
                for key in list(blocks):
                    if key in own and _meaning(own[key]) == _meaning(variables[key]):
                        blocks[key].append(_at_samples(own[key], variables[key].dims, self.arrays[file], steps))
                    else:
                        del blocks[key]
            attributes = public_attributes(store.attributes())
        found = {key: _joined(variables[key], blocks[key], axes[0], array.members, space) for key in blocks}
        mapping = str(dataset.attrs.get("grid_mapping", ""))
        others = {key for key, one in found.items() if "grid_mapping_name" in one.attributes or key == mapping}
        bounds = {one.encoding.get("bounds") for one in dataset.variables.values()}
        for key, one in found.items():
            if (name := variables[key].encoding.get("bounds")) in found:
                found[key] = one._replace(attributes={**one.attributes, "bounds": name})
                others.add(name)
        return Grid(
            (*axes, *space),
            {key: one for key, one in found.items() if key not in others | bounds},
            {key: one for key, one in found.items() if key in others},
            shared={"grid_mapping": mapping} if mapping else {},
            attributes=attributes,
            levels=[key for key, one in variables.items() if is_level(key, one)],
        )

    def dataset(self, file: int, array: FileArray | None = None) -> Any:
        """Return what the variable refers to in one file, along the axes of its `arrays`, as a `Dataset`."""
        from mpitrain.data.readers.simulations.labels import dataset_of, joined_labels

        array, short = array or self.arrays[file], self.name.rpartition("/")[2]
        if array.tiles:
            dataset = joined_labels([(starts, self.dataset(source, tile)) for source, starts, tile in array.tiles])
        else:
            dataset = dataset_of(self.open_file(file), self.name)
            dataset.attrs = {"grid_mapping": dataset[short].encoding.get("grid_mapping", "")}
            names = {old: new for old, new in zip(dataset[short].dims, array.axes, strict=True) if old != new}
            dataset = dataset.rename(names).drop_vars(names.get(short, short))
        return dataset.isel(dict.fromkeys(array.turned, BACKWARDS), missing_dims="ignore")


def _labels_steps(variable: Any, space: Collection[str], members: Collection[str]) -> bool:
    """Return whether a coordinate says when a step is."""
    if {*variable.dims} & {*space}:
        return False
    is_date = " since " in str(variable.attrs.get("units")) or variable.attrs.get("standard_name") == "forecast_period"
    return TIME in variable.dims or (is_date and not {*variable.dims} & {*members})


def _meaning(variable: Any) -> tuple[Any, ...]:
    """Return what must be equal for the coordinates of two files to be joined."""
    sizes = {axis: size for axis, size in variable.sizes.items() if axis != TIME}
    return sorted(sizes), str(variable.attrs.get("units")), variable.dtype.kind in "SUO"


def _at_samples(variable: Any, order: Sequence[str], array: FileArray, places: np.ndarray) -> np.ndarray:
    """Return a coordinate for the samples at some `places` of one file, with its other axes in this `order`."""
    along = {axis: places[:, 1] // apart % array.sizes[axis] for axis, apart in array.members.items()}
    along = {axis: at for axis, at in (along | {TIME: places[:, 2]}).items() if axis in variable.dims}
    values = variable.transpose(*along, *(axis for axis in order if axis not in (TIME, *array.members))).values
    values = values[tuple(along.values())] if along else values[np.newaxis]
    if _is_uniform(values, values[0]):  # then it takes the memory of one row
        return np.broadcast_to(values[:1].copy(), (len(places), *values.shape[1:]))
    return np.asarray(values)


def _is_uniform(rows: np.ndarray, row: np.ndarray) -> bool:
    rows = rows[:1] if rows.strides[0] == 0 else rows
    return bool(((rows == row) | ((rows != rows) & (row != row))).all())


def _joined(
    variable: Any, blocks: Sequence[np.ndarray], samples: str, members: Collection[str], space: Collection[str]
) -> Coordinate:
    """Return a coordinate from its `blocks` of samples, along the axis `samples` or without it."""
    axes = [axis for axis in variable.dims if axis not in (TIME, *members)]
    may_be_fixed = TIME not in variable.dims or {*axes} & {*space}
    if may_be_fixed and all(_is_uniform(block, blocks[0][0]) for block in blocks):
        return Coordinate(axes, blocks[0][0, ...], variable.attrs)
    return Coordinate([samples, *axes], np.concatenate(blocks), variable.attrs)


def _plain_coordinates(store: Store, name: str, axes: Collection[str]) -> dict[str, Coordinate]:
    """Return the numeric coordinates of a variable that lie along these axes, without xarray."""
    named = attribute_text(getattr(store.raw(name)[0], "attrs", {}).get("coordinates", "")).split()
    found = {}
    for other in store.arrays:
        short = other.rpartition("/")[2]
        is_coordinate = (other in store.coordinates or short in named) and store.raw(other)[0].dtype.kind in "iuf"
        if is_coordinate and set(own := axes_of(store, other)) <= set(axes):
            found[short] = Coordinate(own, values_of(store, other), attributes_of(store, other))
    return found


def output_array(
    grid: Grid, stores: Iterable[Store], name: str, in_run: str, run: FieldAxes, is_input: bool = False
) -> OutputArray:
    """Return the array for the predictions of a target `in_run`, with its own attributes and scalar coordinates.

    They are those of the variable `name` in the first of some files that has it. Its unit is the `run`'s; and so is its
    level, unless it `is_input`. Without such a file it shares the scalars of the inputs' `grid`, but for their level.
    """
    shared = {key: one for key, one in grid.coordinates.items() if not one.axes}
    attributes, levels = dict[str, Any](), dict[str, Coordinate]()
    scalars = {key: one for key, one in shared.items() if key not in grid.levels}
    store = next((one for one in stores if name in one.arrays), None)
    if store is not None and store.has_named_axes and find_spec("xarray") is not None:
        from mpitrain.data.readers.simulations.labels import dataset_of, is_level, public_attributes

        found = public_attributes(getattr(store.raw(name)[0], "attrs", {}))
        attributes = {key: value for key, value in found.items() if key not in OF_THE_DATA}
        own = dataset_of(store, name).coords
        scalars = {key: one for key, one in scalars.items() if key in own}
        has_levels = any(axis.direction == "Z" for axis in (*run.with_role("space"), *run.channel_axes(in_run)))
        for key, one in ((str(key), one) for key, one in own.items() if one.size == 1):
            single = Coordinate([], one.values.reshape(()), one.attrs)
            single = shared[key] if key in shared and shared[key].values == single.values else single
            if key in scalars:
                scalars[key] = single
            elif is_level(key, one) and (key in shared or not (has_levels or key in grid.coordinates)):
                levels[key] = single
    stored = {key: (value, unit) for array, key, value, unit in run.levels if array == in_run}
    if not is_input and any(key not in levels or not np.isclose(levels[key].values, stored[key][0]) for key in stored):
        levels = {
            key: Coordinate([], np.array(at), {"units": unit} if unit else {}) for key, (at, unit) in stored.items()
        }
    unit = dict(run.units).get(in_run)
    return OutputArray(in_run, attributes | ({"units": unit} if unit else {}), scalars=scalars | levels)


def with_arrays(grid: Grid, arrays: Sequence[OutputArray]) -> Grid:
    """Return the grid with the `arrays` of the predictions, which have taken over its scalar coordinates."""
    bounds = {one.attributes.get("bounds") for one in grid.coordinates.values() if not one.axes}
    bounds -= {one.attributes.get("bounds") for array in arrays for one in array.scalars.values()}
    coordinates = {key: one for key, one in grid.coordinates.items() if one.axes}
    others = {key: one for key, one in grid.others.items() if key not in bounds}
    return grid._replace(coordinates=coordinates, others=others, arrays=arrays)

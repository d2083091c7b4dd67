"""The times and coordinates of predicted fields, as further columns of their table."""

from collections.abc import Iterator
from importlib.util import find_spec
from itertools import product
from typing import Any

import numpy as np

from mpitrain.data.parsing.cf_conventions import attribute_text
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.samples.report import Coordinate, Grid
from mpitrain.inference.outputs.table_output import OutputTable


def with_coordinates(
    table: OutputTable, grid: Grid, samples: int, positions: tuple[int, ...], rollout: tuple[int, ...]
) -> OutputTable:
    """Return a table with a last column for each coordinate that varies. Its rows go by samples, positions, rollout."""
    order = [*grid.axes[:1], *grid.axes[1 + len(rollout) :], *grid.axes[1 : 1 + len(rollout)]]
    columns = {
        name: ([order.index(axis) for axis in one.axes], _cells(one))
        for name, one in grid.coordinates.items()
        if one.axes and {*one.axes} <= {*order} and not (rollout and name == "lead")
    }

    def rows() -> Iterator[list[Any]]:
        for row, at in zip(table.rows, product(*map(range, (samples, *positions, *rollout))), strict=True):
            yield [*row, *(cells[tuple(at[axis] for axis in axes)] for axes, (cells, _) in columns.values())]

    if not columns:
        return table
    types = [*table.types, *(kind for _, (_, kind) in columns.values())]
    found = OutputTable([*table.names, *columns], types, rows(), table.row_count)
    return found._replace(names=[*table.names, *found.distinct_names()[len(table.names) :]])


def _cells(coordinate: Coordinate) -> tuple[np.ndarray, type]:
    """Return the values of a coordinate as text, and the type of their column. Dates are written as in ISO 8601."""
    values = coordinate.values
    clock = Clock(*(str(coordinate.attributes.get(key, "")) for key in ("units", "calendar")))
    if values.dtype.kind in "iuf" and clock.has_dates and np.isfinite(values).all() and find_spec("cftime"):
        return np.vectorize(lambda date: date.isoformat(), [object])(clock.dates(values)), str
    if values.dtype.kind in "iuf":
        return values.astype(str).astype(object), float if values.dtype.kind == "f" else int
    return np.vectorize(attribute_text, [object])(values), str

"""The labels of a variable, which xarray finds: its coordinates, and what the CF conventions let them say of its axes.

Only the survey and `predict` import this module. Ranks that just read numbers do not, and so do not load xarray.
The attributes are those of the CF conventions, chapters 4 and 5.
"""

import re
import warnings
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import xarray as xr
from xarray.core import indexing

from mpitrain.data.parsing.cf_conventions import CODING_ATTRIBUTES, attribute_text
from mpitrain.data.parsing.stores import Store
from mpitrain.data.readers.simulations.axis_roles import DIRECTION_OF_NAME
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.readers.simulations.file_sets import Label, axes_of

MOST_ENTRIES = 2048
REFERRING = ("coordinates", "bounds", "grid_mapping")
INTERNAL = re.compile(r"_|(CLASS|NAME|DIMENSION_LIST|DIMENSION_LABELS|REFERENCE_LIST)$")
DIRECTIONS = {
    "X": re.compile(r"degrees?_?e(ast)?|(grid_)?longitude|projection_x_\w+"),
    "Y": re.compile(r"degrees?_?n(orth)?|(grid_)?latitude|projection_y_\w+"),
    "Z": re.compile(r"h?pa|m(illi)?bars?|air_pressure|altitude|height|depth|model_level_number|(atmosphere|ocean)_\w+"),
}
"""The units and standard names of each direction."""


class _Lazy(xr.backends.BackendArray):
    """An array of a store, which is read and decoded when xarray needs its values."""

    def __init__(self, store: Store, name: str):
        self._array, self._coding = store.raw(name)
        self.shape, self.dtype = self._array.shape, self._coding.decode(np.empty(0, self._array.dtype)).dtype

    def __getitem__(self, key: Any) -> Any:
        return indexing.explicit_indexing_adapter(key, self.shape, indexing.IndexingSupport.BASIC, self._read)

    def _read(self, index: tuple[Any, ...]) -> np.ndarray:
        values = self._coding.decode(np.asarray(self._array[index or ...], self._array.dtype))
        if values.dtype.kind in "OT":
            values = np.array([attribute_text(text) for text in values.flat], object).reshape(values.shape)
        return values


def public_attributes(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that are text or numbers, without those of the file's format and of the packing."""
    found = {}
    for key in attributes:
        if not INTERNAL.match(key) and key not in CODING_ATTRIBUTES:
            value = np.asarray(attributes[key])
            if value.dtype.kind in "iuf" and value.ndim < 2 and value.size:
                found[key] = value.ravel()[0] if value.size == 1 else value
            elif value.dtype.kind in "SUO" and value.size and isinstance(value.ravel()[0], str | bytes):
                found[key] = attribute_text(attributes[key])
    return found


def dataset_of(store: Store, name: str) -> xr.Dataset:
    """Return a variable whose axes have names, with all that it refers to. Times stay numbers."""
    group = name.rpartition("/")[0]
    nearest_last = sorted((*store.arrays, *store.scalars), key=lambda other: other.rpartition("/")[0] == group)
    known = {other.rpartition("/")[2]: other for other in nearest_last}
    variables: dict[str, xr.Variable] = {}
    sizes: dict[str, int] = {}
    waiting = [name.rpartition("/")[2]]
    for short in waiting:
        if short in variables or short not in known:
            continue
        axes, array = axes_of(store, known[short]), _Lazy(store, known[short])
        fits = [sizes.setdefault(axis, size) == size for axis, size in zip(axes, array.shape, strict=True)]
        if all(axes) and all(fits) and len(set(axes)) == len(axes) and array.dtype.kind in "biufSUOT":
            attributes = public_attributes(getattr(store.raw(known[short])[0], "attrs", {}))
            variables[short] = xr.Variable(axes, indexing.LazilyIndexedArray(array), attributes)
            waiting += axes + [word for key in REFERRING for word in re.split(r"[\s:]+", str(attributes.get(key, "")))]
    decode = partial(xr.decode_cf, mask_and_scale=False, decode_times=False, decode_timedelta=False)
    with warnings.catch_warnings(action="ignore"):  # of attributes that name what is not there
        with suppress(ValueError):  # for a grid_mapping in free text
            return decode(xr.Dataset(variables), decode_coords="all")
        return decode(xr.Dataset(variables), decode_coords=True)


def decoded_zero(attributes: Mapping[str, Any]) -> Any:
    """Return the 0 of a coordinate as xarray decodes it: a date of cftime, a `timedelta64`, or else a number."""
    said = {key: str(attributes[key]) for key in ("units", "calendar") if key in attributes}
    with suppress(ValueError, OverflowError, TypeError), warnings.catch_warnings(action="ignore"):
        if Clock(said.get("units", "")).seconds:
            dates = xr.coders.CFDatetimeCoder(use_cftime=True)
            dataset = xr.decode_cf(xr.Dataset({"zero": ("at", [0], said)}), decode_times=dates, decode_timedelta=True)
            return dataset["zero"].values[0]
    return 0


def is_level(name: Any, coordinate: Any) -> bool:
    """Return whether a coordinate of xarray is one number that says how high or deep a field is."""
    is_vertical = (_direction(coordinate) or DIRECTION_OF_NAME.get(str(name).lower())) == "Z"
    return is_vertical and coordinate.size == 1 and coordinate.dtype.kind in "iuf"


def levels_of(dataset: xr.Dataset) -> list[tuple[str, float, str]]:
    """Return `FileArray.levels` of the variable whose `dataset_of` this is."""
    levels = ((str(key), one) for key, one in dataset.coords.items() if is_level(key, one))
    return [(key, float(f"{one.values.item():.7g}"), str(one.attrs.get("units", ""))) for key, one in levels]


def scalar_member(dataset: xr.Dataset) -> str:
    """Return `File.member` of the variable whose `dataset_of` this is."""
    members = (one for one in dataset.coords.values() if not one.dims and _role(one) == "member")
    return ",".join(f"{_own_label(one, with_entries=True).entries[0]}".removesuffix(".0") for one in members)


def scalar_period(dataset: xr.Dataset, time_axis: str | None) -> str:
    """Return `File.period` of the variable whose `dataset_of` this is."""
    if time_axis not in dataset.coords or dataset[time_axis].attrs.get("standard_name") != "forecast_reference_time":
        return ""
    periods = (key for key, one in dataset.coords.items() if not one.dims and _role(one) == "period" and one.values)
    return str(next(periods, ""))


def joined_labels(tiles: Sequence[tuple[Mapping[str, int], xr.Dataset]]) -> xr.Dataset:
    """Return the labels of a field from those of its tiles, each with its start along each axis that is cut."""
    for axis in tiles[0][0]:
        rows: dict[Any, list[xr.Dataset]] = {}
        for starts, tile in sorted(tiles, key=lambda pair: pair[0][axis]):
            rows.setdefault(tuple(pair for pair in starts.items() if pair[0] != axis), []).append(tile)
        tiles = [
            (
                dict(starts),
                xr.concat(row, axis, data_vars="minimal", coords="minimal", compat="override", join="override"),
            )
            for starts, row in rows.items()
        ]
    return tiles[0][1]


def labels_of(
    store: Store, name: str, dataset: xr.Dataset, time_axis: str | None
) -> tuple[dict[str, Label], list[float]]:
    """Return the label of each axis and vertical scalar coordinate in a variable's `dataset`, and `File.region`."""
    array = dataset.get(name.rpartition("/")[2])
    if array is None:  # it holds neither numbers nor text
        return {}, []
    labels = {str(axis): Label() for axis in array.dims}
    region: list[float] = []
    for key, coordinate in sorted(array.coords.items(), key=lambda pair: (_direction(pair[1]), str(pair[0]))):
        direction = _direction(coordinate)
        if coordinate.dims == (key,) or (not coordinate.dims and direction == "Z"):
            labels[str(key)] = _own_label(coordinate, with_entries=key != time_axis)
        elif direction in ("X", "Y") and coordinate.dtype.kind in "iuf" and set(coordinate.dims) - {time_axis}:
            field = coordinate.isel({time_axis: 0}, missing_dims="ignore").load()
            labels |= _along(field, direction, labels, array.coords)
            if time_axis not in coordinate.dims:
                region += [
                    float(np.nan_to_num(extreme.reduce(field.values, axis=None))) for extreme in (np.fmin, np.fmax)
                ]
    for coordinate in (one for one in array.coords.values() if one.ndim == 1):  # an axis may have only auxiliary ones
        axis = str(coordinate.dims[0])
        tells = _role(coordinate) in ("text", "member", "period") or _direction(coordinate) == "Z"
        if tells and axis not in array.coords and not labels[axis].role and not _has_places(array, axis):
            labels[axis] = _own_label(coordinate, with_entries=axis != time_axis)
    meshes = [str(axis) for axis in array.dims if not labels[str(axis)].direction and _has_places(array, str(axis))]
    labels |= {axis: labels[axis]._replace(has_places=True) for axis in meshes}
    limits = getattr(store.raw(name)[0], "maxshape", array.shape)
    unlimited = [str(axis) for axis, most in zip(array.dims, limits, strict=True) if most is None]
    return labels | {axis: labels[axis]._replace(is_unlimited=True) for axis in unlimited}, region


def _has_places(array: xr.DataArray, axis: str) -> bool:
    """Return whether latitudes or longitudes lie along just this axis, as along stations or the cells of a mesh."""
    return any(one.dims == (axis,) and _direction(one) in ("X", "Y") for one in array.coords.values())


def _direction(coordinate: xr.DataArray) -> str:
    """Return X, Y or Z if the attributes of a coordinate say so."""
    said = {key: str(value).strip().lower() for key, value in coordinate.attrs.items()}
    if said.get("axis") in ("x", "y", "z"):
        return said["axis"].upper()
    words = said.get("standard_name", ""), said.get("units", "")
    found = next((one for word in words for one, pattern in DIRECTIONS.items() if pattern.fullmatch(word)), "")
    return found or "Z" * (said.get("positive") in ("up", "down"))


def _role(coordinate: xr.DataArray) -> str:
    """Return the role that a coordinate of one axis gives it, as `Label.role`."""
    said = {key: str(value).strip().lower() for key, value in coordinate.attrs.items()}
    if said.get("standard_name") == "realization" or said.get("axis") == "e":
        return "member"
    if said.get("standard_name") == "forecast_period":
        return "period"
    if " since " in said.get("units", "") or said.get("axis") == "t" or said.get("standard_name") == "time":
        return "time"
    if coordinate.dtype.kind in "SUO":
        return "" if "cf_role" in said else "text"
    may_be_time = coordinate.size > 1 and "standard_name" not in said  # not the periods of waves
    if may_be_time and isinstance(decoded_zero(coordinate.attrs), np.timedelta64):
        return "duration"
    return "space" if _direction(coordinate) else ""


def _own_label(coordinate: xr.DataArray, with_entries: bool) -> Label:
    values, is_text = np.ravel(coordinate.values), coordinate.dtype.kind in "SUO"
    entries = [attribute_text(text).strip() for text in values] if is_text else values.tolist()
    direction, unit = _direction(coordinate), str(coordinate.attrs.get("units", ""))
    is_longitude = direction == "X" and unit.lower().startswith("degree")
    is_longitude |= not unit and str(coordinate.name).lower() in ("lon", "longitude")
    rises = None if is_text or not with_entries else _rises(values, is_longitude)
    entries = entries if with_entries and len(entries) <= MOST_ENTRIES else []
    positive = str(coordinate.attrs.get("positive", "")).strip().lower()
    return Label(_role(coordinate), direction, unit, rises, entries, positive=positive)


def _rises(values: np.ndarray, is_longitude: bool) -> bool | None:
    """Return whether the values of a coordinate rise or fall; None if they do neither. Longitudes may pass 360."""
    steps = np.diff(values.astype(np.float64))
    for own in (steps, (steps + 180) % 360 - 180) if is_longitude and len(steps) > 1 else (steps,):
        if len(own) and ((own > 0).all() or (own < 0).all()):
            return bool(own[0] > 0)
    return None


def _along(field: xr.DataArray, direction: str, labels: Mapping[str, Label], own: Collection[Any]) -> dict[str, Label]:
    """Return the labels of the axes of a `field` of latitudes or longitudes, unless they have their `own` coordinates.

    They are space. If the field changes mostly along one of two axes, that has its direction.
    """
    with warnings.catch_warnings(action="ignore"):  # of an axis without two numbers
        increments = {
            str(axis): float(np.nanmedian(np.diff(field.values, axis=at))) for at, axis in enumerate(field.dims)
        }
    found = {}
    for axis, increment in increments.items() if len(increments) > 1 else ():
        found[axis] = labels[axis]._replace(role=labels[axis].role or "space")
        if axis not in own and all(
            abs(increment) > 4 * abs(other) for name, other in increments.items() if name != axis
        ):
            found[axis] = found[axis]._replace(direction=direction, rises=increment > 0)
    if len(increments) == 1 and labels[axis := str(field.dims[0])].role == "text":  # names of places, not of variables
        found[axis] = labels[axis]._replace(role="")
    return found

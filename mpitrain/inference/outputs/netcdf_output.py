"""Write predictions as NetCDF-4, which is HDF5 with named dimensions. One block of samples is in memory at a time."""

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain import __version__
from mpitrain.base.files import private_name
from mpitrain.base.files.access import create
from mpitrain.data.loading.extras import library
from mpitrain.data.parsing.cf_conventions import attribute_text
from mpitrain.data.parsing.stores import ONLY_A_DIMENSION
from mpitrain.data.samples.report import PREDICTED_BY, Grid, OutputArray
from mpitrain.errors import UsageError

ENDINGS = (".nc", ".nc4")


def write_netcdf(
    path: Path,
    grid: Grid,
    shape: tuple[int, ...],
    space: int,
    variables: Sequence[OutputArray],
    blocks: Iterable[Sequence[np.ndarray]],
) -> None:
    """Write a file whole or not at all. Raise `UsageError` if it cannot be written.

    Args:
        path: The file.
        grid: The names of the dimensions, and their coordinates.
        shape: The lengths of the dimensions.
        space: How many of them, the last ones, are space.
        variables: What is predicted.
        blocks: For some samples after another, the values of each variable, with all its channels on one last axis.
    """
    h5py = library("h5py", f"--output {path}: NetCDF")
    if path.exists() and not path.is_file():
        raise UsageError(f"--output {path}: a pipe or a device, expected a file for NetCDF")
    final = Path(os.path.realpath(path))
    unfinished = private_name(final)
    try:
        create(unfinished, replaces=final).close()
        with h5py.File(unfinished, "w", locking=False, track_order=True) as file:
            _write(file, grid, shape, space, variables, blocks)
        unfinished.replace(final)
    except (OSError, RuntimeError) as fault:  # the second if HDF5 cannot close the file
        reason = os.strerror(number) if (number := getattr(fault, "errno", None)) else str(fault)[:200]
        raise UsageError(f"--output {path}: cannot be written: {reason}") from None
    finally:
        unfinished.unlink(missing_ok=True)


def _write(
    file: Any,
    grid: Grid,
    shape: tuple[int, ...],
    space: int,
    variables: Sequence[OutputArray],
    blocks: Iterable[Sequence[np.ndarray]],
) -> None:
    def create_array(name: str, axes: Sequence[str], attributes: Mapping[str, Any], **content: Any) -> Any:
        name = name.replace("/", "_")
        while name in file:
            name += "_"
        array = file.create_dataset(name, **content)
        _set_attributes(array, attributes)
        for dimension, axis in zip(array.dims, axes, strict=False):
            dimension.attach_scale(scales[axis])
        return array

    _set_attributes(file, {**grid.attributes, PREDICTED_BY: f"mpitrain {__version__}"})
    labels = {**grid.coordinates, **grid.others}
    lengths = dict(zip(grid.axes, shape, strict=True))
    lengths |= {axis: length for one in variables for axis, length in one.channels.items()}
    lengths = {
        axis: length for one in labels.values() for axis, length in zip(one.axes, one.values.shape, strict=True)
    } | lengths
    scales = {}  # unless HDF5 tracks the order of its attributes, an axis can list only 4,000 variables
    for axis, length in lengths.items():
        own = labels.pop(axis) if axis in labels and list(labels[axis].axes) == [axis] else None
        if own is not None:
            scales[axis] = create_array(axis, (), own.attributes, data=_storable(own.values), track_order=True)
        else:
            scales[axis] = create_array(axis, (), {}, shape=(length,), dtype="f4", track_order=True)
        scales[axis].make_scale(axis if own else f"{ONLY_A_DIMENSION.decode()}.{length:10}")
    for name, one in labels.items():
        create_array(name, one.axes, one.attributes, data=_storable(one.values))
    scalars, written = _names_of_scalars(variables), dict[str, str]()
    for variable, names in zip(variables, scalars, strict=True):
        for name, one in zip(names, variable.scalars.values(), strict=True):
            written[name] = (
                written.get(name) or create_array(name, (), one.attributes, data=_storable(one.values)).name[1:]
            )
    arrays, start = list[Any](), 0
    for block in blocks:
        for number, (variable, values) in enumerate(zip(variables, block, strict=True)):
            place = len(shape) - space * variable.before_space
            axes = [*grid.axes[:place], *variable.channels, *grid.axes[place:]]
            if number == len(arrays):
                named = [name for name, one in labels.items() if name in grid.coordinates and {*one.axes} <= {*axes}]
                named += [written[name] for name in scalars[number]]
                attributes = {
                    **variable.attributes,
                    **grid.shared,
                    **({"coordinates": " ".join(named)} if named else {}),
                }
                attributes |= {"_FillValue": values.dtype.type("nan")} if values.dtype.kind == "f" else {}
                arrays.append(
                    create_array(
                        variable.name, axes, attributes, shape=[lengths[axis] for axis in axes], dtype=values.dtype
                    )
                )
            values = np.moveaxis(values, -1, place).reshape(len(values), *arrays[number].shape[1:])
            arrays[number][start : start + len(values)] = values
        start += len(block[0])


def _names_of_scalars(variables: Sequence[OutputArray]) -> list[list[str]]:
    """Return the names of each variable's scalar coordinates. One that differs among them is such as level_t."""
    meanings: dict[str, set[str]] = {}
    for name, one in (pair for variable in variables for pair in variable.scalars.items()):
        meanings.setdefault(name, set()).add(f"{one.values} {one.attributes.get('units')}")
    return [[name + f"_{one.name}" * (len(meanings[name]) > 1) for name in one.scalars] for one in variables]


def _set_attributes(holder: Any, attributes: Mapping[str, Any]) -> None:
    for key, value in attributes.items():  # text of a fixed length is what older tools read
        holder.attrs[key] = np.bytes_(value.encode(errors="replace")) if isinstance(value, str) else value


def _storable(values: np.ndarray) -> np.ndarray:
    """Return the values of a coordinate in a type that NetCDF has."""
    if values.dtype.kind not in "SUO":
        return values.astype(np.int8) if values.dtype == bool else values
    texts = [attribute_text(text).encode(errors="replace") for text in values.flat]
    return np.array(texts, library("h5py", "NetCDF").string_dtype()).reshape(values.shape)

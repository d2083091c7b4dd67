"""Write predictions as NetCDF-4, which is HDF5 with named dimensions. One block of samples is in memory at a time."""

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.data.loading.extras import library
from mpitrain.data.loading.stores import ONLY_A_DIMENSION
from mpitrain.data.samples.report import Grid
from mpitrain.errors import UsageError
from mpitrain.files import private_name

ENDINGS = (".nc", ".nc4")


def write_netcdf(
    path: Path,
    grid: Grid,
    shape: tuple[int, ...],
    variables: Sequence[tuple[str, Mapping[str, Any]]],
    blocks: Iterable[Sequence[np.ndarray]],
) -> None:
    """Write a file whole or not at all. Raise `UsageError` if it cannot be written.

    Args:
        path: The file.
        grid: The names of the dimensions, and their coordinates.
        shape: The lengths of the dimensions.
        variables: The name and the attributes of each variable.
        blocks: For some samples after another, the values of each variable.
    """
    h5py = library("h5py", f"--output {path}: NetCDF")
    if path.exists() and not path.is_file():
        raise UsageError(f"--output {path}: a pipe or a device, expected a file for NetCDF")
    final = Path(os.path.realpath(path))
    unfinished = private_name(final)
    try:
        with h5py.File(unfinished, "w", locking=False, track_order=True) as file:
            _write(file, grid, shape, variables, blocks)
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
    variables: Sequence[tuple[str, Mapping[str, Any]]],
    blocks: Iterable[Sequence[np.ndarray]],
) -> None:
    def create(name: str, axes: Sequence[str], attributes: Mapping[str, Any], **content: Any) -> Any:
        name = name.replace("/", "_")
        while name in file:
            name += "_"
        array = file.create_dataset(name, **content)
        for key, value in attributes.items():  # text of a fixed length is what older tools read
            array.attrs[key] = np.bytes_(value.encode(errors="replace")) if isinstance(value, str) else value
        for dimension, axis in zip(array.dims, axes, strict=False):
            dimension.attach_scale(scales[axis])
        return array

    scales = {}
    for axis, length in zip(grid.axes, shape, strict=True):
        if (own := grid.coordinates.get(axis)) is not None:
            scales[axis] = create(axis, (), own.attributes, data=own.values)
        else:
            scales[axis] = create(axis, (), {}, shape=(length,), dtype="f4")
        scales[axis].make_scale(axis if own else f"{ONLY_A_DIMENSION.decode()}.{length:10}")
    others = {name: one for name, one in grid.coordinates.items() if name not in scales}
    for name, one in others.items():
        create(name, one.axes, one.attributes, data=one.values)
    shared = {"coordinates": " ".join(others)} if others else {}
    arrays, start = list[Any](), 0
    for block in blocks:
        arrays = arrays or [
            create(name, grid.axes, {**attributes, **shared}, shape=shape, dtype=values.dtype)
            for (name, attributes), values in zip(variables, block, strict=True)
        ]
        for array, values in zip(arrays, block, strict=True):
            array[start : start + len(values)] = values
        start += len(block[0])

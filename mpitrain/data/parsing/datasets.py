"""The arrays that xarray reads for us, as a `Store`: those of a NetCDF-3 file, and those of a program's `Dataset`."""

import math
import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import first_bytes
from mpitrain.data.loading.chunked import Chunked, library_faults
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.cf_conventions import Coding, Convention, Described
from mpitrain.data.parsing.stores import Store, check_arrays, decoded
from mpitrain.data.samples.protocols import Rows
from mpitrain.errors import UsageError

NETCDF3 = (b"CDF\1", b"CDF\2", b"CDF\5")


class _Array:
    """A variable of xarray with the attributes that arrays of h5py have. It is read when it is indexed."""

    def __init__(self, variable: Any, attributes: Mapping[str, Any], unlimited: Any = ()):
        self._variable, self.attrs = variable, attributes
        self.shape, self.dtype = variable.shape, variable.dtype
        self.chunks = variable.chunks and tuple(max(sizes) for sizes in variable.chunks)
        if not self.chunks and not variable._in_memory and (stored := variable.encoding.get("preferred_chunks")):
            self.chunks = tuple(stored.get(axis, 1) for axis in variable.dims)
        self.maxshape = tuple(None if axis in unlimited else size for axis, size in variable.sizes.items())

    def __getitem__(self, index: Any) -> np.ndarray:
        return np.asarray(self._variable[index].values)


def is_netcdf3(path: Path) -> bool:
    """Return whether a path is a file in one of NetCDF's classic formats."""
    return first_bytes(path).startswith(NETCDF3)


def open_netcdf3(request: Request) -> Store:
    """Return the arrays of a NetCDF-3 file."""
    path = request.path
    with warnings.catch_warnings(action="ignore", category=RuntimeWarning):  # of the size of NumPy's types
        xarray, _ = (library(module, f"{path}: NetCDF-3") for module in ("xarray", "netCDF4"))
    with library_faults(str(path)):
        dataset = xarray.open_dataset(
            path, engine="netcdf4", decode_cf=False, cache=False, create_default_indexes=False
        )
    if (size := path.stat().st_size) < (expected := _fewest_bytes(dataset)):  # the library would read zeros
        raise UsageError(f"{path}: truncated, {size:,} bytes, expected at least {expected:,}; copy it again")
    unlimited = dataset.encoding.get("unlimited_dims", ())
    arrays = {name: _Array(one, one.attrs, unlimited) for name, one in dataset.variables.items()}
    return _store_of(request, dataset, arrays, "NetCDF")


def _fewest_bytes(dataset: Any) -> int:
    """Return the size of a classic file with this content, if it has no spare room and the shortest numbers."""

    def padded(count: int) -> int:
        return -(-count // 4) * 4

    def named(name: str) -> int:
        return 4 + padded(len(name))

    def of_attributes(attributes: Mapping[str, Any]) -> int:
        sizes = (len(value) if isinstance(value, str) else np.asarray(value).nbytes for value in attributes.values())
        return 8 + sum(named(name) + 8 + padded(size) for name, size in zip(attributes, sizes, strict=True))

    header = 24 + sum(named(axis) + 4 for axis in dataset.sizes) + of_attributes(dataset.attrs)
    return header + sum(
        named(name) + 16 + 4 * one.ndim + of_attributes(one.attrs) + math.prod(one.shape) * one.dtype.itemsize
        for name, one in dataset.variables.items()
    )


def open_dataset(request: Request) -> Store:
    """Return the arrays of the request's `dataset`, with its dates and coordinates stated as a file would have them."""
    dataset, coders = request.dataset, library("xarray", "from_xarray").coders
    arrays = {}
    for name, variable in dataset.variables.items():
        referred = {key: variable.encoding[key] for key in ("grid_mapping", "bounds") if key in variable.encoding}
        if not isinstance(variable.dtype, np.dtype):
            variable = _without_pandas_type(variable.to_base_variable())
        if name in dataset.coords:
            variable = variable.to_base_variable()
            variable.encoding = {key: variable.encoding[key] for key in ("calendar",) if key in variable.encoding}
            if variable.dtype.kind in "mMO":  # their coder states these
                variable.attrs = {key: one for key, one in variable.attrs.items() if key not in ("units", "calendar")}
            variable = coders.CFTimedeltaCoder().encode(coders.CFDatetimeCoder().encode(variable))
        else:
            referred["coordinates"] = " ".join(map(str, dataset[name].coords))
        arrays[str(name)] = _Array(variable, {**variable.attrs, **referred})
    return _store_of(request, dataset, arrays, "none")


def _without_pandas_type(variable: Any) -> Any:
    """Return a variable of periods or of times with a zone as NumPy's dates, and one of another such type as text."""
    values = variable.data
    if hasattr(values, "to_timestamp") or hasattr(values, "tz_convert"):
        values = values.to_timestamp() if hasattr(values, "to_timestamp") else values.tz_convert(None)
    else:
        values = values.astype(str)
    return type(variable)(variable.dims, np.asarray(values), variable.attrs)


def _store_of(request: Request, dataset: Any, arrays: Mapping[str, _Array], convention: Convention) -> Store:
    def described(name: str) -> Described:
        return Described(arrays[name].dtype, arrays[name].attrs, None, convention)

    def opened(name: str) -> Rows:
        rows = Chunked(f"{request.path}: {name}", arrays[name])
        return decoded(request, name, rows, described(name)) if rows.dtype.kind in "iuf" else rows

    def stored(name: str) -> tuple[Any, Coding]:
        array = arrays[name]
        return array, described(name).coding() if array.dtype.kind in "iuf" else Coding(array.dtype)

    def check(names: Any) -> None:
        if request.dataset is None:
            check_arrays(request.path, {name: arrays[name] for name in names})
        for name in (name for name in names if 0 in arrays[name].shape):
            raise UsageError(
                f"{request.path}: {name} of shape {arrays[name].shape} is empty, expected values; check your selection"
            )

    axes = {str(name): [*map(str, one.dims)] for name, one in dataset.variables.items()}
    return Store(
        arrays={name: partial(opened, name) for name in arrays if axes[name]},
        check=check,
        axes=axes.__getitem__,
        coordinates={*map(str, dataset.coords)},
        scalars=[name for name in arrays if not axes[name]],
        stored=stored,
        attributes=lambda: dataset.attrs,
        has_named_axes=True,
    )

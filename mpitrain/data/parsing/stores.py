"""The arrays of an HDF5 or NetCDF-4 file, or of a Zarr folder, by their names: opened, measured and decoded.

An array of HDF5 that is stored in one piece is mapped like a .npy file; the others are `Chunked`. Links are followed.
Only the arrays that are used are looked at, so that one that is not used cannot be in the way.
"""

import math
import weakref
from collections import Counter, deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.tensor_files import releasable
from mpitrain.base.files.unpack_limit import TIMES, check_room
from mpitrain.data.loading.cache import SMALL
from mpitrain.data.loading.chunked import Chunked, library_faults
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.cf_conventions import ATTRIBUTES, DEFAULT_FILLS, Coding, Convention, Described
from mpitrain.data.parsing.packed_chunks import check_hdf5_chunks, check_zarr_chunks
from mpitrain.data.samples.protocols import Converted, Rows, bytes_of
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError

MOST_NAMES = 8  # under which a group is listed; links to groups of links would multiply without end
MOST_DEPTH = 16  # of virtual data sets that consist of others
ONLY_A_DIMENSION = b"This is a netCDF dimension but not a netCDF variable"
_VERSIONS: dict[tuple[int, int], tuple[int, int]] = {}  # by device and inode: time and size when last opened


class Store(NamedTuple):
    """The arrays of a file or folder, by name.

    Attributes:
        arrays: For each name, the function that opens the array.
        check: Call it with the names that are used, before they are opened. It raises `UsageError` if they are not
            all there, or unpack to too much. Collective.
        axes: Returns the names of an array's axes, if it has any.
        coordinates: The arrays that only label an axis.
        objects: Has the same value for names that are links to one array.
        scalars: The names of the arrays without axes, which are not among the `arrays`.
        stored: Returns an array or a scalar as its library has it, and how it is decoded. None: the `arrays` are that.
        attributes: Returns those of the whole file.
        has_named_axes: Whether any array may have names for its axes.
    """

    arrays: Mapping[str, Callable[[], Rows]]
    check: Callable[[Sequence[str]], None] = lambda names: None
    axes: Callable[[str], Sequence[str]] = lambda name: ()
    coordinates: Collection[str] = ()
    objects: Mapping[str, Hashable] = {}
    scalars: Collection[str] = ()
    stored: Callable[[str], tuple[Any, Coding]] | None = None
    attributes: Callable[[], Mapping[str, Any]] = dict
    has_named_axes: bool = False

    def raw(self, name: str) -> tuple[Any, Coding]:
        """Return an array that takes an index for each axis, and how its numbers are decoded."""
        if self.stored is not None:
            return self.stored(name)
        array = self.arrays[name]()
        return array, Coding(array.dtype)


# HDF5.


def open_hdf5(request: Request) -> Store:
    """Return the arrays of an HDF5 or NetCDF-4 file, by their paths in it."""
    path = request.path
    h5py = library("h5py", f"{path}: HDF5")
    with library_faults(str(path)):
        file = _open_file(h5py, path)
        objects, coordinates, broken, scalars, has_scales = _hdf5_names(h5py, file)
        if not request.rules.decodes_as_xarray:
            visited: list[str] = []
            file.visit(visited.append)
            objects, every = {name: objects[name] for name in visited if name in objects}, objects
            if linked := [name for name in every if name not in objects]:
                request.note(f"{counted(len(linked), 'link')} not followed, as in earlier releases: {listed(linked)}")
            objects, broken = {name: name for name in objects if name not in coordinates}, {}

    def opened(name: str) -> Rows:
        with library_faults(f"{path}: {name}"):
            array = _closing(file[name])
            offset = array.id.get_offset() if array.chunks is None and array.dtype.kind in "biuf" else None
            if offset and array.id.get_type() == h5py.h5t.py_create(array.dtype, logical=True):
                rows: Rows = releasable(np.memmap(array.file.filename, array.dtype, "r", offset, array.shape))
            else:
                rows = Chunked(f"{path}: {name}", array)
            return decoded(request, name, rows, _hdf5_described(array)) if array.dtype.kind in "iuf" else rows

    @cache
    def stored(name: str) -> tuple[Any, Coding]:
        array = _closing(file[name])
        return array, _hdf5_described(array).coding() if array.dtype.kind in "iuf" else Coding(array.dtype)

    def check_files(names: Sequence[str]) -> list[str]:
        others: dict[str, None] = {}
        for name in names:
            if name in broken:
                raise UsageError(f"{path}: {name}: a link to {broken[name]}, which is not there; restore it")
            with library_faults(f"{path}: {name}"):
                others |= dict.fromkeys(_files_behind(request, h5py, name, _closing(file[name]), set()))
        others.pop(str(path), None)
        behind = sum(Path(other).stat().st_size for other in others)
        with library_faults(str(path)):
            check_arrays(path, {name: _closing(file[name]) for name in names}, behind)
        return list(others)

    def check(names: Sequence[str]) -> None:
        others = request.once(partial(check_files, names))
        request.cache.depends_on(lambda: [Path(other) for other in others])

    scales: dict[Any, str] = {}  # to ask HDF5 for the name of a scale searches the whole file

    @cache
    def axes(name: str) -> list[str]:
        with library_faults(f"{path}: {name}"):
            attached = [axis[0] if len(axis) else None for axis in file[name].dims]
            for scale in attached:
                if scale is not None and scale.id not in scales:
                    scales[scale.id] = scale.name.rpartition("/")[2]
            return ["" if scale is None else scales[scale.id] for scale in attached]

    openers = {name: partial(opened, name) for name in [*objects, *broken]}
    return Store(openers, check, axes, coordinates, objects, scalars, stored, lambda: file.attrs, has_scales)


def linked_files(path: Path) -> Iterator[Path]:
    """Yield the files that hold the arrays of an HDF5 file, behind links or virtual data sets. Skip what is damaged."""
    with suppress(UsageError), library_faults(str(path)):
        h5py = library("h5py", f"{path}: HDF5")
        file, request = _open_file(h5py, path), Request.alone(path)
        for name in _hdf5_names(h5py, file)[0]:
            array = _closing(file[name])
            yield Path(array.file.filename)
            if array.is_virtual or array.external:
                with suppress(UsageError):
                    yield from map(Path, _files_behind(request, h5py, name, array, set()))


def _hdf5_described(array: Any) -> Described:
    attributes = {key: array.attrs[key] for key in ATTRIBUTES if key in array.attrs}
    return Described(array.dtype, attributes, array.fillvalue, "NetCDF" if _is_netcdf(array) else "none")


def _open_file(h5py: Any, path: Path) -> Any:
    """Open a file as it is now.

    All handles of a file in a process share what HDF5 has read of it. So if another library or process has written to
    it since, the earlier handles are closed.
    """
    status = path.stat()
    inode, version = (status.st_dev, status.st_ino), (status.st_mtime_ns, status.st_size)
    file = _open_handle(h5py, path)
    if _VERSIONS.get(inode, version) != version and file.mode == "r":
        for handle in h5py.h5f.get_obj_ids(file.id):
            if handle.valid:
                h5py.File(h5py.h5i.get_file_id(handle)).close()
        file = _open_handle(h5py, path)
    _VERSIONS[inode] = version
    return file


def _open_handle(h5py: Any, path: Path) -> Any:
    """Open a file without a lock, which Lustre may not have; with one if this process has it open so already."""
    try:
        return h5py.File(path, "r", locking=False, rdcc_nbytes=0)
    except OSError as fault:
        if "locking" not in str(fault):
            raise
        return h5py.File(path, "r", rdcc_nbytes=0)


def _closing(array: Any) -> Any:
    """Return a data set whose list of properties is closed before Python ends.

    h5py keeps that list with the data set, and HDF5 crashes at exit if the list of a virtual one is still open.
    """
    if array.is_virtual:
        weakref.finalize(array, _close, array._dcpl)
    return array


def _close(properties: Any) -> None:
    if properties.valid:
        properties.close()


def _hdf5_names(h5py: Any, file: Any) -> tuple[dict[str, Hashable], set[str], dict[str, str], list[str], bool]:
    """Return each array's object, the coordinates, the aims of broken links, the scalars, and if axes have names."""
    objects: dict[str, Hashable] = {}
    coordinates, broken, scalars, has_scales = set(), {}, [], False
    entered: Counter[Any] = Counter()
    groups: deque[tuple[str, Any, tuple[Any, ...]]] = deque([("", file, (file["/"].id,))])
    while groups:
        prefix, group, above = groups.popleft()
        for key in group:
            name, link = f"{prefix}{key}", group.get(key, getlink=True)
            if isinstance(link, h5py.HardLink):
                item = group[key]
            else:
                other = getattr(link, "filename", "")
                try:
                    item = group[key] if not other or _find(other, group) else None
                except (KeyError, OSError, RuntimeError):  # the last for links in a circle
                    item = None
                if item is None:
                    broken[name] = f"{link.path} in {other}" if other else link.path
            if isinstance(item, h5py.Group) and item.id not in above and entered[item.id] < MOST_NAMES:
                entered[item.id] += 1
                groups.append((f"{name}/", item, (*above, item.id)))
            elif isinstance(item, h5py.Dataset) and item.shape:
                if item.is_scale:
                    has_scales = True
                    if (h5py.h5ds.get_scale_name(item.id) or b"").startswith(ONLY_A_DIMENSION):
                        continue
                    coordinates.add(name)
                objects[name] = getattr(link, "filename", ""), hash(item.id)
            elif isinstance(item, h5py.Dataset) and item.shape == ():
                scalars.append(name)
    return objects, coordinates, broken, scalars, has_scales


def _find(name: str, holder: Any) -> Path | None:
    """Return the file that HDF5 opens for a `name` in the group or array `holder`; None if that is no plain file."""
    beside, given = Path(holder.file.filename).parent, Path(name)
    relative = Path(given.name) if given.is_absolute() else given
    found = next((place for place in (beside / given, beside / relative, relative) if place.exists()), None)
    return found if found is not None and found.is_file() else None


def _files_behind(request: Request, h5py: Any, name: str, array: Any, seen: set[Any], depth: int = 0) -> Iterator[str]:
    """Yield the files that hold the data of an array, and check its chunks. HDF5 would fill a missing one's place."""
    where = f"{request.path}: {name}"
    if depth > MOST_DEPTH:
        raise UsageError(f"{where}: a virtual data set that consists of itself, expected other arrays; write it again")
    yield array.file.filename
    if array.chunks:
        check_room(Path(array.file.filename), math.prod(array.chunks) * array.dtype.itemsize)
        check_hdf5_chunks(Path(array.file.filename), array)
    for other, _, _ in array.external or ():
        if not (found := _find(other, array)):
            raise UsageError(f"{where}: its data are in {other}, which is no file; restore it")
        yield str(found)
    for _, other, inner, _ in array.virtual_sources() if array.is_virtual else ():
        if "%b" in other + inner:  # a pattern of names: the array is as long as such files are there
            yield from map(str, Path(array.file.filename).parent.glob(Path(other).name.replace("%b", "*")))
            continue
        other, inner = other.replace("%%", "%"), inner.replace("%%", "%")
        found = Path(array.file.filename) if other == "." else _find(other, array)
        if (found, inner) in seen:
            continue
        source = found and _open_file(h5py, found).get(inner)
        if isinstance(source, h5py.Dataset):
            yield from _files_behind(request, h5py, name, _closing(source), seen, depth + 1)
        elif request.rules.decodes_as_xarray:
            raise UsageError(f"{where}: a virtual data set whose source {inner} in {other} is not there; restore it")
        else:
            request.note(f"{name}: its source {inner} in {other} is not there, and is read as {array.fillvalue}")
        seen.add((found, inner))
    if array.is_virtual and not depth and (gaps := _unmapped(array)):
        request.note(f"{name}: {counted(gaps, 'cell')} without a source, which hold the fill value {array.fillvalue}")


def _unmapped(array: Any) -> int:
    """Return at least how many cells of a virtual data set come from no source."""
    try:
        return max(0, array.size - sum(source.vspace.get_select_npoints() for source in array.virtual_sources()))
    except (ValueError, RuntimeError):  # a selection without an end
        return 0


def _is_netcdf(array: Any) -> bool:
    """Return whether NetCDF has written an array. Old versions leave no name, but their axes and default fill."""
    if "_NCProperties" in array.file.attrs or "_Netcdf4Coordinates" in array.attrs:
        return True
    return "DIMENSION_LIST" in array.attrs and array.fillvalue == DEFAULT_FILLS.get(array.dtype.str[1:])


# Zarr.


def open_zarr(request: Request) -> Store:
    """Return the arrays of a Zarr group by their paths in it, or the one array that the folder is."""
    path = request.path
    zarr = library("zarr", f"{path}: Zarr")
    with library_faults(str(path)):
        root = zarr.open(zarr.storage.LocalStore(path, read_only=True), mode="r")
        members = [(path.stem, root)] if isinstance(root, zarr.Array) else root.members(max_depth=None)
        every = {name: item for name, item in members if isinstance(item, zarr.Array)}
        arrays = {name: item for name, item in every.items() if item.shape}
        axes = {
            name: getattr(one.metadata, "dimension_names", None) or one.attrs.get("_ARRAY_DIMENSIONS")
            for name, one in arrays.items()
        }
        axes = {name: [str(axis or "") for axis in names or ()] for name, names in axes.items()}

    def opened(name: str) -> Rows:
        with library_faults(f"{path}: {name}"):
            array = arrays[name]
            rows = Chunked(f"{path}: {name}", array)
            return decoded(request, name, rows, _zarr_described(array)) if rows.dtype.kind in "iuf" else rows

    def stored(name: str) -> tuple[Any, Coding]:
        array = every[name]
        return array, _zarr_described(array).coding() if array.dtype.kind in "iuf" else Coding(array.dtype)

    def check_chunks(names: Sequence[str]) -> None:
        with library_faults(str(path)):
            check_arrays(path, {name: arrays[name] for name in names})
            for name in names:
                check_zarr_chunks(path, arrays[name])

    def check(names: Sequence[str]) -> None:
        request.once(partial(check_chunks, names))

    coordinates = {name for name in arrays if axes[name] == [name.rpartition("/")[2]]}
    openers = {name: partial(opened, name) for name in arrays}
    coordinates = coordinates if request.rules.decodes_as_xarray else set()
    scalars, has_names = sorted(every.keys() - arrays.keys()), any(map(any, axes.values()))
    return Store(openers, check, axes.__getitem__, coordinates, {}, scalars, stored, lambda: root.attrs, has_names)


def _zarr_described(array: Any) -> Described:
    attributes = {key: array.attrs[key] for key in ATTRIBUTES if key in array.attrs}
    by_xarray = array.metadata.zarr_format == 2 and "_ARRAY_DIMENSIONS" in array.attrs
    convention: Convention = "xarray's Zarr 2" if by_xarray else "none"
    return Described(np.dtype(array.dtype), attributes, array.fill_value, convention)


# Both.


def check_arrays(path: Path, arrays: Mapping[str, Any], behind: int = 0) -> None:
    """Raise `UsageError` for arrays that cannot be samples, or unpack to too much for `path` and the bytes `behind` it.

    Strings, and the chunks that hold the same rows, are in memory together. All arrays may be copied to the cache.
    """
    at_once = total = 0
    for name, array in arrays.items():
        dtype, chunks = np.dtype(array.dtype), array.chunks or (1,)
        if 0 in array.shape:
            raise UsageError(f"{path}: {name}: no elements, expected at least one sample")
        if dtype.kind not in "biufmMSUOT":
            raise UsageError(f"{path}: {name}: elements of {array.dtype}, expected numbers or strings")
        rows = min(array.shape[0] if dtype.kind in "SU" else chunks[0], array.shape[0]) * math.prod(array.shape[1:])
        at_once = max(at_once, max(rows, math.prod(chunks)) * dtype.itemsize)
        total += math.prod(array.shape) * dtype.itemsize
    check_room(path, total - TIMES * behind, on_disk=True)
    check_room(path, at_once - TIMES * behind)


def decoded(request: Request, name: str, rows: Rows, described: Described) -> Rows:
    """Return the rows with the values that their numbers stand for, and note what is in doubt."""
    today = described.coding()
    coding = today if request.rules.decodes_as_xarray else described.coding_as_released()
    doubts = list(described.doubts()) if request.rules.decodes_as_xarray else []

    def look() -> None:
        some = some_cells(rows)
        for found, text, is_evident in doubts:
            if (np.isnan(found.decode(some)) & ~np.isnan(some) & ~_marked(today, found, some)).any():
                if is_evident and request.rules.refuses_doubts:
                    raise UsageError(f"{request.path}: {name}: {text}")
                request.note(f"{name}: {text}")
        if coding != today and not np.allclose(coding.decode(some), today.decode(some), equal_nan=True):
            request.note(
                f"{name} is read as in earlier releases, which take some missing cells for numbers, or ignore "
                f"_Unsigned; a new run with --data {request.path} decodes it as xarray and netCDF4 do"
            )

    if (doubts or coding != today) and bytes_of(rows) <= SMALL:
        request.once(look)
    elif doubts or coding != today:
        request.prepared(["doubts", name], lambda draft: request.once(look))
    return Converted(rows, coding.decode, shift=0) if coding.gives_floats or coding.dtype != rows.dtype else rows


def _marked(coding: Coding, doubt: Coding, stored: np.ndarray) -> np.ndarray:
    """Return which cells are missing for another reason than the `doubt`."""
    return np.isin(stored.astype(coding.dtype), [mark for mark in coding.missing if mark not in doubt.missing])


def some_cells(rows: Rows) -> np.ndarray:
    """Return all stored numbers if they are few; else the first, the middle and the last chunk, or pieces as large."""
    if bytes_of(rows) <= SMALL:
        return np.ravel(rows[:])
    if not isinstance(rows, Chunked):
        flat = np.ravel(rows[:], order="K")
        return np.concatenate([flat[(len(flat) - SMALL // 32) * at // 2 :][: SMALL // 32] for at in range(3)])
    box = rows.array.chunks or (1, *rows.shape[1:])
    corners = {
        tuple((side - 1) * at // 2 // size * size for side, size in zip(rows.shape, box, strict=True))
        for at in range(3)
    }
    pieces = (
        rows.array[tuple(slice(start, start + size) for start, size in zip(at, box, strict=True))] for at in corners
    )
    return np.concatenate([np.ravel(piece)[:: 1 + piece.size // SMALL].copy() for piece in pieces])

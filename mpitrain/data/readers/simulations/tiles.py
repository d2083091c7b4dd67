"""Join files that are pieces of the same fields, along any coordinate but the time.

    t500.nc  t(time, level=[500], lat, lon)
    t850.nc  t(time, level=[850], lat, lon)      -->      t(time, level=[500, 850], lat, lon)

The joined variable takes the place of its first piece, and the other files are then empty.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise, product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.readers.simulations.axis_roles import KINDS_OF_UNITS, direction_of, plain_role
from mpitrain.data.readers.simulations.file_sets import File, FileArray, outline
from mpitrain.data.readers.simulations.units import units_differ
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError


class _Extent(NamedTuple):
    """The part of an axis that a file has: its lowest and highest coordinate, or its labels; and its length."""

    ends: tuple[Any, ...]
    size: int


def joined_tiles(
    paths: Sequence[Path],
    parts: Sequence[str],
    files: Sequence[File],
    stated: Mapping[str, str],
    note: Callable[[str], None],
) -> list[File]:
    """Return the files with the pieces in each of their `parts`, such as train, joined.

    Some roles are `stated`. `note` is called with each assumption.
    """
    found, alike = list(files), defaultdict(list)
    unexplained = set[str]()
    for number, file in enumerate(files):
        alike[parts[number], tuple(sorted(file.arrays))].append(number)
    for (_, names), numbers in alike.items():
        cuts = _cuts(paths[numbers[0]], [files[number] for number in numbers], stated, unexplained) if names else {}
        for together in _at_the_same_times(files, numbers) if cuts else ():
            pieces = defaultdict(list)
            for number in together:
                pieces[tuple(_extent(files[number], axis) for axis in cuts)].append(number)
            if len(pieces) != math.prod(map(len, cuts.values())) or len(set(map(len, pieces.values()))) > 1:
                raise UsageError(
                    f"{paths[min(pieces.values())[0]]}: {names[0]} is split along {listed(cuts)}, and some pieces are "
                    f"missing for its times, expected all; add them, or omit the other pieces of these times"
                )
            for tiles in zip(*(pieces[extents] for extents in product(*cuts.values())), strict=True):
                for number in tiles:
                    found[number] = files[number]._replace(arrays={})
                found[min(tiles)] = _mosaic(paths, files, tiles, cuts)
    for axis in sorted(unexplained):
        note(
            f"the files differ in their scalar {axis}, which is ignored: those of the same times are taken for "
            f"independent simulations, and others are joined in time; if each {axis} is a simulation, add --axes "
            f"{axis}=member; for levels of one field, {axis}=space or {axis}=channel"
        )
        found = [_without_scalar(file, axis) for file in found]
    return found


def _without_scalar(file: File, axis: str) -> File:
    """Return a file without the label of a scalar coordinate. An axis of that name keeps its label."""
    if any(axis in array.axes for array in file.arrays.values()):
        return file
    return file._replace(labels={name: label for name, label in file.labels.items() if name != axis})


def _at_the_same_times(files: Sequence[File], numbers: Sequence[int]) -> Iterator[list[int]]:
    """Yield the groups of some files that have the same members and times, in rising or in falling order."""

    def members(file: File) -> str:
        return str([one.entries for axis, one in sorted(file.labels.items()) if plain_role(file, axis) == "member"])

    group: list[int] = []
    for number in sorted(numbers, key=lambda at: (members(files[at]), len(files[at].times), sorted(files[at].times))):
        file, first = files[number], files[(group or [number])[0]]
        if members(file) != members(first) or not (_has_times(file, first, 1) or _has_times(file, first, -1)):
            yield sorted(group)
            group = []
        group.append(number)
    yield sorted(group)


def _has_times(file: File, other: File, direction: int) -> bool:
    """Return whether a file has the times of an `other`, if they are read in a `direction`, 1 or -1."""
    tolerance = 4 * max(file.precision, other.precision, np.spacing(np.abs(other.times).max(initial=0)))
    return len(file.times) == len(other.times) and np.allclose(file.times[::direction], other.times, 0, tolerance, True)


def _size(file: File, axis: str) -> int:
    return max(array.sizes.get(axis, 1) for array in file.arrays.values())


def _extent(file: File, axis: str) -> _Extent | None:
    label = file.label(axis)
    if label.role == "text":
        return _Extent(tuple(label.entries), _size(file, axis))
    values = file.grid.get(axis) or label.entries
    if not values or isinstance(values[0], str):
        return None
    return _Extent(tuple(sorted(float(np.float32(end)) for end in (values[0], values[-1]))), _size(file, axis))


def _cuts(
    path: Path, files: Sequence[File], stated: Mapping[str, str], unexplained: set[str]
) -> dict[str, list[_Extent]]:
    """Return the axes along which the files have different parts, with these parts in order. `path` is the first.

    A scalar coordinate that differs, and may or may not be a level of one field, is added to `unexplained`.
    """
    cuts: dict[str, list[_Extent]] = {}
    for axis, label in files[0].labels.items():
        role = stated.get(axis) or plain_role(files[0], axis)
        found = list(dict.fromkeys(_extent(file, axis) for file in files))
        extents = [extent for extent in found if extent is not None]
        if role in ("time", "period", "member") or len(extents) < max(2, len(found)):
            continue
        is_horizontal, is_single = direction_of(files[0], axis) in ("X", "Y"), max(one.size for one in extents) == 1
        if is_single and axis not in stated and (is_horizontal or not role):  # stations, or a parameter of each run
            continue
        arrays = [array for array in files[0].arrays.values() if axis in array.axes]
        if role in ("", "text") and any(array.axes[0] == axis for array in arrays):  # samples, or simulations
            continue
        if not arrays and axis not in stated and not re.fullmatch(KINDS_OF_UNITS["a pressure"], label.unit.lower()):
            unexplained.add(axis)
            continue
        units = sorted({file.label(axis).unit for file in files} - {""})
        if any(units_differ(units[0], unit) for unit in units):
            raise UsageError(f"{path}: the files have {axis} in different units, expected one; convert it")
        if label.role == "text":
            entries = [entry for extent in extents for entry in extent.ends]
            cuts |= {axis: extents} if len(set(entries)) == len(entries) > 0 else {}
            continue
        extents.sort()
        spacing = max((one.ends[1] - one.ends[0]) / max(1, one.size - 1) for one in extents)
        widest_gap = 1.5 * spacing if is_horizontal and not is_single else math.inf  # else they are two regions
        if all(0 < later.ends[0] - earlier.ends[1] <= widest_gap for earlier, later in pairwise(extents)):
            falls = next((not file.label(axis).rises for file in files if _size(file, axis) > 1), False)
            cuts[axis] = extents[::-1] if falls else extents
    return cuts


def _mosaic(paths: Sequence[Path], files: Sequence[File], numbers: Sequence[int], cuts: Mapping[str, Any]) -> File:
    """Return the files with these `numbers`, which are in the order of the `cuts`, as one."""
    first = files[numbers[0]]
    rises = {axis: label.rises for axis, label in first.labels.items()}
    rises |= {axis: parts[0] < parts[1] for axis, parts in cuts.items() if first.label(axis).role != "text"}
    tiles = {}
    for number, file in ((number, files[number]) for number in numbers):
        turned = [axis for axis, own in rises.items() if own is not None and file.label(axis).rises is (not own)]
        tiles[number] = file.turned(turned + ([] if _has_times(file, first, 1) else [file.time_axis or ""]))
    starts = {
        axis: dict(zip(parts, np.cumsum([0, *(one.size for one in parts)]).tolist(), strict=False))
        for axis, parts in cuts.items()
    }
    places = {number: {axis: starts[axis][_extent(tile, axis)] for axis in cuts} for number, tile in tiles.items()}
    for number, tile in tiles.items():
        for axis in {*first.grid, *first.labels} - {*cuts, first.time_axis}:
            ends = first.grid.get(axis, [0])
            is_alike = np.allclose(tile.grid.get(axis, [0]), ends, 1e-6, 1e-5 * np.ptp(ends))
            if not is_alike or (
                first.label(axis).role == "text" and tile.label(axis).entries != first.label(axis).entries
            ):
                raise UsageError(
                    f"{paths[number]}: other labels of {axis} than in {paths[numbers[0]]}, expected the same in all "
                    f"pieces of a field; select the same, as xarray's reindex does"
                )
    sizes = {axis: sum(one.size for one in parts) for axis, parts in cuts.items()}
    scalars = [axis for axis in cuts if not any(axis in array.axes for array in first.arrays.values())]
    arrays = {}
    for name, array in first.arrays.items():
        after_time = array.axes.index(first.time_axis) + 1 if first.time_axis in array.axes else 0
        axes = [*array.axes[:after_time], *scalars, *array.axes[after_time:]]
        own: dict[str, tuple[int, dict[str, int], FileArray]] = {}
        for number, tile in tiles.items():
            piece = tile.arrays[name]
            if _uncut(piece, cuts) != _uncut(array, cuts) or units_differ(piece.unit, array.unit):
                raise UsageError(
                    f"{paths[number]}: {name} has other axes or another unit than in {paths[numbers[0]]}, expected "
                    f"pieces of one field; convert it"
                )
            place = {axis: start for axis, start in places[number].items() if axis in axes}
            own.setdefault(str(place), (number, place, piece))
        chunks = dict(zip(array.axes, array.chunks, strict=True))
        dtype = np.result_type(*(piece.dtype for _, _, piece in own.values())).str
        shape = [(array.sizes | sizes)[axis] for axis in axes]
        levels = [level for level in array.levels if level[0] not in cuts]
        arrays[name] = FileArray(
            axes, shape, [chunks.get(axis, 1) for axis in axes], dtype, array.unit, tiles=[*own.values()], levels=levels
        )
    labels, grid = dict(first.labels), dict(first.grid)
    for axis in cuts:
        along = [tile for _, tile in sorted({places[number][axis]: tile for number, tile in tiles.items()}.items())]
        entries = [entry for tile in along for entry in tile.label(axis).entries]
        labels[axis] = first.label(axis)._replace(rises=rises[axis], entries=entries * (len(entries) == sizes[axis]))
        if rises[axis] is not None:
            ends = [end for tile in along for end in tile.grid.get(axis, ())]
            grid[axis] = outline(np.array(labels[axis].entries or ends))
    is_converted = any(tile.is_converted for tile in tiles.values())
    return first._replace(arrays=arrays, labels=labels, grid=grid, is_converted=is_converted)


def _uncut(array: FileArray, cuts: Mapping[str, Any]) -> dict[str, int]:
    """Return what all pieces of a variable have in common."""
    return {axis: 0 if axis in cuts else size for axis, size in array.sizes.items()}

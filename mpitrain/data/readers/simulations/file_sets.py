"""The NetCDF, HDF5 and Zarr files of a folder or a pattern: which count as data, and the records of what they hold.

A rank opens only the files from which it reads, and few at a time.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.chunked import library_faults
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.folders import ending, stores_in
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.cf_conventions import Coding, attribute_text
from mpitrain.data.parsing.datasets import is_netcdf3, open_dataset, open_netcdf3
from mpitrain.data.parsing.stores import Store, open_hdf5, open_zarr
from mpitrain.data.readers.npy_files import check_members, open_npz
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.data.readers.simulations.parts import parts_of
from mpitrain.data.samples.report import PREDICTED_BY
from mpitrain.data.wording import folded, listed

MOST_OPEN = 32  # files on a rank
MOST_OPEN_TILES = 256  # the same, if each sample is read from more
TIME = "<time>"
"""Our name of the axis of the steps, whatever a file calls it."""


class FileArray(NamedTuple):
    """A variable in one file.

    Attributes:
        axes: Their names; empty strings if they have none.
        shape: Their lengths.
        chunks: The shape of what can only be read together.
        dtype: That of the decoded values.
        unit: Empty if the file names none.
        members: For each axis of an ensemble, how many members lie between two of its entries.
        turned: The axes that are read from their end.
        tiles: If it is joined from several files: the number of each, where its part begins, and that part.
        levels: The name, the value and the unit of each of its vertical coordinates that has a single value.
    """

    axes: Sequence[str]
    shape: Sequence[int]
    chunks: Sequence[int]
    dtype: str
    unit: str
    members: Mapping[str, int] = {}
    turned: Sequence[str] = ()
    tiles: Sequence[tuple[int, Mapping[str, int], Any]] = ()
    levels: Sequence[Sequence[Any]] = ()

    @property
    def sizes(self) -> dict[str, int]:
        """The length of each axis."""
        return dict(zip(self.axes, self.shape, strict=True))

    @property
    def steps_in_chunk(self) -> int:
        """The number of steps that can only be read together."""
        return min(self.chunks[self.axes.index(TIME)], self.sizes[TIME]) if TIME in self.axes else 1

    @property
    def member_count(self) -> int:
        """The number of members of its ensemble; 1 if it is none."""
        return max((apart * self.sizes[axis] for axis, apart in self.members.items()), default=1)

    def renamed(self, axes: Sequence[str]) -> "FileArray":
        """Return the variable with other names for its axes."""
        new = dict(zip(self.axes, axes, strict=True))
        tiles = [
            (file, {new[axis]: start for axis, start in starts.items()}, tile.renamed([new[one] for one in tile.axes]))
            for file, starts, tile in self.tiles
        ]
        return self._replace(axes=list(axes), turned=[new[axis] for axis in self.turned], tiles=tiles)


class Label(NamedTuple):
    """What the coordinates of a file say of one axis, or of a scalar coordinate.

    Attributes:
        role: time, period (the lead time of a forecast), duration, space, member or text; empty if they do not say.
        direction: X, Y or Z for space, if they say so.
        unit: That of the axis's own coordinate.
        rises: Whether that rises, unless it is unsorted; without one, whether the latitudes or longitudes do.
        entries: Its values, unless they are very many.
        is_unlimited: The axis can grow, as that of the records of NetCDF.
        positive: That attribute of levels: "up", "down" or empty.
        has_places: Latitudes or longitudes lie along just this axis, as along stations or the cells of a mesh.
    """

    role: str = ""
    direction: str = ""
    unit: str = ""
    rises: bool | None = None
    entries: Sequence[Any] = ()
    is_unlimited: bool = False
    positive: str = ""
    has_places: bool = False


class File(NamedTuple):
    """What one file holds of the variables that are wanted.

    Attributes:
        arrays: These variables, by name.
        time_axis: The name of the axis of the time coordinate; "" if it has none, and None for a single time.
        times: The values of that coordinate; none if the file has no such.
        clock: What they mean.
        precision: How far they may have been rounded.
        grid: For each other axis with a coordinate, its `outline`.
        labels: For each axis and scalar coordinate, what xarray has found.
        region: The lowest and the highest latitudes and longitudes, if these are fixed fields and not axes.
        referred: The names of the arrays that label the variables: coordinates, bounds and projections.
        found_dates: The name of the array with its times, if only its type says that it has them.
        is_converted: Its times were converted from other units.
        member: The label of its member of an ensemble, if that is a scalar coordinate.
        period: The name of a scalar lead time that is not 0, if its times are the starts of forecasts.
    """

    arrays: dict[str, FileArray]
    time_axis: str | None
    times: Sequence[float]
    clock: Clock
    precision: float
    grid: dict[str, list[float]]
    labels: Mapping[str, Label] = {}
    region: Sequence[float] = ()
    referred: Sequence[str] = ()
    found_dates: str = ""
    is_converted: bool = False
    member: str = ""
    period: str = ""

    def label(self, axis: str) -> Label:
        """Return the label of an axis. Without xarray's, it says only whether the coordinate rises."""
        ends = self.grid.get(axis)
        return self.labels.get(axis) or Label(rises=ends[0] < ends[-1] if ends else None)

    def turned(self, axes: Sequence[str]) -> "File":
        """Return the file as it is read if these axes are read from their ends."""
        arrays = {
            name: array._replace(turned=sorted({*array.turned} ^ ({*axes} & {*array.axes})))
            for name, array in self.arrays.items()
        }
        labels = {axis: self.label(axis) for axis in axes}
        labels = {axis: one._replace(rises=not one.rises, entries=one.entries[::-1]) for axis, one in labels.items()}
        grid = {axis: ends[::-1] if axis in axes else ends for axis, ends in self.grid.items()}
        return self._replace(arrays=arrays, grid=grid, labels={**self.labels, **labels})


def outline(values: np.ndarray) -> list[float]:
    """Return the first, the two middle and the last values of a coordinate."""
    count = len(values)
    return list(values[[0, (count - 1) // 2, count // 2, -1]].tolist()) if count else []


class FileSet:
    """The files of a request that count as data. Collective.

    Attributes:
        paths: The files.
        names: For each, the names of its variables, and whether they have axes.
        parts: For each, what it is for, as in `FileParts`. Before `choose`, no variable is wanted.
        unused: For each, the wanted variables that are not read from it.
        split: The wanted variables that come split.
        by_labels: Whether the axes get their roles from their labels. Else they are read as in 0.5.0.
    """

    def __init__(self, request: Request):
        self.request = request
        if request.dataset is not None:
            paths = [request.path]
        else:
            paths = [Path(path) for path in request.once(lambda: list(map(str, stores_in(request.path))))]

        def make(draft: Draft) -> tuple[list[Any], list[int]]:
            numbers: dict[str, int] = {}  # most files look alike
            found = draft.team.map("opening the files", self._look, paths)
            places = [numbers.setdefault(json.dumps(look), len(numbers)) for look in found]
            return list(map(json.loads, numbers)), places

        different, places = request.prepared("names", make, in_turns=True).about
        looks = [different[place] for place in places]
        self.by_labels = reads_labels(request, any(has_labels for _, has_labels, _ in looks))
        is_ours = [writer == "marked" or (writer == "0.5.0" and self.by_labels) for _, _, writer in looks]
        if any(is_ours):
            shown = listed((path.name for path, ours in zip(paths, is_ours, strict=True) if ours), 3)
            request.note(f"{shown}: written by mpitrain predict" + ", and not used" * (not all(is_ours)))
        kept = [number for number, ours in enumerate(is_ours) if all(is_ours) or not ours]
        self.paths = [paths[number] for number in kept]
        self.names = [looks[number][0] for number in kept]
        self.parts, self.unused, self.split = parts_of(request, self.paths, self.names, (), holds_one_part=False)

    def choose(self, wanted: Sequence[str]) -> None:
        """Decide what each file is for, given the `wanted` variables with a target first. Omit the unused files."""
        order = {name: place for place, name in enumerate(dict.fromkeys(map(folded, wanted)))}
        every = dict.fromkeys(name for own in self.names for name in own)
        wanted = sorted((name for name in every if folded(name) in order), key=lambda name: order[folded(name)])
        parts, unused, self.split = parts_of(self.request, self.paths, self.names, wanted, self.by_labels)
        kept = [at for at, own in enumerate(self.names) if not unused[at] or unused[at] != own.keys() & wanted]
        self.paths = [self.paths[at] for at in kept]
        self.names = [self.names[at] for at in kept]
        self.parts = [parts[at] for at in kept]
        self.unused = [unused[at] for at in kept]

    def open(self, path: Path, checked: Collection[str] = ()) -> Store:
        """Open one of the files, without the other ranks, and check its arrays whose folded names are `checked`."""
        store = open_store(Request.alone(path, self.request.dataset))
        if checked:
            store.check([name for name in store.arrays if folded(name) in checked])
        return store

    def note_doubts(self, number: int, name: str) -> None:
        """Note or refuse what is in doubt about the missing values of a variable in one file. Collective."""

        def look() -> None:
            own = Request.alone(self.paths[number], self.request.dataset)
            own.rules = own.rules._replace(refuses_doubts=self.request.rules.refuses_doubts)
            try:
                open_store(own).arrays.get(name, list)()
            finally:
                own.cache.close()
            for note in own.notes:
                self.request.note(note)

        self.request.once(look)

    def _look(self, path: Path) -> tuple[dict[str, bool], bool, str]:
        """Return the variables of a file, whether it has named axes, and how it shows that `predict` has written it."""
        store = self.open(path)
        names = {
            name: name in store.arrays for name in (*store.arrays, *store.scalars) if name not in store.coordinates
        }
        with library_faults(str(path)):
            attributes = store.attributes()
            is_of_release = {"start", "time"} <= store.arrays.keys() and not len(attributes) and ending(path) == ".nc"
            writer = "marked" if PREDICTED_BY in attributes else "0.5.0" if is_of_release else ""
            return names, store.has_named_axes, writer


def reads_labels(request: Request, has_labels: bool) -> bool:
    """Return whether axes get their roles from labels: in new runs. Raise `UsageError` if that lacks xarray."""
    if request.schema is not None and request.schema.field_axes is None and not request.options.axes:
        return False
    if request.schema is None and request.rules.edition < 3:
        return False
    if has_labels and find_spec("xarray") is None:  # an import would take long, and the cache may have the labels
        library("xarray", f"{request.path}: reading its coordinates")
    return True


def open_store(request: Request) -> Store:
    """Open the one file, or the dataset, of a request."""
    path = request.path
    if request.dataset is not None:
        return open_dataset(request)
    if ending(path) == ".npz" and path.is_file():
        return Store(open_npz(path), partial(check_members, path))
    return (open_zarr if path.is_dir() else open_netcdf3 if is_netcdf3(path) else open_hdf5)(request)


def values_of(store: Store, name: str) -> np.ndarray:
    """Return the decoded values of a small array."""
    array, coding = store.raw(name)
    return coding.decode(np.asarray(array[...]))


def attributes_of(store: Store, name: str) -> dict[str, str]:
    """Return the attributes that say what an array is."""
    attributes = getattr(store.raw(name)[0], "attrs", {})
    keys = ("units", "calendar", "axis", "standard_name", "long_name", "positive", "dtype")
    return {key: attribute_text(attributes[key]) for key in keys if key in attributes}


def axes_of(store: Store, name: str) -> list[str]:
    """Return the name of each axis of an array; "" for one that has none."""
    dimensions = len(store.raw(name)[0].shape)
    axes = list(store.axes(name) or [""] * dimensions) if dimensions else []
    return [name.rpartition("/")[2]] if name in store.coordinates and axes == [""] else axes


class OpenFiles:
    """Opens the variables of some files when they are read, and closes the file that was used longest ago."""

    def __init__(self, files: FileSet):
        self.paths, self._dataset = [path.absolute() for path in files.paths], files.request.dataset
        self._most = 0
        self.keep_open(0)

    def keep_open(self, count: int) -> None:
        """Let at least so many files stay open, within the limit."""
        if (most := max(MOST_OPEN, min(count, MOST_OPEN_TILES))) > self._most:
            dataset, self._most = self._dataset, most
            self._file = lru_cache(most)(lambda path: lru_cache(None)(open_store(Request.alone(path, dataset)).raw))

    def read(self, file: int, name: str, index: tuple[slice, ...]) -> np.ndarray:
        """Return the decoded values at `index` of a variable in the file with this number."""
        with library_faults(f"{self.paths[file]}: {name}"):
            found: tuple[Any, Coding] = self._file(self.paths[file])(name)
            return found[1].decode(np.asarray(found[0][index]))

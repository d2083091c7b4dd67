"""Join the steps of many files into simulations, by their times; and find the gaps in these.

    a/1.nc  0 1 2 3                 a/2.nc begins with the last step of a/1.nc, and each variable is the same there.
    a/2.nc        3 4 5   7 8       So the two are one simulation, with a gap after 5.
    b/1.nc  0 1 2 3 4               b/1.nc has other values at the same times: another simulation.

Files that do not fit into one simulation are divided by the first word in which their paths differ, again and again.
But files that follow each other, and differ only where they touch, are cut just there.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import compress, pairwise
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.folders import HELD
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations.axis_roles import known_roles, names_of_axes
from mpitrain.data.readers.simulations.calendars import DAY, Clock
from mpitrain.data.readers.simulations.file_sets import TIME, File, FileArray, FileSet, OpenFiles
from mpitrain.data.readers.simulations.steps import excerpt
from mpitrain.data.samples.report import Coordinate
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError

UNEVEN = 0.01  # of a step: by so much may another one differ
SAME = 1e-3  # of the range of a field: by so much may two files differ in one step, since they may be packed


class Piece(NamedTuple):
    """Steps of one file whose times rise. The `words` of its path and its number in the file say what it belongs to."""

    file: int
    steps: np.ndarray
    times: np.ndarray
    words: tuple[str, ...]


class Timeline(NamedTuple):
    """All steps of a variable, simulation after simulation.

    Attributes:
        places: For each step the number of its file, of its member of an ensemble, and of its step in that file.
        times: The time of each step; its number in its file if the files have no times.
        bounds: The first step of each simulation, and the number of steps.
        clock: What the times mean.
        precision: How far they may have been rounded.
        by_labels: As `FileSet` has it. In 0.5.0 steps of several months were uneven.
        is_converted: Some files have other units.
        members: For each simulation the labels of its member, as text; empty where there are none.
        is_held: For each step, whether a held-out file has it.
    """

    places: np.ndarray
    times: np.ndarray
    bounds: np.ndarray
    clock: Clock
    precision: float
    by_labels: bool = False
    is_converted: bool = False
    members: Sequence[str] = ()
    is_held: np.ndarray = np.zeros(0, bool)

    def coordinate(self, axes: Sequence[str], times: np.ndarray) -> Coordinate:
        """Return some times with the attributes that say what they mean."""
        clock = self.clock
        if self.is_converted and clock.has_dates and (times != np.rint(times)).any():  # such as thirds of days
            clock = clock._replace(units=clock.units.replace(clock.unit, "seconds", 1))
            times = np.round(times * (self.clock.seconds or 0), 4)
        is_whole = (times == np.rint(times)).all() and abs(times).max() < 2**63
        attributes = {key: text for key, text in clock._asdict().items() if text}
        return Coordinate(axes, times.astype(np.int64) if is_whole else times, attributes)


class Stride(NamedTuple):
    """One prediction spans so many `steps` of the data. Each is a `time` long, or so many calendar `months`."""

    steps: int
    time: float
    months: int = 0
    may_be_mid_month: bool = True


def common_clock(files: Sequence[File], paths: Sequence[object]) -> list[File]:
    """Return the files with their times in the units of the first. Raise `UsageError` if that cannot be done."""
    files = _without_foreign_times(files)
    first = next((number for number, file in enumerate(files) if len(file.times) and file.arrays), 0)
    clock, found = files[first].clock, []
    for path, file in zip(paths, files, strict=True):
        times = clock.converted(np.array([*file.times, 0, file.precision]), file.clock)
        if times is None and len(file.times) and file.arrays:
            own, theirs = (
                " in the calendar ".join([repr(one.units), *filter(None, [one.calendar])])
                for one in (clock, file.clock)
            )
            raise UsageError(
                f"{path}: times in {theirs}, expected units that can be converted to {own} of {paths[first]}; give "
                f"only files of one kind, or save them with one kind of time, as xarray's convert_calendar does"
            )
        if times is not None:
            file = file._replace(times=times[:-2].tolist(), precision=abs(times[-1] - times[-2]))
            file = file._replace(clock=clock, is_converted=file.clock != clock and bool(file.times))
        found.append(file)
    return found


def _without_foreign_times(files: Sequence[File]) -> Sequence[File]:
    """Return the files without the single time of a constant, such as a mask's, if the others' clock cannot read it."""
    counts = Counter(name for file in files for name in file.arrays)
    are_single = [len(file.times) == 1 and all(counts[name] == 1 for name in file.arrays) for file in files]
    others = (file for file, is_single in zip(files, are_single, strict=True) if not is_single)
    clock = next((file.clock for file in others if len(file.times) and file.arrays), None)
    return [
        file._replace(times=[]) if is_single and clock and clock.converted(np.zeros(1), file.clock) is None else file
        for file, is_single in zip(files, are_single, strict=True)
    ]


def joined(file_set: FileSet, files: Sequence[File], opened: OpenFiles, name: str, having: Sequence[int]) -> Timeline:
    """Return the steps of the variable `name` in the files with the numbers `having`. Collective."""
    request, arrays = file_set.request, {number: files[number].arrays[name] for number in having}
    timeless = [number for number in having if not len(files[number].times)]
    if timeless and len(timeless) < len(having):
        raise UsageError(f"{opened.paths[timeless[0]]}: no time coordinate, expected one as in the other files; add it")
    pieces = [piece for number in having for piece in _pieces(number, files[number], arrays[number], opened)]
    if not pieces:
        raise UsageError(f"{request.path}: all times of {name} are missing, expected a time for each step; add them")
    precision = max(files[number].precision for number in having)
    shortest = min(np.diff(piece.times).min(initial=np.inf) for piece in pieces)
    tolerance = min(precision, UNEVEN * shortest) if shortest < np.inf else precision
    stated = sorted(axis for axis, role in known_roles(request).items() if role == "member")
    scalars = [axis for axis in stated if axis not in arrays[having[0]].axes and axis in files[having[0]].labels]
    joiner = _Joiner(pieces, name, files, opened, tolerance, request.note if file_set.by_labels else None, scalars)
    groups = [[number] for number in range(len(pieces))]
    if not timeless and len(pieces) > 1:
        what = ["simulations", name, list(having), sorted({other for file in files for other in file.arrays}), *scalars]
        groups = request.prepared(what, lambda draft: request.once(joiner.simulations, "joining the files")).about
    places, times, members, is_held, repeated = [], [], [], [], 0
    for group in groups:
        ends = [*(pieces[number].times[0] - joiner.tolerance for number in group[1:]), np.inf]
        used = [(pieces[number], pieces[number].times < end) for number, end in zip(group, ends, strict=True)]
        repeated += sum(int((~kept).sum()) for _, kept in used)
        held = _held_in(file_set, used, joiner.tolerance)
        for member in range(arrays[used[0][0].file].member_count):
            is_held.append(held)
            places += [np.stack(np.broadcast_arrays(one.file, member, one.steps[kept]), axis=1) for one, kept in used]
            times.append(np.concatenate([one.times[kept] for one, kept in used]))
            members.append(label_of_member(files[used[0][0].file], arrays[used[0][0].file], member))
    if not any(members) and len({files[number].member for number in having}) > 1:
        members = [files[number].member for number in np.concatenate(places)[np.cumsum([0, *map(len, times[:-1])]), 0]]
    if repeated:
        request.note(f"{counted(repeated, 'step')} stored twice, as after a restart: the later one is used")
    clock = Clock("steps") if timeless else files[having[0]].clock
    bounds, is_converted = np.cumsum([0, *map(len, times)]), any(files[number].is_converted for number in having)
    return Timeline(
        np.concatenate(places),
        np.concatenate(times),
        bounds,
        clock,
        precision,
        file_set.by_labels,
        is_converted,
        members,
        np.concatenate(is_held),
    )


def _held_in(file_set: FileSet, used: Sequence[tuple[Piece, np.ndarray]], tolerance: float) -> np.ndarray:
    """Return for each step of a simulation whether it is held out. Each piece comes with the steps `used` of it."""
    is_held = [bool(file_set.split) and file_set.parts[piece.file] in HELD for piece, _ in used]
    found = np.repeat(is_held, [kept.sum() for _, kept in used])
    if file_set.request.field_rules:  # a file to train on may repeat held-out steps
        times = np.concatenate([piece.times[kept] for piece, kept in used])
        for piece, _ in compress(used, is_held):
            first, last = piece.times[0] - tolerance, piece.times[-1] + tolerance
            found[np.searchsorted(times, first) : np.searchsorted(times, last, "right")] = True
    return found


def label_of_member(file: File, array: FileArray, member: int) -> str:
    """Return the labels of a member of an array of a file, as text; "" if it has none."""
    along = ((file.label(axis).entries, member // apart % array.sizes[axis]) for axis, apart in array.members.items())
    return ",".join(f"{entries[at]}".removesuffix(".0") for entries, at in along if entries)


def check_members(request: Request, name: str, own: Timeline, other: str, theirs: Timeline) -> None:
    """Raise `UsageError` unless the variables `name` and `other`, of as many simulations, have the same members."""
    for found, expected in zip(own.members, theirs.members, strict=True):
        if found != expected and found and expected:
            raise UsageError(
                f"{request.path}: {name} has the member {found} where {other} has {expected}, expected the same ones "
                f"in the same order; select them so, as xarray's sel does"
            )


def check_times(request: Request, name: str, own: Timeline, other: str, theirs: Timeline) -> None:
    """Raise `UsageError` unless the variables `name` and `other` have the same steps."""
    if not np.array_equal(own.bounds, theirs.bounds):
        found = f"{counted(len(own.times), 'step')} in {counted(len(own.bounds) - 1, 'simulation')}"
        expected = f"{len(theirs.times):,} in {len(theirs.bounds) - 1:,}"
    elif not np.allclose(own.times, theirs.times, rtol=0, atol=2 * max(own.precision, theirs.precision)):
        place = abs(own.times - theirs.times).argmax()
        found, expected = (f"the time {one.clock.text(one.times[place])}" for one in (own, theirs))
    else:
        return check_members(request, name, own, other, theirs)
    raise UsageError(
        f"{request.path}: {name} has {found}, expected {expected} as {other} has; give both for the same times"
    )


def note_unread_dates(request: Request, timeline: Timeline) -> None:
    """Say so if the times of a forecast seem to be dates in digits, and count as plain numbers."""
    clock, times = timeline.clock, timeline.times
    if clock.has_digits:
        request.note(f"the times in {clock.units!r} are not read as dates: forecasts after the last one have no time")
    elif not clock.units and all(re.fullmatch(r"(19|20)\d\d[01]\d[0-3]\d", f"{end:.0f}") for end in times[[0, -1]]):
        request.note(f"times such as {times[0]:.0f} count as numbers; if they are dates, give them the units YYYYMMDD")


def _pieces(number: int, file: File, array: FileArray, opened: OpenFiles) -> Iterator[Piece]:
    """Yield the steps of a file that have a time: sorted, or cut wherever a time comes again."""
    path, count = opened.paths[number], array.sizes.get(TIME, 1)
    times = np.asarray(file.times, np.float64) if len(file.times) else np.arange(count, dtype=np.float64)
    if len(times) == count + 1 and file.time_axis == "":  # see `axis_roles._fitting_axes`
        times = times[:-1]
    if len(times) != count:
        fitting = (
            axis for axis, size in zip(names_of_axes(array.axes), array.shape, strict=True) if size == len(times)
        )
        remedy = "".join(f", or add --axes {axis}=time" for axis in fitting)
        raise UsageError(
            f"{path}: {counted(len(times), 'time')} for {counted(count, 'step')}, expected one for each; "
            f"save the file with as many times{remedy}"
        )
    steps = np.flatnonzero(np.isfinite(times))
    if len(np.unique(times[steps])) == len(steps):
        steps = steps[np.argsort(times[steps])]
    for place, some in enumerate(np.split(steps, 1 + np.flatnonzero(np.diff(times[steps]) <= 0)) if len(steps) else ()):
        yield Piece(number, some, times[some], (*re.split(r"[/_.-]", str(path)), str(number), str(place)))


class _Joiner(NamedTuple):
    """Decides which pieces are one simulation. Times that differ by at most `tolerance` are the same.

    It says where it cuts a record by `note`. Without one it decides as 0.5.0 did, by the times and values alone.
    Files that differ in one of the `scalar_members`, such as a depth, are never joined.
    """

    pieces: Sequence[Piece]
    name: str
    files: Sequence[File]
    opened: OpenFiles
    tolerance: float
    note: Callable[[str], None] | None
    scalar_members: Sequence[str]

    def simulations(self, numbers: Sequence[int] = ()) -> list[list[int]]:
        """Return the numbers of the pieces of each simulation, in the order of their times. Default: of all pieces."""
        numbers = numbers or range(len(self.pieces))
        in_order = sorted(numbers, key=lambda number: self.pieces[number].times[[0, -1]].tolist())
        if all(self._continues(self.pieces[one], self.pieces[other]) for one, other in pairwise(in_order)):
            return [in_order]
        if self.note is not None and all(
            self._follows(*(self.pieces[at] for at in pair)) for pair in pairwise(in_order)
        ):
            chains = [in_order[:1]]
            for one, other in pairwise(in_order):
                if not self._continues(earlier := self.pieces[one], later := self.pieces[other]):
                    first, second = (self.opened.paths[piece.file].name for piece in (earlier, later))
                    self.note(f"{first} and {second} have different values at the same time: no sample spans both")
                    chains.append([])
                chains[-1].append(other)
            return chains
        words = zip(*(self.pieces[number].words for number in numbers), strict=False)
        differing = next((column for column in words if len(set(column)) > 1), numbers)
        groups = defaultdict(list)
        for number, word in zip(numbers, differing, strict=True):
            groups[word].append(number)
        return [simulation for group in groups.values() for simulation in self.simulations(group)]

    def _follows(self, earlier: Piece, later: Piece) -> bool:
        """Return whether a piece begins after an earlier one of its kind, and shares one step or few with it."""
        shared = int((later.times <= earlier.times[-1] + self.tolerance).sum())
        is_later = later.times[0] > earlier.times[0] + self.tolerance
        is_short = shared <= 1 or 2 * shared < min(len(earlier.times), len(later.times))
        return is_later and is_short and self._are_of_one_kind(earlier, later)

    def _are_of_one_kind(self, one: Piece, other: Piece) -> bool:
        """Return whether the labels of two pieces allow that they are of one simulation."""
        members = {self.files[piece.file].member for piece in (one, other)} - {""}
        return len(members) < 2 and self._kind(one) == self._kind(other)

    def _kind(self, piece: Piece) -> tuple[Any, ...]:
        """Return what the pieces of one simulation have in common: their members, and their place on the earth."""
        file = self.files[piece.file]
        members = file.arrays[self.name].members
        labels = [file.label(axis).entries for axis in (*members, *self.scalar_members)]
        return bool(members), file.arrays[self.name].member_count, labels, np.round(file.region, 2).tolist()

    def _continues(self, earlier: Piece, later: Piece) -> bool:
        """Return whether a piece goes on where an earlier one ends, or repeats the end of that."""
        ours, theirs = (self.files[piece.file].arrays for piece in (earlier, later))
        if not self._are_of_one_kind(earlier, later):
            return False
        if later.times[0] > earlier.times[-1] + self.tolerance:
            return True
        if later.times[-1] < earlier.times[-1] - self.tolerance:
            return False
        # Independent runs may share their initial state, their steady state, or a forcing. So look all over.
        shared = later.times[later.times <= earlier.times[-1] + self.tolerance]
        times = np.unique(shared[[0, min(1, len(shared) - 1), len(shared) // 2, -1]])
        names = [name for name in sorted(ours.keys() & theirs) if np.dtype(ours[name].dtype).kind in "biuf"]
        return all(self._agree(earlier, later, name, time) for time in times for name in names)

    def _agree(self, earlier: Piece, later: Piece, name: str, time: float) -> bool:
        """Return whether both pieces have a step at this time, with the same field of a variable."""
        fields = []
        for piece in (earlier, later):
            if not len(steps := piece.steps[abs(piece.times - time) <= self.tolerance]):
                return False
            fields.append(excerpt(name, self.opened, piece.file, self.files[piece.file].arrays[name], steps[0]))
        one, other = fields
        spread = np.nan_to_num(np.fmax.reduce(one, axis=None) - np.fmin.reduce(one, axis=None))
        return one.shape == other.shape and np.allclose(one, other, rtol=1e-6, atol=SAME * spread, equal_nan=True)


def usual_step(timeline: Timeline) -> float | None:
    """Return the usual time between two steps; None if no simulation has two."""
    apart = np.sort(np.delete(np.diff(timeline.times), timeline.bounds[1:-1] - 1))
    if not len(apart):
        return None
    tolerance = tolerance_of(timeline, apart)
    alike = np.searchsorted(apart, apart + tolerance, "right") - np.searchsorted(apart, apart - tolerance)
    most = int(alike.argmax())
    return float(apart[abs(apart - apart[most]) <= tolerance[most]].mean())


def tolerance_of(timeline: Timeline, step: np.ndarray) -> np.ndarray:
    """Return by how much another step may differ from each of these, and still count as the same."""
    days = step * (timeline.clock.seconds or 0) / DAY
    months = (days >= 28) & (days <= 31) & (" since " in timeline.clock.units)  # which differ in length
    share = np.where(months, 0.11, UNEVEN)
    if timeline.by_labels:
        share = np.maximum(share, 0.11 / np.maximum(count := timeline.clock.months_in(step), 1) * (count > 1))
    return np.minimum(share * step + 2 * timeline.precision, 0.4 * step)


def stretches(timeline: Timeline, step: float) -> np.ndarray:
    """Return the first step of each stretch of even steps within one simulation, and the number of all steps."""
    gaps = abs(np.diff(timeline.times) - step) > tolerance_of(timeline, np.array(step))
    return np.union1d(timeline.bounds, 1 + np.flatnonzero(gaps))


def months_of(timeline: Timeline, step: float) -> int:
    """Return how many calendar months the usual `step` is; 0 if it is a fixed time, such as 30 days."""
    apart = np.delete(np.diff(timeline.times), timeline.bounds[1:-1] - 1)
    usual = apart[abs(apart - step) <= tolerance_of(timeline, np.array(step))]
    if not timeline.clock.has_dates or not len(usual):
        return 0
    months, day = int(timeline.clock.months_in(step)), DAY / (timeline.clock.seconds or 1)
    is_even = len(usual) > 2 and np.ptp(usual) < day / 4
    return months if not is_even or months % 12 == 0 or timeline.clock.calendar.strip() == "360_day" else 0


def has_half_days(timeline: Timeline) -> bool:
    """Return whether some steps are no whole number of days, as those between the middles of months are."""
    days = np.diff(timeline.times) * (timeline.clock.seconds or 0) / DAY
    return bool((abs(days - np.rint(days)) > 0.25).any())


def times_after(timeline: Timeline, steps: np.ndarray, predictions: np.ndarray, stride: Stride) -> np.ndarray:
    """Return the times so many `predictions` after some rising `steps`; the data's, if it has them."""
    bounds = stretches(timeline, stride.time)
    stretch = np.searchsorted(bounds, steps, "right")
    last = bounds[stretch, np.newaxis] - 1
    later = steps[:, np.newaxis] + stride.steps * predictions
    beyond = np.maximum(later - last, 0)
    times = timeline.times[np.minimum(later, last)] + beyond * stride.time
    if timeline.clock.has_digits:
        return np.where(beyond > 0, np.nan, times)
    for number in np.unique(stretch[beyond.any(axis=1)]) if stride.months and timeline.clock.has_dates else ():
        known = timeline.times[bounds[number - 1] : bounds[number]][-12:]
        rows = slice(*np.searchsorted(stretch, [number, number + 1]))
        months = stride.months * np.arange(beyond[rows].max() + 1)
        ahead = timeline.clock.months_later(known, stride.months, months, stride.may_be_mid_month)
        times[rows] = np.where(beyond[rows] > 0, ahead[beyond[rows]], times[rows])
    return np.asarray(times)


def steps_at(own: Timeline, times: np.ndarray, simulations: np.ndarray, tolerance: float) -> np.ndarray:
    """Return the steps of a timeline at some `times` of some `simulations`; -1 for each that it lacks.

    A timeline of one simulation serves all.
    """
    found = np.full(times.shape, -1)
    simulations = simulations * (len(own.bounds) > 2)
    order = np.argsort(simulations, kind="stable")
    for rows in np.split(order, 1 + np.flatnonzero(np.diff(simulations[order]))):
        start, stop = own.bounds[simulations[rows[0]] :][:2]
        known = own.times[start:stop]
        nearest = np.searchsorted((known[1:] + known[:-1]) / 2, times[rows])
        found[rows] = np.where(abs(known[nearest] - times[rows]) <= tolerance, start + nearest, -1)
    return found

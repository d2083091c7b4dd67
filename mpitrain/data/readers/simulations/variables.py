"""The variables of simulations in a set of files: which axes are time, ensemble and space, and all steps as rows."""

import re
import zlib
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from os.path import commonpath
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.chunked import FEWEST_LANES, KEPT
from mpitrain.data.loading.folders import stores_in
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations.file_sets import (
    MEMBER,
    SPACE_NAMES,
    TIME,
    TIME_NAMES,
    File,
    FileArray,
    OpenFiles,
    Steps,
    bytes_of,
    excerpt,
    note_doubts,
    open_store,
    survey,
)
from mpitrain.data.readers.simulations.timeline import Timeline, common_clock, joined
from mpitrain.data.samples.protocols import Rows, sides_of
from mpitrain.data.wording import counted, listed, resolved
from mpitrain.errors import UsageError

MEMBER_NAMES = (
    "member", "members", "member_id", "ensemble", "ensemble_member", "ens", "realization", "realisation", "number",
    "run", "simulation", "sim", "trajectory", "sample", "case",
)  # fmt: skip


def paths_of(request: Request) -> list[Path]:
    """Return the files of the request's path. Collective."""
    return [Path(path) for path in request.once(lambda: list(map(str, stores_in(request.path))))]


def names_in(path: Path) -> list[str]:
    """Return the names of the variables in a file, without its coordinates."""
    store = open_store(path)
    return [name for name in (*store.arrays, *store.scalars) if name not in store.coordinates]


class Simulations(NamedTuple):
    """Variables on one grid and at the same times.

    Attributes:
        variables: The steps of each; one without time is repeated.
        constants: The names of those without time.
        timeline: The times and the simulations.
        space: The names of the axes of space.
        rises: For each of these that has a coordinate, whether that rises.
    """

    variables: dict[str, Steps]
    constants: list[str]
    timeline: Timeline
    space: tuple[str, ...]
    rises: dict[str, bool]


def find_variables(
    request: Request, paths: Sequence[Path], given: dict[str, Sequence[str]]
) -> tuple[list[File], list[list[str]]]:
    """Return what the files hold of the variables that each option names, and the names that each means. Collective."""
    texts = [text for some in given.values() for text in some]
    files = survey(request, paths, {*texts, *(name for text in texts for name in text.split(","))})
    found, others = [name for file in files for name in file.arrays], request.once(partial(names_in, paths[0]))
    names = list(dict.fromkeys([*others, *found]))
    chosen = [resolved(option, some, names, f"the variables of {request.path}") for option, some in given.items()]
    if unused := [name for name in others if name not in found and name.lower() not in TIME_NAMES]:
        request.note(f"not used: {listed(unused)}")
    return common_clock(files, paths), chosen


def simulations_in(request: Request, paths: Sequence[Path], files: Sequence[File], names: Sequence[str]) -> Simulations:
    """Return the steps of these variables. Raise `UsageError` unless they share a grid and their times. Collective."""
    widest = max(names, key=lambda name: len(next(file for file in files if name in file.arrays).arrays[name].shape))
    first = next(number for number, file in enumerate(files) if widest in file.arrays)
    axes = _roles_of_axes(request, paths[first], files[first], widest)
    sizes = dict(zip(axes, files[first].arrays[widest].shape, strict=True))
    space = tuple(axis for axis in axes if axis not in (TIME, MEMBER) and sizes[axis] > 1)
    if request.schema is not None and sorted(request.schema.axes) == sorted(space):
        space = request.schema.axes
    if not 1 <= len(space) <= 3:
        raise UsageError(
            f"{paths[first]}: {widest} has {len(space)} axes besides the time{f' ({listed(space)})' * bool(space)}, "
            f"expected a field of 1 to 3 dimensions; the axis of an ensemble is called member"
        )
    box = {axis: range(sizes[axis]) for axis in space}
    renamed = dict(zip(files[first].arrays[widest].axes, axes, strict=True))
    files = [
        file._replace(
            arrays={name: _on_grid(path, file, name, renamed, axes, box) for name in names if name in file.arrays}
        )
        for path, file in zip(paths, files, strict=True)
    ]
    opened, constants = OpenFiles(paths), []
    timelines: dict[str, Timeline] = {}
    having = {name: [number for number, file in enumerate(files) if name in file.arrays] for name in names}
    for name, numbers in having.items():
        check_alike(paths, files, name, numbers, first, space)
        request.once(partial(note_doubts, request, paths[numbers[0]], name))
        array = files[numbers[0]].arrays[name]
        is_static = array.sizes.get(TIME) == len(numbers) == 1 and widest not in files[numbers[0]].arrays  # as in ERA5
        is_step = TIME not in axes and array.shape and files[numbers[0]].time_axis is None
        if is_static or (TIME not in array.axes and not is_step):
            constants.append(name)
        elif lacking := [axis for axis in space if axis not in array.axes]:
            request.note(f"{name} is repeated along {listed(lacking)}; it may be better to make each level a variable")
    if short := [axis for axis in space[1:] if sizes[axis] <= 3 and axis not in files[first].grid]:
        request.note(f"the axis {short[0]} of {widest} is taken for space; store components as variables of their own")
    if widest in constants:
        raise UsageError(f"{paths[first]}: {widest} has no time, expected a variable that changes")
    for name in sorted(set(names) - set(constants), key=lambda name: (name != widest, name)):
        same = timelines.get(widest) if having[name] == having[widest] else None
        timelines[name] = same or joined(request, files, opened, name, having[name])
        _check_times(request, name, timelines[name], widest, timelines[widest])
    arrays = {name: {number: files[number].arrays[name] for number in having[name]} for name in names}
    dtype = np.result_type(np.float32, *{array.dtype for own in arrays.values() for array in own.values()})
    places = {name: timeline.places for name, timeline in timelines.items()}
    places |= {name: _places_of_constant(request, opened, name, arrays[name], places[widest]) for name in constants}
    variables = {name: Steps(name, opened, arrays[name], places[name], box, dtype) for name in names}
    grid = {axis: values for axis, values in files[first].grid.items() if axis in space and values}
    rises = {axis: values[0] < values[-1] for axis, values in grid.items()}
    return Simulations(variables, constants, timelines[widest], space, rises)


def _roles_of_axes(request: Request, path: Path, file: File, name: str) -> list[str]:
    """Return the axes of a variable with our names for time and ensemble. It has no time if the file is of one step."""
    array = file.arrays[name]
    axes = [axis or f"dim_{place}" for place, axis in enumerate(array.axes)]
    words = [axis.lower() for axis in axes]
    member = next((place for place, word in enumerate(words) if word in MEMBER_NAMES), None)
    time = next((place for place, word in enumerate(words) if word in TIME_NAMES), None)
    if file.time_axis in axes:
        time = axes.index(file.time_axis)
    elif time is None and file.time_axis is not None:
        fitting = [place for place, size in enumerate(array.shape[:2]) if size == len(file.times)]
        # The times may include the end of the last step, as in PDEBench.
        fitting += [place for place, size in enumerate(array.shape[:2]) if size == len(file.times) - 1]
        time = fitting[0] if fitting else int(member == 0)
        if time >= len(axes) or words[time] in SPACE_NAMES:
            raise UsageError(
                f"{path}: {name} has the axes ({listed(axes)}), expected one for the time with --lead; call it time"
            )
        if len(fitting) != 1:
            request.note(f"the axis {axes[time]} of {name}, of shape {tuple(array.shape)}, is taken for the time")
    if member is None and time == 1 and len(axes) > 2 and words[0] not in SPACE_NAMES:
        member = 0
        request.note(f"the axis {axes[0]} of {name} comes before the time, and is taken for independent simulations")
    return [TIME if place == time else MEMBER if place == member else axis for place, axis in enumerate(axes)]


def _on_grid(
    path: Path, file: File, name: str, renamed: dict[str, str], axes: Sequence[str], box: dict[str, range]
) -> FileArray:
    """Return a variable with our names of its axes. Those without names are matched by their lengths."""
    array = file.arrays[name]
    if all(array.axes):
        known = {axis: MEMBER for axis in array.axes if axis.lower() in MEMBER_NAMES} | renamed
        options = [[TIME if axis == file.time_axis else known.get(axis, axis) for axis in array.axes]]
    else:
        options = [list(axes), list(box), [axis for axis in axes if axis != TIME], [TIME], [MEMBER] * (MEMBER in axes)]
    for own in options:
        if len(set(own)) == len(own) == len(array.shape) and all(
            axis in (TIME, MEMBER) or size == len(box.get(axis, range(1)))
            for axis, size in zip(own, array.shape, strict=True)
        ):
            return array._replace(axes=own)
    named = f" ({listed(array.axes)})" * all(array.axes)
    raise UsageError(
        f"{path}: {name} of shape {sides_of(tuple(array.shape))}{named}, expected the grid of the other fields, "
        f"{sides_of(tuple(map(len, box.values())))} ({listed(box)}); interpolate it to that grid, or leave it out"
    )


def check_alike(
    paths: Sequence[Path], files: Sequence[File], name: str, numbers: Sequence[int], first: int, space: Sequence[str]
) -> None:
    """Raise `UsageError` unless a variable is the same in these files, and has the coordinates of the `first` file."""
    expected, grid = files[numbers[0]].arrays[name], files[first].grid
    for number in numbers:
        path, array = paths[number], files[number].arrays[name]
        if array.unit != expected.unit and array.unit and expected.unit:
            raise UsageError(
                f"{path}: {name} in {array.unit!r}, expected {expected.unit!r} as in {paths[numbers[0]]}; convert it"
            )
        if (TIME in array.axes) != (TIME in expected.axes):
            raise UsageError(f"{path}: {name} has time here or in {paths[numbers[0]]}, expected it in both or in none")
        for axis, values in files[number].grid.items():
            known = grid.get(axis, values) if axis in space else values
            if values != known and not np.allclose(values, known, 1e-6, 1e-5 * np.ptp(known), equal_nan=True):
                raise UsageError(
                    f"{path}: {axis} runs from {values[0]:g} over {values[1]:g} to {values[2]:g}, expected "
                    f"{known[0]:g} over {known[1]:g} to {known[2]:g} as in {paths[first]}; interpolate to one grid"
                )


def _check_times(request: Request, name: str, own: Timeline, other: str, theirs: Timeline) -> None:
    if not np.array_equal(own.bounds, theirs.bounds):
        found = f"{counted(len(own.times), 'step')} in {counted(len(own.bounds) - 1, 'simulation')}"
        expected = f"{len(theirs.times):,} in {len(theirs.bounds) - 1:,}"
    elif not np.allclose(own.times, theirs.times, rtol=0, atol=2 * max(own.precision, theirs.precision)):
        place = abs(own.times - theirs.times).argmax()
        found, expected = (f"the time {one.times[place]:.10g}" for one in (own, theirs))
    else:
        return
    raise UsageError(
        f"{request.path}: {name} has {found}, expected {expected} as {other} has; give both for the same times"
    )


def _places_of_constant(
    request: Request, opened: OpenFiles, name: str, arrays: dict[int, FileArray], places: np.ndarray
) -> np.ndarray:
    """Return where each step finds a constant: in its own file, or else in the one whose path is most like its own."""
    paths, sources = opened.paths, np.arange(len(opened.paths))
    if lacking := sorted(set(places[:, 0].tolist()) - arrays.keys()):
        sources[lacking] = request.once(partial(_nearest_files, opened, name, arrays, lacking))
    found = np.stack([sources[places[:, 0]], places[:, 1], np.zeros_like(places[:, 2])], axis=1)
    for number, member in np.unique(found[:, :2], axis=0).tolist():
        if member >= arrays[number].sizes.get(MEMBER, member + 1):
            raise UsageError(f"{paths[number]}: {name} has {member} members, expected as many as the other variables")
    return found


def _nearest_files(opened: OpenFiles, name: str, arrays: dict[int, FileArray], lacking: Sequence[int]) -> list[int]:
    """Return for each file that lacks a constant the one to take it from. Raise `UsageError` if that is not clear.

    The nearest folder decides; then the shared words of the paths, such as run3; then their shared numbers.
    """
    paths, root, found = opened.paths, commonpath(opened.paths), []
    texts = [str(path.relative_to(root)) for path in paths]
    traits: list[tuple[set[Any], ...]] = [
        (set(path.parents), set(re.split(r"[/_.-]", text)), set(re.findall(r"\d+", text)))
        for path, text in zip(paths, texts, strict=True)
    ]

    @cache
    def checksum(number: int) -> int:
        return zlib.crc32(excerpt(name, opened, number, arrays[number]).tobytes())

    for number in lacking:
        shared = {other: [len(a & b) for a, b in zip(traits[number], traits[other], strict=True)] for other in arrays}
        most = max(shared.values())
        first, *others = (other for other in arrays if shared[other] == most)
        if differing := [other for other in others if checksum(other) != checksum(first)]:
            raise UsageError(
                f"{paths[number]}: no {name}, and {texts[first]} and {texts[differing[0]]} have different ones: "
                f"expected one for each simulation; put the files of each simulation into a folder of their own"
            )
        found.append(first)
    return found


def lanes_of(steps: Steps, kept: int) -> int:
    """Return from how many chunks at a time a rank can read, if it keeps so many bytes. A sample may span two."""
    return kept // (2 * steps.steps_in_chunk * bytes_of(steps) // len(steps))


def fit_to_shuffle(request: Request, steps: Steps, kept: int) -> Rows:
    """Return the steps with `kept` bytes of memory; or their copy in the cache, if chunks hold too many. Collective."""
    if steps.steps_in_chunk == 1 or bytes_of(steps) <= kept or lanes_of(steps, kept) >= FEWEST_LANES:
        return replace(steps, kept=kept)
    return copied(request, steps)


def copied(request: Request, steps: Steps) -> Rows:
    """Return the copy of these steps in the cache, from which single ones are read quickly. Collective."""
    at_once = min(steps.steps_in_chunk, max(1, KEPT * len(steps) // bytes_of(steps)))
    arrays = {number: array._replace(chunks=[at_once] * len(array.axes)) for number, array in steps.arrays.items()}
    copy = ("steps", f"copying {steps.name}", replace(steps, arrays=arrays), at_once)
    what = ["steps first", steps.name, list(steps.box), steps.shape, str(steps.dtype), sorted(arrays)]
    return request.prepared(what, lambda draft: draft.copy(*copy)).arrays["steps"]

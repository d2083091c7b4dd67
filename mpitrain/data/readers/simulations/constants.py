"""Where each step of a simulation finds a variable without time, which may be in a file of its own."""

import re
import zlib
from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from os.path import commonpath
from typing import Any

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations.file_sets import File, FileArray, OpenFiles
from mpitrain.data.readers.simulations.steps import excerpt
from mpitrain.data.readers.simulations.timeline import Timeline, label_of_member
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError


def places_of_constant(
    request: Request,
    opened: OpenFiles,
    files: Sequence[File],
    name: str,
    arrays: dict[int, FileArray],
    main: Timeline,
    axes: int,
) -> np.ndarray:
    """Return where each step of `main` finds a constant: in its own file, or else in that with the most similar path.

    The steps' ensemble has so many `axes`.
    """
    paths, sources, places = opened.paths, np.arange(len(opened.paths)), main.places
    if lacking := sorted(set(places[:, 0].tolist()) - arrays.keys()):
        sources[lacking] = request.once(partial(_nearest_files, opened, name, arrays, lacking, main, request.note))
    found = np.stack([sources[places[:, 0]], places[:, 1], np.zeros_like(places[:, 2])], axis=1)
    for number, member in np.unique(found[:, :2], axis=0).tolist():
        if arrays[number].members and member >= arrays[number].member_count and len(arrays[number].members) == axes:
            raise UsageError(
                f"{paths[number]}: {name} has {member} members, expected as many as the other variables; add the others"
            )
    firsts = found[main.bounds[:-1], :2].tolist()
    for (number, member), wanted in zip(firsts, main.members, strict=False) if len(firsts) > 1 else ():
        array, label = arrays[number], label_of_member(files[number], arrays[number], member)
        is_other = label != wanted if label and wanted else not axes
        if is_other and array.member_count > 1 and request.once(partial(_members_differ, opened, name, number, array)):
            raise UsageError(
                f"{paths[number]}: {name} has other members than the files that lack it, expected the same ones in the "
                f"same order; select them so, or save one file of it for each simulation"
            )
        if is_other:
            break
    return found


def _members_differ(opened: OpenFiles, name: str, file: int, array: FileArray) -> bool:
    """Return whether the first and the last member of a constant differ."""
    first, last = (excerpt(name, opened, file, array, member=at) for at in (0, array.member_count - 1))
    return not np.array_equal(first, last, equal_nan=True)


def _nearest_files(
    opened: OpenFiles,
    name: str,
    arrays: dict[int, FileArray],
    lacking: Sequence[int],
    main: Timeline,
    note: Callable[[str], None],
) -> list[int]:
    """Return for each file that lacks a constant the one to take it from. Raise `UsageError` if that is not clear.

    The nearest folder decides; then the shared words of the paths, such as run3; then their shared numbers. Those that
    mark a file's simulation come first, so that the number of a piece, as in run1/out_2.nc, does not decide.
    """
    paths, root, found = opened.paths, commonpath(opened.paths), []
    texts = [str(path.relative_to(root)) for path in paths]
    traits: list[tuple[set[Any], ...]] = [
        (set(path.parents), set(_words(text)), set(_numbers(text))) for path, text in zip(paths, texts, strict=True)
    ]

    simulations = [np.unique(files).tolist() for files in np.split(main.places[:, 0], main.bounds[1:-1])]

    def common(files: Collection[int]) -> list[set[tuple[int, Any]]]:
        """Return the words, and the numbers, that all these paths have at the same place."""
        return [set.intersection(*({*enumerate(split(texts[file]))} for file in files)) for split in (_words, _numbers)]

    marks: dict[int, tuple[set[Any], ...]] = {}
    of_all = common({file for files in simulations for file in files})
    for files in simulations:
        marks |= dict.fromkeys(
            files, tuple({word for _, word in own - usual} for own, usual in zip(common(files), of_all, strict=True))
        )

    def likeness(file: int, other: int) -> list[int]:
        folders, words, numbers = traits[other]
        own = traits[file][0], *marks[file], *traits[file][1:]
        return [len(a & b) for a, b in zip(own, (folders, words, numbers, words, numbers), strict=True)]

    @cache
    def checksum(number: int) -> int:
        return zlib.crc32(excerpt(name, opened, number, arrays[number]).tobytes())

    for number in lacking:
        shared = {other: likeness(number, other) for other in arrays}
        most = max(shared.values())
        first, *others = (other for other in arrays if shared[other] == most)
        if differing := [other for other in others if checksum(other) != checksum(first)]:
            raise UsageError(
                f"{paths[number]}: no {name}, and {texts[first]} and {texts[differing[0]]} have different ones: "
                f"expected one for each simulation; put the files of each simulation into a folder of their own"
            )
        found.append(first)
    taken = dict(zip(lacking, found, strict=True))
    for files in (some for some in simulations if len({taken.get(file) for file in some}) > 1):
        if len(borrowed := {checksum(taken[file]): texts[taken[file]] for file in files if file in taken}) > 1:
            note(f"the constant {name} changes within a simulation, which takes it from {listed(borrowed.values())}")
            break
    return found


def _words(path: str) -> list[str]:
    return re.split(r"[/_.-]", path)


def _numbers(path: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", path)]

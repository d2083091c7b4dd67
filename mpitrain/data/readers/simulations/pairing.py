"""Which simulation of one variable belongs to which of another, if each variable has files of its own.

run1.nc    run1_forcing.nc      As text, run1.nc comes before run10.nc, but run10_forcing.nc before run1_forcing.nc.
run10.nc   run10_forcing.nc     So simulations are paired by their marks: the words in which their paths differ.
"""

import re
from collections.abc import Sequence
from itertools import takewhile
from os.path import commonpath, relpath
from pathlib import Path

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.simulations.timeline import Timeline
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

Marks = tuple[tuple[int, str], ...]
"""Words as (-1, word), and numbers as (number, "")."""


def paired(request: Request, paths: Sequence[Path], own: Timeline, main: Timeline) -> Timeline:
    """Return the `own` timeline of a variable, with its simulations in the order of those of `main`.

    Raise `UsageError` if their marks do not match, unless folders, times or members confirm their order. An older run
    pairs them in the order of their counters, or else as text.
    """
    files, expected = _first_files(own), _first_files(main)
    if len(files) != len(expected) or files == expected or len({*files}) == len({*expected}) == 1:
        return own
    names = [_names(paths, timeline) for timeline in (own, main)]
    ours, theirs = map(_marks, names)
    folders, labels = [paths[file].parent for file in files], _labels(main)
    if folders == [paths[file].parent for file in expected] and len(set(folders)) == len(folders):
        return own
    marks_match = sorted(ours) == sorted(theirs)
    if marks_match or all(map(_are_counters, names, (ours, theirs))):
        order = np.empty(len(files), int)
        order[sorted(range(len(files)), key=theirs.__getitem__)] = sorted(range(len(files)), key=ours.__getitem__)
        found = _reordered(own, order)
        own = own if _labels(own) == labels != _labels(found) else found
    is_confirmed = marks_match or (_labels(own) == labels and len(set(labels)) == len(labels))
    if request.rules.refuses_doubts and not is_confirmed:
        pairs = [f"{one} with {other}" for one, other in zip(_names(paths, own), names[1], strict=True)]
        raise UsageError(
            f"{request.path}: the names do not say which simulations belong together, perhaps {listed(pairs, 3)}; "
            f"expected the same numbers or words in the names or labels of each; give them those"
        )
    return own


def _first_files(timeline: Timeline) -> list[int]:
    return list(timeline.places[timeline.bounds[:-1], 0].tolist())


def _names(paths: Sequence[Path], timeline: Timeline) -> list[str]:
    """Return a name for each simulation: that of its first file; if one file has all, that of its member."""
    root, files = commonpath(paths), _first_files(timeline)
    if len(set(files)) > 1:
        return [relpath(paths[file], root) for file in files]
    places = timeline.places[timeline.bounds[:-1], 1]
    return [f"member {label or place}" for label, place in zip(timeline.members, places, strict=True)]


def _are_counters(names: Sequence[str], marks: Sequence[Marks]) -> bool:
    """Return whether some names differ in one whole number each, and in nothing else."""
    are_numbers = all(len(own) == 1 and not own[0][1] for own in marks) and len(set(marks)) == len(marks)
    return are_numbers and not any(re.search(r"\d\.\d", name) for name in names)


def _marks(names: Sequence[str]) -> list[Marks]:
    """Return for each path or member the words and numbers that tell it from the others."""
    words = [
        [(int(word), "") if word.isdecimal() else (-1, word) for word in re.findall(r"\d+|[^\W\d_]+", name)]
        for name in names
    ]
    for _ in range(2):  # from the front, and then from the back
        shared = len([*takewhile(lambda column: len(set(column)) == 1, zip(*words, strict=False))])
        words = [own[shared:][::-1] for own in words]
    usual = {word for word in set.intersection(*map(set, words)) if word[1]}
    in_order = [tuple(word for word in own if word not in usual) for own in words]
    as_sets = [tuple(sorted(set(own))) for own in in_order]
    return as_sets if len(set(as_sets)) == len(set(in_order)) else in_order  # 1_2 is not 2_1


def _labels(timeline: Timeline) -> list[tuple[float, int, str]]:
    """Return what the files say of each simulation: its first time, its number of steps, and its member."""
    firsts = timeline.times[timeline.bounds[:-1]].round(6).tolist()
    return list(zip(firsts, np.diff(timeline.bounds).tolist(), timeline.members, strict=True))


def _reordered(timeline: Timeline, order: np.ndarray) -> Timeline:
    """Return a timeline with its simulations in this order."""
    steps = np.concatenate([np.arange(*timeline.bounds[at : at + 2]) for at in order])
    return timeline._replace(
        places=timeline.places[steps],
        times=timeline.times[steps],
        bounds=np.cumsum([0, *np.diff(timeline.bounds)[order]]),
        members=[timeline.members[at] for at in order],
        is_held=timeline.is_held[steps],
    )

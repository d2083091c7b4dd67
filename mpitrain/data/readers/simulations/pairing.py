"""Which simulation of one variable belongs to which of another, if each variable has files of its own.

run1.nc    run1_forcing.nc      As text, run1.nc comes before run10.nc, but run10_forcing.nc before run1_forcing.nc.
run10.nc   run10_forcing.nc     So simulations are paired by their marks: the words in which their paths differ.
"""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import takewhile
from pathlib import Path

import numpy as np

from mpitrain.data.readers.simulations.timeline import Timeline

Marks = tuple[tuple[int, str], ...]
"""Words as (-1, word), and numbers as (number, "")."""


def paired(paths: Sequence[Path], own: Timeline, main: Timeline, note: Callable[[str], None]) -> Timeline:
    """Return the `own` timeline of a variable, with its simulations in the order of those of `main`.

    Simulations whose marks differ are paired in the order of these, with a `note` unless times or members confirm it.
    """
    files, expected = (one.places[one.bounds[:-1], 0].tolist() for one in (own, main))
    if len(files) != len(expected) or files == expected or len(set(files)) < 2:
        return own
    ours, theirs = (_marks([paths[file] for file in some]) for some in (files, expected))
    by_sets = [[tuple(sorted(set(marks))) for marks in some] for some in (ours, theirs)]
    if sorted(by_sets[0]) == sorted(by_sets[1]) and len(set(by_sets[0])) == len(set(ours)):
        ours, theirs = by_sets
    order = np.empty(len(files), int)
    order[sorted(range(len(files)), key=theirs.__getitem__)] = sorted(range(len(files)), key=ours.__getitem__)
    found, labels = _reordered(own, order), _labels(main)
    if _labels(own) == labels != _labels(found):
        return own
    counts = Counter(labels)
    for place, at in enumerate(order):
        if set(ours[at]) != set(theirs[place]) and counts[labels[place]] > 1:
            note(
                f"{paths[files[at]].name} is paired with {paths[expected[place]].name}, by the order of their names; "
                f"if that is wrong, give the files of a simulation the same number"
            )
            break
    return found


def _marks(paths: Sequence[Path]) -> list[Marks]:
    """Return for each path the words and numbers that tell it from the others."""
    words = [
        [(int(word), "") if word.isdecimal() else (-1, word) for word in re.findall(r"\d+|[^\W\d_]+", str(path))]
        for path in paths
    ]
    for _ in range(2):  # from the front, and then from the back
        shared = len([*takewhile(lambda column: len(set(column)) == 1, zip(*words, strict=False))])
        words = [own[shared:][::-1] for own in words]
    usual = {word for word in set.intersection(*map(set, words)) if word[1]}
    return [tuple(word for word in own if word not in usual) for own in words]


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

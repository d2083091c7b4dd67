"""Files in a folder for each class, which may come split. Their list is kept in the cache.

    cat/1.png                 train/cat/1.png  val/cat/2.png                 cat/train/1.png  cat/val/2.png

A class may be named train, too. So the names of the folders do not decide alone: what is inside them does. A few
folders that have the same folders inside may be parts in any language, or classes with a folder for each source.
"""

import os
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.editions import Rules
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.folders import (
    HELD,
    chosen_parts,
    is_only_a_part,
    note_others,
    part_named,
    shared_folders,
    walk,
)
from mpitrain.data.loading.found import Part
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.protocols import Converted, Rows
from mpitrain.data.samples.report import Keys
from mpitrain.data.wording import counted, folded, listed
from mpitrain.errors import UsageError

MOST_PARTS = 4  # more folders than these are classes, whatever is inside them


class ClassFolder:
    """The files that `takes` accepts, with their classes; those to train on come first. Make it on the whole team.

    `what` names such files, such as "images". To predict, files need no classes, and the path may be one file.
    """

    def __init__(self, request: Request, takes: Callable[[str], bool], what: str):
        self.request, self.path = request, request.path
        self.identity = [what, request.purpose]
        known = request.schema.classes if request.schema else ()

        def make(draft: Draft) -> Any:
            found: dict[str, Any] = {}  # on the member that lists them
            about = request.once(lambda: self._list(takes, what, found), f"listing the {what}")
            draft.stream("names", "", np.uint8, lambda: found["names"])
            draft.stream("ends", "", np.int64, lambda: [np.cumsum([0, *map(len, found["names"])])])
            draft.stream("labels", "", np.int32, lambda: [np.array(found["labels"])])
            return about

        entry = request.prepared(["files", self.identity, known], make)
        self._names, self._ends, self.labels = (entry.arrays[name] for name in ("names", "ends", "labels"))
        self.classes, self._train = tuple(entry.about[0]), entry.about[1]
        self.count = len(self.labels)

    def names(self, part: slice) -> Iterator[str]:
        """Yield the paths of these files, relative to the folder."""
        for i in range(*part.indices(self.count)):
            yield os.fsdecode(self._names[self._ends[i] : self._ends[i + 1]].tobytes())

    def paths(self, part: slice) -> list[Path]:
        """Return the paths of these files."""
        return [self.path / name for name in self.names(part)]

    @property
    def keys(self) -> Keys:
        """The names of the files, for the output of `predict`."""
        return Keys(("file",), lambda: ([name or self.path.name] for name in self.names(slice(None))))

    def parts(self, rows: Rows) -> list[Part]:
        """Return the parts of rows, one for each file, with their labels."""
        stretches = [slice(self._train), slice(self._train, None)] if self._train < self.count else [slice(None)]
        if isinstance(rows, Converted):
            return [Part(Converted(rows.rows[part], rows.convert), self.labels[part]) for part in stretches]
        return [Part(rows[part], self.labels[part]) for part in stretches]

    def _list(self, takes: Callable[[str], bool], what: str, found: dict[str, Any]) -> tuple[list[str], int]:
        """Put names and labels into `found`. Return the names of the classes, and how many files are for training."""
        request, expected = self.request, f"expected one folder of {what} for each class"
        if not self.path.is_dir():
            if request.purpose != "predict":
                raise UsageError(f"{self.path}: one file, {expected}")
            found |= {"names": [b""], "labels": [0]}
            return [], 1
        names: list[str] = []
        others: list[str] = []
        for name in walk(self.path, hidden_files=True):
            (names if not PurePosixPath(name).name.startswith(".") and takes(name) else others).append(name)
        note_others(others, what, request.note)
        if not names:
            raise UsageError(f"{self.path}: no {what}, {expected}")
        if request.purpose == "predict":
            found |= {"names": [os.fsencode(name) for name in names], "labels": [0] * len(names)}
            return [], len(names)
        places = _places(request, names)
        loose = [name for name in names if name not in places]
        if len(loose) == len(names):
            raise UsageError(f"{self.path}: {what} without classes, {expected}; move them into such folders")
        if loose:
            request.note(f"{counted(len(loose), 'file')} not used, since in no folder of a class: {listed(loose, 3)}")
        parts = [list(places)]
        if request.purpose == "train":
            parts = chosen_parts({name: (place.part, place.folder) for name, place in places.items()}, request.note)
        names = [name for part in parts for name in part]
        labels = [places[name].label for name in names]
        numbers = {label: number for number, label in enumerate(sorted(set(labels)))}
        found |= {"names": [os.fsencode(name) for name in names], "labels": [numbers[label] for label in labels]}
        return list(numbers), len(parts[0])


class Place(NamedTuple):
    """Where a file is: its class; and its part with the folder that names it, if the data come split."""

    label: str
    part: str = ""
    folder: str = ""


def _places(request: Request, names: Sequence[str]) -> dict[str, Place]:
    """Return the place of each file that has a class. Raise `UsageError` if the folders can be meant in two ways."""
    rules = request.rules
    top = max(0, min(shared_folders(names), min(name.count("/") for name in names) - 1))  # as unpacking wraps them
    top *= rules.splits_class_folders
    folder_of = {name: name.rpartition("/")[0] for name in names}
    folders = {folder: folder.split("/")[top:] for folder in dict.fromkeys(folder_of.values()) if folder}
    folders = {folder: steps for folder, steps in folders.items() if steps}
    around = [os.path.basename(os.path.abspath(request.path)), *names[0].split("/")[:top]][-1]
    known = set(request.schema.classes if request.schema else ())
    are_classes = folded(around) == "train" or any(_label(steps[0]) in known for steps in folders.values())
    if rules.splits_at_any_level:
        places = _by_structure(request.path, folders, are_classes, request.note)
    else:
        above = rules.splits_class_folders and _has_parts_above(folders, rules)
        parts = {steps[0]: part_named(steps[0], rules) for steps in folders.values()}
        places = _parts_above(folders, parts) if above else _without_parts(folders)
        try:
            same = places == _by_structure(request.path, folders, are_classes, lambda text: None)
            today = "" if same else "holds out by their names"
        except UsageError:
            today = "says how to tell parts from classes"
        if today:
            classes = listed(sorted({place.label for place in places.values()}), 5)
            request.note(
                f"some folders look like parts, and are read as in earlier releases, with the classes {classes}; "
                f"a new run with --data {request.path} {today}"
            )
    return {name: places[folder] for name, folder in folder_of.items() if folder in places}


Folders = dict[str, list[str]]
"""The folders that hold files, each with the steps of its path after those that all have."""


def _by_structure(path: Path, folders: Folders, are_classes: bool, note: Callable[[str], None]) -> dict[str, Place]:
    """Return the place of each folder that has a class, wherever the parts are named.

    `are_classes`: the first folders are known to be classes, unless their names say otherwise.
    """
    tops = {steps[0]: part_named(steps[0]) for steps in folders.values()}
    alike, shared = ([], []) if are_classes else _alike(folders)
    if 0 < len(alike) <= MOST_PARTS and "train" not in tops.values():
        begun = [top for top in alike if folded(top).startswith("train")]  # as trainval does
        if len(begun) == 1 and all(tops[top] for top in alike if top not in begun):
            return _matched(path, _parts_above(folders, tops | {begun[0]: "train"}), note)
    if _has_parts_above(folders, Rules()):
        return _matched(path, _parts_above(folders, tops), note)
    _check_classes(path, folders)
    if alike and len(tops) <= MOST_PARTS:
        raise UsageError(
            f"{path}: {listed(alike)} have the same folders inside, expected names that tell parts from classes; if "
            f"they are parts with the classes {listed(shared, 3)}, rename them to train, val or test; if they are "
            f"classes, move or link them into a folder named train"
        )
    if alike:
        note(f"{listed(tops, 3)} are taken for the classes, not the folders inside them: {listed(shared, 3)}")
    below = {
        folder: next((at for at, step in enumerate(steps) if at and part_named(step)), 0)
        for folder, steps in folders.items()
    }
    parts, inner = defaultdict(set), defaultdict(set)  # of each class; and the classes that have a folder of a name
    for folder, steps in folders.items():
        at = below[folder]
        parts[steps[0]].add(part_named(steps[at]) if at else "")
        if at and steps[at + 1 :]:
            inner[steps[at + 1]].add(steps[0])
    tested = [label for label in parts if parts[label] & set(HELD)]
    if not any("train" in parts[label] for label in tested) and (len(tested) < 2 or 2 * len(tested) < len(parts)):
        named = (steps[: at + 1] for steps, at in zip(folders.values(), below.values(), strict=True) if at)
        if odd := ["/".join(steps) for steps in named if is_only_a_part(steps[-1]) and part_named(steps[-1]) in HELD]:
            note(f"{listed(dict.fromkeys(odd), 3)} is trained on like the rest: most classes have no such folder")
        return _without_parts(folders)
    if len(common := [name for name in inner if len(inner[name]) > 1]) > 1:
        raise UsageError(
            f"{path}: folders above and below the parts, expected classes in one place; if the classes are "
            f"{listed(common, 3)}, give one folder, such as {path / tested[0]}; if they are {listed(parts, 3)}, move "
            f"their files up into the parts"
        )
    places = _without_parts(folders)
    for folder, steps in folders.items():
        named_by = steps[below[folder]] if below[folder] else "train"
        places[folder] = Place(places[folder].label, part_named(named_by), f"*/{named_by}")
    return places


def _alike(folders: Folders) -> tuple[list[str], list[str]]:
    """Return the first folders that have their files in the same few folders, and the names of those.

    Return none unless at least half of the first folders are such.
    """
    below = defaultdict(list)
    for first, *rest in folders.values():
        below[first].append(rest)
    inside = {}
    for first, paths in below.items():
        wrapped = shared_folders(["/".join([*steps, ""]) for steps in paths if steps] or [""])  # as prueba/images/cat
        names = {
            steps[wrapped] for steps in paths if steps[wrapped:] and not any(map(part_named, steps[: wrapped + 1]))
        }
        inside[first] = set(map(_unspelt, names))
    shared = {name for name, count in Counter(name for own in inside.values() for name in own).items() if count > 1}
    alike = [first for first, own in inside.items() if len(own & shared) >= max(2, len(own) / 2)]
    if 2 * len(alike) < max(4, len(inside)) or all([] in below[first] for first in alike):
        return [], []
    return alike, sorted(shared)


def _label(step: str) -> str:
    return unicodedata.normalize("NFC", step)


def _without_parts(folders: Folders) -> dict[str, Place]:
    return {folder: Place(_label(steps[0])) for folder, steps in folders.items()}


def _has_parts_above(folders: Folders, rules: Rules) -> bool:
    """Return whether the first folders are parts: with folders inside, and one to hold out or nothing beside."""
    tops = {(part_named(steps[0], rules), len(steps) > 1) for steps in folders.values()}
    parts = {part for part, _ in tops}
    if rules.splits_at_any_level and all(any(map(is_only_a_part, steps[1:])) for steps in folders.values()):
        return all(is_only_a_part(steps[0]) for steps in folders.values())  # else as in test_tube/train
    return any(part and deep for part, deep in tops) and ("" not in parts or len(parts) > 2)


def _parts_above(folders: Folders, parts: Mapping[str, str]) -> dict[str, Place]:
    places = {}
    for folder, (first, *rest) in folders.items():
        if rest and (part := parts[first]):
            label = next((step for step in rest if step != first), first)  # as in seg_train/seg_train/forest
            places[folder] = Place(_label(label), part, first)
    return places


def _check_classes(path: Path, folders: Folders) -> None:
    """Raise `UsageError` if the first folders, which are to be classes, look as much like parts."""
    inside: dict[str, set[str]] = defaultdict(set)
    for first, *rest in folders.values():
        inside[first] |= {folded(step) for step in rest[:1] if not part_named(step)}
    named = [first for first in inside if is_only_a_part(first)]
    parts = {part_named(first) for first in (inside if all(map(part_named, inside)) else named)}
    if "train" in parts and len(parts) > 1:
        shown = listed((first for first in inside if part_named(first)), 3)
        raise UsageError(
            f"{path}: {shown} have no folders inside, expected one for each class; if they are parts, move their "
            f"files into such folders; if they are classes, rename them"
        )
    for first in filter(part_named, inside):
        others = [other for other in inside if other != first]
        alike = [other for other in others if len(inside[first] & inside[other]) > 1]
        if len(inside[first]) > 1 and (alike or len(others) == 1) and (first in named or len(others) == 1):
            other, missing = (alike or others)[0], "val" if part_named(first) == "train" else "train"
            raise UsageError(
                f"{path}: {first} is beside {other}, expected two parts or two classes; if they are parts with the "
                f"classes {listed(sorted(inside[first]), 3)}, rename {other} to {missing}; if they are classes, "
                f"rename {first}"
            )


def _matched(path: Path, places: dict[str, Place], note: Callable[[str], None]) -> dict[str, Place]:
    """Return the places with classes spelt as for training, and without parts whose one folder is no class."""
    classes, spellings = defaultdict(set), defaultdict(set)
    for place in places.values():
        classes[place.part].add(place.label)
    trained = classes.pop("train", set())
    for label in trained:
        spellings[_unspelt(label)].add(label)
    held = sorted({label for labels in classes.values() for label in labels} - trained)
    renamed = {label: min(same) for label in held if len(same := spellings[_unspelt(label)]) == 1}
    if renamed:
        note(f"held-out classes are spelt as for training: {listed((f'{a} is {b}' for a, b in renamed.items()), 3)}")
    places = {folder: place._replace(label=renamed.get(place.label, place.label)) for folder, place in places.items()}
    foreign = [part for part in HELD if trained and classes[part] and not classes[part] & (trained | renamed.keys())]
    places = {f: place for f, place in places.items() if place.part not in foreign or len(classes[place.part]) > 1}
    first = next((part for part in HELD if any(place.part == part for place in places.values())), None)
    if first in foreign:
        folder = next(place.folder for place in places.values() if place.part == first)
        raise UsageError(
            f"{path}: {folder} has the classes {listed(sorted(classes[first]), 3)}, expected some of those to train "
            f"on: {listed(sorted(trained), 3)}; rename them alike, or move {folder} away"
        )
    return places


def _unspelt(label: str) -> str:
    """Return a class without its case, and without the differences between spaces, hyphens and underscores."""
    return folded(label).replace("_", " ").replace("-", " ")

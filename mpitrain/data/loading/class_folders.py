"""Files in a folder for each class, perhaps below train/ and val/. Their list is kept in the cache."""

import os
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np

from mpitrain.data.loading.assemble import Part
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.folders import in_parts, note_others, part_named, shared_folders, walk
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.protocols import Converted, Rows
from mpitrain.data.samples.report import Keys
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError


class ClassFolder:
    """The files that `takes` accepts, with their classes; those to train on come first. Make it on the whole team.

    `what` names such files, such as "images". To predict, files need no classes, and the path may be one file.
    """

    def __init__(self, request: Request, takes: Callable[[str], bool], what: str):
        self.request, self.path = request, request.path
        self.identity = [what, request.purpose]

        def make(draft: Draft) -> Any:
            found: dict[str, Any] = {}  # on the member that lists them
            about = request.once(lambda: self._list(takes, what, found), f"listing the {what}")
            draft.stream("names", "", np.uint8, lambda: found["names"])
            draft.stream("ends", "", np.int64, lambda: [np.cumsum([0, *map(len, found["names"])])])
            draft.stream("labels", "", np.int32, lambda: [np.array(found["labels"])])
            return about

        entry = request.prepared(["files", self.identity], make)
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
        top, split = _layout(names) if request.rules.splits_class_folders else (0, False)
        depths = {name: _class_depth(name.split("/"), top, split) for name in names}
        loose = [name for name in names if depths[name] is None]
        if len(loose) == len(names):
            raise UsageError(f"{self.path}: {what} without classes, {expected}; move them into such folders")
        if loose:
            request.note(f"{counted(len(loose), 'file')} not used, since in no folder of a class: {listed(loose, 3)}")
        parts = [[name for name in names if depths[name] is not None]]
        if split and request.purpose == "train":
            parts = in_parts(parts[0], request.note, lambda name: (part_named(step := name.split("/")[top]), step))
        names = [name for part in parts for name in part]
        labels = [unicodedata.normalize("NFC", name.split("/")[depths[name] or 0]) for name in names]
        numbers = {label: number for number, label in enumerate(sorted(set(labels)))}
        found |= {"names": [os.fsencode(name) for name in names], "labels": [numbers[label] for label in labels]}
        return list(numbers), len(parts[0])


def _layout(names: Sequence[str]) -> tuple[int, bool]:
    """Return how many folders only wrap all files, as unpacking leaves them, and whether the next ones are parts.

    A class may be named train, too: parts have folders inside, and there is one to hold out or nothing beside them.
    """
    top = max(0, min(shared_folders(names), min(name.count("/") for name in names) - 1))
    folders = {
        (part_named(steps[top]), len(steps) > top + 2) for name in names if len(steps := name.split("/")) > top + 1
    }
    parts = {part for part, _ in folders}
    return top, any(part and deep for part, deep in folders) and ("" not in parts or len(parts) > 2)


def _class_depth(steps: Sequence[str], top: int, split: bool) -> int | None:
    """Return which of the steps of a file's path is its class; None if it has none."""
    at = top
    if split:
        part = part_named(steps[top])
        if not part:
            return None
        at += 1
        while at < len(steps) - 2 and steps[at] == steps[top]:  # as in seg_train/seg_train/forest
            at += 1
    return at if at < len(steps) - 1 else None

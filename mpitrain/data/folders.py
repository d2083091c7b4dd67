"""The files below a folder: which there are, and which of them are for training or held out."""

import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path, PurePosixPath

from mpitrain.data.wording import counted, listed

CACHE_NAME = ".mpitrain-cache"
"""The name of the cache, which is beside the runs. A folder that has one holds runs, not data."""

PARTS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev"), "val"),
    **dict.fromkeys(("test", "testing"), "test"),
}
"""The words by which names say that data come split."""

PACKED = (".gz", ".bz2", ".xz")


def walk(folder: Path, hidden_files: bool = False) -> Iterator[str]:
    """Yield the files below `folder` as relative paths, sorted. Follow links; skip what is hidden."""
    yield from _walk(str(folder), "", hidden_files, (os.path.realpath(folder),))


def _walk(folder: str, prefix: str, hidden_files: bool, above: tuple[str, ...]) -> Iterator[str]:
    with os.scandir(folder) as found:
        entries = sorted(found, key=lambda entry: entry.name)
    if prefix and any(entry.name == CACHE_NAME for entry in entries):
        return
    for entry in entries:
        hidden = entry.name.startswith(".") or entry.name == "__MACOSX"
        if entry.is_dir():
            if not hidden and (real := os.path.realpath(entry.path)) not in above:
                yield from _walk(entry.path, f"{prefix}{entry.name}/", hidden_files, (*above, real))
        elif (hidden_files or not hidden) and (entry.is_file() or entry.is_symlink()):
            yield prefix + entry.name


def ending(name: str | Path) -> str:
    """Return the ending of a file's name in small letters, without that of a compression: .csv for a.CSV.gz."""
    stem, suffix = os.path.splitext(str(name).lower())
    return os.path.splitext(stem)[1] if suffix in PACKED else suffix


def part_of(name: str) -> str:
    """Return train, val or test if the first folder of a relative path, or the name of a file, says so; else ""."""
    first, below, _ = name.lower().partition("/")
    words = [first] if below else re.split(r"[^a-z]+", first)
    found = {PARTS[word] for word in words if word in PARTS}
    return found.pop() if len(found) == 1 else ""


def in_parts(names: Sequence[str], note: Callable[[str], None]) -> list[list[str]]:
    """Return the files to train on and those held out, if their names say so; else all files as one part."""
    parts: dict[str, list[str]] = {"train": [], "val": [], "test": [], "": []}
    for name in names:
        parts[part_of(name)].append(name)
    held = parts["val"] or parts["test"]
    if not parts["train"] or (not held and any(parts[""])):
        return [list(names)]
    if parts["val"] and parts["test"]:
        note(f"{_tops(parts['val'])} is held out; {_tops(parts['test'])} is not used: score it with `mpitrain eval`")
    if parts[""]:
        note(
            f"{counted(len(parts['']), 'file')} beside the parts for training and testing not used: {_tops(parts[''])}"
        )
    return [parts["train"], held] if held else [parts["train"]]


def _tops(names: Sequence[str]) -> str:
    return listed(dict.fromkeys("".join(name.partition("/")[:2]) for name in names), 3)


def note_others(others: Sequence[str], expected: str, note: Callable[[str], None]) -> None:
    """Say how many files are passed over because they are not `expected`, and which endings they have."""
    if others:
        endings = Counter(ending(name) or PurePosixPath(name).name for name in others)
        kinds = listed((f"{count:,} {kind}" for kind, count in endings.most_common()), 5)
        note(f"{counted(len(others), 'file')} passed over as not {expected}: {kinds}")

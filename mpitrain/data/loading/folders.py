"""The files below a folder: which there are, and which of them are for training or held out."""

import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path, PurePosixPath

from mpitrain.data.wording import counted, listed

PARTS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev"), "val"),
    **dict.fromkeys(("test", "testing"), "test"),
}
"""The words by which names say that data come split."""

PACKED = (".gz", ".bz2", ".xz")


def walk(folder: Path, hidden_files: bool = False, strict: bool = True) -> Iterator[str]:
    """Yield the files below `folder` as relative paths, sorted. Follow links; skip what is hidden, and runs.

    A folder that cannot be read raises `OSError` if `strict`, and is skipped otherwise.
    """

    def below(path: str, prefix: str, above: tuple[str, ...]) -> Iterator[str]:
        try:
            with os.scandir(path) as found:
                entries = sorted(found, key=lambda entry: entry.name)
        except OSError:
            if strict:
                raise
            return
        if prefix and _is_run({entry.name for entry in entries}):
            return
        for entry in entries:
            hidden = entry.name.startswith(".") or entry.name in ("__MACOSX", "lost+found")
            if entry.is_dir():
                if not hidden and (real := os.path.realpath(entry.path)) not in above:
                    yield from below(entry.path, f"{prefix}{entry.name}/", (*above, real))
            elif (hidden_files or not hidden) and (entry.is_file() or entry.is_symlink()):
                yield prefix + entry.name

    return below(str(folder), "", (os.path.realpath(folder),))


def _is_run(names: set[str]) -> bool:
    """Return whether a folder with these entries is one of our runs, which may be inside of its own data."""
    return len(names & {"config.toml", "metrics.jsonl", "checkpoints", "timeline.json", ".lock"}) >= 2


def ending(name: str | Path) -> str:
    """Return the ending of a file's name in small letters, without that of a compression: .csv for a.CSV.gz."""
    stem, suffix = os.path.splitext(str(name).lower())
    return os.path.splitext(stem)[1] if suffix in PACKED else suffix


@lru_cache(maxsize=4096)
def part_named(name: str) -> str:
    """Return train, val or test if the name of a file or folder says so, as test_set and fraudTrain.csv do; else ""."""
    words = re.split(r"[^a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())
    found = {PARTS[word] for word in words if word in PARTS}
    return found.pop() if len(found) == 1 else ""


def shared_folders(names: Sequence[str]) -> int:
    """Return how many folders all of these relative paths begin with."""
    return len(PurePosixPath(os.path.commonpath([os.path.dirname(name) for name in names])).parts)


def _part_and_place(name: str, shared: int) -> tuple[str, str]:
    """Return the part that the first name after the `shared` folders says, and the path up to that name."""
    steps = name.split("/")
    at = next((at for at in range(shared, len(steps)) if part_named(steps[at])), shared)
    return part_named(steps[at]), "/".join(steps[: at + 1])


def in_parts(
    names: Sequence[str], note: Callable[[str], None], part_of: Callable[[str], tuple[str, str]] | None = None
) -> list[list[str]]:
    """Return the files to train on and those held out, if their names say so; else all files as one part.

    `part_of` gives the part of a file and the name that says it, in the place of the usual rule.
    """
    parts: dict[str, list[str]] = {"train": [], "val": [], "test": [], "": []}
    places: dict[str, dict[str, None]] = {part: {} for part in parts}
    shared = shared_folders(names)
    for name in names:
        part, place = _part_and_place(name, shared) if part_of is None else part_of(name)
        parts[part].append(name)
        places[part][place] = None
    held, shown = parts["val"] or parts["test"], {part: listed(found, 3) for part, found in places.items()}
    if not parts["train"] or (not held and parts[""]):
        return [list(names)]
    if parts["val"] and parts["test"]:
        note(f"{shown['val']} is held out; {shown['test']} is not used: score it with `mpitrain eval`")
    if parts[""]:
        note(f"{counted(len(parts['']), 'file')} beside the parts for training and testing not used: {shown['']}")
    return [parts["train"], held] if held else [parts["train"]]


def note_others(others: Sequence[str], expected: str, note: Callable[[str], None]) -> None:
    """Say how many files are passed over because they are not `expected`, and which endings they have."""
    if others:
        endings = Counter(ending(name) or PurePosixPath(name).name for name in others)
        kinds = listed((f"{count:,} {kind}" for kind, count in endings.most_common()), 5)
        note(f"{counted(len(others), 'file')} passed over as not {expected}: {kinds}")

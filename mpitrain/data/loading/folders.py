"""The files below a folder: which there are, and which of them are for training or held out."""

import glob
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path, PurePosixPath

from mpitrain.data.editions import Rules
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError

PARTS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev"), "val"),
    **dict.fromkeys(("test", "testing"), "test"),
}
"""The words by which names say that data come split."""

MORE_PARTS = {**dict.fromkeys(("eval", "evaluation"), "eval"), **dict.fromkeys(("holdout", "heldout"), "holdout")}
"""Such words that count only where none of the others is, and not by the rules of releases up to 0.3.0."""

HELD = ("val", "eval", "test", "holdout")
"""The parts that are not trained on. The first that is there is held out."""

FILLERS = frozenset(("", "set", "sets", "data", "dataset", "split", "images", "txt", "raw", "tokens", "gz"))
JOINED = re.compile("({0})({1})({0})".format("|".join(sorted(FILLERS)), "|".join(PARTS | MORE_PARTS)))
TODAY = Rules()

PACKED = (".gz", ".bz2", ".xz", ".zst", ".zstd")
HDF5_ENDINGS = (".h5", ".hdf5", ".hdf", ".nc", ".nc4", ".mat")
STORES = (*HDF5_ENDINGS, ".npz")
DELTA_LOG = "_delta_log/"
ZARR_FILES = ("zarr.json", ".zgroup", ".zarray")


def walk(
    folder: Path, hidden_files: bool = False, strict: bool = True, is_leaf: Callable[[Path], bool] | None = None
) -> Iterator[str]:
    """Yield the files below `folder` as relative paths, sorted. Follow links; skip what is hidden, and runs.

    A folder that cannot be read raises `OSError` if `strict`, and is skipped otherwise. One that `is_leaf` is
    yielded like a file.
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
                if not hidden and is_leaf is not None and is_leaf(Path(entry.path)):
                    yield prefix + entry.name
                elif not hidden and (real := os.path.realpath(entry.path)) not in above:
                    yield from below(entry.path, f"{prefix}{entry.name}/", (*above, real))
            elif (hidden_files or not hidden) and (entry.is_file() or entry.is_symlink()):
                yield prefix + entry.name

    return below(str(folder), "", (os.path.realpath(folder),))


def is_pattern(path: Path) -> bool:
    """Return whether a path has wildcards, such as runs/*.nc, and is not the name of something."""
    return any(sign in str(path.relative_to(root_of(path))) for sign in "*?[")


def root_of(path: Path) -> Path:
    """Return the longest beginning of a path that exists. Its name may hold what looks like wildcards."""
    return next((one for one in (path, *path.parents) if os.path.lexists(one)), path)


def matches(pattern: Path) -> list[Path]:
    """Return the files and folders that a pattern matches, sorted. ** stands for any folders."""
    root = root_of(pattern)
    return sorted(root / name for name in glob.iglob(str(pattern.relative_to(root)), root_dir=root, recursive=True))


def folders_above(paths: Iterable[str | Path]) -> list[Path]:
    """Return the folders that the Parquet files among some paths are in, without links, and all above those."""
    parents = {os.path.dirname(path) for path in paths if ending(path) == ".parquet" and DELTA_LOG not in str(path)}
    return sorted({above for parent in parents for above in Path(os.path.realpath(parent), "file").parents})


def is_zarr(folder: Path) -> bool:
    """Return whether a folder is a group or an array of Zarr."""
    return any(os.path.exists(folder / name) for name in ZARR_FILES)


def stores_in(path: Path) -> list[Path]:
    """Return the files, and the folders of Zarr, that a path means: itself, those below it, or those it matches."""
    if is_pattern(path):
        return list(dict.fromkeys(store for match in matches(path) for store in stores_in(match)))
    if not path.is_dir() or is_zarr(path):
        return [path]
    names = [name for name in walk(path, is_leaf=is_zarr) if ending(name) in STORES or (path / name).is_dir()]
    return [path / name for name in names]


def _is_run(names: set[str]) -> bool:
    """Return whether a folder with these entries is one of our runs, which may be inside of its own data."""
    return len(names & {"config.toml", "metrics.jsonl", "checkpoints", "timeline.json", ".lock"}) >= 2


def ending(name: str | Path) -> str:
    """Return the ending of a file's name in small letters, without that of a compression: .csv for a.CSV.gz."""
    stem, suffix = os.path.splitext(str(name).lower())
    return os.path.splitext(stem)[1] if suffix in PACKED else suffix


def _words(name: str) -> list[str]:
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()
    return re.split(r"[^a-z]+", re.sub(r"(hold|held)[-_ ]out", r"\1out", spaced))


def _taken_apart(word: str) -> list[str]:
    """Return the words in such as trainset and rawtest; any other word alone."""
    found = JOINED.fullmatch(word)
    return list(found.groups()) if found else [word]


def part_named(name: str, rules: Rules = TODAY) -> str:
    """Return train, or one of `HELD`, if the name of a file or folder says so, as test_set and fraudTrain.csv do."""
    return _part_named(name, rules.splits_at_any_level)


@lru_cache(maxsize=4096)
def _part_named(name: str, more: bool) -> str:
    words = _words(name)
    found = {PARTS[word] for word in words if word in PARTS}
    if more and not found:
        found = {MORE_PARTS[word] for word in words if word in MORE_PARTS}
    if more and not found:
        found = {part for word in words for piece in _taken_apart(word) if (part := (PARTS | MORE_PARTS).get(piece))}
    return found.pop() if len(found) == 1 else ""


@lru_cache(maxsize=4096)
def is_only_a_part(name: str) -> bool:
    """Return whether a name says a part and nothing else, as test_set does, and test_tube does not."""
    pieces = (piece for word in _words(name) for piece in _taken_apart(word))
    return bool(part_named(name)) and sum(piece not in FILLERS for piece in pieces) == 1


def shared_folders(names: Sequence[str]) -> int:
    """Return how many folders all of these relative paths begin with."""
    return len(PurePosixPath(os.path.commonpath([os.path.dirname(name) for name in names])).parts)


def _part_and_place(name: str, shared: int, rules: Rules) -> tuple[str, str]:
    """Return the part that the first name after the `shared` folders says, and the path up to that name."""
    steps = name.split("/")
    at = next((at for at in range(shared, len(steps)) if part_named(steps[at], rules)), shared)
    return part_named(steps[at], rules), "/".join(steps[: at + 1]) + "/" * (at < len(steps) - 1)


def in_parts(names: Sequence[str], note: Callable[[str], None], rules: Rules = TODAY) -> list[list[str]]:
    """Return the files to train on and those held out, if their names say so; else all files as one part.

    Raise `UsageError` for a folder train beside one other folder, whose name does not say what it is for.
    """
    shared = shared_folders(names)
    found = {name: _part_and_place(name, shared, rules) for name in names}
    places: dict[str, list[str]] = {part: [] for part in ("train", *HELD, "")}
    for part, place in dict.fromkeys(found.values()):
        places[part].append(place)
    held, others = [place for part in HELD for place in places[part]], places[""]
    if not rules.splits_at_any_level:
        if not held and any(_part_and_place(name, shared, TODAY)[0] in HELD for name in names):
            note("only val and test name a part to hold out, as in earlier releases; a new run also takes eval")
    elif places["train"] and others and not held:
        train = listed((place.rstrip("/") for place in places["train"]), 3)
        if len(others) == 1 and others[0].endswith("/") and all(map(_is_folder_of_a_part, places["train"])):
            raise UsageError(
                f"{train} is beside {others[0][:-1]}, expected a name that says what that is for; to hold it out, "
                f"rename it to val; to train on it too, move it into {train}"
            )
        note(f"all files are read as one data set: nothing beside {train} is named val or test")
    elif others and held and not places["train"] and all(_is_a_part(place, rules) for place in held):
        note(f"nothing is named train, so all that is not in {listed(held, 3)} is trained on")
        found = {name: (part or "train", place) for name, (part, place) in found.items()}
    return chosen_parts(found, note)


def _is_a_part(place: str, rules: Rules) -> bool:
    """Return whether a folder or a file is named as a part and nothing else, as test/ and test.csv are."""
    stem = PurePosixPath(place).name.partition(".")[0]
    return _is_folder_of_a_part(place) or (rules.refuses_doubts and is_only_a_part(stem) and not re.search(r"\d", stem))


def _is_folder_of_a_part(place: str) -> bool:
    return place.endswith("/") and is_only_a_part(place.split("/")[-2])


def chosen_parts(found: Mapping[str, tuple[str, str]], note: Callable[[str], None]) -> list[list[str]]:
    """Return the files to train on and those held out, or all as one part. `found`: each one's part, and its place."""
    parts: dict[str, list[str]] = {part: [] for part in ("train", *HELD, "")}
    places: dict[str, dict[str, None]] = {part: {} for part in parts}
    for name, (part, place) in found.items():
        parts[part].append(name)
        places[part][place.rstrip("/")] = None
    held = [part for part in HELD if parts[part]]
    if not parts["train"] or (not held and parts[""]):
        return [list(found)]
    if unused := [place for part in held[1:] for place in places[part]]:
        shown = listed(places[held[0]], 3)
        note(f"{shown} is held out; {listed(unused, 3)} is not used: score it with `mpitrain eval`")
    if parts[""]:
        shown = listed(places[""], 3)
        note(f"{counted(len(parts['']), 'file')} beside the parts for training and testing not used: {shown}")
    return [parts[part] for part in ("train", *held[:1])]


def texts_come_split(names: Sequence[str], note: Callable[[str], None], rules: Rules) -> bool:
    """Return whether a corpus consists of parts, at any level. Source code with a folder test in it does not."""
    shared = shared_folders(names)
    paths = [name.split("/")[shared:] for name in names]
    places = [next((step for step in steps if is_only_a_part(step)), "") for steps in paths]
    parts = Counter(map(part_named, places))
    tops = {steps[0] for steps in paths if len(steps) > 1}
    both = bool(parts["train"]) and any(parts[part] for part in HELD)
    plainly = both and parts[""] <= max(1, len(names) // 10)
    if rules.splits_at_any_level and (plainly or (not both and len(tops) == 2 and any(map(_is_train, tops)))):
        return True
    if both:
        named = listed(dict.fromkeys(filter(None, places)), 3)
        note(f"{named} are read as one text with the other files; to hold out by name, give only train and val")
    return False


def _is_train(name: str) -> bool:
    return is_only_a_part(name) and part_named(name) == "train"


def note_others(others: Sequence[str], expected: str, note: Callable[[str], None]) -> None:
    """Say how many files are passed over because they are not `expected`, and which endings they have."""
    if others:
        endings = Counter(ending(name) or PurePosixPath(name).name for name in others)
        kinds = listed((f"{count:,} {kind}" for kind, count in endings.most_common()), 5)
        note(f"{counted(len(others), 'file')} passed over as not {expected}: {kinds}")

"""Which files of fields are trained on, and which are held out. Their names say so, as those of tables do.

    era5_train.nc   train/*.nc    trained on
    era5_val.nc     valid/*.nc    held out
    era5_test.nc    test/*.nc     not used, since another part is held out
    static.nc       std_dev.nc    their variables do not come split, and so serve all parts

Each variable is judged by the names of the files that hold it. If none is named train, those without a part are.
Up to 0.6.0 a name had to be only a part, as train.nc is, and all other files were trained on. Stored runs keep that.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from mpitrain.data.loading.folders import HELD, chosen_parts, is_only_a_part, part_named, root_of, shared_folders
from mpitrain.data.loading.request import Request
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError

Naming = Mapping[int, tuple[str, str]]
"""For the number of each file: train, one of `HELD`, or ""; and its path up to the name that says so."""


class FileParts(NamedTuple):
    """What some files are for.

    Attributes:
        parts: For each file: train, one of `HELD`, or "" if it has no variable that comes split.
        unused: For each file, the wanted variables that are not read from it.
        split: The wanted variables that come split. If there are any, the others serve all parts.
    """

    parts: list[str]
    unused: list[set[str]]
    split: set[str]


def parts_of(
    request: Request,
    paths: Sequence[Path],
    names: Sequence[Collection[str]],
    wanted: Sequence[str],
    holds_one_part: bool,
) -> FileParts:
    """Return what the files are for, given the `names` of their variables, and the `wanted` ones with a target first.

    If it `holds_one_part`, the held-out parts after the first are not used.
    """
    depth = len(root_of(request.path).parts)
    relative = [Path(*path.parts[depth:]) for path in paths]
    is_new = request.purpose == "train" and bool(request.field_rules)
    strict = {number: _strict_part(path) for number, path in enumerate(relative)}

    @cache
    def naming_of(numbers: tuple[int, ...]) -> Naming:
        loose, own = _loose_parts({at: relative[at] for at in numbers}), {at: strict[at] for at in numbers}
        if is_new and request.rules.holds_out_dates:
            loose = _with_training_part(request, loose)
        if is_new and _comes_split(loose):
            return loose
        if is_new and {part for part, _ in loose.values()} == {"train", ""}:
            train, others = (_places(one for one in loose.values() if one[0] == part) for part in ("train", ""))
            request.note(f"nothing beside {train} is named val or test, so {others} is trained on, too")
        return own

    namings = {name: naming_of(tuple(at for at, own in enumerate(names) if name in own)) for name in wanted}
    unused: list[set[str]] = [set() for _ in paths]
    if request.purpose == "train":
        deciding = {name: own for name, own in namings.items() if is_new and _comes_split(own)}
        first = next(iter(deciding.values()), strict)
        kept = _kept_parts(request, first) if holds_one_part else ("train", *HELD)
        if beside := _places(one for own in deciding.values() for one in own.values() if not one[0]):
            request.note(f"beside the parts for training and testing, and not used: {beside}")
        for name, own in (deciding or namings).items():
            namings[name] = {at: one for at, one in own.items() if one[0] in kept}
            for at in own.keys() - namings[name].keys():
                unused[at].add(name)
    split = {name: own for name, own in namings.items() if _comes_split(own)}
    deciders = list(split.values()) or [strict]
    parts = [next((own[at][0] for own in deciders if at in own), "") for at in strict]
    return FileParts(parts, unused, set(split))


def _strict_part(path: Path) -> tuple[str, str]:
    """Return the part that a name in the path says, if it says nothing else; else train."""
    steps = (*path.parent.parts, path.stem)
    at = next((at for at, name in enumerate(steps) if is_only_a_part(name)), None)
    return ("train", str(path)) if at is None else (part_named(steps[at]), "/".join(path.parts[: at + 1]))


def _loose_parts(paths: Mapping[int, Path]) -> Naming:
    """Return the parts that any word of the paths says, below the folders that they share.

    The first such name counts, and test_set before era5_test. If the files then do not come split, the last does.
    """
    shared = shared_folders(list(map(str, paths.values()))) if paths else 0
    first, last = {}, {}
    for number, path in paths.items():
        steps = list(enumerate((*path.parent.parts, path.stem)))[shared:]
        named = [pair for pair in steps if part_named(pair[1])] or [(shared, "")]
        plain = next((pair for pair in named if is_only_a_part(pair[1])), named[0])
        first[number], last[number] = (
            (part_named(name), "/".join(path.parts[: at + 1])) for at, name in (plain, named[-1])
        )
    return last if _comes_split(last) and not _comes_split(first) else first


def _with_training_part(request: Request, naming: Naming) -> Naming:
    """Return a naming in which the files without a part are trained on, if all others are named to be held out."""
    parts = {part for part, _ in naming.values()}
    if "train" in parts or len(parts) < 2:
        return naming
    if "" not in parts:
        raise UsageError(
            f"{request.path}: {_places(naming.values())} are all named to be held out, expected a part to train on, "
            f"too; add one, or name one of them train"
        )
    return {number: (part or "train", place) for number, (part, place) in naming.items()}


def _comes_split(naming: Naming) -> bool:
    parts = {part for part, _ in naming.values()}
    return "train" in parts and not parts.isdisjoint(HELD)


def _kept_parts(request: Request, naming: Naming) -> set[str]:
    """Return the part to train on and the one to hold out, or all parts. Note those that are not used."""
    inside = {str(number): one for number, one in naming.items() if one[0]}
    return {inside[number][0] for some in chosen_parts(inside, request.note) for number in some}


def _places(named: Iterable[tuple[str, str]]) -> str:
    return listed(dict.fromkeys(place for _, place in named), 3)

"""Which files of fields are trained on, and which are held out. Their names say so, as those of tables do.

    era5_train.nc   train/*.nc    trained on
    era5_val.nc     valid/*.nc    held out
    era5_test.nc    test/*.nc     not used, since another part is held out
    static.nc       other/*.nc    beside the parts: they give all parts the variables that these lack

Up to 0.6.0 a name had to be only a part, as train.nc is, and all other files were trained on. Stored runs keep that.
"""

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from mpitrain.data.loading.folders import HELD, chosen_parts, parts_of_stores
from mpitrain.data.loading.request import Request
from mpitrain.data.wording import listed


class FilePart(NamedTuple):
    """What one file is for.

    Attributes:
        part: train, one of `HELD`, or "" if it is beside the parts.
        named: The part that its name says, or "".
        place: Its path up to that name.
    """

    part: str
    named: str
    place: str


def parts_of(
    request: Request, paths: Sequence[Path], names: Sequence[Collection[str]], holds_one_part: bool
) -> dict[int, FilePart]:
    """Return the files that are used, by their numbers. Each has variables with some `names`.

    If it `holds_one_part`, the files of all held-out parts but the first are omitted.
    """
    strict, loose = (parts_of_stores(request.path, paths, by_any_word) for by_any_word in (False, True))
    if _come_split([part for part, _ in strict], names):  # then test_case/static.nc is no part
        loose = [own if own[0] or other[0] in HELD else other for own, other in zip(strict, loose, strict=True)]
    is_new = request.purpose == "train" and request.field_rules and _come_split([part for part, _ in loose], names)
    found = {
        number: FilePart(named if is_new else part or "train", named, place)
        for number, ((part, _), (named, place)) in enumerate(zip(strict, loose, strict=True))
    }
    if request.purpose != "train" or not holds_one_part:
        return found
    inside = {str(number): (one.part, one.place) for number, one in found.items() if one.part}
    kept = {number for some in chosen_parts(inside, request.note) for number in some}
    return {number: one for number, one in found.items() if str(number) in kept or not one.part}


def _come_split(parts: Sequence[str], names: Sequence[Collection[str]]) -> bool:
    """Return whether a variable is both in a file to train on and in a held-out one."""
    trained = {name for part, own in zip(parts, names, strict=True) if part == "train" for name in own}
    return any(part in HELD and not trained.isdisjoint(own) for part, own in zip(parts, names, strict=True))


def unused_variables(request: Request, parts: Sequence[FilePart], wanted: Sequence[Collection[str]]) -> list[set[str]]:
    """Return which of the `wanted` variables of each file are not read from it. Note what a name does not settle."""
    trained = {name for one, own in zip(parts, wanted, strict=True) if one.part == "train" for name in own}
    having = [one for one, own in zip(parts, wanted, strict=True) if not trained.isdisjoint(own)]
    named = {one.named for one in having}

    def shown(part: str, *said: str) -> str:
        return listed(dict.fromkeys(one.place for one in having if one.part == part and one.named in said), 3)

    if request.purpose == "train" and len(named) > 1:
        if beside := shown("", ""):
            request.note(f"beside the parts for training and testing, and not used: {beside}")
        elif "train" not in named and (tests := shown("train", *HELD)):
            request.note(f"nothing is named train, so {tests} is trained on, too; to hold it out, name the others so")
        elif named == {"train", ""}:
            request.note(f"all files are one data set: nothing beside {shown('train', 'train')} is named val or test")
        elif "train" in named and (tests := shown("train", *HELD, "")):
            request.note(f"the run keeps its split, and trains on {tests}, too: scores on that are too good")
    return [set() if one.part else trained.intersection(own) for one, own in zip(parts, wanted, strict=True)]

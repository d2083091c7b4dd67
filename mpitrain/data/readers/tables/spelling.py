"""Decide between two spellings of a column: the decimal mark of its numbers, or the order in its dates."""

import re
from collections.abc import Sequence

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.columns import Profile, profile_of_cells
from mpitrain.data.readers.tables.source import Batch, TableFile
from mpitrain.data.samples.table_keys import ColumnKind
from mpitrain.errors import UsageError


def certain_mark(profiles: Sequence[Profile]) -> str | None:
    """Return the decimal mark of a table, if the columns that allow only one agree on it."""
    certain = {one.spellings[0] for one in profiles if one.kind == "number" and len(one.spellings) == 1}
    return certain.pop() if len(certain) == 1 else None


def spelling_of(
    request: Request, source: TableFile, name: str, profile: Profile, kind: ColumnKind, mark: str | None, was: str
) -> str:
    """Return how a column spells its numbers or dates. `mark` is that of its table, and `was` its spelling in the run.

    Raise `UsageError` if the cells can be read in two ways, and nothing says which is right.
    """
    fitting = profile.spellings if profile.kind == kind else ()
    if kind == "number":
        spelling = request.options.decimal or (fitting[0] if len(fitting) == 1 else mark)
        if spelling is None and not fitting:
            return was  # only whole numbers: a later cell with a comma does not fit
        remedy = "name the decimal mark with --decimal . or --decimal ,"
        if spelling is None and was != "," and "," not in profile.example and source.separator != ";":
            spelling = None if profile.grouped and request.rules.judges_whole_columns else "."
            if spelling and profile.grouped:
                request.note(f"column {name}: the point in {profile.example!r} is read as a decimal one; {remedy}")
    else:
        spelling = fitting[0] if len(fitting) == 1 else request.options.dates or (None if fitting else was or "ymd")
        if len(fitting) > 1 and re.match(r"\s*\d+\.", profile.example):  # with points the day is first, unless told
            spelling = was if was and request.purpose == "train" else spelling or (None if was == "mdy" else "dmy")
            was = ""
        remedy = "say whether the day or the month comes first with --dates dmy or --dates mdy"
    if spelling is None and was not in fitting:
        raise UsageError(f"{source.path}: column {name}: {profile.example!r} can be read in two ways; {remedy}")
    if spelling is None:
        request.note(f"column {name}: {profile.example!r} can be read in two ways, and is read as in the run ({was})")
    return spelling or was


def own_mark(request: Request, source: TableFile, sample: Sequence[Batch], place: int | None) -> str:
    """Return the decimal marks that fit a column in one file, the likelier first; "?" if it has no numbers."""
    cells = [batch.cells[place] for batch in sample if place is not None and place in batch.cells]
    profile = profile_of_cells("", cells, request.rules)
    if profile.kind != "number":
        return "?"
    return "".join(sorted(profile.spellings, reverse=source.separator != ";"))

"""What each column of a table holds, judged by a sample of its cells."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables import cells
from mpitrain.data.readers.tables.source import TableFile
from mpitrain.data.samples.schema import Column, ColumnKind
from mpitrain.data.wording import find_name
from mpitrain.errors import UsageError

MOSTLY = 0.8
"""A column holds numbers or dates if this share of its cells does. Each other cell is then an error."""

NO_NAME = re.compile(r"|Unnamed: \d+(\.\d+)?|__index_level_\d+__|\.\.\.1")
"""What pandas and R call the column of their row numbers."""

ID_NAME = re.compile(r"(?i:(.*[ _.-])?(id|idx|index|key|no|nr|row|#))|.*[a-z](Id|ID)")
DATES_LOOKED_AT = 2000
LISTED = 1000  # different cells


class Profile(NamedTuple):
    """What the sample says of one column."""

    kind: ColumnKind = "number"
    filled: int = 0  # cells that are not missing
    distinct: int = 0
    spellings: Sequence[str] = ()  # the decimal marks or orders of dates that fit; none if it does not matter
    unit: str = ""
    example: str = ""  # a cell; one that the spellings read differently, if there are two
    pure: bool = True  # every cell is of this kind, and none stands for a missing one
    whole: bool = False  # all are whole numbers
    codes: bool = False  # whole numbers that a float cannot stand for: too long, or with zeros in front
    classes: bool = False  # they look like the numbers of classes
    counts_rows: bool = False  # they only number the rows
    low: float = 0.0
    high: float = 0.0
    words: float = 0.0  # in a cell, on average
    values: Sequence[str] = ()  # the different cells in order, if they are few

    @property
    def all_different(self) -> bool:
        """Whether a column of text has too many different cells to be categories: names, or prose."""
        many = self.distinct > cells.FEW_CLASSES or self.distinct == self.filled >= 10
        return self.kind == "category" and many and 2 * self.distinct > self.filled


def profiles_of(sources: Sequence[TableFile]) -> list[Profile]:
    """Return the profile of each column of the first file, from the samples of all these files."""
    names = sources[0].names
    counts: list[Counter[str]] = [Counter() for _ in names]
    parsed: list[list[np.ndarray]] = [[] for _ in names]
    rows = 0
    for source in sources:
        places = {
            source.names.index(found): at
            for at, name in enumerate(names)
            if (found := find_name(name, source.names)) is not None
        }
        for batch in source.sample():
            rows += batch.rows
            for at, some in ((places[place], some) for place, some in batch.cells.items() if place in places):
                if isinstance(some, np.ndarray) and some.dtype.kind == "f":
                    parsed[at].append(some)
                else:
                    codes, values = cells.as_coded(some)
                    for value, count in zip(values, np.bincount(codes, minlength=len(values)).tolist(), strict=True):
                        counts[at][value] += count
    if rows == 0:
        below = " below the header" * sources[0].has_header
        raise UsageError(f"{sources[0].path}: no rows{below}, expected one for each sample")
    return [
        _of_numbers(name, *np.unique(np.concatenate(numbers), return_counts=True)) if numbers else _of_text(name, texts)
        for name, numbers, texts in zip(names, parsed, counts, strict=True)
    ]


def _of_numbers(name: str, values: np.ndarray, counts: np.ndarray) -> Profile:
    there = np.isfinite(values)
    values, filled = np.unique(values[there]), int(counts[there].sum())
    if not filled:
        return Profile()
    whole = bool((values == np.rint(values)).all())
    dense = len(values) >= 5 and np.mean(np.diff(values) == 1) > 0.99
    return Profile(
        filled=filled,
        distinct=len(values),
        example=cells.number_text(float(values[0])),
        whole=whole,
        codes=whole and bool(abs(values).max() >= 2**53),
        classes=whole and cells.are_classes(values.tolist(), filled),
        counts_rows=whole and len(values) == filled > 1 and bool(dense or ID_NAME.fullmatch(name)),
        low=float(values[0]),
        high=float(values[-1]),
        values=[cells.number_text(value) for value in values.tolist()] if len(values) <= LISTED and whole else (),
    )


def _of_text(name: str, counted: Counter[str]) -> Profile:
    texts = [text for text in counted if not cells.is_missing(text)]
    if not texts:
        return Profile()
    counts = np.array([counted[text] for text in texts])
    found = _as_numbers(name, texts, counts) or _as_dates(texts, counts)
    if found is not None:
        return found._replace(pure=found.filled == counted.total() - counted[""])
    words = sum(max(len(text.split()), len(text) // 12) * counted[text] for text in texts) / counts.sum()
    names = set(map(cells.canonical, texts))
    values = cells.in_order(names) if len(names) <= LISTED and words < 4 else ()
    return Profile("category", int(counts.sum()), len(names), example=texts[0][:60], words=float(words), values=values)


def _as_numbers(name: str, texts: list[str], counts: np.ndarray) -> Profile | None:
    """Return the profile of cells that are mostly numbers; None for others."""
    unit, quick = "", cells.plain_numbers(texts)
    if quick is not None:
        read = {".": quick}
        if "." in "".join(texts) and all(cells.number(text, ",") is not None for text in texts):
            read[","] = cells.numbers(texts, ",", "")
    else:
        common = [texts[place] for place in np.argsort(-counts, kind="stable")[:50]]
        unit = Counter(map(cells.unit_of, common)).most_common(1)[0][0]
        if all(cells.number(text, mark, unit) is None for text in common for mark in ".,"):
            return None
        read = {mark: np.array([cells.number(text, mark, unit) for text in texts], np.float64) for mark in ".,"}
    shares = {mark: counts[~np.isnan(values)].sum() / counts.sum() for mark, values in read.items()}
    if max(shares.values()) < MOSTLY:
        return None
    marks = [mark for mark in read if shares[mark] == max(shares.values())]
    values = read[marks[0]]
    profile = _of_numbers(name, values, counts)
    marked = (
        text for text, value in zip(texts, values.tolist(), strict=True) if value == value and re.search("[.,]", text)
    )
    joined = "\n".join(texts)
    example = next(marked, None) if "." in joined or "," in joined else None
    zeros = profile.whole and bool(re.search(r"\n0\d+\n", f"\n{joined}\n"))
    spellings = () if example is None else marks
    return profile._replace(spellings=spellings, unit=unit, example=example or texts[0], codes=profile.codes or zeros)


def _as_dates(texts: list[str], counts: np.ndarray) -> Profile | None:
    """Return the profile of cells that are mostly dates; None for others."""
    some = texts[:: 1 + len(texts) // DATES_LOOKED_AT]
    readers = {spelling: cells.DateReader(spelling) for spelling in cells.DATES}
    readers = {
        spelling: read for spelling, read in readers.items() if any(read(text) is not None for text in some[:20])
    }
    days = {spelling: [read(text) for text in some] for spelling, read in readers.items()}
    fits = {spelling: sum(day is not None for day in found) for spelling, found in days.items()}
    if not fits or max(fits.values()) < MOSTLY * len(some):
        return None
    spellings = [spelling for spelling in fits if fits[spelling] == max(fits.values())]
    first, last = days[spellings[0]], days[spellings[-1]]
    differing = [text for text, one, other in zip(some, first, last, strict=True) if one != other]
    spellings = spellings if differing else spellings[:1]
    return Profile("date", int(counts.sum()), len(texts), spellings, example=(differing or some)[0])


def column_for(
    request: Request, source: TableFile, profiles: Sequence[Profile], place: int, kind: ColumnKind, was: str = ""
) -> Column:
    """Return how the cells of a column are to be read as this `kind`. `was` is their spelling in the run, if known.

    Raise `UsageError` if they can be read in two ways, and nothing says which is right.
    """
    profile, name = profiles[place], source.names[place]
    fitting = profile.spellings if profile.kind == kind else ()
    if kind == "number":
        certain = {one.spellings[0] for one in profiles if one.kind == "number" and len(one.spellings) == 1}
        spelling = request.options.decimal or (fitting[0] if len(fitting) == 1 else None)
        spelling = spelling or (certain.pop() if len(certain) == 1 else None)
        if spelling is None and not fitting:
            return Column(name, kind, was, profile.unit)  # only whole numbers: a later cell with a comma is refused
        if spelling is None and was != "," and "," not in profile.example and source.separator != ";":
            spelling = "."
        remedy = "name the decimal mark with --decimal . or --decimal ,"
    elif kind == "date":
        spelling = fitting[0] if len(fitting) == 1 else request.options.dates or (None if fitting else was or "ymd")
        remedy = "say whether the day or the month comes first with --dates dmy or --dates mdy"
    else:
        return Column(name, kind, values=tuple(profile.values) if kind == "category" else ())
    if spelling is None and was not in fitting:
        raise UsageError(f"{source.path}: column {name}: {profile.example!r} can be read in two ways; {remedy}")
    if spelling is None:
        request.note(f"column {name}: {profile.example!r} can be read in two ways, and is read as in the run ({was})")
    return Column(name, kind, spelling or was, profile.unit)

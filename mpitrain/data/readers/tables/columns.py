"""What a column of a table holds, judged by how often each of its cells occurs."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from mpitrain.data.editions import Rules
from mpitrain.data.readers.tables import cells, dates
from mpitrain.data.samples.table_keys import ColumnKind

MOSTLY = 0.8
"""A column holds numbers or dates if this share of its cells does, or if all others are a few words."""

NO_NAME = re.compile(r"|Unnamed: \d+(\.\d+)?|__index_level_\d+__|\.\.\.1")
"""What pandas and R call the column of their row numbers."""

ID_NAME = re.compile(r"(?i:(.*[ _.-])?id)|.*[a-z](Id|ID)")
NUMBERING_NAME = re.compile(rf"(?i:(.*[ _.-])?(idx|index|key|no|nr|row|#))|{ID_NAME.pattern}")
ROW_NAME = re.compile(r"(?i:(.*[ _.-])?((sur|file|user)?name|[ug]uid|no\.)|row ?_?(names|num|number))|.*[a-z]Name")
"""The names of other columns that only name the rows, if their cells differ."""

MEASURED_NAME = re.compile(r"(?i:.+index)|NO")
"""Names like those of row numbers that quantities have, too: a heat index, or nitric oxide."""

TIME_NAME = re.compile(
    r"(.*[ _.-])?(t|time(step|stamp)?|n?step|iter(ation)?|epoch|cycle|year|month|week|day|hour|minute|second)s?"
    r"([\W_].*)?",
    re.IGNORECASE,
)
"""A column of such a name is an input, also if it counts 0, 1, 2."""

MEASURE = re.compile(r"(?!(?=\d*[a-f])[\da-f]{6,}$)(?:\W{0,3}\d.*|.*(\d[.,]\d|(?<![^\W_])(19|20)\d\d(?!\d)).*)")
"""A cell that begins with a number, or has a decimal or a year, and is no hexadecimal hash."""

DATES_LOOKED_AT = 2000
LISTED = 1000  # different cells


class Profile(NamedTuple):
    """What is known of one column."""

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
    counts_rows: bool = False  # they may only number the rows
    low: float = 0.0
    high: float = 0.0
    words: float = 0.0  # in a cell, on average
    values: Sequence[str] = ()  # the different cells in order, if they are few
    grouped: bool = False  # the point seems to stand between thousands, as in 980 and 1.250
    measures: bool = False  # categories, of which most look like numbers or dates
    rows: int = 0  # that were looked at

    @property
    def all_different(self) -> bool:
        """Whether a column of text has too many different cells to be categories: names, or prose."""
        many = self.distinct > cells.FEW_CLASSES or self.distinct == self.filled >= 10
        return self.kind == "category" and many and 2 * self.distinct > self.filled


def is_row_name(name: str, profile: Profile) -> bool:
    """Return whether the name of a column says that it only names the rows, and its cells differ as they should."""
    named = any(pattern.fullmatch(name) for pattern in (NUMBERING_NAME, ROW_NAME))
    return named and (profile.counts_rows or (profile.all_different and not MEASURED_NAME.fullmatch(name)))


def counted_cells(parts: Iterable[cells.Cells]) -> Counter[str]:
    """Return how often each text occurs in some cells of a column."""
    counts: Counter[str] = Counter()
    for codes, values in map(cells.as_coded, parts):
        found = zip(values, np.bincount(codes, minlength=len(values)).tolist(), strict=True)
        if counts or len(set(values)) < len(values):
            for value, count in found:
                counts[value] += count
        else:
            dict.update(counts, found)
    return counts


def profile_of_cells(name: str, parts: Sequence[cells.Cells], rules: Rules) -> Profile:
    """Return the profile of a column with these cells."""
    parsed = [some for some in parts if isinstance(some, np.ndarray) and some.dtype.kind == "f"]
    if len(parsed) < max(1, len(parts)):
        return profile_of(name, counted_cells(parts), rules)
    values = np.concatenate(parsed)
    profile = _of_numbers(name, values[np.isfinite(values)], None, rules)
    is_code = profile.codes and not rules.drops_by_name  # long ids are not parsed into floats
    return _in_rows(profile._replace(codes=is_code), len(values), rules)


def profile_of(name: str, counted: Counter[str], rules: Rules) -> Profile:
    """Return the profile of a column in which each text occurs so often."""
    texts, rows = [text for text in counted if text.strip().lower() not in cells.MISSING], counted.total()
    if not texts:
        return Profile(rows=rows)
    counts = np.array([counted[text] for text in texts])
    found = _as_numbers(name, texts, counts, rules) or _as_dates(texts, counts, rules)
    if found is not None:
        return _in_rows(found._replace(pure=found.filled == rows - counted[""]), rows, rules)
    words = sum(max(len(text.split()), len(text) // 12) * counted[text] for text in texts) / counts.sum()
    names = set(map(cells.canonical, texts))
    values = cells.in_order(names) if len(names) <= LISTED and words < 4 else ()
    some = texts[:: 1 + len(texts) // 100]
    measures = [text for text in some if len(text) <= 40 and MEASURE.fullmatch(text)]
    mostly = 2 * len(measures) > len(some)
    example = (measures if mostly else texts)[0][:60]
    profile = Profile("category", int(counts.sum()), len(names), example=example, words=float(words), values=values)
    return profile._replace(measures=mostly, rows=rows)


def _in_rows(profile: Profile, rows: int, rules: Rules) -> Profile:
    """Return the profile of a column with so many rows. One that is mostly empty does not number them."""
    sparse = rules.judges_whole_columns and 2 * profile.filled < rows
    return profile._replace(rows=rows, counts_rows=profile.counts_rows and not sparse)


def _of_numbers(name: str, values: np.ndarray, filled: int | None, rules: Rules) -> Profile:
    """Return the profile of finite `values`. They stand for so many cells; None: each for one."""
    if not len(values):
        return Profile()
    filled, values = filled or len(values), np.sort(values)
    values = values[np.concatenate([[True], values[1:] != values[:-1]])]
    low, high, distinct = float(values[0]), float(values[-1]), len(values)
    whole = low.is_integer() and high.is_integer() and bool((values == np.rint(values)).all())
    if whole and rules.judges_whole_columns and low >= 19e6 and distinct > 2 and _are_packed_dates(values):
        return Profile("date", filled, distinct, ["ymd"], example=cells.number_text(low))
    classes = whole and cells.are_classes(values.tolist(), filled)
    return Profile(
        filled=filled,
        distinct=distinct,
        example=cells.number_text(low),
        whole=whole,
        codes=whole and max(-low, high) >= 2**53,
        classes=classes,
        counts_rows=whole and _number_rows(name, values, filled, rules),
        low=low,
        high=high,
        values=[cells.number_text(value) for value in values.tolist()] if classes and distinct <= LISTED else (),
    )


def _are_packed_dates(values: np.ndarray) -> bool:
    read = dates.DateReader("ymd")
    texts = map(cells.number_text, values[:: 1 + len(values) // DATES_LOOKED_AT].tolist())
    return all(dates.is_packed(text) and read(text) is not None for text in texts)


def _number_rows(name: str, values: np.ndarray, filled: int, rules: Rules) -> bool:
    """Return whether the different whole `values` of `filled` cells only name their rows."""
    if filled < 2 or len(values) < 0.9 * filled:
        return False
    dense = len(values) >= 5 and bool(np.count_nonzero(values[1:] - values[:-1] == 1) > 0.99 * (len(values) - 1))
    named = NUMBERING_NAME.fullmatch(name) is not None
    if not rules.judges_whole_columns:
        return len(values) == filled and (dense or named)
    years = int(values[0]) in dates.YEARS and int(values[-1]) in dates.YEARS
    nearly_all = len(values) >= 0.98 * filled
    if rules.drops_by_name:  # rows are counted from 0, 1 or a large number; a swept parameter begins anywhere
        named = (named or ROW_NAME.fullmatch(name) is not None) and (dense or not MEASURED_NAME.fullmatch(name))
        is_time = TIME_NAME.fullmatch(name) or dates.may_be_serial(name, values[0], values[-1])
        dense = dense and (values[0] in (0, 1) or int(values[0]) >= 1000) and not is_time
    return (nearly_all and (named or (dense and not years))) or ID_NAME.fullmatch(name) is not None


def _are_values(texts: Sequence[str], counts: np.ndarray, fitting: np.ndarray, rules: Rules) -> bool:
    """Return whether a column holds numbers or dates, given which of its different `texts` are `fitting`."""
    if counts[fitting].sum() >= MOSTLY * counts.sum():
        return True
    if not rules.judges_whole_columns or fitting.sum() <= cells.FEW_CLASSES:
        return False
    others = [texts[place] for place in np.flatnonzero(~fitting).tolist()]
    return len(others) <= cells.FEW_CLASSES / 2 and all(map(cells.is_word, others))


def _as_numbers(name: str, texts: list[str], counts: np.ndarray, rules: Rules) -> Profile | None:
    """Return the profile of cells that are numbers; None for others."""
    unit, quick = "", cells.plain_numbers(texts)
    if quick is None and (respelled := cells.from_fortran(texts)) is not texts:
        if not rules.reads_fortran:
            return None
        texts, quick = respelled, cells.plain_numbers(respelled)
    joined = "\n".join(texts)
    if quick is not None:
        read = {".": quick}
        if "." in joined and all(cells.number(text, ",") is not None for text in texts):
            read[","] = cells.numbers(texts, ",", "")[0]
    else:
        common = [texts[place] for place in np.argsort(-counts, kind="stable")[:50]]
        unit = _unit_of(common, texts, rules)
        if all(cells.number(text, mark, unit) is None for text in common for mark in ".,"):
            return None
        read = {mark: np.array([cells.number(text, mark, unit) for text in texts], np.float64) for mark in ".,"}
    marks = list(read)
    if quick is None:
        shares = {mark: counts[~np.isnan(values)].sum() for mark, values in read.items()}
        marks = [mark for mark in read if shares[mark] == max(shares.values())]
    values = read[marks[0]]
    finite = np.isfinite(values)
    may_scale = unit.isalpha() or (unit == "%" and rules.refuses_doubts)
    if may_scale and rules.judges_whole_columns and _is_factor(unit, texts, values):
        return None
    if not finite.all() and not _are_values(texts, counts, ~np.isnan(values), rules):
        return None
    profile = _of_numbers(name, values[finite], int(counts[finite].sum()), rules)
    if profile.kind == "date":
        return profile
    zeros = profile.whole and bool(re.search(r"\n0\d+\n", f"\n{joined}\n"))
    is_long = profile.codes and not (rules.drops_by_name and re.search(r"[.,eEdD]", joined))  # 6e23 is no code
    profile = profile._replace(unit=unit, example=texts[0], codes=is_long or zeros)
    if "." not in joined and "," not in joined:
        return profile
    numbers = texts if finite.all() else [text for text, value in zip(texts, values, strict=True) if value == value]
    bare = [text.replace(unit, "").strip() for text in numbers] if unit else numbers
    example = next((text for text, own in zip(numbers, bare, strict=True) if "." in own or "," in own), None)
    if example is None:
        return profile
    return profile._replace(spellings=marks, example=example, grouped=len(marks) == 2 and _are_grouped(bare))


def _unit_of(common: Sequence[str], texts: Sequence[str], rules: Rules) -> str:
    """Return the unit of the `common` cells. Letters that touch a number are one only if all `texts` have the same."""
    unit = Counter(cells.unit_of(text, any_unit=False) for text in common).most_common(1)[0][0]
    if unit or not rules.judges_whole_columns:
        return unit
    unit = Counter([cells.unit_of(text) for text in common if not cells.is_word(text)] or [""]).most_common(1)[0][0]
    fit = (cells.is_word(text) or any(cells.number(text, mark, unit) is not None for mark in ".,") for text in texts)
    return unit if unit and all(fit) else ""


def _is_factor(unit: str, texts: Sequence[str], values: np.ndarray) -> bool:
    """Return whether the numbers without the unit are of another size than those with it, as 950 beside 1.2K."""
    has_unit, there = np.array([unit in text for text in texts]), np.isfinite(values) & (values != 0)
    sizes = [np.median(np.abs(values[there & which])) for which in (has_unit, ~has_unit) if (there & which).any()]
    return len(sizes) == 2 and bool(max(sizes) > 3 * min(sizes))


def _are_grouped(texts: Sequence[str]) -> bool:
    """Return whether numbers with three digits after each point stand among whole ones, as no decimals would.

    A program writes all decimals with equally many digits, or each as short as it can be.
    """
    marked = [text for text in texts if "." in text]
    whole = any("." not in text and text.strip() != "0" for text in texts)
    return whole and (len(marked) >= 5 or any(text.endswith("0") for text in marked))


def _as_dates(texts: list[str], counts: np.ndarray, rules: Rules) -> Profile | None:
    """Return the profile of cells that are dates; None for others."""
    step = 1 + len(texts) // DATES_LOOKED_AT
    some, readers = texts[::step], {one: dates.DateReader(one, rules.judges_whole_columns) for one in dates.COMMON}
    first = [text for text in some[:100] if not cells.is_word(text)][:20] if rules.judges_whole_columns else some[:20]
    readers = {spelling: read for spelling, read in readers.items() if any(read(text) is not None for text in first)}
    days = {spelling: [read(text) for text in some] for spelling, read in readers.items()}
    fitting = {spelling: np.array([day is not None for day in found]) for spelling, found in days.items()}
    most = max((fits.sum() for fits in fitting.values()), default=0)
    spellings = [spelling for spelling, fits in fitting.items() if fits.sum() == most]
    if (
        not spellings
        or dates.may_lack_years(some)
        or (rules.refuses_doubts and dates.may_begin_with_years(some))
        or not _are_values(some, np.ones(len(some)), fitting[spellings[0]], rules)
    ):
        return None
    differing = [
        text for text, *two in zip(some, days[spellings[0]], days[spellings[-1]], strict=True) if two[0] != two[1]
    ]
    if differing and step > 1 and rules.judges_whole_columns:  # one cell may settle it
        spellings = [one for one in spellings if all(map(cells.is_word, _unread(readers[one], texts)))] or spellings
    spellings = spellings if differing else spellings[:1]
    return Profile("date", int(counts.sum()), len(texts), spellings, example=(differing or some)[0])


def _unread(read: dates.DateReader, texts: Sequence[str]) -> Iterable[str]:
    return (text for text in texts if read(text) is None)

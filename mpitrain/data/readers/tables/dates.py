"""The dates in cells, as days since 1970. A time counts as UTC unless it has an offset, such as +01:00.

A column's spelling is the order of its numbers: `dmy`, `mdy`, or `ymd` for all that cannot be mistaken. The commonest
formats are tried first, by the standard library, which is ten times faster. dateutil reads all others.
"""

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from typing import Any

import numpy as np

from mpitrain.data.readers.tables.cells import is_missing, plain
from mpitrain.data.samples.table_keys import Column

_NAMED_MONTHS = ("%d %b %Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y", "%b %d %Y", "%d-%b-%Y", "%d-%b-%y")
COMMON = {
    "ymd": ("%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d", "%Y-%m", *_NAMED_MONTHS),
    "dmy": ("%d.%m.%Y", "%d/%m/%Y", "%d-%m-%Y", "%d.%m.%y", "%d/%m/%y"),
    "mdy": ("%m/%d/%Y", "%m-%d-%Y", "%m/%d/%y"),
}
"""The commonest formats of each spelling."""

YEARS = range(1500, 2201)
"""Four digits are taken for a year only in this range, unless the format is a common one."""

EXCEL, EXCEL_1970 = "excel", 25569
"""The spelling of dates as numbers of days, which its decimal mark follows; and Excel's number of 1 January 1970."""

SERIAL_DATES = (
    (re.compile(r"(?<![a-z])(dates?|datum|fecha|dob|birthday)(?![a-z])|(?<!up)date$"), 3654, 73051),
    (re.compile(r"(?<![a-z])(day|month|week|(date)?time(stamp)?)(?![a-z])|[ _](at|on)$"), 29221, 55154),
)
"""Names of columns, and the numbers that may be Excel's dates under them: 1910 to 2099, and 1980 to 2050."""

END_OF_TIME = 2932896  # 9999-12-31, which databases have in the place of no date
SHORT_YEAR = re.compile(r"(?!.*\d{4}).*\d.*")  # a date without four digits in a row
DAY = 86400  # seconds
LIBRARY = "library"  # stands among the formats

_TIMES = ("", " %H:%M:%S", " %H:%M", " %H:%M:%S.%f", " %I:%M:%S %p", " %I:%M %p")
_ISO = re.compile(r"\d{4}-\d\d-\d\d")
_ISO_CELLS = re.compile(r"(?:(?:\d{4}-\d\d-\d\d(?:[ T]\d\d:\d\d(?::\d\d(?:\.\d{1,6})?)?)?)?\n)*+")
_COMMON = re.compile(r"\d{1,4}[-/. ]\w{1,9}[-/. ]\d{1,4}|\d{4}-\d\d$|[A-Za-z]{3,9} \d\d?,? \d{4}")
_CLOCK = re.compile(r"(?<![\d+])(\d\d?):([0-5]\d)(?::([0-5]\d(?:[.,]\d+)?))?", re.ASCII)
_MONTH_AND_YEAR = re.compile(r"([A-Za-z]{3,9})(?:-| ?')(\d\d)", re.ASCII)  # as Excel writes Jan-21
_YEAR_LAST = re.compile(r"(?:[A-Za-z]+\.?,? )?(\d\d?)([-/. ]) ?(\d\d?)\2 ?(?:\d\d|\d{4})(?!\d)", re.ASCII)
_ALL_SHORT = re.compile(r"(\d\d)[-/.]\d\d?[-/.](\d\d)(?!\d)", re.ASCII)
_NAMED_OFFSET = re.compile(r" ?(?:GMT|UTC)([-+]\d[\d:]*)(?: \(.*\))?")  # dateutil would reverse its sign, as POSIX does
_PACKED = re.compile(r"(19|20)\d{6}(\d{4}|\d{6})?", re.ASCII)


class DateReader:
    """Gives the days since 1970 of the date in a cell, or None. Without `any_format`, only the common ones count."""

    def __init__(self, spelling: str, any_format: bool = True):
        self.spelling = spelling
        self.formats = [day + time for day in COMMON[spelling] for time in _TIMES] + [LIBRARY] * any_format

    def __call__(self, text: str) -> float | None:
        moment = self._moment(plain(text))
        if moment is None:
            return None
        return (moment.replace(tzinfo=moment.tzinfo or UTC) - datetime(1970, 1, 1, tzinfo=UTC)).total_seconds() / DAY

    def _moment(self, text: str) -> datetime | None:
        if _ISO.match(text):
            with suppress(ValueError):
                return datetime.fromisoformat(text.removesuffix(" UTC"))
        common = _COMMON.match(text)
        for place, form in enumerate(self.formats):
            if form != LIBRARY and not common:
                continue
            moment = _by_library(text, self.spelling) if form == LIBRARY else _by_format(text, form)
            if moment is not None:
                self.formats.insert(0, self.formats.pop(place))  # the next cell will be alike
                return moment
        return None


def _by_format(text: str, form: str) -> datetime | None:
    try:
        return datetime.strptime(text, form)
    except ValueError:
        return None


def _by_library(text: str, spelling: str) -> datetime | None:
    """Return what dateutil reads. It gets the full hour only, so that most answers are remembered."""
    if len(text) > 80 or (text.isdigit() and not is_packed(text)):
        return None
    text = _NAMED_OFFSET.sub(r" \1", text)
    clock = _CLOCK.search(text)
    if clock is None:
        return _parsed(text, spelling)
    hour = _parsed(f"{text[: clock.start()]}{clock[1]}:00{text[clock.end() :]}", spelling)
    return hour and hour + timedelta(minutes=int(clock[2]), seconds=float((clock[3] or "0").replace(",", ".")))


@lru_cache(maxsize=1 << 14)
def _parsed(text: str, spelling: str) -> datetime | None:
    """Return the moment in a text that has a year and a month. dateutil alone would make a date of "5" or "May"."""
    if short := _MONTH_AND_YEAR.fullmatch(text):
        text = f"{short[1]} {_full_year(int(short[2]))}"
    if re.fullmatch(r"\d{1,3}\W+\d{1,3}", text):  # such as the range 10-49
        return None
    day_first, ordered = spelling == "dmy", _YEAR_LAST.match(text)
    try:
        moment, other = (
            _parser().parse(text, default, dayfirst=day_first and bool(ordered), tzinfos=_offset)
            for default in (datetime(1904, 1, 1), datetime(1908, 3, 1))
        )
        if moment != other or moment.year not in YEARS:
            return None
    except (ValueError, ArithmeticError):
        return None
    if ordered:  # dateutil swaps day and month if they do not fit
        expected = (moment.day, moment.month) if day_first else (moment.month, moment.day)
        return moment if spelling != "ymd" and (int(ordered[1]), int(ordered[3])) == expected else None
    return moment


def _offset(name: str | None, seconds: int | None) -> int | None:
    """Return the offset of a zone. A name such as CET has none: it would depend on the machine's own zone."""
    return seconds


def _full_year(year: int) -> int:
    """Return the year that two digits mean by POSIX's rule. dateutil's depends on today's date."""
    return year + (1900 if year >= 69 else 2000)


@cache
def _parser() -> Any:
    from dateutil import parser

    class Rules(parser.parserinfo):
        def convertyear(self, year: int, century_specified: bool = False) -> int:
            return year if year >= 100 or century_specified else _full_year(year)

    return parser.parser(Rules())


def may_lack_years(texts: Sequence[str]) -> bool:
    """Return whether cells such as Jan-21 run through the days of a month, so that they may be no years."""
    numbers = {int(found[2]) for text in texts if (found := _MONTH_AND_YEAR.fullmatch(text.strip()))}
    return len(numbers) >= 20 and numbers <= set(range(1, 32))


def may_begin_with_years(texts: Sequence[str]) -> bool:
    """Return whether cells such as 21/03/15 end in the days of a month, and begin with fewer different numbers."""
    found = [found for text in texts if (found := _ALL_SHORT.match(text.strip()))]
    firsts, lasts = ({int(one[at]) for one in found} for at in (1, 2))
    return len(lasts) >= 26 and lasts <= set(range(1, 32)) and 1 <= 2 * len(firsts) < len(lasts)


def is_packed(text: str) -> bool:
    """Return whether a cell may be a date of digits alone, such as 20240131 or 20240131120000."""
    return _PACKED.fullmatch(text) is not None


def may_be_serial(name: str, low: float, high: float) -> bool:
    """Return whether a column of this name, with numbers from `low` to `high`, may hold Excel's dates."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()
    return any(names.search(words) and first <= low <= high < last for names, first, last in SERIAL_DATES)


def holds_numbers(column: Column) -> bool:
    """Return whether the cells of a column are written as numbers, which may be Excel's dates."""
    return column.kind == "number" or column.spelling.startswith(EXCEL)


def as_written(column: Column) -> Column:
    """Return a column of Excel's dates as one of numbers, and any other as it is."""
    if column.spelling.startswith(EXCEL):
        return column._replace(kind="number", spelling=column.spelling.removeprefix(EXCEL))
    return column


def days_of(moments: np.ndarray) -> np.ndarray:
    """Return the days since 1970 of datetime64, with NaN for NaT."""
    return np.asarray((moments.astype("datetime64[us]") - np.datetime64(0, "us")) / np.timedelta64(1, "s") / DAY)


def dates(values: Sequence[str], spelling: str) -> tuple[np.ndarray, list[int]]:
    """Return the days in cells, with NaN for all others; and the places of the others that are not missing ones."""
    if _ISO_CELLS.fullmatch("\n".join(values) + "\n"):
        with suppress(ValueError):  # the loop below finds the cell
            return days_of(np.array(values, "datetime64[us]")), []
    read, found, others = DateReader(spelling), np.full(len(values), np.nan), []
    for place, text in enumerate(values):
        value = math.nan if is_missing(text) else read(text)
        if value is None:
            others.append(place)
        else:
            found[place] = value
    return found, others

"""The units of a time coordinate, such as "hours since 1979-01-01", in the calendars of the CF conventions (4.4).

Times stay numbers. Two files are compared by converting the numbers of one to the units of the other. So ranks need no
library for it. Only to count on in months, and to write dates as text, cftime is imported. The survey restates what
only xarray can decode, and the dates that are written as digits.
"""

import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.extras import library
from mpitrain.errors import UsageError

DAY = 86400
MONTH = 365.2425 / 12  # days
UNITS = {
    "days": (DAY, "d"),
    "hours": (3600, "h hr hrs"),
    "minutes": (60, "min mins"),
    "seconds": (1, "s sec secs"),
    "milliseconds": (1e-3, "ms msec msecs"),
    "microseconds": (1e-6, "us"),
    "nanoseconds": (1e-9, "ns"),
}
"""The seconds and the abbreviations of each unit that has one length."""

SECONDS = {word: seconds for unit, (seconds, short) in UNITS.items() for word in (unit, unit[:-1], *short.split())}
CALENDARS = {"": "standard", "gregorian": "standard", "365_day": "noleap", "366_day": "all_leap"}
OF_THE_EARTH = ("standard", "proleptic_gregorian", "julian")  # they give other names to the same days
YEARS = {"noleap": 365, "all_leap": 366}
BEFORE_MONTH = (0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334)  # days
DATE = re.compile(
    r"(-?\d{1,9})(?:-(0?[1-9]|1[0-2])(?:-(\d\d?))?)?(?:[t ]\s*(\d\d?)(?::(\d\d?)(?::(\d\d?(?:\.\d*)?))?)?)?"
    r"\s*(?:z|utc|gmt)?(?:([+-])(\d\d?):?(\d\d)?)?",
    re.ASCII,
)
DIGITS = re.compile(
    r"(?:\w+ as )?(?:%Y|yyyy)-?(?:%m|mm)(?:-?(%d|dd)(?:(%H|hh)(?:(%M|mm)(%S|ss)?)?)?)?(\.%f)?", re.IGNORECASE
)
"""The units of dates such as 20200131.5, as CDO and ICON write them. They are no numbers to count with."""

SINCE_1970 = "seconds since 1970-01-01"


class Clock(NamedTuple):
    """What the numbers of a time coordinate mean: its attributes. By `dtype`, xarray knows durations."""

    units: str = ""
    calendar: str = ""
    dtype: str = ""

    @property
    def unit(self) -> str:
        """The unit of a difference of two times."""
        return re.split(r"(?i)\s+since\s+", self.units.strip())[0]

    @property
    def seconds(self) -> float | None:
        """The length of the `unit`; None if it is unknown."""
        word = self.unit if len(self.unit) == 2 else self.unit.lower()  # Ms are not ms
        if word in ("month", "months") and self._calendar == "360_day":
            return 30 * DAY
        return SECONDS.get(word)

    @property
    def has_dates(self) -> bool:
        """Whether its times are dates of a calendar that is known."""
        return self.seconds is not None and bool(self._origin())

    @property
    def has_digits(self) -> bool:
        """Whether its times are dates in digits, of any form. No time can be computed from them."""
        return bool(re.search(r"(?i)%y|yy", self.units)) and " since " not in self.units

    @property
    def _calendar(self) -> str:
        name = self.calendar.strip().lower()
        return CALENDARS.get(name, name)

    def converted(self, times: np.ndarray, other: "Clock") -> np.ndarray | None:
        """Return times of the `other` clock as this one counts them; None if the two cannot be compared."""
        if self._calendar != other._calendar and not {self._calendar, other._calendar} <= set(OF_THE_EARTH):
            return None
        if self.units == other.units and self._calendar == other._calendar:
            return times
        own, theirs = self._origin(), other._origin()
        if self.seconds is None or other.seconds is None or own is None or theirs is None or len(own) != len(theirs):
            return None
        apart = (theirs[0] - own[0]) * DAY + (theirs[1] - own[1]) if own else 0
        return (times * other.seconds + apart) / self.seconds

    def duration(self, time: float) -> tuple[float, str]:
        """Return a difference of times with its unit: the largest in which it is whole, such as (6.0, "hours")."""
        for unit in ("days", "hours", "minutes", "seconds") if self.seconds and self.seconds >= 1 else ():
            count = time * (self.seconds or 0) / SECONDS[unit]
            if round(count) and abs(count - round(count)) < 1e-4:
                return float(round(count)), unit
        return float(f"{time:.6g}"), self.unit

    def text(self, time: float) -> str:
        """Return a time for a message: as a date if it is one, else with its units."""
        with suppress(UsageError):
            if self.has_dates:
                return str(self.dates(np.array([time]))[0].isoformat(" ")).removesuffix(" 00:00:00")
        return f"{time:.10g} {self.units}".rstrip()

    def of_digits(self, times: np.ndarray) -> np.ndarray:
        """Return times in the units `DIGITS` as seconds since 1970. Raise `ValueError` for one that is no date."""
        cftime, found = library("cftime", f"times in {self.units}: to count their dates"), DIGITS.fullmatch(self.units)
        assert found
        pairs = 1 + sum(map(bool, found.groups()[:4]))  # of digits after the year
        seconds = np.full(len(times), np.nan)
        for at in np.flatnonzero(np.isfinite(times)):
            whole, fraction = divmod(float(times[at]), 1)
            if fraction and not found[5]:
                raise ValueError(f"{times[at]} has a fraction")
            parts = [int(whole) // 100**pairs, *(int(whole) // 100**place % 100 for place in range(pairs)[::-1])]
            with warnings.catch_warnings(action="ignore"):  # of the year 0
                date = cftime.datetime(*parts, *[1] * (pairs == 1), calendar=self._calendar)
                length = (date.daysinmonth * DAY, DAY, 3600, 60, 1)[pairs - 1]
                seconds[at] = cftime.date2num(date, SINCE_1970, self._calendar) + round(fraction * length)
        return seconds

    def months_in(self, step: Any) -> Any:
        """Return how many months a difference of dates may be, given that these vary in length; else 0."""
        days = step * (self.seconds or 0) / DAY * (" since " in self.units)
        length = 30 if self._calendar == "360_day" else MONTH
        months = np.rint(days / length)
        return np.where((abs(days - months * length) <= 2.5) & (days >= 28), months, 0).astype(int)

    def dates(self, times: np.ndarray) -> np.ndarray:
        """Return times as dates of cftime. The clock must have dates."""
        cftime = library("cftime", f"times in {self.units}: to count their dates")
        found, origin = DATE.fullmatch(self.units.strip().lower().partition("since")[2].strip()), self._origin()
        assert found and origin and self.seconds
        year, month, day = (int(part or 1) for part in found.group(1, 2, 3))
        how = {"calendar": self._calendar, **({"has_year_zero": True} if year == 0 else {})}
        try:  # it reads fewer spellings of the units than files have
            with warnings.catch_warnings(action="ignore"):  # of the year 0
                seconds = np.asarray(times, np.float64) * self.seconds + origin[1]
                return np.asarray(cftime.num2date(seconds, f"seconds since {year:04}-{month:02}-{day:02}", **how))
        except (ValueError, OverflowError) as fault:
            raise UsageError(
                f"times in {self.units!r}: {fault}, expected dates; correct the units, or write .npy"
            ) from None

    def months_later(self, times: np.ndarray, apart: int, months: np.ndarray, may_be_middle: bool) -> np.ndarray:
        """Return the times some `months` after the last of some `times`, which are so many months `apart`.

        They have the place in the month that those have: its middle if that `may_be_middle`, its end, or one day.
        """
        dates = self.dates(times)
        before = apart * np.arange(1 - len(dates), 1)
        with warnings.catch_warnings(action="ignore"):
            rules = list(_places_in_month(dates[-1], apart, may_be_middle))
            fitting = (rule for rule in rules if [rule(month) for month in before.tolist()] == dates.tolist())
            later = map(next(fitting, rules[-1]), months.tolist())
            return np.asarray(
                times[-1] + np.array([(date - dates[-1]).total_seconds() for date in later]) / (self.seconds or 1)
            )

    def _origin(self) -> tuple[float, ...] | None:
        """Return the day and the second of the time 0; nothing if no date is given, and None if it is unreadable."""
        _, *date = re.split(r"\s+since\s+", self.units.strip().lower(), maxsplit=1)
        if not date:
            return ()
        if not (found := DATE.fullmatch(date[0])):
            return None
        year, month, day = (int(part or 1) for part in found.group(1, 2, 3))
        hours, minutes, seconds, zone_hours, zone_minutes = (float(part or 0) for part in found.group(4, 5, 6, 8, 9))
        zone = (zone_hours * 60 + zone_minutes) * (-1 if found[7] == "-" else 1)
        number = _day_number(year, month, day, self._calendar)
        return None if number is None else (number, (hours * 60 + minutes - zone) * 60 + seconds)


def _places_in_month(date: Any, apart: int, may_be_middle: bool) -> Iterator[Callable[[int], Any]]:
    """Yield the rules by which a date may stand for a period of `apart` months. Each gives the date some months on."""

    def first(months: int) -> Any:
        year, month = divmod(date.year * 12 + date.month - 1 + months, 12)
        return date.replace(year=year, month=month + 1, day=1, hour=0, minute=0, second=0, microsecond=0)

    def middle(begin: int, months: int) -> Any:
        return first(begin + months) + (first(begin + months + apart) - first(begin + months)) / 2

    def same_day(months: int) -> Any:
        days = (first(months + 1) - first(months)).days
        return date.replace(year=first(months).year, month=first(months).month, day=min(date.day, days))

    for begin in {-(apart // 2), -((apart - 1) // 2)} if may_be_middle else ():
        yield partial(middle, begin)
    if (first(1) - date).total_seconds() <= DAY:
        yield lambda months: first(months + 1) - (first(1) - date)
    yield same_day


def _day_number(year: int, month: int, day: int, calendar: str) -> int | None:
    """Return the number of a day, counted from any one day of its calendar; None if the calendar is unknown."""
    if calendar == "360_day":
        return 360 * year + 30 * month + day
    in_year = BEFORE_MONTH[month - 1] + day
    if calendar in YEARS:
        return YEARS[calendar] * year + in_year + (calendar == "all_leap" and month > 2)
    if calendar not in OF_THE_EARTH:
        return None
    year += year < 0 and calendar != "proleptic_gregorian"  # only that one has a year 0
    leap_years = year - (month <= 2)  # the last year whose February has passed
    julian = 365 * year + leap_years // 4 + in_year
    if calendar == "julian" or (calendar == "standard" and (year, month, day) < (1582, 10, 15)):
        return julian
    return julian - leap_years // 100 + leap_years // 400 + 2

"""The units of a time coordinate, such as "hours since 1979-01-01", in the calendars of the CF conventions (4.4).

Times stay numbers. Two files are compared by converting the numbers of one to the units of the other.
"""

import re
from typing import NamedTuple

import numpy as np

DAY = 86400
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


class Clock(NamedTuple):
    """What the numbers of a time coordinate mean: its attributes `units` and `calendar`."""

    units: str = ""
    calendar: str = ""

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

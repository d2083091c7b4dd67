"""The periods of pandas, such as months, as the moments at which they begin. Parquet has their numbers from 1970 on."""

import re

import numpy as np

from mpitrain.data.parsing.cf_conventions import NAT

MONTHS = ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"]
WEEKDAYS = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"]
IN_MONTHS = {"Y": 12, "A": 12, "Q": 3, "M": 1}
UNITS = {"H": "h", "min": "m", "T": "m", "S": "s", "L": "ms", "U": "us", "N": "ns"}
"""NumPy's names for those of pandas, where they differ."""

FREQUENCY = re.compile(rf"\d*([YAQMWBDHTSLUNhs]|min|[mun]s)(?:-({'|'.join(MONTHS)})|-({'|'.join(WEEKDAYS)}))?")
"""The unit, and the month or day with which a year or week ends. A multiple, as in 2M, does not change the numbers."""


def beginnings(numbers: np.ndarray, frequency: re.Match[str]) -> np.ndarray:
    """Return the first moment of each period as datetime64[us]. `numbers` are int64, and `frequency` a `FREQUENCY`."""
    unit, month, weekday = frequency.groups()
    if unit in IN_MONTHS:
        counts, unit = numbers * IN_MONTHS[unit] + MONTHS.index(month or "DEC") - 11, "M"
    elif unit == "W":  # week 1 of those that end on Sunday began three days before 1970, which began on a Thursday
        counts, unit = 7 * (numbers - 1) - 3 + WEEKDAYS.index(weekday or "SUN"), "D"
    elif unit == "B":  # Monday to Friday
        weeks, days = np.divmod(numbers + 3, 5)
        counts, unit = 7 * weeks + days - 3, "D"
    else:
        counts, unit = numbers, UNITS.get(unit, unit)
    moments = counts.astype(f"datetime64[{unit}]").astype("datetime64[us]")
    return np.where(numbers == NAT, np.datetime64("NaT", "us"), moments)

"""Tell whether two units are one, in the spellings of UDUNITS: m/s, m s-1, m s**-1 and metres per second.

Nothing is converted, and nothing cancels: kg/kg is not mol/mol.
"""

import re
import unicodedata
from functools import lru_cache

NAMES = {
    "m": "meter metre",
    "km": "kilometer kilometre",
    "cm": "centimeter centimetre",
    "mm": "millimeter millimetre",
    "s": "sec second",
    "min": "minute",
    "h": "hr hour",
    "d": "day",
    "g": "gram",
    "kg": "kilogram",
    "K": "kelvin degk",
    "degC": "celsius degc",
    "Pa": "pascal",
    "hPa": "hectopascal mb mbar millibar",
    "W": "watt",
    "J": "joule",
    "N": "newton",
    "%": "percent",
}
SYMBOLS = {name: symbol for symbol, names in NAMES.items() for name in names.split()}
FACTOR = re.compile(r"(/)?\s*(?:\((.*?)\)|([^\W\d]+|%|\d[\d.]*(?:e-?\d+)?))(?:(?:\*\*|\^)?([+-]?\d+)(?![.]?\d))?")


@lru_cache(maxsize=256)
def _factors(unit: str) -> tuple[tuple[str, int], ...]:
    """Return the symbols of a unit with their powers, sorted. A sign that is not understood counts as a symbol."""
    unit = unicodedata.normalize("NFKC", unit).replace(" per ", "/")
    unit = re.sub("[\N{MINUS SIGN}\N{EN DASH}]", "-", unit)
    unit = re.sub(r"(?i)(?:°|deg(?:rees?)?)[ _]*(c|k)(?:elsius|elvin)?\b", r"deg\1", unit)
    unit = re.sub(r"(?:\*\*|\^)\s*[{(]([+-]?\d+)[})]", r"^\1", unit)
    unit = "1" if re.fullmatch(r"\(0 ?- ?1\)", unit) else unit  # a fraction in ERA5
    found = [(sign, 0) for sign in FACTOR.sub("", unit) if sign not in " .*·"]
    for divides, group, word, power in FACTOR.findall(unit):
        singular = word.lower().removesuffix("s")
        symbol = SYMBOLS.get(singular, SYMBOLS.get(word.lower(), singular if len(word) > 4 else word))
        own = _factors(group) if group else [(symbol, 1)]
        found += [(name, inner * int(power or 1) * (-1 if divides else 1)) for name, inner in own if name != "1"]
    return tuple(sorted(found))


def units_differ(one: str, other: str) -> bool:
    """Return whether two units are both stated, and are not two spellings of one."""
    return bool(one and other) and one != other and _factors(one) != _factors(other)


def in_basic_unit(value: float, unit: str) -> float:
    """Return a pressure in pascals, or a length in metres, rounded. Return any other value as it is."""
    scales = {"hPa": 100, "km": 1000, "cm": 0.01}
    return float(f"{value * next((scales.get(symbol, 1) for symbol, power in _factors(unit) if power), 1):.6g}")

"""What the text in a cell means: a number or a category, in the spellings that people use."""

import math
import re
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np

MISSING = frozenset(("", "na", "n/a", "#n/a", "<na>", "nan", "nat", "null", "none", "?", "-", "--", ".", "\\n"))
"""What stands for a missing number or date, in small letters."""

NO_CLASS = frozenset(("", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "null", "NULL", "?"))
"""What stands for a missing class. "None" and "-" may be the name of one."""

CLASS_NAMES = frozenset(("label", "labels", "class", "classes", "category", "digit"))
"""A target of such a name has classes, also if they are many numbers."""

FEW_CLASSES = 20
TRUTH = {"false": 0, "true": 1}


class Coded(NamedTuple):
    """Cells of text: cell i is `values[codes[i]]`."""

    codes: np.ndarray
    values: list[str]

    @classmethod
    def of(cls, cells: Sequence[str]) -> "Coded":
        """Return these cells, with each different text stored once."""
        places = {value: place for place, value in enumerate(dict.fromkeys(cells))}
        return cls(np.fromiter(map(places.__getitem__, cells), np.int32, len(cells)), list(places))


Cells = Coded | np.ndarray
"""Some cells of a column: text, or what a library has parsed already: numbers with NaN, or datetime64."""


def as_coded(cells: Cells) -> Coded:
    """Return cells as text."""
    if isinstance(cells, Coded):
        return cells
    values, codes = np.unique(cells, return_inverse=True)
    if cells.dtype.kind == "M":
        return Coded(codes, ["" if text == "NaT" else text for text in np.datetime_as_string(values).tolist()])
    return Coded(codes, [number_text(value) for value in values.tolist()])


def number_text(number: float) -> str:
    """Return a number as a cell: whole ones without a point, NaN as an empty one."""
    if isinstance(number, int):
        return str(number)
    return (
        "" if math.isnan(number) else str(int(number)) if number.is_integer() and abs(number) < 1e16 else repr(number)
    )


_WHOLE = re.compile(r"-?(0|[1-9]\d{0,14})[.,]0{1,2}|-?\d\.\d+[eE][+-]?\d{1,2}", re.ASCII)


def canonical(text: str) -> str:
    """Return the name of a category without what saving a file changes: spaces at its ends, accents, 1.0 for 1."""
    text = text.strip().strip("\0")
    if not text.isascii():
        return unicodedata.normalize("NFC", text)
    return number_text(float(text.replace(",", "."))) if _WHOLE.fullmatch(text) else text


def in_order(names: Iterable[str]) -> list[str]:
    """Return names sorted: as numbers if all are, else as text."""
    names = sorted(names)
    try:
        numbers = [float(name) for name in names]
    except ValueError:
        return names
    return [name for _, name in sorted(zip(numbers, names, strict=True))] if np.isfinite(numbers).all() else names


def are_classes(values: Collection[float], count: int) -> bool:
    """Return whether the different whole numbers of `count` targets look like classes: few, or numbered from 0 or 1."""
    if len(values) <= FEW_CLASSES:
        return 2 * len(values) <= count or len(values) <= 2
    return min(values) in (0, 1) and max(values) - min(values) + 1 == len(values) <= count / 5


def is_word(text: str) -> bool:
    """Return whether a cell holds no value that could be lost: it has no digit, or is an error such as #DIV/0!."""
    return _DIGIT.search(text) is None or (text.startswith("#") and text.endswith("!"))


_DIGIT = re.compile(r"\d")


# Numbers.

_NUMBERS = {
    mark: re.compile(
        rf"[+-]?(?:(?:[1-9]\d{{0,2}}(?:[{other} ']\d{{3}})+|\d+)(?:[{mark}]\d*)?|[{mark}]\d+)(?:e[+-]?\d+)?"
        r"|[+-]?inf(?:inity)?",
        re.ASCII | re.IGNORECASE,
    )
    for mark, other in (".,", ",.")
}
_UNIT = re.compile(r"[+-]?(?P<before>[$€£¥₹])? ?[+-]?[\d.,' ]*\d(?P<after> ?[%$€£¥₹]| ?°[CF]?| [^\d\s]{1,6})?")
_ANY_UNIT = re.compile(
    r"[+-]?(?:(?P<before>[A-Z]{3} |[A-Z]{0,2}[^\w\s.,'+<>#~-] ?|[A-Z][a-z]{1,2}\. )[+-]?)?[\d.,' ]*\d"
    r"(?P<after> ?[^\d\s.,:+/-][^\d]{0,15}[23]?)?"
)


_DOUBLE = re.compile(r"\.\d*[dD][+-]?\d|[dD](?<=\d.)[+-]\d")
_D = re.compile(r"[dD](?<=[\d.].)(?=[+-]?\d{1,3} *$)", re.MULTILINE)
_LONG_EXPONENT = re.compile(r"[+-](?<=\d.)[1-3]\d\d *$", re.MULTILINE)
_AMONG_EXPONENTS, _ALONE = (
    re.compile(rf"^( *[+-]?(?:{mantissa}))(?=[+-][1-3]\d\d *$)", re.MULTILINE)
    for mantissa in (r"\d?\.\d+", r"0?\.[1-9]\d{3,}|[1-9]\.\d{3,}")
)


def from_fortran(values: list[str]) -> list[str]:
    """Return cells with Fortran's exponents as Python reads them: 1.5D+02, and 1.5-100, which has no room for a letter.

    The second may be a range, so it needs four digits, or other cells with an exponent.
    """
    text = joined = "\n".join(values)
    if _DOUBLE.search(text):
        text = _D.sub("e", text)
    if _LONG_EXPONENT.search(text):
        text = (_AMONG_EXPONENTS if re.search(r"\d[eE][+-]\d\d", text) else _ALONE).sub(r"\1e", text)
    return values if text == joined or text.count("\n") != len(values) - 1 else text.split("\n")


def plain(text: str) -> str:
    """Return a cell without spaces at its ends, and with ASCII digits, spaces and minus signs."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text).replace("\u2212", "-").replace("\u2019", "'")
    return text.strip()


def is_missing(text: str) -> bool:
    """Return whether a cell stands for a missing number or date."""
    return text.strip().lower() in MISSING


def unit_of(text: str, any_unit: bool = True) -> str:
    """Return the currency or unit beside the number in a cell; "" if there is none.

    Without `any_unit`, only the usual signs count, and short words after a space.
    """
    text = plain(text).strip("()")
    found = _UNIT.fullmatch(text) or (_ANY_UNIT.fullmatch(text) if any_unit else None)
    return (found["before"] or found["after"] or "").strip() if found else ""


def number(text: str, mark: str = ".", unit: str = "") -> float | None:
    """Return the number in a cell with this decimal mark, perhaps with thousands apart; None if it has none."""
    text = plain(text)
    if unit:
        text = text.replace(unit, "", 1).strip()
    if text[:1] + text[-1:] == "()":  # as accountants write negative numbers
        text = f"-{text[1:-1]}"
    elif text[-1:] == "-":
        text = f"-{text[:-1]}"
    if not _NUMBERS[mark].fullmatch(text) and not _NUMBERS[mark].fullmatch(text := from_fortran([text])[0]):
        return None
    digits = text.replace(" ", "").replace("'", "").replace("," if mark == "." else ".", "")
    return float(digits.replace(",", "."))


def plain_numbers(values: Sequence[str], mark: str = ".") -> np.ndarray | None:
    """Return the numbers of cells that Python reads as they are, quickly; None if any is spelled otherwise."""
    joined = "".join(values)
    if "_" in joined or (mark == "," and "." in joined):
        return None
    try:
        return np.array([(text.replace(",", ".") if mark == "," else text) or "nan" for text in values], np.float64)
    except ValueError:
        return None


def numbers(values: list[str], mark: str, unit: str) -> tuple[np.ndarray, list[int]]:
    """Return the numbers in cells, with NaN for all others; and the places of the others that are not missing ones.

    Without a `mark` it is the point, and no cell may have a comma.
    """
    found, others = plain_numbers(values, mark), []
    if found is None and (respelled := from_fortran(values)) is not values:
        found, values = plain_numbers(respelled, mark), respelled
    if found is None:
        found = np.full(len(values), np.nan)
        for place, text in enumerate(values):
            value = math.nan if is_missing(text) else number(text, mark or ".", unit)
            value = TRUTH.get(text.strip().lower()) if value is None else value
            if value is None or (not mark and "," in text):
                others.append(place)
            else:
                found[place] = value
    return found, others

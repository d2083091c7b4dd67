"""Find the table in the first lines of a CSV file: its separator, its header, and the line where its rows begin."""

import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.data.loading.request import Options
from mpitrain.data.readers.tables.cells import canonical, is_missing, number
from mpitrain.data.wording import counted, folded, listed, shortened
from mpitrain.errors import UsageError

SEPARATORS = ("\t", "::", ";", "|", ",")
"""Where several fit equally well the first is taken: commas also stand in numbers."""

SPACES = " "
NAMED_SEPARATORS = {"tab": "\t", "\\t": "\t", "space": SPACES, "comma": ",", "semicolon": ";"}
LOOKED_AT = 200  # rows, and columns at each side
STAND_IN = "\x1f"  # for a separator of several characters, which parsers do not take


class Layout(NamedTuple):
    """How a file is to be parsed. Its rows begin after `skipped` lines."""

    separator: str
    quoted: bool  # whether quotes enclose cells, or are characters like others
    names: list[str]
    has_header: bool
    skipped: int
    units: Sequence[str] = ()  # the cells of a row below the header


def reader(text: str, separator: str, quoted: bool) -> Any:
    """Return Python's CSV reader for a text."""
    csv.field_size_limit(max(csv.field_size_limit(), 1 << 28))
    if separator == SPACES:
        text = re.sub(r"(?m)^[ \t]+|[ \t]+(?=\r?$)", "", text).replace("\t", " ")
    elif len(separator) > 1:
        text, separator = text.replace(separator, STAND_IN), STAND_IN
    quoting: Any = csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE
    lines = io.StringIO(text, newline="")
    return csv.reader(lines, delimiter=separator, quoting=quoting, skipinitialspace=True, strict=True)


def is_empty(row: Sequence[str]) -> bool:
    """Return whether a row has no text in any cell."""
    return not (row and row[0].strip()) and not "".join(row).strip(" \t\x1a\xa0")


class Row(NamedTuple):
    """The cells of a row, and how many lines come before it and up to its end."""

    cells: list[str]
    before: int
    end: int


def _rows(text: str, separator: str, quoted: bool) -> Iterator[Row]:
    """Yield the rows that are not empty, up to the first that cannot be parsed."""
    rows, before = reader(text, separator, quoted), 0
    try:
        for cells in rows:
            if not is_empty(cells):
                yield Row(cells, before, rows.line_num)
            before = rows.line_num
    except csv.Error:
        return


def fit_of(text: str, separator: str, quoted: bool = True) -> tuple[int, int]:
    """Return how many of the first rows have the most common number of cells above 1, and that number."""
    widths = Counter(len(row.cells) for row in islice(_rows(text, separator, quoted), LOOKED_AT) if len(row.cells) > 1)
    return max(((count, width) for width, count in widths.items()), default=(0, 1))


def separator_of(text: str, options: Options, spaces: bool) -> str:
    """Return the separator: that of the option, of Excel's line sep=, or the one that gives most rows one width."""
    if options.separator is not None:
        separator = NAMED_SEPARATORS.get(options.separator, options.separator)
        if not separator or set(separator) & set('"\r\n\0'):
            raise UsageError(
                f"--separator {separator!r}: expected what stands between cells, such as ';', tab or space"
            )
        return separator
    if said := re.match(r'"?sep=([^"\r\n\0])"?\r?\n', text):
        return said[1]
    quotings = (True, False) if '"' in text else (True,)
    fits = {one: max(fit_of(text, one, quoted)[0] for quoted in quotings) if one in text else 0 for one in SEPARATORS}
    best, lines = max(SEPARATORS, key=fits.__getitem__), sum(1 for _ in islice(_rows(text, ",", True), LOOKED_AT))
    lines = lines or len(text.splitlines()[:LOOKED_AT])
    if spaces and 2 * fits[best] < lines and fit_of(text, SPACES)[0] > fits[best]:
        return SPACES
    return best if 2 * fits[best] >= lines or fits[best] > 2 else ","


def layout_of(path: Path, text: str, options: Options, known: Collection[str], notes: list[str]) -> Layout:
    """Return the layout of a file that begins with `text`. A row with one of the `known` names is its header."""
    separator = separator_of(text, options, spaces=".csv" not in path.name.lower())
    # In files with tabs a quote is often just the first character of a text.
    quoted = separator != "\t" or not _breaks_quotes(text)
    rows = list(islice(_rows(text, separator, quoted), LOOKED_AT + (options.header or 0)))
    if not rows and text.strip(" \t\r\n,;"):
        raise UsageError(f"{path}: line 1 has a quote that does not end a cell, expected CSV; check its quotes")
    if not rows:
        raise UsageError(f"{path}: empty, expected a table")
    body = rows[len(rows) // 2 :]
    width = Counter(len(row.cells) for row in body).most_common(1)[0][0]
    first, has_header = _first_row(path, rows, width, options.header, {folded(name) for name in known})
    if first > 0 and not (first == 1 and rows[0].cells[0].startswith("sep=")):
        start = shortened(rows[0].cells[0], 40)
        notes.append(
            f"{path.name}: {counted(first, 'line')} above the table passed over ({start!r}); --header LINE names the "
            f"header"
        )
    if not has_header:
        names = [str(place) for place in range(1, width + 1)]
        return Layout(separator, quoted, names, False, rows[first].before)
    names = [canonical(name) for name in rows[first].cells]
    names[0] = names[0].removeprefix("#").strip() or names[0]  # as numpy.savetxt writes it
    if separator == SPACES and names[0] == "#" and len(names) == width + 1:
        del names[0]
    if len(names) == width - 1 and all(row.cells[-1].strip() for row in body):  # R writes no name for its row names
        names.insert(0, "")
    if _are_units(rows[first + 1 :], width):
        units, _, end = rows[first + 1]
        notes.append(f"{path.name}: line {end} is taken for a row of units: {listed(units, 5)}")
        return Layout(separator, quoted, names, True, end, units)
    return Layout(separator, quoted, names, True, rows[first].end)


def _places_looked_at(width: int) -> Sequence[int]:
    """Return the places of all columns; of a wide table, the first and the last ones."""
    return range(width) if width <= 2 * LOOKED_AT else [*range(LOOKED_AT), *range(width - LOOKED_AT, width)]


def _are_units(rows: Sequence[Row], width: int) -> bool:
    """Return whether the first of these rows has a short word, or nothing, in each column that has numbers below."""
    body = [row.cells for row in rows[1:21] if len(row.cells) == width]
    if len(body) < 5 or len(rows[0].cells) != width:
        return False
    numeric = [
        at
        for at in _places_looked_at(width)
        if any(map(_is_number, column := [row[at] for row in body]))
        and all(_is_number(cell) or is_missing(cell) for cell in column)
    ]
    cells = [rows[0].cells[at] for at in numeric if not is_missing(rows[0].cells[at])]
    first = {at: rows[0].cells[at] for at in _places_looked_at(width)}
    repeated = any(any(cell == row[at] for row in body) for at, cell in first.items() if not is_missing(cell))
    return (
        bool(cells)
        and not repeated
        and all(len(cell) <= 12 and not re.match(r"[-+.#\s]*\d|[-+]?inf|#", cell) for cell in cells)
    )


def _breaks_quotes(text: str) -> bool:
    try:
        for _ in reader(text, "\t", True):
            pass
    except csv.Error as fault:
        return "end of data" not in str(fault) or len(text) < 1 << 16  # a long text was cut off
    return False


def _is_number(cell: str) -> bool:
    return number(cell) is not None or number(cell, ",") is not None


def _first_row(path: Path, rows: list[Row], width: int, header: int | None, known: set[str]) -> tuple[int, bool]:
    """Return the place of the table's first row among `rows`, and whether it is a header."""
    if header is not None:
        first = next((place for place, row in enumerate(rows) if row.before + 1 >= header), None)
        if first is None:
            raise UsageError(f"--header {header}: expected the number of a line of {path}, or 0 for no header")
        return first, header > 0
    body = [row.cells for row in rows[len(rows) // 2 :] if len(row.cells) == width]
    columns = {at: [row[at] for row in body if not is_missing(row[at])] for at in _places_looked_at(width)}
    numeric = [place for place, cells in columns.items() if cells and all(map(_is_number, cells[:20]))]
    used = [place for place, cells in columns.items() if cells]
    names = {name for name in known if not name.isdigit()}
    few = {
        at: set(cells) for at, cells in columns.items() if at not in numeric and 0 < 4 * len(set(cells)) <= len(cells)
    }

    def repeats(place: int) -> list[bool]:
        """Return for each column of a few words whether a later row has the cell that this row has."""
        later = [row.cells for row in rows[place + 1 :] if len(row.cells) == width and row.cells != rows[place].cells]
        return [any(row[at] == rows[place].cells[at] for row in later) for at in few]

    candidate = None
    for place, (cells, _, _) in enumerate(rows):
        if abs(len(cells) - width) > 1 or (len(cells) == 1 < width):
            continue
        if names & {folded(cell) for cell in cells} and (len(cells) >= width or candidate is None):
            return place, True
        if len(cells) == width:
            there = [cells[column] for column in numeric if not is_missing(cells[column])]
            counts = [cell.strip() for cell in cells if cell.strip()]
            if candidate is None and len(counts) > 2 and counts == [str(n) for n in range(len(counts))]:
                return place, True  # as pandas names the columns of an array
            if there and all(map(_is_number, there)) and candidate is None and few and not any(repeats(place)):
                return place, True  # names that are numbers, such as years, beside one that is none
            if all(map(_is_number, there)) and (there or (few and all(repeats(place)))):
                return (place, False) if candidate is None else (candidate, True)
        comment = cells[0].startswith("#") and len(cells) != width and cells[0] != "#"
        if candidate is None and not comment and all(cells[at].strip() for at in used[1:] if at < len(cells)):
            candidate = place
    return candidate or 0, True

"""Find the table in the first lines of a CSV file: its separator, its header, and the line where its rows begin."""

import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.data.editions import Rules
from mpitrain.data.loading.request import Options
from mpitrain.data.readers.tables.cells import canonical, is_missing, number, unit_of
from mpitrain.data.wording import counted, folded, listed, shortened
from mpitrain.errors import UsageError

SEPARATORS = ("\t", "::", ";", "|", ",")
"""Where several fit equally well the first is taken: commas also stand in numbers."""

SPACES = " "
NAMED_SEPARATORS = {"tab": "\t", "\\t": "\t", "space": SPACES, "comma": ",", "semicolon": ";"}
LOOKED_AT = 200  # rows, and columns at each side
BLANK = " \t\x1a\xa0"
JOINING = frozenset(("of", "is", "are", "the", "each", "with", "for", "per", "by"))
AFTER_A_NAME = frozenset(("in", "on", "at", "and", "from", "to", "vs", "vs."))
"""Words inside of a line that make it a title: anywhere, and if the line begins with the name of a column."""

COMMENT_OR_CELL = r'(?<![^\r\n]) *#[^\r\n]*|(?<![^\t,;| \r\n])("(?:[^"]++|"")*+")'
STAND_IN = "\x1f"  # for a separator of several characters, which parsers do not take


class Layout(NamedTuple):
    """How a file is to be parsed. Its rows begin after `skipped` lines."""

    separator: str
    quoted: bool  # whether quotes enclose cells, or are characters like others
    names: list[str]
    has_header: bool
    skipped: int
    units: Sequence[str] = ()  # the cells of a row below the header
    values: Sequence[int] = ()  # the places of some columns of numbers or dates, by which a comment is told from a row
    begins_with_prose: bool = False


def reader(text: str, separator: str, quoted: bool, strict: bool = True) -> Any:
    """Return Python's CSV reader for a few lines, in which a header or notes are sought."""
    csv.field_size_limit(max(csv.field_size_limit(), 1 << 28))
    if separator == SPACES:
        text = re.sub(r"(?m)^[ \t]+|[ \t]+(?=\r?$)", "", text).replace("\t", " ")
    elif len(separator) > 1:
        text, separator = text.replace(separator, STAND_IN), STAND_IN
    quoting: Any = csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE
    lines = io.StringIO(text, newline="")
    return csv.reader(lines, delimiter=separator, quoting=quoting, skipinitialspace=True, strict=strict)


def is_empty(row: Sequence[str]) -> bool:
    """Return whether a row has no text in any cell."""
    return not (row and row[0].strip()) and not "".join(row).strip(BLANK)


def is_value(cell: str) -> bool:
    """Return whether a cell has a number, or begins like a date."""
    unit = unit_of(cell)
    return bool(re.match(r"\s*\d+[-/.:]\d", cell)) or any(number(cell, mark, unit) is not None for mark in ".,")


def is_comment(line: str, layout: Layout) -> bool | None:
    """Return whether a line that begins with # is a comment, and no row such as one of #ff0000; None if unclear."""
    cells = next((row.cells for row in _rows(line.strip(" \r\n"), layout.separator, layout.quoted)), [])
    is_apart = line.startswith(("# ", "##"))
    if not cells or any(layout.names[len(cells) :]) or not is_empty(cells[len(layout.names) :]):
        is_tag = 0 not in layout.values and not is_apart  # of a row that is broken, or has lines
        return not (is_tag and (not cells or (layout.separator != SPACES and any(map(is_value, cells)))))
    if not layout.values or re.fullmatch(r"#(N/A|[A-Z0-9/]+[!?]|#{3,})", cells[0].strip()):  # a spreadsheet's error
        return False
    if layout.separator == SPACES and (is_apart or 0 in layout.values):
        return True
    if not any(is_value(cells[at]) or is_missing(cells[at]) for at in layout.values):
        return True
    if 0 in layout.values:
        return None if re.fullmatch(r"#\d+", cells[0]) else True
    return None if is_apart and not layout.begins_with_prose else False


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


def layout_of(
    path: Path, text: str, options: Options, rules: Rules, known: Collection[str], notes: list[str]
) -> Layout:
    """Return the layout of a file that begins with `text`. A row with one of the `known` names is its header."""
    names = {folded(name) for name in known if not folded(name).isdigit()}
    bare = re.sub(COMMENT_OR_CELL, r"\1", text) if "#" in text else text
    if not rules.skips_comments or len(bare.strip().splitlines()) < 2:  # else each row may begin with #
        bare = text
    separator = separator_of(bare, options, spaces=".csv" not in path.name.lower())
    # In files with tabs a quote is often just the first character of a text.
    quoted = separator != "\t" or not _breaks_quotes(bare)
    rows = list(islice(_rows(bare, separator, quoted), LOOKED_AT + (options.header or 0)))
    if not rows and text.strip(" \t\r\n,;"):
        raise UsageError(f"{path}: line 1 has a quote that does not end a cell, expected CSV; check its quotes")
    if not rows:
        raise UsageError(f"{path}: empty, expected a table")
    body = rows[len(rows) // 2 :]
    width = Counter(len(row.cells) for row in body).most_common(1)[0][0]
    columns = _columns(body, width) if rules.skips_comments else {}
    values = [at for at, cells in columns.items() if cells and all(map(is_value, cells[:5] + cells[-5:]))]
    layout = Layout(separator, quoted, [str(place) for place in range(1, width + 1)], False, 0, (), values)
    layout = layout._replace(begins_with_prose=any(len(cell.split()) > 3 for cell in columns.get(0, ())))
    if bare != text:
        rows = _with_commented_rows(path, rows, text, layout, names, options.header)
    titles = _titles(path, rows, layout, names) if rules.skips_comments and options.header is None else []
    first, has_header = _first_row(path, rows, width, options.header, names, titles, rules)
    if first > 0 and not (first == 1 and rows[0].cells[0].startswith("sep=")):
        start = shortened(rows[0].cells[0], 40)
        notes.append(
            f"{path.name}: {counted(first, 'line')} above the table passed over ({start!r}); --header LINE names the "
            f"header"
        )
    if not has_header:
        return layout._replace(skipped=rows[first].before)
    header = [canonical(name) for name in rows[first].cells]
    header[0] = header[0].removeprefix("#").strip() or header[0]  # as numpy.savetxt writes it
    if separator == SPACES and header[0] == "#" and len(header) == width + 1:
        del header[0]
    lacks_a_name = len(header) == width - 1 and all(row.cells[-1].strip() for row in body)
    if lacks_a_name and (not rules.refuses_doubts or _have_row_names(body)):
        header.insert(0, "")
    layout = layout._replace(names=header, has_header=True, skipped=rows[first].end)
    if _are_units(rows[first + 1 :], width):
        units, _, end = rows[first + 1]
        notes.append(f"{path.name}: line {end} is taken for a row of units: {listed(units, 5)}")
        return layout._replace(skipped=end, units=units)
    return layout


def _have_row_names(rows: Sequence[Row]) -> bool:
    """Return whether the first cells may be R's row names, which the header omits: they differ, and are no decimals."""
    names = [row.cells[0] for row in rows]
    return len(set(names)) == len(names) and not all(re.fullmatch(r"-?\d*[.,]\d+([eE].*)?", name) for name in names)


def _with_commented_rows(
    path: Path, rows: list[Row], text: str, layout: Layout, names: set[str], header: int | None
) -> list[Row]:
    """Add to the `rows` the lines with # in front that are rows, or the header of a table that has no other one."""
    width, inside = len(layout.names), {line for row in rows for line in range(row.before, row.end)}
    comments = []
    for before, line in enumerate(islice(io.StringIO(text, newline=""), rows[-1].end)):
        if before in inside or not line.lstrip(" ").startswith("#"):
            continue
        is_row = is_comment(line.strip(" "), layout) is False and (
            layout.values or not line.lstrip().startswith(("# ", "##"))
        )
        plain = line if is_row else line.lstrip("# \t")
        found = [Row(one.cells, before, before + 1) for one in _rows(plain, layout.separator, layout.quoted)]
        if not is_row and line.lstrip("# ").startswith(layout.separator):  # the first column is named #
            found = [Row(one.cells, before, before + 1) for one in _rows(line, layout.separator, layout.quoted)]
        elif not is_row and len(words := plain.split()) == width and names & {*map(folded, words)}:
            found = [Row(words, before, before + 1)] if layout.separator not in plain else found
        if is_row or before + 1 == header:
            rows = sorted([*rows, *found], key=lambda row: row.before)
        else:
            comments += [row for row in found if len(row.cells) == width]
    first = next((row for row in rows if len(row.cells) == width), rows[0])
    has_values = any(is_value(first.cells[at]) for at in layout.values if at < len(first.cells))
    above = [row for row in comments if row.before < first.before and not any(map(_is_number, row.cells))]
    above = [row for row in above if not _is_sentence(row.cells, names)]
    naming = [row for row in above if _named(row, names)]
    if header is not None or _named(first, names) or not (above and has_values if layout.values else naming):
        return rows
    chosen = (
        _the_header(path, naming, names) if naming else ([one for one in above if not _has_twins(one)] or above)[-1]
    )
    units = [row for row in above if row.before == chosen.end and all(map(_is_like_a_unit, row.cells))]
    rows = [row for row in rows if row.before > chosen.before]
    return [chosen, *(units if _are_units([*units, *rows], width) else ()), *rows]


def _has_twins(row: Row) -> bool:
    return len({*row.cells}) < len(row.cells)


def _is_like_a_unit(cell: str) -> bool:
    return (len(cell) <= 3 or not cell.isalpha() or cell.startswith("deg")) and cell not in AFTER_A_NAME


def _named(row: Row, names: set[str]) -> dict[str, int]:
    """Return the places at which a row has some of these names."""
    return {name: at for at, name in enumerate(map(folded, row.cells)) if name in names}


def _is_sentence(cells: Sequence[str], names: set[str]) -> bool:
    """Return whether some cells are the words of a title, such as "Yield of wheat"."""
    inner = {*map(folded, cells[1:-1])} - names
    return bool(inner & JOINING or (inner & AFTER_A_NAME and folded(cells[0]) in names))


def _the_header(path: Path, rows: Sequence[Row], names: set[str]) -> Row:
    """Return the row that has most of the `names`. Raise `UsageError` if another has as many, in other places."""
    best = max(rows, key=lambda row: len(_named(row, names)))
    own = _named(best, names)
    for other in rows:
        if len(theirs := _named(other, names)) == len(own) and theirs != own:
            raise UsageError(
                f"{path}: lines {best.before + 1} and {other.before + 1} both have the name {min(own)}, expected one "
                f"header; say with --header LINE which it is"
            )
    return best


def _titles(path: Path, rows: Sequence[Row], layout: Layout, names: set[str]) -> list[Row]:
    """Return the rows above the table that could be taken for its header, and are none."""
    width, columns = len(layout.names), _columns(rows[len(rows) // 2 :], len(layout.names))
    used = [at for at, cells in columns.items() if cells][1:]
    numeric = [at for at, cells in columns.items() if cells and all(map(_is_number, cells[:20]))]
    top = takewhile(lambda row: not any(_is_number(row.cells[at]) for at in numeric if at < len(row.cells)), rows)
    above = [row for row in (top if numeric else rows[:5]) if abs(len(row.cells) - width) <= 1]
    whole = [row for row in above if all(cell.strip() for at in used for cell in row.cells[at : at + 1])]
    whole = [row for row in whole if len(row.cells) >= width]
    naming = [row for row in above if _named(row, names)]

    def is_title(row: Row) -> bool:
        if _is_sentence(row.cells, names) and (layout.separator == SPACES or len(naming) > 1):
            return True
        if row in whole or row not in naming or len(_named(row, names)) > 1:
            return False
        is_alone = _filled(row.cells) == 1 and bool(row.cells[0].strip())
        return is_alone or any(
            one.before > row.before and (one in naming or ("" in row.cells[1:] and numeric)) for one in whole
        )

    titles = [row for row in (above if numeric else naming) if is_title(row)]
    naming = [row for row in naming if row not in titles]
    header = _the_header(path, naming, names) if naming else None
    return titles + [row for row in naming if header is not None and row.before < header.before]


def _columns(rows: Sequence[Row], width: int) -> dict[int, list[str]]:
    """Return the cells that are not missing in the rows of this width, by their places."""
    body = [row.cells for row in rows if len(row.cells) == width]
    return {at: [row[at] for row in body if not is_missing(row[at])] for at in _places_looked_at(width)}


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


def _filled(cells: Sequence[str]) -> int:
    return sum(bool(cell.strip()) for cell in cells)


def _first_row(
    path: Path, rows: list[Row], width: int, header: int | None, names: set[str], titles: Sequence[Row], rules: Rules
) -> tuple[int, bool]:
    """Return the place of the table's first row among `rows`, and whether it is a header."""
    if header is not None:
        first = next((place for place, row in enumerate(rows) if row.before + 1 >= header), None)
        if first is None:
            raise UsageError(f"--header {header}: expected the number of a line of {path}, or 0 for no header")
        return first, header > 0
    columns = _columns(rows[len(rows) // 2 :], width)
    numeric = [place for place, cells in columns.items() if cells and all(map(_is_number, cells[:20]))]
    used = [place for place, cells in columns.items() if cells]
    few = {
        at: set(cells) for at, cells in columns.items() if at not in numeric and 0 < 4 * len(set(cells)) <= len(cells)
    }

    def repeats(place: int) -> list[bool]:
        """Return for each column of a few words whether a later row has the cell that this row has."""
        later = [row.cells for row in rows[place + 1 :] if len(row.cells) == width and row.cells != rows[place].cells]
        return [any(row[at] == rows[place].cells[at] for row in later) for at in few]

    candidate = None
    for place, (cells, _, _) in enumerate(rows):
        if abs(len(cells) - width) > 1 or (len(cells) == 1 < width) or rows[place] in titles:
            continue
        if names & {folded(cell) for cell in cells} and (len(cells) >= width or candidate is None):
            return place, True
        if len(cells) == width:
            there = [cells[column] for column in numeric if not is_missing(cells[column])]
            beside_names = rules.refuses_doubts and len(there) > 4  # fewer may count by chance
            counts = [cell.strip() for cell in (there if beside_names else cells) if cell.strip()]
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

"""Lines of a CSV file that are not one row each: notes below it, its header again, and rows in a lone quote."""

import csv
from collections.abc import Iterator, Sequence

from mpitrain.data.readers.tables.cells import canonical, is_missing
from mpitrain.data.readers.tables.layout import Layout, is_empty, is_value, reader
from mpitrain.data.wording import folded

MOST_NOTES = 40  # lines below a table
MANY_LINES = 5  # in one cell, which do not all look like rows by chance
COMPARED = 200  # columns


def name_in(cell: str) -> str:
    """Return a cell as it is compared with the names of the header, which may follow a byte order mark."""
    return folded(canonical(cell.removeprefix("\ufeff").strip('"').removeprefix("#")))


class UsualCells:
    """What some rows of a table have in each column: values, or a few texts that repeat."""

    def __init__(self, rows: Sequence[Sequence[str]]):
        self.rows, self.width = rows, min(map(len, rows), default=0)
        self.fewest = min((sum(bool(cell.strip()) for cell in row[:COMPARED]) for row in rows), default=0)
        self._columns: dict[int, tuple[bool, set[str]]] = {}

    def column(self, at: int) -> tuple[bool, set[str]]:
        """Return whether column `at` holds numbers or dates, and the set of its texts if these mostly repeat."""
        if at not in self._columns:
            cells = [row[at].strip(' "') for row in self.rows if not is_missing(row[at])]
            of_values = bool(cells) and 5 * sum(map(is_value, cells[-10:])) >= 4 * len(cells[-10:])
            self._columns[at] = of_values, set(cells) if 2 * len(set(cells)) <= len(cells) else set()
        return self._columns[at]

    def _filled(self, row: Sequence[str]) -> Iterator[tuple[str, bool, set[str]]]:
        cells = enumerate(row[: min(self.width, COMPARED)])
        return ((cell.strip(' "'), *self.column(at)) for at, cell in cells if not is_missing(cell))

    def fit(self, row: Sequence[str]) -> Iterator[bool]:
        """Yield whether each filled cell is like those of its column, for the columns in which that can be told."""
        for cell, of_values, texts in self._filled(row):
            if of_values or texts:
                yield cell in texts or (of_values and is_value(cell))

    def is_short(self, row: Sequence[str], width: int) -> bool:
        """Return whether a row has words, and other cells or fewer filled ones than any row of the table."""
        has_words = not all(is_missing(cell) or is_value(cell) for cell in row)
        return has_words and (len(row) != width or sum(bool(cell.strip()) for cell in row) < self.fewest)

    def is_note(self, row: Sequence[str], width: int) -> bool:
        """Return whether a row below the table has words, and nothing of what its rows have."""
        if any(self.fit(row)) or all(is_missing(cell) or is_value(cell) for cell in row):
            return False
        sparse = 2 * sum(bool(cell.strip()) for cell in row) <= width and (width > 2 or bool(list(self.fit(row))))
        among_values = any(of_values for _, of_values, _ in self._filled(row))
        return len(row) != width or among_values or (sparse and self.is_short(row, width))


def notes_below(lines: Sequence[str], layout: Layout, keeps_sparse: bool = False) -> int:
    """Return how many of the last `lines` of a file are notes, with the empty ones between them.

    If it `keeps_sparse` rows, one of the table's width with two filled cells is a note only below an empty row.
    """
    rows: list[tuple[list[str], int]] = []  # each with the number of lines before it
    gaps = []  # the rows that follow an empty one
    parser, before, width = reader("".join(lines), layout.separator, layout.quoted), 0, len(layout.names)
    try:
        for cells in parser:
            if is_empty(cells):
                gaps.append(len(rows))
            else:
                rows.append((cells, before))
            before = parser.line_num
    except csv.Error:
        return 0
    above = max(len(rows) - MOST_NOTES, len(rows) // 2)
    body = [cells for cells, _ in rows[:above] if len(cells) == width][-50:]
    if width < 2 or len(body) < 3:
        return 0
    usual, first = UsualCells(body), len(rows)
    apart = bool(gaps) and gaps[0] >= above  # the table has no empty rows, so one ends it
    for gap in gaps[::-1] if apart else ():
        if all(usual.is_note(cells, width) or _is_remark(cells, usual, width) for cells, _ in rows[gap:first]):
            first = gap
    end = first
    while first > above and usual.is_note(rows[first - 1][0], width):
        cells = rows[first - 1][0]
        if keeps_sparse and len(cells) == width and sum(bool(cell.strip()) for cell in cells) > 1:
            break
        first -= 1
    full = [at for at in range(first, end) if not usual.is_short(rows[at][0], width)]
    first = full[-1] + 1 if len(full) > 2 else first  # many full rows are samples of another kind
    return len(lines) - rows[first][1] if first < len(rows) else 0


def _is_remark(row: Sequence[str], usual: UsualCells, width: int) -> bool:
    """Return whether a row that stands apart has words, and is short or half unlike the rows of the table."""
    fit, written = list(usual.fit(row)), sum(bool(cell.strip()) for cell in row)
    unlike = 2 * sum(fit) <= len(fit) and not all(fit) and not all(is_missing(cell) or is_value(cell) for cell in row)
    return unlike or (usual.is_short(row, width) and (len(row) != width or 2 * written <= width))


def swallowed_rows(lines: Sequence[str], layout: Layout, usual: UsualCells) -> list[list[str]]:
    """Return the `lines` of one row as rows of their own, if each looks like one; else nothing.

    That happens where nothing is quoted, one cell begins with a quote, and a later one ends with one.
    """
    own, width = [line.rstrip("\r\n").split(layout.separator) for line in lines], len(layout.names)
    if sum(len(cells) == width for cells in own) < max(2, 0.8 * sum(map(any, own))):
        return []
    filled = [cells for cells in own if not is_empty(cells)]

    def is_row(cells: Sequence[str]) -> bool:
        written = [cell for cell in cells[:COMPARED] if cell.strip()]
        fit, prose = list(usual.fit(cells)), any(cell.startswith(" ") for cell in written[1:])
        evident = bool(fit) or (layout.separator == "\t" and len(filled) >= MANY_LINES)
        return len(cells) == width and len(written) >= usual.fewest and all(fit) and evident and not prose

    return own if width > 1 and usual.rows and sum(map(is_row, filled)) >= max(2, 0.8 * len(filled)) else []

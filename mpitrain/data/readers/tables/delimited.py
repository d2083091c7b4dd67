"""CSV and its kin, in pieces that the members of a team parse on their own.

Python's `csv` defines what a file says, and knows the line of each row. pyarrow is many times faster, and parses the
pieces of a large file that are plain: one row on each line, and the same number of cells in each.
"""

import csv
import io
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.unpack_limit import COLUMN, check_room
from mpitrain.data.loading.extras import install_command
from mpitrain.data.loading.request import Options, Request
from mpitrain.data.readers.tables.cells import Cells, Coded, is_missing, number, plain_numbers
from mpitrain.data.readers.tables.layout import SPACES, STAND_IN, Layout, is_empty, layout_of, reader
from mpitrain.data.readers.tables.lines import PIECE, Lines
from mpitrain.data.readers.tables.source import MOST_TASKS, Batch, TableFile, pieces_of, sampled
from mpitrain.data.readers.tables.stray_lines import MANY_LINES, UsualCells, name_in, notes_below, swallowed_rows
from mpitrain.data.samples.schema import Column
from mpitrain.data.wording import counted, shortened
from mpitrain.errors import UsageError

WHOLE = 1 << 19
"""A file of up to so many bytes is its own sample, and is parsed sooner than pyarrow is imported."""

SAMPLE, UNCHECKED_SAMPLE = 1 << 14, 1 << 16
"""Bytes from each of three places of a larger one; and under the rules that judged columns by the sample alone."""

SAMPLED_LINES = 200  # from each place, at least
HEAD = 1 << 17
TAIL = 1 << 13

WIDE, MOST_JOINED = 1000, 8
"""For each so many columns a piece is joined with one more: each column of a piece costs as much as some 500 cells."""

TOTAL = re.compile(r"(grand |sub)?totals?:?|sum(me)?:?|gesamt:?", re.IGNORECASE)
DECIMAL = r"{0}(?<=\d{0})(\d\d?(?!\d|{0})|\d{{4}}|(?<=\D0{0}))"  # a mark that cannot stand between thousands
SEPARATOR_NAMES = {",": "commas", ";": "semicolons", "\t": "tabs", SPACES: "spaces"}


class Delimited(TableFile):
    """A file of rows with a separator between their cells. Make it on the whole team.

    A row with one of the `known` names is its header. `file` is a CSV file that stands for `path`, a workbook.
    """

    def __init__(self, request: Request, path: Path, known: Collection[str], file: Path | None = None):
        self.rules, self.sample_has_end = request.rules, request.rules.judges_whole_columns
        self.path, self.lines = path, Lines(request, path, file)
        self.word = "line" if file is None else "row"
        self.layout, start, self.total = request.once(lambda: self._find_table(request, known, file is not None))
        self.layout = Layout(*self.layout)
        check_room(path, COLUMN * len(self.layout.names))
        if not self.layout.quoted and len(self.lines.bounds) > 2:
            self.lines = Lines(request, path, self.lines.file, quoted=False)
        end = self.lines.bounds[-1] - self.total
        inner = [bound for bound in self.lines.bounds if start < bound < end]
        joined = min(MOST_JOINED, 1 + len(self.layout.names) // WIDE)
        self.bounds = [start, *inner[joined - 1 :: joined], max(start, end)]
        self._whole: Batch | None = None  # all rows of a small file, once they have been its sample
        self._header = [name_in(name) for name in self.layout.names] if self.layout.has_header else []
        self._header_numbers = [
            value
            for name in self._header
            if name[-1:].isdigit() and not name[0].isalpha() and (value := number(name)) is not None
        ]
        self._in_header = set(self._header) - {""}
        self.names, self.has_header, self.separator = self.layout.names, self.layout.has_header, self.layout.separator
        self.units = {place: unit.strip() for place, unit in enumerate(self.layout.units) if not is_missing(unit)}
        self.tasks = min(len(self.bounds) - 1, MOST_TASKS)
        self.format = f"CSV with {SEPARATOR_NAMES.get(self.separator, repr(self.separator))}"
        self.large = end > WHOLE and self.separator != SPACES
        self.fast = self.large and find_spec("pyarrow") is not None
        if end > 32 * PIECE and self.large and not self.fast:
            request.note(f"large CSV files are read many times faster with pyarrow: {install_command('pyarrow')}")

    def _find_table(self, request: Request, known: Collection[str], workbook: bool) -> tuple[Layout, int, int]:
        """Return the layout, the byte where the rows begin, and how many bytes at the end are no rows."""
        begin, end = self.lines.bounds[0], self.lines.bounds[-1]
        head = self.lines.read(begin, begin + HEAD)
        if head.count(b"\n") < 20:
            head = self.lines.read(begin, begin + 32 * HEAD)
        if begin + len(head) < end:
            head = head[: max(head.rfind(b"\n"), head.rfind(b"\r")) + 1] or head
        text, options = head.decode(errors="replace"), request.options
        if workbook:
            options = Options(header=options.header, separator=",")
        layout = layout_of(self.path, text, options, known, request.notes)
        start = begin + len("".join(islice(io.StringIO(text, newline=""), layout.skipped)).encode())
        below = self._notes_below(request, layout, start)
        return layout, start, below + self._row_of_totals(request, layout.separator, start, end - below)

    def _last_rows(self, start: int, end: int, layout: Layout) -> int:
        """Return a byte where some rows before the `end` begin; `start` if there is no later one."""
        first, at = end - max(TAIL, 32 * len(layout.names)), 0
        while first > start and (tail := self.lines.read(first, end)).count(b"\n") < 24 and len(tail) < 16 * HEAD:
            first -= len(tail)
        if first <= start:
            return start
        odd = tail.count(b'"') % 2 if layout.quoted else 0  # the file ends outside of quotes
        for line in tail.splitlines(keepends=True)[:-1]:
            at, odd = at + len(line), odd ^ (line.count(b'"') % 2 if layout.quoted else 0)
            if not odd:
                return first + at
        return max(start, self.lines.bounds[-2]) if self.lines.bounds[-2] < end else start

    def _notes_below(self, request: Request, layout: Layout, start: int) -> int:
        """Return how many bytes at the end of the file are notes that are passed over."""
        end = self.lines.bounds[-1]
        lines = self.lines.read(self._last_rows(start, end, layout), end).splitlines(keepends=True)
        count = notes_below([line.decode(errors="replace") for line in lines], layout)
        if not count:
            return 0
        first = shortened(lines[-count].decode(errors="replace").strip(f'" \r\n{layout.separator}'), 40)
        filled = sum(bool(line.strip(b" \r\n" + layout.separator.encode())) for line in lines[-count:])
        fate = "passed over" if self.rules.leaves_out_rows else "used, but may be notes"
        request.note(f"{self.path.name}: {counted(filled, self.word)} below the table {fate} ({first!r})")
        return sum(map(len, lines[-count:])) if self.rules.leaves_out_rows else 0

    def _row_of_totals(self, request: Request, separator: str, start: int, end: int) -> int:
        """Return how many bytes before `end` are a row that begins with a word such as Total, which no row above has.

        Its numbers need not follow from the other rows. Those that do are found by `totals.py`.
        """
        tail = self.lines.read(max(start, end - HEAD), end)
        body = tail.rstrip(b"\r\n\t ,;")
        cut = max(body.rfind(b"\n"), body.rfind(b"\r")) + 1
        cells = (cell.strip('" ') for cell in body[cut:].decode(errors="replace").split(separator))
        word = next(filter(None, cells), "")
        if request.options.keep_rows or not cut or not TOTAL.fullmatch(word) or word.encode() in tail[:cut]:
            return 0
        request.note(f"{self.path.name}: the last row begins with {word!r}, and is left out as a row of totals")
        return len(tail) - cut

    def has_more_than(self, sampled_rows: int) -> bool:
        return self.bounds[-1] - self.bounds[0] > WHOLE

    def sample(self) -> Iterator[Batch]:
        everything, (first, *_, end) = range(len(self.names)), self.bounds
        if end - first <= WHOLE:
            self._whole = self._whole or self._parsed(first, self.lines.read(first, end), everything)
            yield self._whole
            return
        tail = self._last_rows(first, end, self.layout)
        bounds = [first, *(bound for bound in self.lines.bounds if first < bound < end), end]
        pieces = sampled(len(bounds) - 1)
        nbytes = max(
            (SAMPLE if self.rules.judges_whole_columns else UNCHECKED_SAMPLE) * 3 // len(pieces), 512 * len(self.names)
        )
        for piece in pieces:
            start, stop = bounds[piece], min(bounds[piece + 1], tail if self.rules.judges_whole_columns else end)
            content = self.lines.read(start, stop)
            if self.rules.judges_whole_columns:
                content = content[: max(nbytes, sum(map(len, islice(io.BytesIO(content), SAMPLED_LINES))))]
            elif content.count(b"\n", 0, nbytes) >= SAMPLED_LINES:
                content = content[:nbytes]
            yield self._parsed(start, content, everything, cut=start + len(content) < stop, sampling=True)
        if self.rules.judges_whole_columns:
            yield self._parsed(tail, self.lines.read(tail, end), everything, sampling=True)

    def forget_sample(self) -> None:
        self._whole = None

    def most_rows(self, task: int) -> int:
        pieces = [self.bounds[piece : piece + 2] for piece in pieces_of(task, len(self.bounds) - 1)]
        shortest = max(1, sum(map(bool, self.layout.names)) - 1)  # bytes of a row
        return sum(min(self.lines.count(start, stop), 1 + (stop - start) // shortest) for start, stop in pieces)

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        if self._whole is not None and self.tasks == 1:
            yield self._whole
            return
        for piece in pieces_of(task, len(self.bounds) - 1):
            start = self.bounds[piece]
            content = self.lines.read(start, self.bounds[piece + 1])
            yield (self.fast and self._by_arrow(start, content, wanted)) or self._parsed(start, content, wanted)

    def _rows(self, start: int, content: bytes, cut: bool = False) -> tuple[list[list[str]], list[int], list[str]]:
        """Return the rows of a piece, the number of its lines before each, and notes. `cut`: it ends in a row."""
        text = content.decode(errors="replace")
        if cut:
            text = text[: max(text.rfind("\n"), text.rfind("\r")) + 1]
        parser, width = reader(text, self.separator, self.layout.quoted), len(self.names)
        rows: list[list[str]] = []
        lines, before, long = [], 0, {}
        try:
            for row in parser:
                if not is_empty(row):
                    if parser.line_num > before + 1:
                        long[len(rows)] = parser.line_num
                    rows.append(row if len(row) == width else self._of_width(row, start, before))
                    lines.append(before)
                before = parser.line_num
        except csv.Error as fault:
            if not (cut and "end of data" in str(fault)):
                raise UsageError(
                    f"{self.path}: {self._line(start, before)} has a quote that does not end its cell ({fault}), "
                    f'expected quotes around whole cells, and "" for a quote inside of one'
                ) from None
        notes = self._split_swallowed(start, text, rows, lines, long) if long and self.word == "line" else []
        return rows, lines, notes + self._drop_headers(start, rows, lines)

    def _split_swallowed(
        self, start: int, text: str, rows: list[list[str]], lines: list[int], long: dict[int, int]
    ) -> list[str]:
        """Replace the rows that are several, joined by a lone quote. `long` has the last line of those with several."""
        texts = list(io.StringIO(text, newline=""))
        usual = UsualCells([row for at, row in enumerate(rows[:50]) if at not in long])
        found = {
            at: own for at, end in long.items() if (own := swallowed_rows(texts[lines[at] : end], self.layout, usual))
        }
        if not found or 2 * len(found) < len(long):  # the file does have cells of several lines
            return []
        first, joined = self._line(start, lines[min(found)]), False
        for at, own in reversed(found.items()):
            if self.rules.keeps_cells_whole and (len(own) >= MANY_LINES or self.separator == "\t"):
                kept = {line: row for line, row in enumerate(own, lines[at]) if not is_empty(row)}
                rows[at : at + 1] = [self._of_width(row, start, line) for line, row in kept.items()]
                lines[at : at + 1] = kept
            else:
                joined = True
        if joined:
            return [
                f"{self.path.name}: the quote in {first} makes one cell of lines that look like rows; if they are, "
                f"remove it"
            ]
        return [f"{self.path.name}: the lone quote in {first} would swallow rows, and is read as a character"]

    def _is_header(self, cells: Iterable[str]) -> bool:
        """Return whether some cells of a row have only names of columns."""
        return all(not cell or name_in(cell) in self._in_header for cell in cells)

    def _drop_headers(self, start: int, rows: list[list[str]], lines: list[int]) -> list[str]:
        """Remove the rows that repeat the header, as in files that were joined. Refuse one in another order."""
        if len(self._in_header) < 2:
            return []
        place = min(at for at, name in enumerate(self._header) if name)
        firsts = {
            cell for cell in {row[place] for row in rows} if cell.strip(' "#\ufeff').casefold() in self._in_header
        }
        found = [at for at, row in enumerate(rows) if row[place] in firsts] if firsts else []
        found = [at for at in found if self._is_header(rows[at]) and {*map(name_in, rows[at])} >= self._in_header]
        if not found:
            return []
        note = f"{self.path.name}: the header comes again in {self._line(start, lines[found[0]])}"
        if not self.rules.leaves_out_rows:
            return [f"{note}, and is used as a row; remove it"]
        for at in reversed(found):
            if list(map(name_in, rows[at])) != self._header:
                raise UsageError(
                    f"{self.path}: {self._line(start, lines[at])} is the header in another order, expected one order "
                    f"in a file; save the rows from there on as a second file, and give the folder of both"
                )
            del rows[at], lines[at]
        return [f"{note}; such rows are left out"]

    def _of_width(self, row: list[str], start: int, before: int) -> list[str]:
        """Return a row with as many cells as there are columns, if it differs only by a separator at its end."""
        width = len(self.names)
        if not any(cell.strip() for cell in row[width:]) and not any(self.layout.names[len(row) :]):
            return [*row, *[""] * width][:width]
        remedy = "complete the row" if len(row) < width else f"put a cell that holds {self.separator!r} in quotes"
        raise UsageError(
            f"{self.path}: {self._line(start, before)} has {counted(len(row), 'cell')} "
            f"({shortened(self.separator.join(row))!r}), expected {width}; {remedy}, or give --separator or --header"
        )

    def _line(self, start: int, before: int) -> str:
        return f"{self.word} {self.lines.line_at(start) + before:,}"

    def _parsed(
        self, start: int, content: bytes, wanted: Collection[int], cut: bool = False, sampling: bool = False
    ) -> Batch:
        rows, lines, notes = self._rows(start, content, cut)
        columns: Sequence[Sequence[str]] = list(zip(*rows, strict=True)) or [()] * len(self.names)
        mark = self._plain_mark(content) if sampling else None
        cells = {  # the first columns stay text, and tell the table's decimal mark
            place: _numbers_or_text(columns[place], mark) if mark and place >= 50 else Coded.of(columns[place])
            for place in wanted
        }
        return Batch(len(rows), cells, lambda row: self._line(start, lines[row]), notes)

    def _plain_mark(self, content: bytes) -> str | None:
        """Return the decimal mark of a table so wide that its sample should be numbers, if it is certain."""
        if len(self.names) < WIDE or not self.rules.judges_whole_columns:
            return None
        marks = [mark for mark in ".," if mark != self.separator and mark.encode() in content]
        if certain := [mark for mark in marks if re.search(DECIMAL.format(re.escape(mark)).encode(), content)]:
            return certain[0] if len(certain) == 1 else None
        each_has_one = content.count(b".") >= 0.9 * content.count(self.separator.encode()) and self.separator != ";"
        return "." if not marks or each_has_one else None

    def _by_arrow(self, start: int, content: bytes, wanted: Mapping[int, Column]) -> Batch | None:
        """Return the batch of a plain piece; None if Python's `csv` might read it otherwise."""
        import pyarrow as pa
        from pyarrow import csv as arrow_csv

        separator, original = self.separator, content
        if len(separator) > 1:
            content, separator = content.replace(separator.encode(), STAND_IN.encode()), STAND_IN
        has_quotes = self.layout.quoted and b'"' in content
        if not separator.isascii() or (
            has_quotes and (b' "' in content or b'" ' in content or content.count(b'"') % 2)
        ):
            return None
        marks = [column.spelling for column in wanted.values() if column.kind == "number"]
        mark = "," if marks.count(",") > marks.count(".") else "."
        numeric = {
            place
            for place, one in wanted.items()
            if (one.kind, one.spelling, one.unit) in (("number", mark, ""), ("number", mark.strip("."), ""))
        }
        text = pa.dictionary(pa.int32(), pa.string())
        for typed in (numeric, set()) if numeric else (numeric,):  # then as text, for spellings that only we know
            types = {str(place): pa.float64() if place in typed else text for place in wanted}
            try:
                table = arrow_csv.read_csv(
                    pa.py_buffer(content),
                    arrow_csv.ReadOptions(
                        column_names=[str(place) for place in range(len(self.names))],
                        use_threads=False,
                        block_size=len(content) + 1,
                    ),
                    arrow_csv.ParseOptions(delimiter=separator, quote_char='"' if has_quotes else False),
                    arrow_csv.ConvertOptions(
                        column_types=types,
                        include_columns=list(types),
                        decimal_point=mark,
                        null_values=["", "NA"],
                        check_utf8=False,
                    ),
                )
                break
            except pa.ArrowException:
                continue
        else:
            return None
        if has_quotes and table.num_rows != content.count(b"\n") + (content[-1:] != b"\n"):
            return None
        cells = {place: from_arrow(column) for place, column in zip(wanted, table.columns, strict=True)}
        if _has_empty_row(cells.values(), table.num_rows) or self._may_have_header(cells.values()):
            return None
        return Batch(table.num_rows, cells, lambda row: self._line(start, self._rows(start, original)[1][row]))

    def _may_have_header(self, columns: Iterable[Cells]) -> bool:
        """Return whether each of these columns has a cell that is a name in the header."""
        return bool(self._in_header) and all(
            any(text.strip(' "#\ufeff').casefold() in self._in_header for text in cells.values)
            if isinstance(cells, Coded)
            else np.isin(cells, self._header_numbers).any()
            for cells in columns
        )


def _numbers_or_text(cells: Sequence[str], mark: str) -> Cells:
    found = plain_numbers(["" if cell == "NA" else cell for cell in cells] if "NA" in cells else cells, mark)
    return Coded.of(cells) if found is None else found


def from_arrow(column: Any) -> Cells:
    """Return a column of pyarrow that has float64 or a dictionary of strings as cells.

    It takes the buffers as they are: `to_numpy` would import pandas, which takes longer than parsing a large file.
    """
    array = column.combine_chunks() if column.num_chunks != 1 else column.chunk(0)
    coded = hasattr(array, "dictionary")
    plain = array.indices if coded else array
    valid, content = plain.buffers()
    values = np.frombuffer(content or b"", np.int32 if coded else np.float64)[plain.offset :][: len(plain)]
    if plain.null_count:
        there = np.unpackbits(np.frombuffer(valid, np.uint8), bitorder="little")[plain.offset :][: len(plain)]
        values = np.where(there, values, len(array.dictionary) if coded else np.nan)
    return Coded(values, array.dictionary.to_pylist() + [""] * bool(plain.null_count)) if coded else values


def _has_empty_row(columns: Collection[Cells], count: int) -> bool:
    empty = np.ones(count, bool)
    for cells in columns:
        if isinstance(cells, Coded):
            empty &= np.array([not value.strip() for value in cells.values], bool)[cells.codes]
        else:
            empty &= np.isnan(cells)
        if not empty.any():
            return False
    return bool(count)

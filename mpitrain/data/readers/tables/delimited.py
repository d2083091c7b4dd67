"""CSV and its kin, in pieces that the members of a team parse on their own.

Python's `csv` defines what a file says, and knows the line of each row. pyarrow is many times faster, and parses the
pieces of a large file that are plain: one row on each line, and the same number of cells in each.
"""

import csv
import io
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.data.loading.extras import install_command
from mpitrain.data.loading.request import Options, Request
from mpitrain.data.readers.tables.cells import Cells, Coded
from mpitrain.data.readers.tables.layout import SPACES, STAND_IN, Layout, is_empty, layout_of, reader
from mpitrain.data.readers.tables.lines import PIECE, Lines
from mpitrain.data.readers.tables.source import MOST_TASKS, Batch, TableFile, pieces_of, sampled
from mpitrain.data.samples.schema import Column
from mpitrain.data.wording import counted, shortened
from mpitrain.errors import UsageError

WHOLE = 1 << 19
"""A file of up to so many bytes is its own sample, and is parsed sooner than pyarrow is imported."""

SAMPLE = 1 << 16  # bytes from each of three places of a larger one
HEAD = 1 << 17
TOTAL = re.compile(r"(grand |sub)?totals?:?|sum(me)?:?|gesamt:?", re.IGNORECASE)
SEPARATOR_NAMES = {",": "commas", ";": "semicolons", "\t": "tabs", SPACES: "spaces"}


class Delimited(TableFile):
    """A file of rows with a separator between their cells. Make it on the whole team.

    A row with one of the `known` names is its header. `file` is a CSV file that stands for `path`, a workbook.
    """

    def __init__(self, request: Request, path: Path, known: Collection[str], file: Path | None = None):
        self.path, self.lines = path, Lines(request, path, file)
        self.word = "line" if file is None else "row"
        self.layout, start, self.total = request.once(lambda: self._find_table(request, known, file is not None))
        self.layout = Layout(*self.layout)
        if not self.layout.quoted and len(self.lines.bounds) > 2:
            self.lines = Lines(request, path, self.lines.file, quoted=False)
        end = self.lines.bounds[-1] - self.total
        self.bounds = [start, *(bound for bound in self.lines.bounds if start < bound < end), max(start, end)]
        self.names, self.has_header, self.separator = self.layout.names, self.layout.has_header, self.layout.separator
        self.tasks = min(len(self.bounds) - 1, MOST_TASKS)
        self.format = f"CSV with {SEPARATOR_NAMES.get(self.separator, repr(self.separator))}"
        self.large = end > WHOLE and self.separator != SPACES
        self.fast = self.large and find_spec("pyarrow") is not None
        if end > 32 * PIECE and self.large and not self.fast:
            request.note(f"large CSV files are read many times faster with pyarrow: {install_command('pyarrow')}")

    def _find_table(self, request: Request, known: Collection[str], workbook: bool) -> tuple[Layout, int, int]:
        """Return the layout, the byte where the rows begin, and how many bytes a row of totals takes at the end."""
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
        return layout, start, self._row_of_totals(request, layout.separator, start)

    def _row_of_totals(self, request: Request, separator: str, start: int) -> int:
        """Return how many bytes at the end are a row that begins with a word such as Total, which no row above has."""
        end = self.lines.bounds[-1]
        tail = self.lines.read(max(start, end - HEAD), end)
        body = tail.rstrip(b"\r\n\t ,;")
        cut = max(body.rfind(b"\n"), body.rfind(b"\r")) + 1
        cells = (cell.strip('" ') for cell in body[cut:].decode(errors="replace").split(separator))
        word = next(filter(None, cells), "")
        if not cut or not TOTAL.fullmatch(word) or word.encode() in tail[:cut]:
            return 0
        request.note(f"{self.path.name}: the last row begins with {word!r}, and is left out as a row of totals")
        return len(tail) - cut

    def sample(self) -> Iterator[Batch]:
        everything = range(len(self.names))
        if self.bounds[-1] - self.bounds[0] <= WHOLE:
            yield self._parsed(self.bounds[0], self.lines.read(self.bounds[0], self.bounds[-1]), everything)
            return
        pieces = sampled(len(self.bounds) - 1)
        nbytes = max(SAMPLE * 3 // len(pieces), 512 * len(self.names))
        for piece in pieces:
            start, stop = self.bounds[piece : piece + 2]
            content = self.lines.read(start, min(stop, start + nbytes))
            if content.count(b"\n") < 200:  # long rows
                content = self.lines.read(start, stop)
            yield self._parsed(start, content, everything, cut=start + len(content) < stop)

    def most_rows(self, task: int) -> int:
        pieces = [self.bounds[piece : piece + 2] for piece in pieces_of(task, len(self.bounds) - 1)]
        shortest = max(1, sum(map(bool, self.layout.names)) - 1)  # bytes of a row
        return sum(min(self.lines.count(start, stop), 1 + (stop - start) // shortest) for start, stop in pieces)

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        for piece in pieces_of(task, len(self.bounds) - 1):
            start = self.bounds[piece]
            content = self.lines.read(start, self.bounds[piece + 1])
            yield (self.fast and self._by_arrow(start, content, wanted)) or self._parsed(start, content, wanted)

    def _rows(self, start: int, content: bytes, cut: bool = False) -> tuple[list[list[str]], list[int]]:
        """Return the rows of a piece, and how many of its lines come before each. `cut`: its last row is not whole."""
        text = content.decode(errors="replace")
        if cut:
            text = text[: max(text.rfind("\n"), text.rfind("\r")) + 1]
        parser, width = reader(text, self.separator, self.layout.quoted), len(self.names)
        rows, lines, before = [], [], 0
        try:
            for row in parser:
                if not is_empty(row):
                    rows.append(row if len(row) == width else self._of_width(row, start, before))
                    lines.append(before)
                before = parser.line_num
        except csv.Error as fault:
            if not (cut and "end of data" in str(fault)):
                raise UsageError(
                    f"{self.path}: {self._line(start, before)} has a quote that does not end its cell ({fault}), "
                    f"expected "
                    f'quotes around whole cells, and "" for a quote inside of one'
                ) from None
        return rows, lines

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

    def _parsed(self, start: int, content: bytes, wanted: Collection[int], cut: bool = False) -> Batch:
        rows, lines = self._rows(start, content, cut)
        columns: Sequence[Sequence[str]] = list(zip(*rows, strict=True)) or [()] * len(self.names)
        cells = {place: Coded.of(columns[place]) for place in wanted}
        return Batch(len(rows), cells, lambda row: self._line(start, lines[row]))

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
        cells = {place: from_arrow(table[str(place)]) for place in wanted}
        if _has_empty_row(cells.values(), table.num_rows):
            return None
        return Batch(table.num_rows, cells, lambda row: self._line(start, self._rows(start, original)[1][row]))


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

"""The cells in a piece of a CSV file, which pyarrow parses.

A piece with one row on each line is parsed once, and its numbers as numbers. Any other is first parsed as text, to find
the lines that are no rows, and the line of each row.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import csv

from mpitrain.data.editions import Rules
from mpitrain.data.readers.tables.arrow_cells import coded_of, floats_of
from mpitrain.data.readers.tables.cells import Cells, Coded, number
from mpitrain.data.readers.tables.layout import BLANK, SPACES, STAND_IN, Layout, is_comment, reader
from mpitrain.data.readers.tables.lines import count_lines
from mpitrain.data.readers.tables.source import Batch
from mpitrain.data.readers.tables.stray_lines import MANY_LINES, UsualCells, name_in, swallowed_rows
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, shortened
from mpitrain.errors import UsageError

pa.enable_signal_handlers(False)  # else it takes SIGTERM and SIGINT while it reads, and the run cannot save at them

NUMBER, TEXT = pa.float64(), pa.dictionary(pa.int32(), pa.string())
NO_NUMBER = ["", "NA", "N/A", "n/a", "#N/A", "null", "NULL", "None", "?", "-"]  # the usual ones of `cells.MISSING`
QUOTED = rb'"(?:[^"]++|"")*+"'


class Piece:
    """Some whole rows of a file, in UTF-8. `line(n)` names the line that comes after n others of the piece.

    If it is `cut`, its last row may lack its end.
    """

    def __init__(
        self, path: Path, layout: Layout, rules: Rules, content: bytes, line: Callable[[int], str], cut: bool = False
    ):
        self.path, self.layout, self.rules, self.line, self.cut = path, layout, rules, line, cut
        self.header = _folded_names(tuple(layout.names)) if layout.has_header else []
        self.notes: dict[str, str] = {}  # the first of each kind
        self.separator, self.width = layout.separator.encode(), len(layout.names)
        if b"#" in content:
            content = self._without_comments(content)
        if len(self.separator) > 1:
            content, self.separator = content.replace(self.separator, STAND_IN.encode()), STAND_IN.encode()
        self.content, self.has_quotes = content, layout.quoted and b'"' in content

    def as_text(self, places: Iterable[int]) -> Batch:
        """Return the rows, with the cells at these places as text. Raise `UsageError` for a line that does not fit."""
        columns, lines = self._rows(self._without_padding(self.content))
        cells = {at: columns[at] for at in places}
        return self._batch(len(lines), cells, lambda row: self.line(int(lines[row]))).only(np.flatnonzero(lines >= 0))

    def as_columns(self, wanted: Mapping[int, Column]) -> Batch:
        """Return what `as_text` does, but with numbers as numbers, and many times faster, if each line is a row."""
        content = self.content
        if self.has_quotes and (content.count(b'"') % 2 or (b' "' in content and self.layout.separator != SPACES)):
            return self.as_text(wanted)
        if self.layout.separator == SPACES:
            content = self._without_padding(content)
        marks = [column.spelling for column in wanted.values() if column.kind == "number"]
        mark = "," if marks.count(",") > marks.count(".") else "."
        plain = (("number", mark, ""), ("number", mark.strip("."), ""))
        types = {at: NUMBER if (one.kind, one.spelling, one.unit) in plain else TEXT for at, one in wanted.items()}
        try:
            table = self._parse_numbers(content, types, mark)
        except pa.ArrowInvalid:  # a line has another width
            return self.as_text(wanted)
        arrays = zip(wanted, map(_one_array, table.columns), strict=True)
        cells = {at: floats_of(array) if array.type == NUMBER else coded_of(array) for at, array in arrays}
        if (self.has_quotes and table.num_rows != count_lines(content)) or self._may_be_no_rows(cells).any():
            return self.as_text(wanted)
        return self._batch(table.num_rows, cells, lambda row: self.as_text(()).place(row))

    def _parse_numbers(self, content: bytes, types: Mapping[int, Any], mark: str) -> Any:
        """Return pyarrow's table with these types; but with text for numbers in a spelling that only we know."""
        with suppress(pa.ArrowInvalid):
            return self._parse(content, types, mark)
        own = self._parse(
            content, {at: kind if kind is TEXT else None for at, kind in types.items()}, mark
        ).schema.types
        fitting = (NUMBER if kind in (NUMBER, pa.int64()) else TEXT for kind in own)
        return self._parse(content, dict(zip(types, fitting, strict=True)), mark)

    def _batch(self, rows: int, cells: Mapping[int, Cells], place: Callable[[int], str]) -> Batch:
        return Batch(rows, cells, place, [f"{self.path.name}: {note}" for note in self.notes.values()])

    def _parse(self, content: bytes, types: Mapping[int, Any], mark: str = ".", odd: Any = None) -> Any:
        """Return pyarrow's table of some columns. With `odd`, which gets the rows of other widths, each line counts."""
        return csv.read_csv(
            pa.py_buffer(content or b"\n"),
            csv.ReadOptions(
                column_names=[*map(str, range(self.width))], use_threads=False, block_size=len(content) + 2
            ),
            csv.ParseOptions(
                delimiter=self.separator.decode(),
                quote_char='"' if self.has_quotes else False,
                newlines_in_values=self.has_quotes and odd is not None,
                ignore_empty_lines=odd is None,
                invalid_row_handler=odd and (lambda row: odd(row) or "skip"),
            ),
            csv.ConvertOptions(
                column_types={str(at): kind for at, kind in types.items() if kind is not None},
                include_columns=[*map(str, types)],
                decimal_point=mark,
                null_values=NO_NUMBER,
                check_utf8=False,
            ),
        )

    def _without_padding(self, content: bytes) -> bytes:
        """Remove the spaces before each cell; if spaces are the separator, leave one between cells."""
        cell = rb"(?<![^%b\r\n]) *(%b)?" % (re.escape(self.separator), QUOTED if self.has_quotes else b"")
        if self.layout.separator != SPACES:
            is_padded = content.startswith(b" ") or any(end + b" " in content for end in (self.separator, b"\n", b"\r"))
            return b"".join(filter(None, re.split(cell, content))) if is_padded else content
        content = content.replace(b"\t", b" ")
        if self.has_quotes:
            return re.sub(rb" (?![^\r\n])", b"", b"".join(filter(None, re.split(cell, content))))
        text = np.frombuffer(b"\n%b\n" % content, np.uint8)  # NumPy is ten times as fast as these patterns
        text = text[1:][(text[1:] != ord(" ")) | (text[:-1] > ord(" "))]
        at_end = (text[:-1] == ord(" ")) & (text[1:] < ord(" "))
        return (text[:-1][~at_end] if at_end.any() else text[:-1]).tobytes()

    def _without_comments(self, content: bytes) -> bytes:
        """Empty the lines that are comments. A line inside of a cell in quotes is none."""

        def kept(found: re.Match[bytes]) -> bytes:
            def line() -> str:
                return self.line(_line_ends(found.string[1 : found.end()].decode()))

            verdict = found[1] is not None and is_comment(text := found[2].decode(), self.layout)
            if verdict is None and self.rules.leaves_out_rows:
                raise UsageError(
                    f"{self.path}: {line()} ({shortened(text, 40)!r}) may be a comment or a row, expected one of them; "
                    f"remove such lines, or read them as rows with --keep-rows"
                )
            if not verdict:
                return found[0]
            names = text.lstrip("# \t").split(None if self.layout.separator == SPACES else self.layout.separator)
            self._is_header(names, line)
            self.notes["comments"] = "lines that begin with # are passed over as comments"
            return b"\r " if found[1] == b"\r" else b"\n"  # a space keeps the line ends around it from becoming one

        ends = rb"\r\n" if b"\r" in content else rb"\n"
        indent = b" " if self.layout.separator == "\t" else b" \t"
        pattern, content = rb"([%b])[%b]*(#[^\r\n]*)" % (ends, indent), b"\n" + content
        if self.layout.quoted and b'"' in content and re.search(pattern, content):
            pattern += rb"|(?<![^%b\r\n \t])%b" % (re.escape(self.separator[-1:]), QUOTED)
        return re.sub(pattern, kept, content)[1:]

    def _may_be_no_rows(self, columns: Mapping[int, Cells]) -> np.ndarray:
        """Return for each row whether each of these columns is empty in it, or has a name of the header."""
        names, around, found = {"", *self.header}, f'{BLANK}"#\ufeff', np.ones(1, bool)
        for cells in columns.values():
            if isinstance(cells, Coded):
                fits = [text.strip(around).casefold() in names for text in cells.values]
                found = found & np.array(fits, bool)[cells.codes]
            else:
                found = found & (np.isnan(cells) | np.isin(cells, self._numbers_in_header))
            if not found.any():
                break
        return found

    @cached_property
    def _numbers_in_header(self) -> list[float]:
        return [value for name in self.header if name[-1:].isdigit() and (value := number(name)) is not None]

    def _rows(self, content: bytes) -> tuple[list[Coded], np.ndarray]:
        """Return all columns as text, and for each row how many lines come before it; -1 for one that is no row."""
        lines, odd = content.splitlines(keepends=True), list[Any]()
        table = self._parse(content, dict.fromkeys(range(self.width), TEXT), odd=odd.append)
        columns = [coded_of(_one_array(column)) for column in table.columns]
        widths = {row.number - 1: row.actual_columns for row in odd}  # by the places of these rows among all
        even = np.delete(np.arange(table.num_rows + len(odd)), list(widths))
        heights = np.ones(len(even) + len(odd), np.intp)
        heights[list(widths)] += np.array([_line_ends(row.text) for row in odd], np.intp)
        if len(heights) < len(lines):
            for codes, values in columns:
                heights[even] += np.array([*map(_line_ends, values)], np.intp)[codes]
        starts, tall = np.cumsum(heights) - heights, np.flatnonzero(heights > 1).tolist()
        last = len(heights) - 1  # it may have a quote that nothing ends
        doubtful = {*widths, *tall, last, *even[self._may_be_no_rows(dict(enumerate(columns)))].tolist()}
        texts = {at: b"".join(lines[starts[at] : starts[at] + heights[at]]) for at in sorted(doubtful)}
        if self.cut and self.has_quotes:
            texts[last] = b""
        usual = UsualCells([_row(columns, at) for at in np.flatnonzero(heights[even] == 1)[:50] if tall])
        rewritten = self._swallowed({int(starts[at]): texts[at] for at in tall}, usual)
        for at, text in texts.items():
            if (start := int(starts[at])) in rewritten:
                continue
            self._check_quotes(text, start)
            if (heights[at] == 1 and not self._is_row(text, start)) or not text:
                starts[at] = -1
            elif at in widths:
                rewritten[start] = [*text.splitlines(keepends=True)[:-1], self._of_width(text, widths[at], start)]
        for start, own in rewritten.items():
            lines[start : start + len(own)] = own
        return self._rows(b"".join(lines)) if rewritten else (columns, starts[even])

    def _check_quotes(self, text: bytes, before: int) -> None:
        """Refuse a row that has several lines, or a quote left open, unless each quote ends its cell."""
        separator = re.escape(self.separator)
        cell = rb'(?:%b *|(?!")[^%b\r\n]*)' % (QUOTED, separator)
        is_open = self.has_quotes and (text.count(b'"') % 2 or len(text.splitlines()) > 1)
        if is_open and not re.fullmatch(rb"%b(?:%b%b)*[\r\n]*" % (cell, separator, cell), text):
            raise UsageError(
                f"{self.path}: {self.line(before)} has a quote that does not end its cell, expected quotes around "
                f'whole cells, and "" for a quote inside of one'
            )

    def _is_row(self, text: bytes, before: int) -> bool:
        """Return False for a line that is an empty row, or the header."""
        cells: list[str] = next(reader(text.decode(), self.separator.decode(), self.has_quotes, strict=False), [])
        if not "".join(cells).strip(f"{BLANK}\r\n"):
            return self.rules.keeps_empty_rows and len(cells) == self.width and bool(text.strip(b" \r\n\x1a"))
        if not self._is_header(cells, partial(self.line, before)):
            return True
        fate = "; such rows are left out" if self.rules.leaves_out_rows else ", and is used as a row; remove it"
        if "header" not in self.notes:
            self.notes["header"] = f"the header comes again in {self.line(before)}{fate}"
        return not self.rules.leaves_out_rows

    def _is_header(self, cells: list[str], line: Callable[[], str]) -> bool:
        """Return whether some cells are the header again, as in files that were joined. Refuse it in another order."""
        names, header = [*filter(None, map(name_in, cells))], [*filter(None, self.header)]
        is_header = len({*header}) > 1 and {*names} == {*header}
        if is_header and names != header and self.rules.leaves_out_rows:
            raise UsageError(
                f"{self.path}: {line()} is the header in another order, expected one order in a file; save the rows "
                f"from there on as a second file, and give the folder of both"
            )
        return is_header

    def _of_width(self, text: bytes, count: int, before: int) -> bytes:
        """Return the last line of a row of `count` cells with the table's width, if only its end is to be changed."""
        last = text.splitlines()[-1]
        first, *extra = last.rsplit(self.separator, max(0, count - self.width))
        has_comment = self.layout.separator == SPACES and extra and extra[0].startswith(b"#")
        bare = (first if has_comment else last).rstrip(self.separator + b" ")
        filled = count - last.count(self.separator, len(bare))
        if filled <= self.width and not any(self.layout.names[count:]):
            return bare + self.separator * (self.width - filled) + b"\n"
        separator = self.layout.separator
        remedy = "complete the row" if count < self.width else f"put a cell that holds {separator!r} in quotes"
        shown = shortened(text.decode().strip("\r\n").replace(STAND_IN, separator))
        raise UsageError(
            f"{self.path}: {self.line(before)} has {counted(count, 'cell')} ({shown!r}), expected {self.width}; "
            f"{remedy}, or give --separator or --header"
        )

    def _swallowed(self, tall: Mapping[int, bytes], usual: UsualCells) -> dict[int, list[bytes]]:
        """Return the lines of those rows of several lines that a lone quote has joined, each as a row in quotes."""
        layout = self.layout._replace(separator=self.separator.decode())
        rows_of = partial(swallowed_rows, layout=layout, usual=usual)
        found = {at: own for at, text in tall.items() if (own := rows_of([*map(bytes.decode, text.splitlines())]))}
        if not found or 2 * len(found) < len(tall):  # the file does have cells of several lines
            return {}
        for at, own in found.items():
            if not (self.rules.keeps_cells_whole and (len(own) >= MANY_LINES or layout.separator == "\t")):
                self.notes["quote"] = f"the quote in {self.line(at)} makes one cell of lines that look like rows"
                return {}
        first = self.line(min(found))
        self.notes["quote"] = f"the lone quote in {first} would swallow rows, and is read as a character"
        quoted = {
            at: [['"{}"'.format(one.replace('"', '""')) for one in row] for row in own] for at, own in found.items()
        }
        return {at: [f"{layout.separator.join(row)}\n".encode() for row in own] for at, own in quoted.items()}


@lru_cache(maxsize=1)
def _folded_names(names: tuple[str, ...]) -> list[str]:
    return [*map(name_in, names)]


def _one_array(column: Any) -> Any:
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def _row(columns: list[Coded], at: int) -> list[str]:
    return [texts[codes[at]] for codes, texts in columns]


def _line_ends(text: str) -> int:
    return text.count("\n") + text.count("\r") - text.count("\r\n")

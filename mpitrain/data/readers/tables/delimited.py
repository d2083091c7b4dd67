"""CSV and its kin: where the table of a file begins and ends, and its pieces. `csv_cells.py` parses each."""

import io
import re
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from mpitrain.base.files import size
from mpitrain.base.files.unpack_limit import COLUMN, check_room
from mpitrain.data.loading.request import Options, Request
from mpitrain.data.parsing.text_files import utf8_text
from mpitrain.data.readers.tables.cells import is_missing
from mpitrain.data.readers.tables.layout import SPACES, Layout, layout_of
from mpitrain.data.readers.tables.lines import Lines, read_bytes, text_start, utf8_file
from mpitrain.data.readers.tables.source import MOST_TASKS, Batch, Findings, TableFile, pieces_of, sampled
from mpitrain.data.readers.tables.stray_lines import notes_below
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, shortened

if TYPE_CHECKING:  # a job that finds the table in the cache does not import pyarrow
    from mpitrain.data.readers.tables.csv_cells import Piece

WHOLE = 1 << 19
"""A file of up to so many bytes is its own sample."""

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

    def __init__(self, request: Request, path: Path, known: Collection[str], found: Findings, file: Path | None = None):
        self.path, self.rules, self.sample_has_end = path, request.rules, request.rules.judges_whole_columns
        self.word = "line" if file is None else "row"
        file = file or utf8_file(request, path, found)
        layout, start = found.of("layout", lambda: request.once(lambda: self._find_table(request, file, known)))
        self.layout = Layout(*layout)
        check_room(path, COLUMN * len(self.layout.names))
        self.lines = Lines(request, path, file, found, self.layout.quoted)
        end = found.of("end", lambda: request.once(lambda: self._find_end(request, start)))
        inner = [bound for bound in self.lines.bounds if start < bound < end]
        joined = min(MOST_JOINED, 1 + len(self.layout.names) // WIDE)
        self.bounds = [start, *inner[joined - 1 :: joined], max(start, end)]
        self._whole: Batch | None = None  # all rows of a small file, once they have been its sample
        self.names, self.has_header, self.separator = self.layout.names, self.layout.has_header, self.layout.separator
        self.units = {place: unit.strip() for place, unit in enumerate(self.layout.units) if not is_missing(unit)}
        self.tasks = min(len(self.bounds) - 1, MOST_TASKS)
        self.format = f"CSV with {SEPARATOR_NAMES.get(self.separator, repr(self.separator))}"

    def _find_table(self, request: Request, file: Path, known: Collection[str]) -> tuple[Layout, int]:
        """Return the layout, and the byte where the rows begin."""
        begin = text_start(file)
        head = read_bytes(file, begin, begin + HEAD)
        if head.count(b"\n") - head.count(b"\n#") < 20:
            head = read_bytes(file, begin, begin + 32 * HEAD)
        if begin + len(head) < size(file, "a table"):
            head = _whole_lines(head) or head.decode(errors="ignore").encode()
        text, options = utf8_text(head, self.path), request.options
        if self.word == "row":
            options = Options(header=options.header, separator=",")
        layout = layout_of(self.path, text, options, request.rules, known, request.notes)
        return layout, begin + len("".join(islice(io.StringIO(text, newline=""), layout.skipped)).encode())

    def _find_end(self, request: Request, start: int) -> int:
        """Return the byte where the rows end that begin at `start`."""
        end = self.lines.bounds[-1] - self._notes_below(request, self.layout, start)
        end -= self._row_of_totals(request, self.layout.separator, start, end)
        return self._before_empty_rows(start, end) if self.rules.keeps_empty_rows else end

    def _before_empty_rows(self, start: int, end: int) -> int:
        """Return the byte where the last line before `end` ends that has more than separators."""
        blank, stop = b" \t\r\n" + self.layout.separator.encode(), end
        while stop > start and not (filled := self.lines.read(first := max(start, stop - HEAD), stop).rstrip(blank)):
            stop = first
        if stop <= start:
            return end
        stop = first + len(filled)
        found = re.search(rb"\r\n?|\n", self.lines.read(stop, end))
        return stop + found.end() if found else end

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
        count = notes_below([line.decode(errors="replace") for line in lines], layout, request.purpose == "predict")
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
        known = request.schema.columns if request.schema and request.purpose != "train" else ()
        if request.purpose == "predict" or any(word in one.values for one in known):
            return 0
        request.note(f"{self.path.name}: the last row begins with {word!r}, and is left out as a row of totals")
        return len(tail) - cut

    def has_more_than(self, sampled_rows: int) -> bool:
        return self.bounds[-1] - self.bounds[0] > WHOLE

    def sample(self) -> Iterator[Batch]:
        everything, (first, *_, end) = range(len(self.names)), self.bounds
        if end - first <= WHOLE:
            self._whole = self._whole or self._piece(first, self.lines.read(first, end)).as_text(everything)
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
            yield self._sampled(start, content, cut=start + len(content) < stop)
        if self.rules.judges_whole_columns:
            yield self._sampled(tail, self.lines.read(tail, end))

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
            rows = self._piece(start, self.lines.read(start, self.bounds[piece + 1]))
            yield rows.as_columns(wanted) if self.bounds[-1] > WHOLE else rows.as_text(wanted)

    def _piece(self, start: int, content: bytes, cut: bool = False) -> "Piece":
        from mpitrain.data.readers.tables.csv_cells import Piece

        def line(before: int) -> str:
            return f"{self.word} {self.lines.line_at(start) + before:,}"

        if not content.isascii():
            utf8_text(content, self.path)
        return Piece(self.path, self.layout, self.rules, content, line, cut)

    def _sampled(self, start: int, content: bytes, cut: bool = False) -> Batch:
        """Return the rows of a part of the sample. `cut`: its `content` ends in a row."""
        rows, places = self._piece(start, _whole_lines(content) if cut else content, cut), range(len(self.names))
        if (mark := self._plain_mark(content)) is None:
            return rows.as_text(places)
        # The first and last columns stay text: they tell the decimal mark, and often hold labels.
        return rows.as_columns(
            {at: Column("", "number" if at in places[50:-50] else "category", mark) for at in places}
        )

    def _plain_mark(self, content: bytes) -> str | None:
        """Return the decimal mark of a table so wide that its sample should be numbers, if it is certain."""
        if len(self.names) < WIDE or not self.rules.judges_whole_columns:
            return None
        marks = [mark for mark in ".," if mark != self.separator and mark.encode() in content]
        if certain := [mark for mark in marks if re.search(DECIMAL.format(re.escape(mark)).encode(), content)]:
            return certain[0] if len(certain) == 1 else None
        each_has_one = content.count(b".") >= 0.9 * content.count(self.separator.encode()) and self.separator != ";"
        return "." if not marks or each_has_one else None


def _whole_lines(content: bytes) -> bytes:
    return content[: max(content.rfind(b"\n"), content.rfind(b"\r")) + 1]

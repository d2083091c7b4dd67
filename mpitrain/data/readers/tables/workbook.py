"""Workbooks in xlsx, which openpyxl parses. A sheet is read as a CSV file in the cache, with a line for each row."""

import marshal
import re
import warnings
import zipfile
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any

import numpy as np

from mpitrain.base.files import parsing
from mpitrain.base.files.unpack_limit import CELL, PARSED_BYTE, Budget, check_room
from mpitrain.data.editions import Rules
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import BLOCK
from mpitrain.data.readers.tables.cells import Coded, number_text
from mpitrain.data.readers.tables.delimited import Delimited
from mpitrain.data.readers.tables.source import Batch, Findings
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, folded, listed, resolved
from mpitrain.errors import UsageError

NEWLINE, RETURN = "\v", "\f"
"""What stands for line ends in the CSV file. They count as spaces, and XML cannot hold them."""

TAG = 500  # bytes of memory for a tag of XML in a tree

BOOK = "xl/workbook.xml"
MERGED = re.compile(rb'mergeCell ref="([A-Z]{1,3})(\d+):[A-Z]+(\d+)"')
FORMULA = re.compile(
    rb'<c r="([A-Z]{1,3})\d+"(?![^<>]* t="str")[^<>]*><f(?:[^<>]*/>|[^<]*</f>)(?:<v ?/>|<v>([^<]*)</v>)?</c>'
)
SUMMARIES = 3  # so many formulas of a column may stand in rows of totals


class Sheet(Delimited):
    """The sheet of a workbook that has one of the `known` names, or that --sheet names. Make it on the whole team."""

    def __init__(self, request: Request, path: Path, known: Collection[str], found: Findings):
        choose = partial(_choose_sheet, request, path, known)
        title = found.of("sheet", lambda: request.once(choose, f"opening {path.name}"))

        def make(draft: Draft) -> Any:
            marks = Marks(set(map(folded, known)))
            lines = partial(_as_csv, path, title, draft, request.rules, marks)
            draft.stream("csv", f"reading {path.name}", np.uint8, lines)
            return request.once(lambda: (sorted(marks.with_points), marks.uncomputed))

        entry = request.prepared(["sheet", str(path.relative_to(request.path)), title, sorted(known)], make)
        self.with_points, self.uncomputed = entry.about
        known = [*known, *(name.replace(" ", NEWLINE) for name in known)]  # a name has spaces for its line ends
        super().__init__(request, path, known, found, entry.folder / "csv")
        self.format = f"xlsx, sheet {title}"
        self.names = [" ".join(_with_line_ends(name).splitlines()) for name in self.names]

    def sample(self) -> Iterator[Batch]:
        return map(_restore_line_ends, super().sample())

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        return map(_restore_line_ends, super().batches(task, wanted))


def _with_line_ends(text: str) -> str:
    return text.replace(NEWLINE, "\n").replace(RETURN, "\r")


def _restore_line_ends(batch: Batch) -> Batch:
    changed = {
        place: Coded(some.codes, list(map(_with_line_ends, some.values)))
        for place, some in batch.cells.items()
        if isinstance(some, Coded) and (NEWLINE in (joined := "".join(some.values)) or RETURN in joined)
    }
    return batch._replace(cells={**batch.cells, **changed}) if changed else batch


class _Archive(zipfile.ZipFile):
    """The parts of a workbook. One is opened only if the budget has room for what openpyxl makes of it."""

    def __init__(self, path: Path):
        self._parts = ExitStack()
        super().__init__(path)
        self.budget, self.checked = Budget(path), set[str]()

    def open(self, name: Any, *arguments: Any, **options: Any) -> IO[bytes]:
        part = name if isinstance(name, zipfile.ZipInfo) else self.getinfo(name)
        if part.filename not in self.checked and not self.budget.has_room(TAG // len("<c/>") * part.file_size):
            with super().open(part) as file:
                self.budget.check(_memory_for(file), f"its part {part.filename}")
            self.checked.add(part.filename)
        return self._parts.enter_context(super().open(part, *arguments, **options))

    def close(self) -> None:
        """Close the file and its parts. openpyxl 3.1.2 leaves a sheet open that is not read to its end."""
        self._parts.close()
        super().close()


def _memory_for(part: IO[bytes]) -> int:
    """Return about how many bytes openpyxl needs for a part: it holds one row or string as a tree, and all strings."""
    stretch = longest = rows = strings = nbytes = 0
    for block in iter(partial(part.read, BLOCK // 8), b""):
        more_rows, more_strings = block.count(b"row>"), block.count(b"si>")
        stretch = 0 if more_rows or more_strings else stretch + 8 * len(block) + TAG * block.count(b"<")
        longest, nbytes = max(longest, stretch), nbytes + len(block)
        rows, strings = rows + more_rows, strings + more_strings
    return longest + 100 * (rows + strings) + (3 * nbytes if strings > rows else 0)


def _faults(path: Path) -> AbstractContextManager[None]:
    """Return what turns the errors of zipfile, the XML parser and openpyxl into a line. They share no class."""
    return parsing(f"{path}: broken workbook", "expected an xlsx file; save it again", Exception)


@contextmanager
def _sheets_of(path: Path) -> Iterator[dict[str, Any]]:
    """Give the sheets of a workbook by their titles."""
    excel = library("openpyxl.reader.excel", f"{path}: xlsx")
    with _faults(path):
        archive = _Archive(path)
    with archive, path.open("rb") as file, warnings.catch_warnings(action="ignore"):  # of styles and extensions
        archive.budget.check(sum(part.file_size for part in archive.infolist()))
        with _faults(path):
            reader = excel.ExcelReader(file, read_only=True, data_only=True, keep_links=False)
            reader.archive = archive
            reader.read()
        yield {sheet.title: sheet for sheet in reader.wb.worksheets}


def _rows(path: Path, sheet: Any) -> Iterator[Sequence[Any]]:
    """Yield the rows of a sheet, each up to its last cell that has a value or a format."""
    sheet.reset_dimensions()  # some programs store wrong ones, and rows would be lost
    with _faults(path):
        yield from sheet.iter_rows(values_only=True)


def _choose_sheet(request: Request, path: Path, known: Collection[str]) -> str:
    """Return the title of the sheet to read, by the first cells of each."""
    with _sheets_of(path) as sheets:
        cells = {title: set().union(*islice(_rows(path, one), 50)) - {None} for title, one in sheets.items()}
    filled = [title for title in cells if cells[title]]
    if not filled:
        raise UsageError(f"{path}: empty, expected a table")
    if request.options.sheet is not None:
        return resolved("--sheet", [request.options.sheet], filled, f"the sheets of {path}")[0]
    names = set(map(folded, known))
    fitting = [title for title in filled if any(folded(_text(cell)[:1000]) in names for cell in cells[title])]
    if len(filled) > 1 and len(fitting) != 1:
        raise UsageError(f"{path}: the sheets {listed(fitting or filled)}, expected one; choose it with --sheet")
    if len(filled) > 1:
        request.note(f"{path.name}: the sheet {fitting[0]} is read, of {listed(filled)}; --sheet chooses another")
    return (fitting or filled)[0]


def _text(value: Any) -> str:
    return "" if value is None else number_text(value) if isinstance(value, float) else str(value)


def _field(value: Any, whole: bool) -> str:
    """Return a cell as it stands in the CSV file. Unless it is kept `whole`, its line ends become spaces."""
    if type(value) is float or type(value) is int:
        return number_text(value)
    text = _text(value)
    if not whole:
        text = " ".join(text.splitlines())
        text = text if "," in text or '"' in text else text.lstrip(" ")
    elif isinstance(value, str):
        text = text.replace("\n", NEWLINE).replace("\r", RETURN).replace("_x000D_", RETURN)  # as Excel writes it
    return '"{}"'.format(text.replace('"', '""')) if "," in text or '"' in text or text[:1] == " " else text


def _filled(row: Sequence[Any], width: int) -> Sequence[Any]:
    """Return a row without the empty cells at its end. It is likely to have `width` others."""
    end = width if row[width:].count(None) == len(row) - width else len(row)
    while end and row[end - 1] is None:
        end -= 1
    return row[:end]


class Marks:
    """What a sheet says of its cells besides their values. A row with one of the `names` is a header."""

    def __init__(self, names: Collection[str]):
        self.names = names
        self.with_points: set[int] = set()
        self.uncomputed: list[int] = []

    def rows(self, path: Path, sheet: Any) -> Iterator[Sequence[Any]]:
        """Yield the rows of a sheet, with the value of a merged cell in each of its rows, and collect the marks."""
        with _faults(path):
            merged = self._scan(sheet)
        running: list[tuple[int, int, Any]] = []  # of each merged cell: its column, its last row, its value
        for number, row in enumerate(_rows(path, sheet), 1):
            running = [one for one in running if one[1] >= number]
            if running and any(value is not None for value in row):
                row = [*row, *[None] * (1 + max(at for at, _, _ in running) - len(row))]
                for at, _, value in running:
                    row[at] = value
            if number in merged and number > 1 and not any(folded(_text(value)) in self.names for value in row):
                running += [(at, last, row[at]) for at, last in merged[number] if at < len(row)]
            self.with_points.update(at for at, value in enumerate(row) if type(value) is float and value % 1)
            yield row

    def _scan(self, sheet: Any) -> dict[int, list[tuple[int, int]]]:
        """Find the formulas without values. Return the column and the last row of merged cells, by their first rows.

        openpyxl tells of both only if it holds the whole sheet in memory.
        """
        column_index_from_string = library("openpyxl.utils", "xlsx").column_index_from_string
        archive = sheet.parent._archive
        is_stale = BOOK in archive.namelist() and b'fullCalcOnLoad="1"' in archive.read(BOOK)
        merged, formulas, rest = defaultdict(list), defaultdict[bytes, Counter[bytes]](Counter), b""
        with sheet._get_source() as part:
            for block in chain(iter(partial(part.read, BLOCK), b""), [b"<c "]):
                text = rest + block
                end = max(text.rfind(b"<c "), text.rfind(b"<mergeCell "), len(text) - BLOCK, 0)
                text, rest = text[:end], text[end:]
                for column, first, last in MERGED.findall(text):
                    merged[int(first)].append((column_index_from_string(column.decode()) - 1, int(last)))
                if b"<f" in text:
                    for column, value in FORMULA.findall(text):
                        formulas[column][value if value in (b"", b"0") else b"other"] += 1
        for column, values in formulas.items():
            has_only_zeros = is_stale and not values[b"other"]  # XlsxWriter stores 0 for each formula
            if (values.total() if has_only_zeros else values[b""]) > SUMMARIES:
                self.uncomputed.append(column_index_from_string(column.decode()) - 1)
        return merged


def _as_csv(path: Path, title: str, draft: Draft, rules: Rules, marks: Marks) -> Iterator[bytes]:
    """Yield a sheet as CSV. Its width is known only at its end, so the rows wait in a scratch file."""
    text_budget, empty_budget = Budget(path, what="the text of its cells"), Budget(path)
    width = rows = cells = last = 0
    whole, rows_of = rules.keeps_cells_whole, marks.rows if rules.trusts_typed_cells else _rows
    with _sheets_of(path) as sheets, draft.writing(), (draft.scratch / "rows").open("w+b") as scratch:
        for number, row in enumerate(rows_of(path, sheets[title]), 1):
            if not whole and number <= 1000:  # cells that have only a format count as columns
                width = max(width, len(row))
            if not row and number % 1024:
                continue
            if row := _filled(row, width):
                length = sum(len(value) for value in row if type(value) is str)
                text_budget.spend(length)
                if not empty_budget.has_room(PARSED_BYTE * length):
                    check_room(path, PARSED_BYTE * length, what=f"row {number:,}")
                line = ",".join([_field(value, whole) for value in row]).encode(errors="replace")
                marshal.dump((number - last - 1, line, len(row)), scratch)
                width, rows, cells, last = max(width, len(row)), rows + 1, cells + len(row) - row.count(None), number
            if not empty_budget.has_room(empty := CELL * (rows * width - cells + 8 * (number - rows))):
                check_room(path, empty, what=f"the empty cells of {counted(number, 'row')} and {width:,} columns")
        scratch.seek(0)
        block, nothing = bytearray(), b"\r\n"
        if rules.keeps_empty_rows:
            check_room(path, last * width, what=f"the empty cells of {counted(last, 'row')} and {width:,} columns")
            nothing = (b"," * (width - 1) or b'""') + nothing
        for _ in range(rows):
            gap, line, count = marshal.load(scratch)
            block += nothing * gap + line + b"," * (width - count) + b"\r\n"
            if len(block) > BLOCK:
                yield bytes(block)
                block.clear()
        yield bytes(block)

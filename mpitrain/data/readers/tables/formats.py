"""The formats of tables besides CSV: Parquet by pyarrow, JSON Lines by `json`, and xlsx by openpyxl."""

import csv
import io
import json
import warnings
import zipfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.budget import check_room
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.cells import Cells, Coded, canonical, number_text
from mpitrain.data.readers.tables.delimited import Delimited, from_arrow
from mpitrain.data.readers.tables.lines import Lines
from mpitrain.data.readers.tables.source import MOST_TASKS, Batch, Record, TableFile, pieces_of, sampled
from mpitrain.data.samples.schema import Column
from mpitrain.data.wording import folded, listed, resolved
from mpitrain.errors import UsageError
from mpitrain.files import parsing

CELLS_AT_ONCE = 1 << 18


class Parquet(TableFile):
    """A Parquet file. Its groups of rows are shared out."""

    format = "Parquet"

    def __init__(self, path: Path):
        self.path, self.parquet = path, library("pyarrow.parquet", f"{path}: Parquet")
        self.arrow = library("pyarrow", str(path))
        with self._faults(), self.parquet.ParquetFile(path) as file:
            self.metadata, self.fields = file.metadata, list(file.schema_arrow)
            self.starts = np.cumsum([0, *(self.metadata.row_group(i).num_rows for i in range(file.num_row_groups))])
            self.names = [canonical(field.name) for field in self.fields]
        self.tasks = min(len(self.starts) - 1, MOST_TASKS)
        self.nested = {
            i: str(field.type) for i, field in enumerate(self.fields) if self.arrow.types.is_nested(field.type)
        }
        check_room(path, 8 * int(self.starts[-1]), on_disk=True)

    def _faults(self) -> AbstractContextManager[None]:
        return parsing(
            f"{self.path}: broken Parquet", "expected a whole file; copy it again", self.arrow.ArrowException, OSError
        )

    def sample(self) -> Iterator[Batch]:
        plain = [place for place in range(len(self.names)) if place not in self.nested]
        for group in sampled(len(self.starts) - 1):
            yield from islice(self._group(group, plain), 1)

    def most_rows(self, task: int) -> int:
        groups = pieces_of(task, len(self.starts) - 1)
        return max(0, int(self.starts[groups.stop] - self.starts[groups.start]))

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        for group in pieces_of(task, len(self.starts) - 1):
            yield from self._group(group, list(wanted))

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        stored = {name: self.fields[self.names.index(name)].name for name in names}
        for group in pieces_of(task, len(self.starts) - 1):
            with self._faults(), self.parquet.ParquetFile(self.path, metadata=self.metadata) as file:
                batches = file.iter_batches(256, [group], list(stored.values()), use_threads=False)
                rows = (row for batch in batches for row in batch.to_pylist())
                for number, row in enumerate(rows, int(self.starts[group]) + 1):
                    yield {name: row[own] for name, own in stored.items()}, partial("row {:,}".format, number)

    def _group(self, group: int, places: list[int]) -> Iterator[Batch]:
        first, about = int(self.starts[group]) + 1, self.metadata.row_group(group)
        row_bytes = about.total_byte_size // max(1, about.num_rows)
        rows = max(64, CELLS_AT_ONCE // max(4, len(places), row_bytes // 64))
        with (
            self._faults(),
            self.parquet.ParquetFile(self.path, metadata=self.metadata, buffer_size=1 << 16, pre_buffer=False) as file,
        ):
            names = [self.fields[place].name for place in places]
            for batch in file.iter_batches(rows, [group], names, use_threads=False):
                cells = {place: self._cells(batch.column(names.index(self.fields[place].name))) for place in places}
                yield Batch(batch.num_rows, cells, lambda row, first=first: f"row {first + row:,}")  # type: ignore[misc]
                first += batch.num_rows

    def _cells(self, array: Any) -> Cells:
        pa, kinds = self.arrow, self.arrow.types
        if kinds.is_dictionary(array.type):
            array = array.dictionary_decode()
        kind = array.type
        if kinds.is_timestamp(kind) or kinds.is_date(kind):
            moments = array.cast(pa.timestamp("us", getattr(kind, "tz", None)), safe=False).cast(pa.int64())
            counts = np.asarray(from_arrow(pa.chunked_array([moments.cast(pa.float64(), safe=False)])))
            return np.where(np.isnan(counts), np.datetime64("NaT"), np.nan_to_num(counts).astype("datetime64[us]"))
        if kinds.is_decimal(kind):
            return from_arrow(pa.chunked_array([array.cast(pa.string()).cast(pa.float64())]))
        if kinds.is_integer(kind) or kinds.is_floating(kind) or kinds.is_duration(kind):
            numbers = array.cast(pa.int64()) if kinds.is_duration(kind) else array
            cells = from_arrow(pa.chunked_array([numbers.cast(pa.float64(), safe=False)]))
            if kinds.is_floating(kind) or not (abs(np.asarray(cells)) >= 2**53).any():  # else they are long ids
                return cells
        if kinds.is_boolean(kind):
            return Coded.of(["" if value is None else str(value) for value in array.to_pylist()])
        if kinds.is_binary(kind) or kinds.is_large_binary(kind):
            return Coded.of([(value or b"").decode(errors="replace") for value in array.to_pylist()])
        return from_arrow(pa.chunked_array([array.cast(pa.large_string()).dictionary_encode()]))


class JsonLines(TableFile):
    """A file with a JSON object on each line, or one JSON list of objects. Make it on the whole team.

    Its columns are the keys that its sample has.
    """

    format = "JSON Lines"

    def __init__(self, request: Request, path: Path):
        self.path, self.word, self.lines = path, "line", Lines(request, path, quoted=False)
        if self.lines.read(self.lines.bounds[0], 4096).lstrip().startswith(b"[") and not self._begins_with_chat():
            what = ["json", str(path.relative_to(request.path)), request.options.encoding]
            entry = request.prepared(
                what, lambda draft: draft.stream("lines", f"reading {path.name}", np.uint8, self._of_list)
            )
            self.word, self.format, self.lines = "object", "JSON", Lines(request, path, entry.folder / "lines", False)
        self.tasks = min(len(self.lines.bounds) - 1, MOST_TASKS)
        self.names, nested = request.once(self._keys)
        self.nested = {self.names.index(name): kind for name, kind in nested.items()}

    def _begins_with_chat(self) -> bool:
        first = self.lines.read(self.lines.bounds[0], self.lines.bounds[0] + (1 << 20)).lstrip().splitlines()[0]
        try:
            return _is_chat(json.loads(first, strict=False))
        except (ValueError, RecursionError):
            return False

    def _of_list(self) -> Iterator[bytes]:
        content = self.lines.read(self.lines.bounds[0], self.lines.bounds[-1])
        with parsing(f"{self.path}: not JSON", "expected a list of objects, or one object on each line"):
            records = json.loads(content)
            yield "".join(f"{json.dumps(record)}\n" for record in records).encode()

    def _keys(self) -> tuple[list[str], dict[str, str]]:
        records = [record for piece in sampled(len(self.lines.bounds) - 1) for record in self._records(piece)[0]]
        if not records:
            raise UsageError(f"{self.path}: empty, expected a JSON object on each line")
        pairs = (pair for record in records for pair in record.items())
        nested = {
            key: "list" if isinstance(value, list) else "object"
            for key, value in pairs
            if isinstance(value, list | dict)
        }
        return list(dict.fromkeys(key for record in records for key in record)), nested

    def _place(self, piece: int, before: int) -> str:
        return f"{self.word} {self.lines.line_at(self.lines.bounds[piece]) + before:,}"

    def _records(self, piece: int) -> tuple[list[dict[str, Any]], list[int]]:
        records, lines = [], []
        for before, line in enumerate(self.lines.read(*self.lines.bounds[piece : piece + 2]).splitlines()):
            if not line.strip():
                continue
            try:
                record = json.loads(line.decode(errors="replace"), strict=False)
            except (ValueError, RecursionError) as fault:
                record = getattr(fault, "msg", str(fault)[:100])
            if _is_chat(record):
                record = {"messages": record}
            if not isinstance(record, dict):
                raise UsageError(
                    f"{self.path}: {self._place(piece, before)} is {line[:40].decode(errors='replace')!r}, expected a "
                    f"JSON "
                    f'object such as {{"text": "..."}} on each line; mend or remove it'
                )
            records.append(record)
            lines.append(before)
        return records, lines

    def _batch(self, piece: int, places: Collection[int]) -> Batch:
        records, lines = self._records(piece)
        cells = {place: Coded.of([_cell(record.get(self.names[place])) for record in records]) for place in places}
        return Batch(len(records), cells, lambda row: self._place(piece, lines[row]))

    def sample(self) -> Iterator[Batch]:
        plain = [place for place in range(len(self.names)) if place not in self.nested]
        return (self._batch(piece, plain) for piece in sampled(len(self.lines.bounds) - 1))

    def most_rows(self, task: int) -> int:
        bounds = self.lines.bounds
        return sum(self.lines.count(bounds[piece], bounds[piece + 1]) for piece in pieces_of(task, len(bounds) - 1))

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        return (self._batch(piece, wanted) for piece in pieces_of(task, len(self.lines.bounds) - 1))

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        for piece in pieces_of(task, len(self.lines.bounds) - 1):
            for record, before in zip(*self._records(piece), strict=True):
                yield {name: record.get(name) for name in names}, partial(self._place, piece, before)


def _is_chat(value: Any) -> bool:
    """Return whether a value of JSON is a bare list of messages."""
    return (
        isinstance(value, list) and bool(value) and isinstance(value[0], dict) and bool({"role", "from"} & {*value[0]})
    )


def _cell(value: Any) -> str:
    """Return a value of JSON or of a workbook as the text of a cell."""
    return "" if value is None else number_text(value) if isinstance(value, float) else str(value)


def open_workbook(request: Request, path: Path, known: Collection[str]) -> TableFile:
    """Return a sheet of an xlsx file, through a CSV file in the cache that has a line for each of its rows."""
    openpyxl = library("openpyxl", f"{path}: xlsx")

    def broken() -> AbstractContextManager[None]:  # zipfile, the XML parser and openpyxl share no class of errors
        return parsing(f"{path}: broken workbook", "expected an xlsx file; save it again", Exception)

    def workbook(file: Any) -> Any:
        with broken(), zipfile.ZipFile(file) as archive:
            nbytes = sum(member.file_size for member in archive.infolist())
        check_room(path, nbytes)
        with broken(), warnings.catch_warnings(action="ignore"):  # of styles and extensions, which do not matter
            return openpyxl.load_workbook(file, read_only=True, data_only=True)

    def first_rows() -> dict[str, list[str]]:
        with path.open("rb") as file:
            sheets = workbook(file).worksheets
            with broken():
                return {
                    one.title: [_cell(value) for row in islice(_rows(one), 50) for value in row if value is not None]
                    for one in sheets
                }

    def lines(title: str) -> Iterator[bytes]:
        with path.open("rb") as file:
            sheet = workbook(file)[title]
            with broken():
                width = max(map(len, islice(_rows(sheet), 1000)))
                for row in _rows(sheet):
                    line = io.StringIO()
                    cells = [" ".join(_cell(value).splitlines()) for value in row]
                    csv.writer(line).writerow(cells + [""] * (width - len(cells)))
                    yield line.getvalue().encode(errors="replace")

    title = request.once(lambda: _sheet(request, path, first_rows(), known), f"opening {path.name}")

    def make(draft: Draft) -> None:
        draft.stream("csv", f"reading {path.name}", np.uint8, lambda: lines(title))

    entry = request.prepared(["sheet", str(path.relative_to(request.path)), title], make)
    source = Delimited(request, path, known, entry.folder / "csv")
    source.format = f"xlsx, sheet {title}"
    return source


def _rows(sheet: Any) -> Iterator[tuple[Any, ...]]:
    sheet.reset_dimensions()  # some programs store wrong ones, and rows would be lost
    return iter(sheet.iter_rows(values_only=True))


def _sheet(request: Request, path: Path, sheets: dict[str, list[str]], known: Collection[str]) -> str:
    """Return the title of the sheet to read. `sheets` has the first cells of each."""
    filled = [title for title, cells in sheets.items() if cells]
    if not filled:
        raise UsageError(f"{path}: empty, expected a table")
    if request.options.sheet is not None:
        return resolved("--sheet", [request.options.sheet], filled, f"the sheets of {path}")[0]
    fitting = [title for title in filled if set(map(folded, known)) & set(map(folded, sheets[title]))]
    if len(filled) > 1 and len(fitting) != 1:
        raise UsageError(f"{path}: the sheets {listed(fitting or filled)}, expected one; choose it with --sheet")
    if len(filled) > 1:
        request.note(f"{path.name}: the sheet {fitting[0]} is read, of {listed(filled)}; --sheet chooses another")
    return (fitting or filled)[0]

"""Write a table in the format that the ending of a file's name says. Text stays text, and numbers are numbers."""

import io
import json
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.base.files import write_asked
from mpitrain.base.messages.escaping import csv_text, for_terminal
from mpitrain.data.loading.extras import library
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError

SHEET_ROWS, SHEET_COLUMNS, CELL_CHARACTERS = 1 << 20, 1 << 14, 32767
"""What a sheet of a workbook can hold."""

CELLS_IN_GROUP = 1 << 18
"""The cells in one row group of a Parquet file. A row group is in memory as a whole while it is written."""


class OutputTable(NamedTuple):
    """A table to write. The `types` of its columns are str, int or float; a cell may be the text of its number."""

    names: Sequence[str]
    types: Sequence[type]
    rows: Iterable[Sequence[Any]]
    row_count: int

    def blocks(self, cells: int) -> Iterator[list[Sequence[Any]]]:
        """Yield the rows in lists of about so many cells."""
        rows = iter(self.rows)
        while some := list(islice(rows, 1 + cells // len(self.names))):
            yield some

    def typed(self, row: Sequence[Any]) -> list[Any]:
        """Return the cells of a row in their types, with None for a number that is not finite."""
        cells = (_in_utf8(cell) if kind is str else kind(cell) for kind, cell in zip(self.types, row, strict=True))
        return [None if isinstance(cell, float) and not math.isfinite(cell) else cell for cell in cells]

    def distinct_names(self) -> list[str]:
        """Return the names, with a _ behind each that an earlier column has."""
        names: dict[str, None] = {}
        for name in map(_in_utf8, self.names):
            while name in names:
                name += "_"
            names[name] = None
        return list(names)


def _in_utf8(text: str) -> str:
    """Return a text with escapes for what UTF-8 cannot hold, such as the bytes of a file's name in another encoding."""
    return text.encode(errors="backslashreplace").decode()


def _delimited(table: OutputTable, separator: str) -> Iterator[bytes]:
    for rows in chain([[table.names]], table.blocks(1 << 12)):
        yield csv_text(rows, separator).encode()


def _json_lines(table: OutputTable, path: Path) -> Iterator[bytes]:
    names = table.distinct_names()
    for rows in table.blocks(1 << 12):
        records = (dict(zip(names, table.typed(row), strict=True)) for row in rows)
        yield "".join(f"{json.dumps(record)}\n" for record in records).encode()


def _parquet(table: OutputTable, path: Path) -> Iterator[bytes]:
    import pyarrow as pa
    from pyarrow import parquet

    types = {str: pa.string(), int: pa.int64(), float: pa.float64()}
    schema = pa.schema(zip(table.distinct_names(), (types[kind] for kind in table.types), strict=True))
    file = io.BytesIO()
    with parquet.ParquetWriter(file, schema) as writer:
        for rows in table.blocks(CELLS_IN_GROUP):
            writer.write_table(pa.table(list(zip(*map(table.typed, rows), strict=True)), schema=schema))
            yield file.getvalue()
            file.truncate(file.seek(0))  # the writer counts its position itself
    yield file.getvalue()


def _workbook(table: OutputTable, path: Path) -> Iterator[bytes]:
    openpyxl = library("openpyxl", f"--output {path}: xlsx")
    if table.row_count >= SHEET_ROWS or len(table.names) > SHEET_COLUMNS:
        raise UsageError(
            f"--output {path}: {counted(table.row_count, 'row')} of {counted(len(table.names), 'column')}, expected "
            f"at most {SHEET_ROWS - 1:,} of {SHEET_COLUMNS:,} for a workbook; write .csv or .parquet"
        )
    book = openpyxl.Workbook(write_only=True)
    sheet = book.create_sheet("predictions")

    def text_cell(text: str) -> Any:
        text = for_terminal(text).replace("\ufffe", "\\ufffe").replace("\uffff", "\\uffff")  # XML cannot hold these
        if len(text) > CELL_CHARACTERS:
            raise UsageError(
                f"--output {path}: a cell of {len(text):,} characters, expected at most {CELL_CHARACTERS:,} for a "
                f"workbook; write .csv or .parquet"
            )
        cell = openpyxl.cell.WriteOnlyCell(sheet, text)
        cell.data_type = "s"  # else =1+1 is a formula, and #N/A an error
        return cell

    file = io.BytesIO()
    try:
        for row in chain([table.names], map(table.typed, table.rows)):
            sheet.append([text_cell(cell) if isinstance(cell, str) else cell for cell in row])
    finally:
        book.save(file)  # also closes and removes openpyxl's temporary file
    yield file.getvalue()


WRITERS: dict[str, Callable[[OutputTable, Path], Iterator[bytes]]] = {
    ".csv": lambda table, path: _delimited(table, ","),
    ".tsv": lambda table, path: _delimited(table, "\t"),
    ".jsonl": _json_lines,
    ".parquet": _parquet,
    ".xlsx": _workbook,
}
"""What gives the bytes of a table, by the ending of its file in small letters."""


def write_table(path: Path, table: OutputTable) -> None:
    """Write the file of --output, whole or not at all. Its name must have an ending of `WRITERS`."""
    write_asked("--output", path, WRITERS[path.suffix.lower()](table, path))

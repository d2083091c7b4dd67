"""Parquet, which pyarrow parses. A column of any type gives cells, or is nested."""

import re
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import parsing
from mpitrain.base.files.unpack_limit import CELL, PARSED_BYTE, Budget, check_room
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.cf_conventions import NAT
from mpitrain.data.readers.tables.cells import Cells, Coded, canonical
from mpitrain.data.readers.tables.delimited import from_arrow
from mpitrain.data.readers.tables.parquet_pages import page_sizes
from mpitrain.data.readers.tables.periods import FREQUENCY, beginnings
from mpitrain.data.readers.tables.source import MOST_TASKS, Batch, Record, TableFile, pieces_of, sampled
from mpitrain.data.samples.schema import Column

CELLS_AT_ONCE = 1 << 18
BYTES_AT_ONCE = 1 << 25
COPIES = 4  # of a page of text: unpacked, as an array, as a dictionary, and in Python


class Parquet(TableFile):
    """A Parquet file. Its groups of rows are shared out."""

    format = "Parquet"

    def __init__(self, request: Request, path: Path):
        self.path, self.parquet = path, library("pyarrow.parquet", f"{path}: Parquet")
        self.arrow = library("pyarrow", str(path))
        self.bad_bytes = "backslashreplace" if request.rules.keeps_cells_whole else "replace"
        with self._faults(), self.parquet.ParquetFile(path) as file:
            self.metadata, self.fields = file.metadata, list(file.schema_arrow)
            self.starts = np.cumsum([0, *(self.metadata.row_group(i).num_rows for i in range(file.num_row_groups))])
            self.names = [canonical(field.name) for field in self.fields]
            as_dates = self.fields if request.rules.judges_whole_columns else ()
            self.periods = {field.name: found for field in as_dates if (found := _frequency(field))}
            self.leaves: dict[str, list[int]] = {}  # the stored columns of each field; a nested one may have several
            for leaf, steps in enumerate(file.reader.column_paths):
                self.leaves.setdefault(steps[0], []).append(leaf)
        self.tasks = min(len(self.starts) - 1, MOST_TASKS)
        self.nested = {
            place: str(field.type)
            for place, field in enumerate(self.fields)
            if self.arrow.types.is_nested(getattr(field.type, "storage_type", field.type))
        }
        check_room(path, CELL * int(self.starts[-1]), on_disk=True)

    def _faults(self) -> AbstractContextManager[None]:
        return parsing(
            f"{self.path}: broken Parquet", "expected a whole file; copy it again", self.arrow.ArrowException, OSError
        )

    def _open(self, **options: Any) -> Any:
        buffer_size = 1 << 16 if len(self.fields) < 1000 else 1 << 12  # for each column
        return self.parquet.ParquetFile(
            self.path, metadata=self.metadata, buffer_size=buffer_size, pre_buffer=False, **options
        )

    def sample(self) -> Iterator[Batch]:
        plain = [place for place in range(len(self.names)) if place not in self.nested]
        for group in sampled(len(self.starts) - 1):
            yield from islice(self._batches([group], plain), 1)

    def most_rows(self, task: int) -> int:
        groups = pieces_of(task, len(self.starts) - 1)
        return max(0, int(self.starts[groups.stop] - self.starts[groups.start]))

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        return self._batches(pieces_of(task, len(self.starts) - 1), list(wanted))

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        stored = {name: self.fields[self.names.index(name)].name for name in names}
        for first, batch in self._read(pieces_of(task, len(self.starts) - 1), list(stored.values()), 256):
            with self._faults():
                rows = batch.to_pylist()
            for number, row in enumerate(rows, first):
                yield {name: row[own] for name, own in stored.items()}, partial("row {:,}".format, number)

    def _batches(self, groups: Sequence[int], places: list[int]) -> Iterator[Batch]:
        names = [self.fields[place].name for place in places]
        for first, batch in self._read(groups, names, max(256, CELLS_AT_ONCE // max(4, len(places)))):
            with self._faults():
                arrays = dict(zip(batch.schema.names, batch.columns, strict=True))
                cells = {
                    place: self._dates(arrays[name], name) if name in self.periods else self._cells(arrays[name])
                    for place, name in zip(places, names, strict=True)
                }
            yield Batch(batch.num_rows, cells, lambda row, first=first: f"row {first + row:,}")  # type: ignore[misc]

    def _read(self, groups: Sequence[int], names: list[str], most_rows: int) -> Iterator[tuple[int, Any]]:
        """Yield pyarrow's batches of these fields within the budget, each after the number of its first row."""
        budget, done = Budget(self.path, on_disk=True), 0
        for group in groups:
            first = int(self.starts[group]) + 1
            with self._faults(), self._open() as file:
                rows = self._rows_at_once(group, names, most_rows)
                for batch in file.iter_batches(rows, [group], names, use_threads=False):
                    done += batch.num_rows
                    budget.spend(batch.get_total_buffer_size(), done / max(1, done, int(self.starts[-1])))
                    yield first, batch
                    first += batch.num_rows

    def _rows_at_once(self, group: int, names: list[str], most_rows: int) -> int:
        """Return how many rows of a group to unpack at once. Raise `UsageError` if the budget has no room for them."""
        about, budget = self.metadata.row_group(group), Budget(self.path, what=f"its group of rows {group + 1:,}")
        rows = max(1, about.num_rows)
        chunks = [about.column(leaf) for name in names for leaf in self.leaves.get(name, ())]
        texts = [chunk for chunk in chunks if chunk.physical_type.endswith("BYTE_ARRAY")]
        nbytes = sum(chunk.total_uncompressed_size for chunk in chunks)
        in_lists = 2 * CELL * sum(max(0, chunk.num_values - rows) for chunk in chunks)
        budget.check(nbytes + in_lists)
        if not budget.has_room(COPIES * nbytes):
            budget.check(COPIES * sum(max(page_sizes(self.path, chunk), default=0) for chunk in texts))
        row_bytes = (nbytes + in_lists) / rows
        budget.check(PARSED_BYTE * row_bytes, "a row")
        for chunk in texts:  # a dictionary stores a text once, and each row may have the longest
            dictionary = next(page_sizes(self.path, chunk), 0) if chunk.has_dictionary_page else 0
            if dictionary * min(rows, most_rows) > BYTES_AT_ONCE // 8:
                longest = self._longest_entry(group, chunk) or dictionary
                row_bytes += longest * chunk.num_values / rows
                budget.check(max(PARSED_BYTE * longest, COPIES * row_bytes), "a row")
        return max(1, min(most_rows, int(BYTES_AT_ONCE / max(1, row_bytes))))

    def _longest_entry(self, group: int, chunk: Any) -> int:
        """Return the bytes of the longest text in the dictionary of a stored column; 0 if pyarrow does not show it."""
        with self._open(read_dictionary=[chunk.path_in_schema]) as file:
            leaf = file.reader.column_name_idx(chunk.path_in_schema)
            batch = next(file.reader.iter_batches(1, [group], [leaf], use_threads=False), None)
        array = batch.column(0) if batch is not None else None
        while array is not None and self.arrow.types.is_nested(array.type):
            array = array.field(0) if self.arrow.types.is_struct(array.type) else array.values
        if array is None or not self.arrow.types.is_dictionary(array.type) or not len(array.dictionary):
            return int(self.metadata.schema.column(leaf).length)
        entries = array.dictionary.cast(self.arrow.large_binary())
        return int(np.diff(np.frombuffer(entries.buffers()[1], np.int64, len(entries) + 1)).max())

    def _dates(self, array: Any, name: str) -> Cells:
        """Return the beginnings of the periods in a column."""
        numbers = getattr(array, "storage", array).to_pylist()  # to_numpy would import pandas
        return beginnings(np.array([NAT if one is None else one for one in numbers], np.int64), self.periods[name])

    def _cells(self, array: Any) -> Cells:
        pa, kinds = self.arrow, self.arrow.types
        if kinds.is_dictionary(array.type):
            array = array.dictionary_decode()
        if name := getattr(array.type, "extension_name", ""):
            array = array.storage
            if name == "arrow.uuid":
                return Coded.of([str(uuid.UUID(bytes=value)) if value else "" for value in array.to_pylist()])
            return self._cells(array.cast(pa.bool_()) if name == "arrow.bool8" else array)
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
        if kinds.is_boolean(kind) or kinds.is_null(kind):
            return Coded.of(["" if value is None else str(value) for value in array.to_pylist()])
        if "binary" in str(kind):
            return Coded.of([(value or b"").decode(errors=self.bad_bytes) for value in array.to_pylist()])
        return from_arrow(pa.chunked_array([array.cast(pa.large_string()).dictionary_encode()]))


def _frequency(field: Any) -> re.Match[str] | None:
    """Return the frequency of a field that holds periods. pyarrow knows their type only once pandas has told it."""
    about = field.metadata or {}
    if getattr(field.type, "extension_name", "") == "pandas.period":
        return FREQUENCY.fullmatch(field.type.freq)
    if about.get(b"ARROW:extension:name") == b"pandas.period" and str(field.type) == "int64":
        found = re.search(rb'"freq": *"([-\w]+)"', about.get(b"ARROW:extension:metadata", b""))
        return FREQUENCY.fullmatch(found[1].decode()) if found else None
    return None

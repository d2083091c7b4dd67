"""Parquet and Arrow files, which pyarrow parses. A column gives cells, is a vector of numbers, or is nested.

pyarrow is imported only where a file is read: a job that finds the table in the cache does without it.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import cached_property, partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import parsing
from mpitrain.base.files.unpack_limit import CELL, COLUMN, PARSED_BYTE, Budget, check_room
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.cells import Cells, canonical
from mpitrain.data.readers.tables.source import MOST_TASKS, Batch, Findings, Record, TableFile, pieces_of, sampled
from mpitrain.data.samples.table_keys import Column
from mpitrain.errors import UsageError

CELLS_AT_ONCE = 1 << 18
BYTES_AT_ONCE = 1 << 25
COPIES = 4  # of a text: unpacked, as an array, as a dictionary, and in Python

STREAM_GROUPS = 16
"""An Arrow stream has no index, so each group passes over all before it. It has at most so many."""


class Columnar(TableFile):
    """A file whose groups of rows are shared out. Make it on the whole team."""

    def __init__(self, request: Request, path: Path, known: object, found: Findings):
        self.path, self.rules = path, request.rules
        look = partial(self._look, with_vectors=request.takes is None)  # a pretrained model has its own use for lists
        fields, durations, self.starts = found.of("fields", lambda: request.once(look))
        check_room(path, COLUMN * sum(length or 1 for _, _, length in fields))
        self.names, self.tasks = [], min(len(self.starts) - 1, MOST_TASKS, self.starts[-1])
        self.nested: dict[int, str] = {}
        self.vectors: dict[str, list[str]] = {}
        self._stored: list[tuple[str, int, int]] = []  # of each column: its field, its place in the vector, the length
        for field, nested, length in fields:
            name = canonical(field)
            if length:
                self.vectors[name] = [f"{name}[{at:0{len(str(length - 1))}}]" for at in range(length)]
            elif nested:
                self.nested[len(self.names)] = nested
            self.names += self.vectors.get(name, [name])
            self._stored += [(field, at, length) for at in range(length or 1)]
        self.units = {self.names.index(canonical(field)): "s" for field in durations if self.rules.counts_seconds}
        check_room(path, CELL * self.starts[-1], on_disk=True)

    def _describe(self) -> tuple[Any, list[int]]:
        """Return pyarrow's schema of the file, and the number of rows in each of its groups."""
        raise NotImplementedError

    def _group(self, group: int, fields: list[str], most_rows: int) -> Iterator[Any]:
        """Yield pyarrow's batches of these fields in a group, each of at most so many rows."""
        raise NotImplementedError

    def _faults(self) -> AbstractContextManager[None]:
        from pyarrow import ArrowException

        wrong, expected = f"{self.path}: broken {self.format}", "expected a whole file; copy it again"
        return parsing(wrong, expected, ArrowException, OSError, TypeError)  # the last of a type that pandas adds

    def _look(self, with_vectors: bool) -> tuple[list[tuple[str, str, int]], list[str], list[int]]:
        """Return the fields, the names of those with durations, and where the groups begin.

        A field is its name, its type if nested, and its length if a vector.
        """
        from pyarrow import types

        with self._faults():
            schema, counts = self._describe()
            self.starts = np.cumsum([0, *counts]).tolist()
            kinds = {field.name: getattr(field.type, "storage_type", field.type) for field in schema}
            inner = {name: kind.value_type for name, kind in kinds.items() if "list" in str(kind).partition("<")[0]}
            lists = [name for name, kind in inner.items() if types.is_floating(kind) or types.is_integer(kind)]
            groups = [group for group, count in enumerate(counts) if count and lists and with_vectors]
            found: dict[str, set[int]] = {name: set() for name in lists}
            for _, batch in self._read(groups, lists, 256):  # until each has a cell
                for name, own in found.items():
                    own |= {*_list_of(batch[name]).value_lengths().to_pylist()} - {None}
                if all(found.values()):
                    break
        lengths = {name: min(own) for name, own in found.items() if len(own) == 1}
        nested = {field.name: str(field.type) for field in schema if types.is_nested(kinds[field.name])}
        fields = [(name, nested.get(name, ""), lengths.get(name, 0)) for name in schema.names]
        return fields, [field.name for field in schema if types.is_duration(field.type)], self.starts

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
        stored = {name: self._stored[self.names.index(name)][0] for name in names}
        for first, batch in self._read(pieces_of(task, len(self.starts) - 1), list(stored.values()), 256):
            with self._faults():
                rows = batch.to_pylist()
            for number, row in enumerate(rows, first):
                yield {name: row[own] for name, own in stored.items()}, partial("row {:,}".format, number)

    def _batches(self, groups: Sequence[int], places: list[int]) -> Iterator[Batch]:
        stored = {place: self._stored[place] for place in places}
        lengths = {field: length for field, _, length in stored.values()}
        most_rows = max(256, CELLS_AT_ONCE // max(4, sum(length or 1 for length in lengths.values())))
        for first, batch in self._read(groups, list(lengths), most_rows):
            with self._faults():
                own = {field: self._cells(batch, field, length, first) for field, length in lengths.items()}
            cells = {place: own[field][at] for place, (field, at, _) in stored.items()}
            yield Batch(batch.num_rows, cells, lambda row, first=first: f"row {first + row:,}")  # type: ignore[misc]

    def _cells(self, batch: Any, field: str, length: int, first: int) -> Sequence[Cells]:
        """Return the cells of a field: one column, or one for each element of a vector of this length."""
        from mpitrain.data.readers.tables.arrow_cells import cells_of, floats_of, periods_of

        array, about = batch[field], batch.schema.field(field)
        if not length:
            if self.rules.judges_whole_columns and (periods := periods_of(array, about, self.path)) is not None:
                return [periods]
            if self.rules.counts_seconds and str(array.type).startswith("duration"):  # files may differ in their unit
                return [floats_of(array.cast("int64")) / {"s": 1, "ms": 1e3, "us": 1e6, "ns": 1e9}[array.type.unit]]
            return [cells_of(array, "backslashreplace" if self.rules.keeps_cells_whole else "replace")]
        lengths = floats_of(_list_of(array).value_lengths())
        if (others := np.flatnonzero(abs(lengths - length) > 0)).size:
            raise UsageError(
                f"{self.path}: row {first + others[0]:,}, column {field}: {lengths[others[0]]:.0f} numbers, expected "
                f"{length} as in the first rows; pad the vectors, or leave them out with --ignore {field}"
            )
        elements = np.full((length, len(array)), np.nan)
        elements[:, ~np.isnan(lengths)] = floats_of(_list_of(array).flatten()).reshape(-1, length).T
        return list(elements)

    def _read(self, groups: Sequence[int], fields: list[str], most_rows: int) -> Iterator[tuple[int, Any]]:
        """Yield pyarrow's batches of these fields within the budget, each after the number of its first row."""
        budget, done = Budget(self.path, on_disk=True), 0
        for group in groups:
            first = self.starts[group] + 1
            with self._faults():
                for batch in self._group(group, fields, most_rows):
                    done += batch.num_rows
                    budget.spend(batch.nbytes, done / max(1, done, self.starts[-1]))
                    yield first, batch
                    first += batch.num_rows


def _list_of(array: Any) -> Any:
    return getattr(array, "storage", array)


class Parquet(Columnar):
    """A Parquet file."""

    format = "Parquet"

    @cached_property
    def _metadata(self) -> Any:
        from pyarrow import parquet

        return parquet.read_metadata(self.path)

    def _open(self, **options: Any) -> Any:
        from pyarrow import parquet

        metadata = self._metadata
        buffer_size = 1 << 16 if metadata.num_columns < 1000 else 1 << 12  # for each column
        options |= {"buffer_size": buffer_size, "pre_buffer": False, "page_checksum_verification": True}
        return parquet.ParquetFile(self.path, metadata=metadata, **options)

    def _describe(self) -> tuple[Any, list[int]]:
        with self._open() as file:
            return file.schema_arrow, [self._metadata.row_group(at).num_rows for at in range(file.num_row_groups)]

    def _group(self, group: int, fields: list[str], most_rows: int) -> Iterator[Any]:
        with self._open() as file:
            wanted = set(fields)
            leaves = [leaf for leaf, steps in enumerate(file.reader.column_paths) if steps[0] in wanted]
            yield from file.iter_batches(self._rows_at_once(group, leaves, most_rows), [group], fields, False)

    def _rows_at_once(self, group: int, leaves: list[int], most_rows: int) -> int:
        """Return how many rows of a group to unpack at once. Raise `UsageError` if the budget has no room for them."""
        about, budget = self._metadata.row_group(group), Budget(self.path, what=f"its group of rows {group + 1:,}")
        rows, chunks = max(1, about.num_rows), {leaf: about.column(leaf) for leaf in leaves}
        nbytes = sum(chunk.total_uncompressed_size for chunk in chunks.values())
        budget.check(nbytes)
        row_bytes = (nbytes + 2 * CELL * sum(max(0, chunk.num_values - rows) for chunk in chunks.values())) / rows
        budget.check(PARSED_BYTE * row_bytes, "a row")
        for leaf, chunk in chunks.items():  # a dictionary stores a text once, and each row may have the longest
            is_text = chunk.physical_type.endswith("BYTE_ARRAY") and chunk.has_dictionary_page
            if is_text and chunk.total_uncompressed_size * min(rows, most_rows) > BYTES_AT_ONCE // 8:
                longest = self._longest_entry(group, leaf)
                row_bytes += longest * chunk.num_values / rows
                budget.check(max(PARSED_BYTE * longest, COPIES * row_bytes), "a row")
        return max(1, min(most_rows, int(BYTES_AT_ONCE / max(1, row_bytes))))

    def _longest_entry(self, group: int, leaf: int) -> int:
        """Return the bytes of the longest text in the dictionary of a stored column."""
        import pyarrow as pa

        about = self._metadata.schema.column(leaf)
        with self._open(read_dictionary=[about.path]) as file:
            batch = next(file.reader.iter_batches(1, [group], [leaf], use_threads=False), None)
        array = batch.column(0) if batch is not None else None
        while array is not None and pa.types.is_nested(array.type):
            array = array.field(0) if pa.types.is_struct(array.type) else array.values
        if array is None or not pa.types.is_dictionary(array.type) or not len(array.dictionary):
            return max(0, int(about.length))
        entries = array.dictionary.cast(pa.large_binary())
        return int(np.diff(np.frombuffer(entries.buffers()[1], np.int64, len(entries) + 1)).max())


class Arrow(Columnar):
    """An Arrow file, also named Feather, or a stream as Hugging Face's datasets saves it."""

    format = "Arrow"

    def _record_batches(self, group: int | None = None) -> tuple[Any, Iterator[Any]]:
        """Return the schema, and the batches of a group, or all."""
        import pyarrow as pa

        file, options = pa.memory_map(str(self.path)), pa.ipc.IpcReadOptions(use_threads=False)
        is_stream = file.read_at(6, 0) != b"ARROW1"
        reader = (pa.ipc.open_stream if is_stream else pa.ipc.open_file)(file, options=options)
        if not is_stream:
            return reader.schema, map(reader.get_batch, range(reader.num_record_batches) if group is None else [group])
        rows = range(self.starts[group], self.starts[group + 1]) if group is not None else None

        def of_stream() -> Iterator[Any]:
            first = 0
            for batch in reader:
                if rows is not None and first >= rows.stop:
                    return
                if rows is None or first in rows:
                    yield batch
                first += batch.num_rows

        return reader.schema, of_stream()

    def _describe(self) -> tuple[Any, list[int]]:
        schema, batches = self._record_batches()
        budget, counts = Budget(self.path, on_disk=True), []
        for batch in batches:
            budget.spend(batch.get_total_buffer_size())
            counts.append(batch.num_rows)
        if isinstance(batches, map):
            return schema, counts
        step = max(64, -(-len(counts) // STREAM_GROUPS))
        return schema, [sum(counts[at : at + step]) for at in range(0, len(counts), step)]

    def _group(self, group: int, fields: list[str], most_rows: int) -> Iterator[Any]:
        for whole in self._record_batches(group)[1]:
            batch = whole.select(fields)
            batch.validate(full=True)  # pyarrow trusts the offsets in a file
            yield from (batch.slice(start, most_rows) for start in range(0, batch.num_rows, most_rows))

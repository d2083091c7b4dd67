"""Columns in the names of a table's folders, as Spark and pandas write it: year=2024/0.parquet."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from urllib.parse import unquote

import numpy as np

from mpitrain.data.readers.tables.cells import Coded
from mpitrain.data.readers.tables.source import Batch, Record, TableFile
from mpitrain.data.samples.schema import Column

MISSING = "__HIVE_DEFAULT_PARTITION__"


class Partition(TableFile):
    """A file with more columns, each of which has one value: its `own`. `every` has the values of all files."""

    def __init__(self, file: TableFile, own: dict[str, str], every: Mapping[str, list[str]]):
        self.file, self.path, self.format, self.tasks = file, file.path, file.format, file.tasks
        self.has_header, self.separator, self.nested = file.has_header, file.separator, file.nested
        self.names = [*file.names, *own]
        self.values = {place: (own[name], every[name]) for place, name in enumerate(own, len(file.names))}

    def sample(self) -> Iterator[Batch]:
        for batch in self.file.sample():
            more = {place: Coded(np.arange(2 * len(all_)) // 2, all_) for place, (_, all_) in self.values.items()}
            yield batch._replace(cells={**batch.cells, **more})

    def most_rows(self, task: int) -> int:
        return self.file.most_rows(task)

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        stored = {place: column for place, column in wanted.items() if place not in self.values}
        for batch in self.file.batches(task, stored or {0: Column(self.names[0], "category")}):
            more = {place: Coded(np.zeros(batch.rows, np.int32), [own]) for place, (own, _) in self.values.items()}
            yield batch._replace(cells={**batch.cells, **more})

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        more = {self.names[place]: own for place, (own, _) in self.values.items()}
        for record, place in self.file.records(task, [name for name in names if name not in more]):
            yield record | more, place


def with_partitions(folder: Path, files: Sequence[tuple[TableFile, int]]) -> list[tuple[TableFile, int]]:
    """Return the files below `folder`, each beside a number, with the columns that their paths name and they lack."""
    named = []
    for file, _ in files:
        pairs = [step.partition("=")[::2] for step in file.path.relative_to(folder).parts[:-1] if "=" in step]
        named.append({key: "" if value == MISSING else unquote(value) for key, value in pairs if key not in file.names})
    every = {key: sorted({own[key] for own in named if key in own}) for key in {key for own in named for key in own}}
    return [(Partition(file, own, every) if own else file, n) for (file, n), own in zip(files, named, strict=True)]

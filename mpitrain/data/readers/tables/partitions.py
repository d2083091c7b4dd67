"""Folders as Spark and pandas write them: columns in their names, as in year=2024/0.parquet, and files without rows."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from urllib.parse import unquote

import numpy as np

from mpitrain.data.loading.folders import ending
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import head_of
from mpitrain.data.readers.tables.cells import Coded
from mpitrain.data.readers.tables.source import Batch, Record, TableFile
from mpitrain.data.samples.schema import Column
from mpitrain.data.wording import counted, listed

MISSING = "__HIVE_DEFAULT_PARTITION__"


def without_spark_files(names: Sequence[str], request: Request) -> list[str]:
    """Return the files of a folder without empty parts, and without those that Spark and pyarrow skip.

    They skip a file or folder whose name begins with _, such as _SUCCESS and _temporary/, unless it names a column.
    """
    names = [
        name for name in names if not Path(name).name.startswith("part-") or head_of(request.path / name, 64).strip()
    ]
    skipped = {name for name in names if any(step[0] == "_" and "=" not in step for step in name.split("/"))}
    kept = [name for name in names if name not in skipped]
    endings = set(map(ending, kept)) - {""}
    if not endings - {".md", ".txt"}:  # nothing else can be the table
        return names
    if any(name.startswith("_delta_log/") for name in skipped):
        request.note(
            f"{request.path.name} is a Delta table, and its log is not read: rows that were changed or deleted are "
            f"read, too, until VACUUM has removed their files"
        )
    with_rows = [name for name in sorted(skipped) if ending(name) in endings and not name.startswith("_delta_log/")]
    if with_rows:
        done = "passed over" if request.rules.skips_spark_files else "read"
        request.note(
            f"{counted(len(with_rows), 'file')} {done} that Spark skips for a _ in front: {listed(with_rows, 3)}"
        )
    return kept if request.rules.skips_spark_files else names


class Partition(TableFile):
    """A file with more columns, each of which has one value: its `own`. `every` has the values of all files."""

    def __init__(self, file: TableFile, own: dict[str, str], every: Mapping[str, list[str]]):
        self.file, self.path, self.format, self.tasks = file, file.path, file.format, file.tasks
        self.has_header, self.separator, self.nested = file.has_header, file.separator, file.nested
        self.units = file.units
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

"""Folders as Spark and pandas write them: columns in their names, as in year=2024/0.parquet, and files not in use."""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from pathlib import Path
from urllib.parse import unquote

import numpy as np

from mpitrain.data.loading.folders import DELTA_LOG, ending, folders_above
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import head_of
from mpitrain.data.readers.tables.cells import Coded
from mpitrain.data.readers.tables.delta import delta_files, needs_library
from mpitrain.data.readers.tables.source import Batch, Record, TableFile
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, listed

MISSING = "__HIVE_DEFAULT_PARTITION__"


def files_in_use(names: Sequence[str], request: Request) -> list[str]:
    """Return the files of a folder that belong to its table: no empty parts, and none that its writer would skip.

    Spark and pyarrow skip a file or folder whose name begins with _, such as _SUCCESS and _temporary/, unless it names
    a column. Hugging Face's datasets keeps what it has computed beside a table, and Excel a lock beside an open one.
    """
    names = [
        name for name in names if not re.fullmatch(r"cache-[0-9a-f]{16}\w*\.arrow|~\$.*\.xls[xm]", Path(name).name)
    ]
    if request.rules.refuses_doubts or request.purpose != "train":
        names = _without_removed(names, request.path)
    names = [
        name for name in names if not Path(name).name.startswith("part-") or head_of(request.path / name, 64).strip()
    ]
    skipped = {name for name in names if any(step[0] == "_" and "=" not in step for step in name.split("/"))}
    kept = [name for name in names if name not in skipped]
    endings = set(map(ending, kept)) - {""}
    if not endings - {".md", ".txt"}:  # nothing else can be the table
        return names
    with_rows = [name for name in sorted(skipped) if ending(name) in endings and DELTA_LOG not in name]
    if with_rows:
        done = "passed over" if request.rules.skips_spark_files else "read"
        request.note(
            f"{counted(len(with_rows), 'file')} {done} that Spark skips for a _ in front: {listed(with_rows, 3)}"
        )
    return kept if request.rules.skips_spark_files else names


def _without_removed(names: Sequence[str], folder: Path) -> list[str]:
    """Return the files without those that a table's log has removed. Raise `UsageError` if that takes a library."""
    for table in folders_above(folder / name for name in names):
        if (table / ".hoodie").is_dir() or any(table.glob("metadata/*.metadata.json")):
            raise needs_library(table, "Hudi" if (table / ".hoodie").is_dir() else "Iceberg")
        if (table / DELTA_LOG).is_dir():
            live, paths = delta_files(table), (_real(folder / name) for name in names)
            is_kept = (path in live or ending(path) != ".parquet" or not path.is_relative_to(table) for path in paths)
            names = list(compress(names, is_kept))
    return list(names)


def _real(path: Path) -> Path:
    """Return a file's path without the links among its folders."""
    return path.parent.resolve() / path.name


def columns_in_logs(files: Sequence[TableFile]) -> list[dict[str, str]]:
    """Return for each file of a Delta table the columns that it does not hold, with their value in all its rows.

    These are the partition columns, and as missing ones those that were added to the table after the file was written.
    """
    found: list[dict[str, str]] = [{} for _ in files]
    for table in folders_above(file.path for file in files):
        if (table / DELTA_LOG).is_dir():
            live = delta_files(table)
            inside = {at: live[path] for at, file in enumerate(files) if (path := _real(file.path)) in live}
            missing = dict.fromkeys((name for at in inside for name in files[at].names), "")
            for at, partitions in inside.items():
                found[at] = {name: one for name, one in (missing | partitions).items() if name not in files[at].names}
    return found


class Partition(TableFile):
    """A file with more columns, each of which has one value: its `own`. `every` has the values of all files."""

    def __init__(self, file: TableFile, own: dict[str, str], every: Mapping[str, list[str]]):
        self.file = file
        self.describe_like(file)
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


def with_partitions(
    folder: Path, files: Sequence[tuple[TableFile, int]], logged: Sequence[dict[str, str]]
) -> list[tuple[TableFile, int]]:
    """Return the files below `folder`, each beside a number, with the columns that their paths name and they lack.

    `logged` are their `columns_in_logs`.
    """
    named = []
    for (file, _), of_log in zip(files, logged, strict=True):
        pairs = [step.partition("=")[::2] for step in file.path.relative_to(folder).parts[:-1] if "=" in step]
        own = {key: "" if value == MISSING else unquote(value) for key, value in pairs if key not in file.names}
        named.append(of_log | own)
    every = {key: sorted({own[key] for own in named if key in own}) for key in {key for own in named for key in own}}
    return [(Partition(file, own, every) if own else file, n) for (file, n), own in zip(files, named, strict=True)]

"""Find the files of a table, and open each in its format."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from mpitrain.base.files import size
from mpitrain.data.loading.folders import ending, in_parts, note_others, walk
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import head_of
from mpitrain.data.readers.tables.delimited import Delimited
from mpitrain.data.readers.tables.json_lines import JsonLines
from mpitrain.data.readers.tables.parquet import Parquet
from mpitrain.data.readers.tables.partitions import without_spark_files
from mpitrain.data.readers.tables.source import TableFile
from mpitrain.data.readers.tables.workbook import Sheet
from mpitrain.errors import UsageError

JSON_ENDINGS = frozenset((".jsonl", ".ndjson", ".json"))
ENDINGS = frozenset((".csv", ".tsv", ".tab", ".psv", ".parquet", ".pq", ".xlsx", ".xlsm", *JSON_ENDINGS))

MOVIELENS = ("ratings.csv", "ratings.dat", "u.data")
"""The file of ratings in a folder of MovieLens, among its others."""


def open_files(request: Request) -> list[tuple[TableFile, int]]:
    """Return the files of a table, each with 1 if it is held out, else 0. Call it on the whole team."""
    schema, options = request.schema, request.options
    known = [
        name for names in (options.target, options.inputs) for given in names for name in (given, *given.split(","))
    ]
    if schema is not None:
        known += [*schema.targets, *(column.name for column in schema.columns)]
    parts = request.once(partial(_names, request))
    files = [(_open(request, request.path / name, known), held) for held, part in enumerate(parts) for name in part]
    for source, _ in files:
        _name_columns(request, source)
    return files


def usual_ending(names: Iterable[str]) -> str | None:
    """Return the ending that most tables among these files have; .json comes last, since it often describes data."""
    endings = Counter(ending(name) for name in names if ending(name) in ENDINGS or "_TRAIN" in name)
    return max(endings, key=lambda kind: (kind != ".json", endings[kind]), default=None)


def _names(request: Request) -> list[list[str]]:
    """Return the files to train on and those held out, if they come split; else all as one part."""
    if not request.path.is_dir():
        size(request.path, "a table")
        return [[""]]
    names = without_spark_files(list(walk(request.path)), request)
    if rated := [name for name in MOVIELENS if name in names]:
        request.note(f"of {request.path.name}, only {rated[0]} is read")
        return [rated[:1]]
    if (chosen := usual_ending(names)) is None:
        raise UsageError(f"{request.path}: no tables, expected CSV, JSON Lines, Parquet or xlsx files")
    note_others([name for name in names if ending(name) != chosen], f"{chosen} files", request.note)
    names = [name for name in names if ending(name) == chosen]
    return in_parts(names, request.note, request.rules) if request.purpose == "train" else [names]


def _name_columns(request: Request, source: TableFile) -> None:
    """Give a file without a header the run's names, by place. Refuse a name that two columns have."""
    schema = request.schema
    if not source.has_header and schema is not None and schema.header:
        without = [name for name in schema.header if name not in schema.targets]
        fitting = [names for names in (schema.header, without) if len(names) == len(source.names)]
        if fitting:
            source.names = list(fitting[0])
    if twice := [name for name, count in Counter(source.names).items() if count > 1 and name]:
        raise UsageError(
            f"{source.path}: two columns are named {twice[0]!r}, expected a name of its own for each; rename one, "
            f"or say with --header which line has the names (0: none)"
        )
    source.names = [name or ("" if place == 0 else f"column {place + 1}") for place, name in enumerate(source.names)]


def _open(request: Request, path: Path, known: Sequence[str]) -> TableFile:
    """Return the source for a file, by its content."""
    head = head_of(path, 64)
    if head.startswith(b"PAR1") or (ending(path) in (".parquet", ".pq") and b"," not in head):
        return Parquet(request, path)
    if head.startswith(b"PK\3\4"):
        return Sheet(request, path, known)
    if ending(path) in JSON_ENDINGS or re.match(rb'(\xef\xbb\xbf)?[\s\[]*\{\s*"', head):
        return JsonLines(request, path, known)
    return Delimited(request, path, known)

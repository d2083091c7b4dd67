"""Find the files of a table, and open each in its format."""

import os
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from mpitrain.base.files import size
from mpitrain.data.loading.folders import ending, in_parts, is_pattern, matches, note_others, root_of, walk
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import head_of
from mpitrain.data.readers.tables.columnar import Arrow, Parquet
from mpitrain.data.readers.tables.delimited import TOTAL, Delimited
from mpitrain.data.readers.tables.json_lines import JsonLines
from mpitrain.data.readers.tables.partitions import files_in_use
from mpitrain.data.readers.tables.source import Findings, TableFile
from mpitrain.data.readers.tables.workbook import Sheet
from mpitrain.data.wording import folded
from mpitrain.errors import UsageError

JSON_ENDINGS = frozenset((".jsonl", ".ndjson", ".json"))
ENDINGS = frozenset((".csv", ".tsv", ".tab", ".psv", ".parquet", ".pq", ".xlsx", ".xlsm", *JSON_ENDINGS))
ENDINGS |= {".arrow", ".arrows", ".feather", ".ipc"}

FORMATS = {"parquet": Parquet, "arrow": Arrow, "xlsx": Sheet, "json": JsonLines, "csv": Delimited}
ARROW_MAGIC = (b"ARROW1\0\0", b"\xff\xff\xff\xff")
ABOUT_DATA = re.compile(r"(?i)(.*/)?(readme|licen[cs]e|meta\.pkl|dataset_info)[^/]*")
OTHERS_OPENED = 8  # files of a folder that have another format than most

MOVIELENS = ("ratings.csv", "ratings.dat", "u.data")
"""The file of ratings in a folder of MovieLens, among its others."""


def open_files(request: Request) -> list[tuple[TableFile, int]]:
    """Return the files of a table, each with 1 if it is held out, else 0. Call it on the whole team.

    A pattern in the request is replaced by its folder.
    """
    key, source = cache_key(request, request.reader), request.path
    request.path = root_of(source) if is_pattern(source) else source
    known = _known_names(request)

    def opened(name: str, kind: str, found: Findings) -> TableFile:
        file: TableFile = FORMATS[kind](request, request.path / name, known, found)
        return file

    def look(_: object) -> list[tuple[str, int, str, Findings]]:
        parts, others = request.once(partial(_names, request, source))
        files = [(name, held) for held, part in enumerate(parts) for name in part]
        kinds = request.team.map("", _format_of, [request.path / name for name, _ in files])
        looked_at = [(name, held, kind, Findings()) for (name, held), kind in zip(files, kinds, strict=True)]
        first, *_ = [opened(name, kind, found).names for name, _, kind, found in looked_at]
        for other in others if request.rules.refuses_doubts else ():
            if len(first) > 1 and {*map(folded, first)} == names_in(other):
                raise UsageError(
                    f"{source}: {other} has the columns of {files[0][0]}, expected one format for all files of a "
                    f"table; save them alike, or choose some with a pattern such as '*{ending(files[0][0])}'"
                )
        return looked_at

    def names_in(name: str) -> set[str]:
        """Return the folded names of the columns of a file that is not read; none if it is no table."""
        notes, names = list(request.notes), []
        with suppress(UsageError):
            names = opened(name, request.once(partial(_format_of, request.path / name)), Findings()).names
        request.notes[:] = notes
        return set(map(folded, names))

    entries = request.prepared(key, look).about
    files = [(opened(name, kind, Findings(found)), held) for name, held, kind, found in entries]
    files = [(file, held) for file, held in files if file.tasks] or files  # an empty shard may lack its vectors
    for file, _ in files:
        _name_columns(request, file)
        _check_vectors(request, file, files[0][0])
    return files


def cache_key(request: Request, reader: str = "table") -> list[Any]:
    """Return all that decides whether a path is a table for this reader, and what its files are found to be."""
    schema, wanted = request.schema, [request.purpose, request.kinds, request.takes, request.task]
    of_run = schema and [bool(schema.roles), _known_names(request)]
    totals = schema and [word for one in schema.columns for word in one.values if TOTAL.fullmatch(str(word))]
    return ["files", reader, os.path.realpath(request.path), request.options.chosen(), wanted, of_run, totals]


def _known_names(request: Request) -> list[str]:
    """Return the names that are expected among the columns."""
    schema, given = request.schema, (*request.options.target, *request.options.inputs)
    known = [name for names in given for name in (names, *names.split(","))]
    return known if schema is None else [*known, *schema.targets, *schema.column_names]


def usual_ending(names: Iterable[str]) -> str | None:
    """Return the ending that most tables among these files have.

    Any other ending, such as .txt, counts only if there is none of a table; and .json often just describes data.
    """
    endings = Counter((ending(name) in ENDINGS or "_TRAIN" in name, ending(name)) for name in _with_data(names))
    if {kind for is_usual, kind in endings if is_usual} == {".json"} and sum(endings.values()) > 2 * endings[
        True, ".json"
    ]:
        del endings[True, ".json"]
    return max(endings, key=lambda one: (one[0], one[1] != ".json", endings[one]), default=(False, None))[1]


def _with_data(names: Iterable[str]) -> list[str]:
    """Return the files without a README and the like, unless they have the ending of a table."""
    return [name for name in names if ending(name) in ENDINGS or not ABOUT_DATA.fullmatch(name)]


def _names(request: Request, source: Path) -> tuple[list[list[str]], list[str]]:
    """Return the files of a path or pattern to train on and those held out, if they come split; else all.

    Also return some tables with other endings, but none that is named like a file that is read, as its copy would be.
    """
    folder = request.path
    if not folder.is_dir():
        size(folder, "a table")
        return [[""]], []
    if source == folder:
        names = list(walk(folder))
    else:
        paths = (one / name for one in matches(source) for name in (walk(one) if one.is_dir() else [""]))
        names = list(dict.fromkeys(str(path.relative_to(folder)) for path in paths))
    names = files_in_use(names, request)
    if rated := [name for name in MOVIELENS if name in names]:
        request.note(f"of {folder.name}, only {rated[0]} is read")
        return [rated[:1]], []
    if (chosen := usual_ending(names)) is None:
        raise UsageError(f"{source}: no tables, expected CSV, JSON Lines, Parquet, Arrow or xlsx files")
    tables = dict.fromkeys(name for name in _with_data(names) if ending(name) == chosen)
    note_others([name for name in names if name not in tables], f"{chosen} files", request.note)
    stems = set(map(_stem, tables))
    others = [name for name in names if ending(name) in ENDINGS and _stem(name) not in stems]
    parts = in_parts([*tables], request.note, request.rules) if request.purpose == "train" else [[*tables]]
    return parts, others[:: 1 + len(others) // OTHERS_OPENED]


def _stem(name: str) -> str:
    """Return the name of a file without its folders and its `ending`."""
    return os.path.basename(name).lower().rpartition(ending(name) or ".")[0]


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


def _check_vectors(request: Request, file: TableFile, first: TableFile) -> None:
    """Refuse vectors of another length than the run has used, or than the `first` file has."""
    for name, elements in file.vectors.items():
        expected, where = len(first.vectors.get(name, elements)), first.path.name
        if request.schema is not None and any(one.startswith(f"{name}[") for one in _known_names(request)):
            expected, where = sum(one.startswith(f"{name}[") for one in request.schema.header), "training"
        if len(elements) != expected:
            raise UsageError(
                f"{file.path}: column {name} has vectors of {len(elements):,} numbers, expected {expected:,} as in "
                f"{where}"
            )


def _format_of(path: Path) -> str:
    """Return the name of a file's format in `FORMATS`, by its content."""
    head = head_of(path, 64)
    if head.startswith(b"PAR1") or (ending(path) in (".parquet", ".pq") and b"," not in head):
        return "parquet"
    if head.startswith(ARROW_MAGIC):
        return "arrow"
    if head.startswith(b"PK\3\4"):
        return "xlsx"
    return "json" if ending(path) in JSON_ENDINGS or re.match(rb'(\xef\xbb\xbf)?[\s\[]*\{\s*"', head) else "csv"

"""A table in one file or several, with what a sample says of its columns. Columns are found by name."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from mpitrain.data.loading.folders import ending, in_parts, note_others, walk
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.text_files import head_of
from mpitrain.data.readers.tables.cells import as_coded
from mpitrain.data.readers.tables.columns import NO_NAME, Profile, column_for, profiles_of
from mpitrain.data.readers.tables.delimited import Delimited
from mpitrain.data.readers.tables.formats import JsonLines, Parquet, open_workbook
from mpitrain.data.readers.tables.partitions import with_partitions
from mpitrain.data.readers.tables.prepare import Reading
from mpitrain.data.readers.tables.source import TableFile
from mpitrain.data.samples.report import Keys
from mpitrain.data.samples.schema import Column, ColumnKind
from mpitrain.data.wording import counted, find_name, listed, resolved
from mpitrain.errors import UsageError
from mpitrain.files import size

JSON_ENDINGS = frozenset((".jsonl", ".ndjson", ".json"))
ENDINGS = frozenset((".csv", ".tsv", ".tab", ".psv", ".parquet", ".pq", ".xlsx", ".xlsm", *JSON_ENDINGS))
SAMPLED = 8  # files of a folder

USUAL = ("label", "labels", "target", "class", "y")
"""A column of such a name is the target if --target names none."""

MOVIELENS = ("ratings.csv", "ratings.dat", "u.data")
"""The file of ratings in a folder of MovieLens, among its others."""


class Table:
    """The files of a request. `names` are those of the first. Make it on the whole team."""

    def __init__(self, request: Request):
        self.request, schema, options = request, request.schema, request.options
        known = [
            name for names in (options.target, options.inputs) for given in names for name in (given, *given.split(","))
        ]
        if schema is not None:
            known += [*schema.targets, *(column.name for column in schema.columns)]
        parts = request.once(self._files)
        self.files = [
            (_open(request, request.path / name, known), held) for held, part in enumerate(parts) for name in part
        ]
        if request.path.is_dir():
            self.files = with_partitions(request.path, self.files)
        self.source = self.files[0][0]
        request.format = self.source.format + (f", {len(self.files):,} files" if len(self.files) > 1 else "")
        for source, _ in self.files:
            self._name_columns(source)
        self.names = self.source.names
        self.profiles = [Profile(*profile) for profile in request.once(self._profiles)]
        others = dict.fromkeys(name for source, _ in self.files for name in source.names)
        if others := dict.fromkeys(name for name in others if not (self.has(name) or self.is_index(name))):
            request.note(
                f"{counted(len(others), 'column')} not used, since not in {self.source.path.name}: {listed(others)}"
            )

    def _profiles(self) -> list[Profile]:
        """Return the profiles of the columns, from the samples of some files, the first and the last among them."""
        last = len(self.files) - 1
        sources = [self.files[at][0] for at in sorted({step * last // (SAMPLED - 1) for step in range(SAMPLED)})]
        profiles = profiles_of(sources)
        if last == 0:
            return profiles
        with suppress(UsageError):  # of a first file without rows
            alone = profiles_of(sources[:1])  # each file may number its rows from 0
            profiles = [
                one._replace(counts_rows=one.counts_rows or first.counts_rows)
                for one, first in zip(profiles, alone, strict=True)
            ]
        return profiles

    def drop_unlabelled(self, targets: Sequence[str]) -> None:
        """Leave out the files to hold out if they lack the targets, like the test.csv of a competition."""
        held = [source for source, held in self.files if held]
        if held and not any(find_name(name, source.names) for source in held for name in targets):
            self.request.note(
                f"{held[0].path.name} has no {targets[0]}, and is not used: give it to `mpitrain predict`"
            )
            self.files = [(source, held) for source, held in self.files if not held]

    def check_plain(self, left_out: Sequence[str] = ()) -> None:
        """Raise `UsageError` if all that could be learnt from is in lists or objects."""
        nested = [self.names[place] for place in self.source.nested]
        plain = [
            name for name, one in zip(self.names, self.profiles, strict=True) if one.filled and not one.counts_rows
        ]
        if nested and len(set(plain) - set(left_out)) == 0:
            raise UsageError(
                f"{self.source.path}: lists or objects in {listed(nested)}, which are not read, expected rows of "
                f"numbers, dates or text; chats need a published --model that continues text, and images must be "
                f"files in a folder for each class"
            )

    def _files(self) -> list[list[str]]:
        request = self.request
        if not request.path.is_dir():
            size(request.path, "a table")
            return [[""]]
        names = list(walk(request.path))
        if rated := [name for name in MOVIELENS if name in names]:
            request.note(f"of {request.path.name}, only {rated[0]} is read")
            return [rated[:1]]
        endings = Counter(ending(name) for name in names if ending(name) in ENDINGS or "_TRAIN" in name)
        if not endings:
            raise UsageError(f"{request.path}: no tables, expected CSV, JSON Lines, Parquet or xlsx files")
        chosen = max(endings, key=lambda kind: (kind != ".json", endings[kind]))  # .json often only describes the data
        note_others([name for name in names if ending(name) != chosen], f"{chosen} files", request.note)
        names = [name for name in names if ending(name) == chosen]
        return in_parts(names, request.note) if request.purpose == "train" else [names]

    def _name_columns(self, source: TableFile) -> None:
        """Give a file without a header the run's names, by place. Refuse a name that two columns have."""
        schema = self.request.schema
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
        source.names = [
            name or ("" if place == 0 else f"column {place + 1}") for place, name in enumerate(source.names)
        ]

    def resolved(self, option: str, given: Sequence[str]) -> list[str]:
        """Return the columns that an option names. Raise `UsageError` for one that is not there."""
        where = f"the columns of {self.source.path}{'' if self.source.has_header else ', which has no header'}"
        if self.source.separator and self.source.has_header and any(name.isdigit() for name in given):
            where += " (with --header 0 they are 1, 2, ...)"
        return resolved(option, given, [name for name in self.names if name], where)

    def profile(self, name: str) -> Profile:
        """Return what the sample says of a column."""
        return self.profiles[self.place(self.source, name)]

    def is_index(self, name: str) -> bool:
        """Return whether a column is the one in which pandas or R number the rows."""
        return NO_NAME.fullmatch(name) is not None

    def has(self, name: str) -> bool:
        """Return whether the first file has a column of this name."""
        return find_name(name, self.names) is not None

    def place(self, source: TableFile, name: str) -> int:
        """Return the place of a column in a file. Raise `UsageError` if it has none of that name."""
        found = find_name(name, source.names)
        if found is None:
            like = "the run was trained with it" if source is self.source else f"{self.source.path.name} has it"
            there = (
                f"the columns {listed(source.names, 30)}"
                if source.has_header
                else f"no header and {len(source.names)} columns"
            )
            raise UsageError(f"{source.path}: no column {name}, expected it since {like}; the file has {there}")
        return source.names.index(found)

    def column(self, name: str, kind: ColumnKind, was: str = "") -> Column:
        """Return how a column is to be read as this kind. `was` is its spelling in the run."""
        place = self.place(self.source, name)
        if place in self.source.nested:
            self.check_plain([*self.resolved("--target", self.request.options.target), *USUAL])
            raise UsageError(
                f"{self.source.path}: column {name} holds {self.source.nested[place]}, expected numbers, dates or "
                f"text; leave it out with --ignore {name}"
            )
        return column_for(self.request, self.source, self.profiles, place, kind, was)

    def readings(self, columns: Sequence[Column]) -> list[Reading]:
        """Return where these columns are in each file."""
        return [
            Reading(source, {self.place(source, column.name): column for column in columns}, bool(held))
            for source, held in self.files
        ]

    def keys(self, names: Sequence[str]) -> Keys | None:
        """Return those of these columns that all files have, for the output of `predict`; None if there are none."""
        names = [name for name in names if all(find_name(name, source.names) is not None for source, _ in self.files)]

        def rows() -> Iterator[Sequence[str]]:
            for source, columns, _ in self.readings([Column(name, "category") for name in names]):
                for batch in (batch for task in range(source.tasks) for batch in source.batches(task, columns)):
                    coded = [as_coded(batch.cells[place]) for place in columns]
                    yield from zip(*([one.values[code] for code in one.codes.tolist()] for one in coded), strict=True)

        return Keys(tuple(names), rows) if names else None


def _open(request: Request, path: Path, known: Sequence[str]) -> TableFile:
    """Return the source for a file, by its content."""
    head = head_of(path, 64)
    if head.startswith(b"PAR1") or (ending(path) in (".parquet", ".pq") and b"," not in head):
        return Parquet(path)
    if head.startswith(b"PK\3\4"):
        return open_workbook(request, path, known)
    if ending(path) in JSON_ENDINGS or head.removeprefix(b"\xef\xbb\xbf").startswith(b'{"'):
        return JsonLines(request, path)
    return Delimited(request, path, known)

"""JSON Lines, in pieces that the members of a team parse on their own. JSON of other shapes is made into it first."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.unpack_limit import CELL, COLUMN, check_room
from mpitrain.data.editions import Rules
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import BLOCK, head_of, text_of_head
from mpitrain.data.readers.tables.cells import Cells, Coded, number_text
from mpitrain.data.readers.tables.json_shapes import DECODER, JsonDocument, is_chat, not_json
from mpitrain.data.readers.tables.lines import Lines, utf8_file
from mpitrain.data.readers.tables.source import MOST_TASKS, Batch, Findings, Record, TableFile, pieces_of, sampled
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, folded, listed, shortened
from mpitrain.errors import UsageError

CELLS_AT_ONCE = 1 << 22
NESTED: dict[type, str] = {list: "list", dict: "object"}


class JsonLines(TableFile):
    """A JSON file, whose columns are the keys of all its rows. Make it on the whole team.

    `known` are names that are expected among them.
    """

    format = "JSON Lines"
    _respelt: Mapping[str, str] = {}

    def __init__(self, request: Request, path: Path, known: Collection[str], found: Findings):
        self.path, self.word, self.rules = path, "line", request.rules
        what: list[Any] = [str(path.relative_to(request.path)), request.options.encoding]
        if found.of("has lines", lambda: request.once(lambda: _has_lines(path, request.options.encoding))):
            file = utf8_file(request, path, found)
        else:
            what += [sorted(known), request.options.sheet, request.options.header]
            entry = request.prepared(["json", what], partial(_convert, request, path, known))
            self.has_header, key = entry.about
            self.word, self.format, file = "object", f"JSON, key {key}" if key else "JSON", entry.folder / "lines"
        self.lines = Lines(request, path, file, found, quoted=False)
        self.pieces = len(self.lines.bounds) - 1
        self.tasks = min(self.pieces, MOST_TASKS)
        if self.pieces == 1:
            kinds = found.of("keys", partial(self._columns, request))
        else:  # they take a pass over the file, and do not depend on the options
            kinds = request.prepared(["keys", what], lambda draft: self._columns(request)).about
        self._respelt = found.of("respelt", partial(self._same_keys, request, kinds))
        kinds = {key: kind for key, kind in kinds.items() if key not in self._respelt}
        self.names = list(kinds)
        self.nested = {place: kind for place, kind in enumerate(kinds.values()) if kind}

    def _same_keys(self, request: Request, keys: Collection[str]) -> dict[str, str]:
        """Return for each key that is another in a second case, and never in one row with it, its first spelling.

        A run that has stored no roles has read them as two columns, and goes on so.
        """
        first = {folded(key): key for key in reversed(list(keys))}
        later = {key: first[folded(key)] for key in keys if key != first[folded(key)]}
        if (run := request.schema) is not None and not run.roles:
            used = {column.name for column in run.columns}
            later = {} if request.purpose == "train" else {key: later[key] for key in later.keys() - used}
        if not later:
            return {}

        def together(task: int) -> list[str]:
            rows = (row for piece in pieces_of(task, self.pieces) for row in self._records(piece)[0])
            spellings = ([folded(key) for key in row] for row in rows if not later.keys().isdisjoint(row))
            return list({key for row in spellings for key in row if row.count(key) > 1})

        different = {
            key for some in request.team.map("comparing the keys", together, range(self.tasks)) for key in some
        }
        later = {key: name for key, name in later.items() if folded(key) not in different}
        for key, name in list(later.items())[:5]:
            where = f"{self.path.name}: " * (self.path != request.path)
            request.note(f"{where}the key {key} is read as {name}, which other rows have in its place")
        return later

    def _columns(self, request: Request) -> dict[str, str]:
        """Return the keys in the order in which they come, each with "list" or "object" if it holds one, else ""."""
        if request.rules.judges_whole_columns:
            groups: Sequence[Sequence[int]] = [pieces_of(task, self.pieces) for task in range(self.tasks)]
        else:
            groups = [sampled(self.pieces)]
        kinds: dict[str, str] = {}
        rows = cells = 0
        for start in range(0, len(groups), 4 * request.team.size):  # in rounds, to refuse early
            some = groups[start : start + 4 * request.team.size]
            for own, more_rows, more_cells in request.team.map(f"looking at {self.path.name}", self._keys, some):
                kinds |= {key: kind for key, kind in own.items() if kind or key not in kinds}
                rows, cells = rows + more_rows, cells + more_cells
            self._check_size(rows, len(kinds), cells)
        if not rows:
            raise UsageError(f"{self.path}: empty, expected a JSON object on each line")
        if not request.rules.judges_whole_columns and self.pieces > 3:
            found = request.team.map("", self._keys, [pieces_of(task, self.pieces) for task in range(self.tasks)])
            if late := dict.fromkeys(key for own, _, _ in found for key in own if key not in kinds):
                request.note(f"{self.path.name}: {counted(len(late), 'key')} of few rows not used: {listed(late)}")
        return kinds

    def _keys(self, pieces: Sequence[int]) -> tuple[dict[str, str], int, int]:
        """Return the keys of these pieces, as `_columns` does, and how many rows and cells they have."""
        kinds: dict[str, str] = {}
        rows = cells = 0
        for piece in pieces:
            records, _ = self._records(piece)
            kinds |= {key: "" for key in dict.fromkeys(chain.from_iterable(records)) if key not in kinds}
            if not NESTED.keys().isdisjoint(map(type, chain.from_iterable(map(dict.values, records)))):
                pairs = chain.from_iterable(map(dict.items, records))
                kinds |= {key: NESTED[type(value)] for key, value in pairs if type(value) in NESTED}
            rows, cells = rows + len(records), cells + sum(map(len, records))
            self._check_size(rows, len(kinds), cells)
        return kinds, rows, cells

    def _check_size(self, rows: int, keys: int, cells: int) -> None:
        """Refuse too many keys, and too many cells that the table has and the file has not."""
        what = f"{counted(rows, 'row')} with {counted(keys, 'different key')}"
        check_room(self.path, COLUMN * keys + CELL * (rows * keys - cells), what=what)

    def _line(self, piece: int, before: int) -> int:
        return self.lines.line_at(self.lines.bounds[piece]) + before

    def _place(self, piece: int, before: int) -> str:
        return f"{self.word} {self._line(piece, before):,}"

    def _records(self, piece: int) -> tuple[list[dict[str, Any]], Sequence[int]]:
        """Return the rows of a piece, and how many of its lines come before each."""
        records, places = self._as_written(piece)
        if self._respelt:
            records = [{self._respelt.get(key, key): cell for key, cell in row.items()} for row in records]
        return records, places

    def _as_written(self, piece: int) -> tuple[list[dict[str, Any]], Sequence[int]]:
        text = self.lines.text(*self.lines.bounds[piece : piece + 2])
        lines = (text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text).split("\n")
        places = [before for before, line in enumerate(lines) if line and not line.isspace()]
        with suppress(ValueError, RecursionError):  # all at once is much faster; the loop below finds the line
            records = DECODER.decode("[{}]".format(",\n".join(map(lines.__getitem__, places))))
            if len(records) == len(places) and set(map(type, records)) <= {dict}:
                return records, places
        return [self._record(lines[before], piece, before) for before in places], places

    def _record(self, line: str, piece: int, before: int) -> dict[str, Any]:
        try:
            record = DECODER.decode(line)
        except (ValueError, RecursionError) as fault:
            raise not_json(self.path, fault, self._line(piece, before)) from None
        if isinstance(record, dict):
            return record
        if isinstance(record, list) and record and isinstance(record[0], dict) and record[0].keys() & {"role", "from"}:
            return {"messages": record}
        raise UsageError(
            f"{self.path}: {self._place(piece, before)} is {shortened(line.strip(), 40)!r}, expected a JSON object "
            f'such as {{"text": "..."}}; fix or remove it'
        )

    def _batches(self, pieces: Sequence[int], wanted: Mapping[int, Column | None]) -> Iterator[Batch]:
        step, names = 1 + CELLS_AT_ONCE // max(1, len(wanted)), [self.names[place] for place in wanted]
        for piece in pieces:
            records, lines = self._records(piece)
            for start in range(0, len(records), step):
                some = records[start : start + step]
                cells = dict(zip(wanted, _columns_of(some, names, wanted.values(), self.rules), strict=True))
                yield Batch(len(some), cells, partial(self._place_of_row, piece, lines[start : start + step]))

    def _place_of_row(self, piece: int, lines: Sequence[int], row: int) -> str:
        return self._place(piece, lines[row])

    def sample(self) -> Iterator[Batch]:
        plain = dict.fromkeys(place for place in range(len(self.names)) if place not in self.nested)
        return self._batches(sampled(self.pieces), plain)

    def most_rows(self, task: int) -> int:
        return sum(self.lines.count(*self.lines.bounds[piece : piece + 2]) for piece in pieces_of(task, self.pieces))

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        return self._batches(pieces_of(task, self.pieces), wanted)

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        for piece in pieces_of(task, self.pieces):
            for record, before in zip(*self._records(piece), strict=True):
                yield {name: record.get(name) for name in names}, partial(self._place, piece, before)


def _has_lines(path: Path, encoding: str | None) -> bool:
    """Return whether a file has several lines, and the first is a whole row."""
    for nbytes in (BLOCK // 16, 4 * BLOCK):
        head = head_of(path, nbytes)
        lines = text_of_head(head, encoding).replace("\r", "\n").strip().split("\n")
        lines = [line for line in lines if line.strip()]
        if len(lines) > 2 or len(head) < nbytes:
            break
    if len(lines) < 2:
        return False
    with suppress(ValueError, RecursionError):
        first = DECODER.decode(lines[0])
        return isinstance(first, dict) or is_chat(first)
    return False


def _convert(request: Request, path: Path, known: Collection[str], draft: Draft) -> Any:
    """Write a JSON file as JSON Lines. Return whether it names its columns, and the key that has its rows."""
    document = JsonDocument(request, path, known)
    draft.stream("lines", f"reading {path.name}", np.uint8, document.lines)
    return request.once(lambda: (document.has_header, document.key))


def _columns_of(
    records: list[dict[str, Any]], names: list[str], columns: Iterable[Column | None], rules: Rules
) -> Iterator[Cells]:
    """Yield the cells of these keys. If most rows lack most of them, only those that are there are looked at."""
    if 4 * sum(map(len, records)) > len(records) * len(names):
        for name, column in zip(names, columns, strict=True):
            yield _cells([record.get(name) for record in records], column, rules)
        return
    rows_with = defaultdict(list)
    for row, record in enumerate(records):
        for name in record:
            rows_with[name].append(row)
    for name, column in zip(names, columns, strict=True):
        rows = rows_with[name]
        cells = _cells([*(records[row][name] for row in rows), *[None] * (len(rows) < len(records))], column, rules)
        places = np.full(len(records), len(rows))
        places[rows] = range(len(rows))
        yield Coded(cells.codes[places], cells.values) if isinstance(cells, Coded) else cells[places]


def _cells(values: list[Any], column: Column | None, rules: Rules) -> Cells:
    """Return the values of a key as numbers if they are, and the `column` would read their text so; else as text."""
    kinds = set(map(type, values))
    if kinds == {str}:
        return Coded.of(values)
    as_numbers = column is not None and column.kind == "number" and column.spelling in ("", ".")
    if as_numbers and kinds <= {int, float, type(None)}:
        with suppress(OverflowError):
            return np.array(values, np.float64) + 0.0  # without -0.0, as from text
    if column is not None and column.spelling == "," and rules.trusts_typed_cells:
        values = [number_text(one).replace(".", ",") if type(one) is float else one for one in values]
    return Coded.of(["" if one is None else number_text(one) if type(one) is float else str(one) for one in values])

"""Turn the cells of a table into one array of float64 in the cache, with a row for each sample.

A number stays itself, a date becomes days since 1970, and what is missing NaN. A category becomes its place among the
sorted ones, or -1. A text takes two columns: where its ids begin and end in a second array.

Each task writes its rows where they belong if every line is a row and the sample has shown all categories. If that
turns out to be wrong, a second round copies the rows to their right places, with the right numbers of categories.
"""

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables import cells
from mpitrain.data.readers.tables.source import Batch, TableFile
from mpitrain.data.samples.schema import Column
from mpitrain.data.text.corpus import identity_of, join_scratch
from mpitrain.data.text.tokenizer import Bytes
from mpitrain.data.wording import counted, listed, shortened
from mpitrain.errors import UsageError

LARGEST = float(np.finfo(np.float32).max)
AT_ONCE = 1 << 18  # cells

AS_WRITTEN = "as written"
"""The spelling of a target in which NA is a class, and only an empty cell is missing."""


class Reading(NamedTuple):
    """A file, and the wanted columns by their places in it. A column's `values` are the categories of the sample."""

    source: TableFile
    columns: dict[int, Column]
    held_out: bool


class Prepared(NamedTuple):
    """A table as numbers. The first `train` rows are from the files to train on."""

    cells: np.ndarray
    train: int
    categories: list[dict[str, int]]  # of each column: how often each occurs, in their order
    missing: list[int]  # cells, of each column
    ids: np.ndarray  # of all texts
    longest: int  # text
    identity: Any

    @property
    def parts(self) -> list[np.ndarray]:
        """The rows to train on and those held out, if the files come split; else all."""
        split = 0 < self.train < len(self.cells)
        return [self.cells[: self.train], self.cells[self.train :]] if split else [self.cells]


class Conversion(NamedTuple):
    """What is made of a table's columns.

    The last `targets` are what is predicted: a row that lacks one is left out. With a `tokenizer` the first is a text,
    or of a `pair` the first two; with `ends`, each text is marked as a document.
    """

    targets: int
    tokenizer: Bytes | None = None
    ends: bool = False
    pair: bool = False

    @property
    def texts(self) -> int:
        """The number of columns that are texts."""
        return 0 if self.tokenizer is None else 1 + self.pair


def prepare(request: Request, readings: Sequence[Reading], conversion: Conversion) -> Prepared:
    """Return the table in the cache. Call it on the whole team."""
    files = [
        [str(source.path.relative_to(request.path)), source.format, source.names, held, list(columns.items())]
        for source, columns, held in readings
    ]
    tokenizer, options = conversion.tokenizer and identity_of(conversion.tokenizer), request.options
    identity = ["table", files, conversion.targets, tokenizer, conversion.ends, options.encoding, options.header]
    entry = request.prepared(identity, lambda draft: _make(request, readings, conversion, draft))
    return Prepared(entry.arrays["cells"], ids=entry.arrays.get("ids", np.empty(0)), identity=identity, **entry.about)


def _make(request: Request, readings: Sequence[Reading], conversion: Conversion, draft: Draft) -> dict[str, Any]:
    tasks = [(reading, task) for reading in readings for task in range(reading.source.tasks)]
    columns, team = list(readings[0].columns.values()), request.team
    width = len(columns) + conversion.texts
    most = team.map("counting the rows", lambda pair: pair[0].source.most_rows(pair[1]), tasks)
    guessed = np.cumsum([0, *most]).tolist()
    draft.allocate("cells", (guessed[-1], width), np.float64)

    def parse(number: int) -> dict[str, Any]:
        reading, task = tasks[number]
        parser = Parser(draft, conversion, reading, number, range(guessed[number], guessed[number + 1]))
        for batch in reading.source.batches(task, reading.columns):
            parser.add(batch)
        return parser.finish()

    found = team.map(f"reading {request.path.name}", parse, range(len(tasks)))
    starts = np.cumsum([0, *(one["rows"] for one in found)]).tolist()
    if dropped := sum(one["dropped"] for one in found):
        names = " or ".join(column.name for column in columns[-conversion.targets :])
        if starts[-1] == 0:
            raise UsageError(f"{request.path}: no row has a {names}, expected one in each; choose another --target")
        first = next(one["first_dropped"] for one in found if one["dropped"])
        words = sorted({word for one in found for word in one["no_class"]})
        kept = f" ({listed(words)} counts as none; --categories {names} makes it a class)" * bool(words)
        request.note(f"{counted(dropped, 'row')} without {names} left out{kept}; the first is {first}")
    categories = request.once(lambda: _merged(draft, len(tasks), len(columns)))
    as_sampled = all(list(counts) == list(column.values) for counts, column in zip(categories, columns, strict=True))
    if as_sampled and starts[:-1] == guessed[:-1] and conversion.tokenizer is None:
        draft.shorten("cells", starts[-1])
    else:
        _move(draft, guessed, starts, categories, [one["ids"] for one in found])
    if conversion.tokenizer is not None:
        join_scratch(draft, "ids", conversion.tokenizer.dtype, [one["ids"] for one in found])
    return {
        "train": sum(one["rows"] for one, (reading, _) in zip(found, tasks, strict=True) if not reading.held_out),
        "categories": categories,
        "missing": np.sum([one["missing"] for one in found], axis=0).tolist(),
        "longest": max(one["longest"] for one in found),
    }


def _categories_of(draft: Draft, task: int) -> list[dict[str, int]]:
    """Return for each column the categories of a task, in the order of its numbers, with their counts."""
    return list(json.loads((draft.scratch / f"{task}.json").read_bytes()))


def _merged(draft: Draft, tasks: int, columns: int) -> list[dict[str, int]]:
    """Return for each column how often each category occurs in all tasks, in the order of the categories."""
    totals: list[Counter[str]] = [Counter() for _ in range(columns)]
    for task in range(tasks):
        for total, own in zip(totals, _categories_of(draft, task), strict=True):
            total.update(own)
    return [{name: total[name] for name in cells.in_order(+total)} for total in totals]


def _move(
    draft: Draft, guessed: list[int], starts: list[int], categories: list[dict[str, int]], ids: list[int]
) -> None:
    """Copy each task's rows from where they were `guessed` to where they start, and correct the numbers in them."""
    (_, width), _ = draft.arrays["cells"]
    texts = width - len(categories)  # each text takes one more column
    numbers = [{name: number for number, name in enumerate(counts)} for counts in categories]
    first_ids, old = np.cumsum([0, *ids]), draft.scratch / "cells"
    draft.team.once(lambda: str((draft.folder / "cells").rename(old)))
    draft.allocate("cells", (starts[-1], width), np.float64)

    def copy(task: int) -> None:
        met = {at: names for at, names in enumerate(_categories_of(draft, task)) if names}
        lookups = {at + texts: np.array([*(numbers[at].get(name, -1) for name in met[at]), -1]) for at in met}
        step = max(1, AT_ONCE // width)
        with old.open("rb") as file:
            file.seek(8 * width * guessed[task])
            for start in range(starts[task], starts[task + 1], step):
                rows = np.fromfile(file, np.float64, min(step, starts[task + 1] - start) * width).reshape(-1, width)
                for at, lookup in lookups.items():
                    rows[:, at] = lookup[rows[:, at].astype(np.intp)]
                rows[:, : 2 * texts] += first_ids[task]
                draft.write("cells", start, rows)

    draft.team.map("joining the pieces", copy, range(len(ids)))


class Parser:
    """Converts the batches of task `number`, and writes their rows to its `room` in the array of cells."""

    def __init__(self, draft: Draft, conversion: Conversion, reading: Reading, number: int, room: range):
        self.draft, self.conversion, self.number, self.room = draft, conversion, number, room
        self.source, self.columns = reading.source, reading.columns
        # For each column the task's numbers of the categories, and how often it has met each.
        self.known = [{name: at for at, name in enumerate(column.values)} for column in self.columns.values()]
        self.counts = [np.zeros(len(known), np.int64) for known in self.known]
        self.missing = np.zeros(len(self.columns), np.int64)
        self.rows = self.ids = self.longest = self.dropped = 0
        self.first_dropped = ""
        self.no_class: list[str] = []  # the words for which rows were dropped

    def add(self, batch: Batch) -> None:
        """Convert and write a batch."""
        targets = self.conversion.targets
        converted = [
            _converted(self.source, batch, place, column, self.known[at], is_target=at >= len(self.known) - targets)
            for at, (place, column) in enumerate(self.columns.items())
        ]
        gaps = [np.isnan(values) if values.dtype.kind == "f" else values < 0 for values in converted]
        if targets and (lacking := np.any(gaps[-targets:], axis=0)).any():
            if not self.dropped:
                self.first_dropped = f"{batch.place(int(lacking.argmax()))} of {self.source.path.name}"
            self.dropped += int(lacking.sum())
            *_, (place, last) = self.columns.items()
            if last.kind == "category" and last.spelling != AS_WRITTEN and not all(map(str.isdigit, self.known[-1])):
                words = map(cells.canonical, cells.as_coded(batch.cells[place]).values)
                self.no_class = sorted({*self.no_class, *cells.NO_CLASS.intersection(words)} - {""})
            converted, gaps = ([values[~lacking] for values in both] for both in (converted, gaps))
        self.missing += [np.count_nonzero(gap) for gap in gaps]
        for at, column in enumerate(self.columns.values()):
            if column.kind == "category":
                more = np.bincount(converted[at] + 1, minlength=len(self.known[at]) + 1)[1:]
                self.counts[at] = more + np.pad(self.counts[at], (0, len(more) - len(self.counts[at])))
        if self.conversion.tokenizer is not None:
            spans: list[np.ndarray] = []
            for place, codes in zip(self.columns, converted[: self.conversion.texts], strict=False):
                spans += self._spans(self.conversion.tokenizer, cells.as_coded(batch.cells[place]).values, codes)
            converted[: self.conversion.texts] = spans
        if self.rows + len(converted[0]) > len(self.room):
            raise UsageError(f"{self.source.path}: more rows than were counted; if it is being written, start again")
        self.draft.write("cells", self.room.start + self.rows, np.stack(converted, axis=1, dtype=np.float64))
        self.rows += len(converted[0])

    def _spans(self, tokenizer: Bytes, texts: list[str], codes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Write the ids of these texts to the task's scratch file. Return where each begins and ends in it."""
        encoded = tokenizer.encode([*texts, ""])
        encoded = [
            np.concatenate([tokenizer.begin, ids, tokenizer.end]) if self.conversion.ends and len(ids) else ids
            for ids in encoded
        ]
        lengths = np.array([len(ids) for ids in encoded])[codes]
        stops = self.ids + np.cumsum(lengths)
        with self.draft.writing(), (self.draft.scratch / str(self.number)).open("ab") as file:
            file.writelines(encoded[code].tobytes() for code in codes.tolist())
        self.ids, self.longest = self.ids + int(lengths.sum()), max(self.longest, int(lengths.max(initial=0)))
        return stops - lengths, stops

    def finish(self) -> dict[str, Any]:
        """Write the task's categories to a scratch file, and return its counts."""
        met = [
            dict(zip(known, counts.tolist(), strict=True))
            for known, counts in zip(self.known, self.counts, strict=True)
        ]
        with self.draft.writing():
            (self.draft.scratch / f"{self.number}.json").write_text(json.dumps(met))
        found = {
            name: getattr(self, name) for name in ("rows", "ids", "longest", "dropped", "first_dropped", "no_class")
        }
        return found | {"missing": self.missing.tolist()}


def _converted(
    source: TableFile, batch: Batch, place: int, column: Column, own: dict[str, int], is_target: bool
) -> np.ndarray:
    """Return the cells of a column as float64; categories as their numbers in `own`, texts as their codes, or -1."""
    some = batch.cells[place]
    if column.kind in ("category", "text"):
        coded = cells.as_coded(some)
        if column.kind == "text":
            return np.array([code if text else -1 for code, text in enumerate(coded.values)], np.intp)[coded.codes]
        absent = cells.NO_CLASS if is_target and column.spelling != AS_WRITTEN else ("",)
        names = map(cells.canonical, coded.values)
        return np.array([-1 if name in absent else own.setdefault(name, len(own)) for name in names], np.intp)[
            coded.codes
        ]
    if isinstance(some, np.ndarray) and some.dtype.kind == ("f" if column.kind == "number" else "M"):
        values = some if column.kind == "number" else cells.days_of(some)
    else:
        coded = cells.as_coded(some)
        try:
            if column.kind == "number":
                values = cells.numbers(coded.values, column.spelling, column.unit)[coded.codes]
            else:
                values = cells.dates(coded.values, column.spelling)[coded.codes]
        except cells.BadCell as bad:
            where, text = batch.place(int(np.argmax(coded.codes == bad.place))), shortened(coded.values[bad.place], 40)
            like = {
                "": " such as 1.5",
                ".": " such as 1.5",
                ",": " such as 1,5",
                "dmy": " with the day first",
                "mdy": " with the month first",
            }
            remedy = (
                "remove the row" if is_target else f"train with --ignore {column.name} or --categories {column.name}"
            )
            if column.kind == "number" and not column.spelling and cells.number(text, ",") is not None:
                remedy = "name the decimal mark with --decimal . or --decimal ,"
            raise UsageError(
                f"{source.path}: {where}, column {column.name}: {text!r}, expected a {column.kind}"
                f"{like.get(column.spelling, '')} or an empty cell; mend it, or {remedy}"
            ) from None
    if len(values) and max(np.fmax.reduce(values), -np.fmin.reduce(values)) > LARGEST:
        row = int(np.argmax(abs(values) > LARGEST))
        raise UsageError(
            f"{source.path}: {batch.place(row)}, column {column.name}: {values[row]:g}, expected a finite number below "
            f"3e38 or an empty cell; mend it"
        )
    return values

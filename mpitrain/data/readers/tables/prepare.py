"""Turn the cells of a table into one array of float64 in the cache, with a row for each sample.

A number stays itself, a date becomes days since 1970, and what is missing NaN. A category becomes its place among the
sorted ones, or -1. A text takes two columns: where its ids begin and end in a second array.

Each task writes its rows where they belong if every line is a row and the sample has shown all categories. If that
turns out to be wrong, a second round copies the rows to their right places, with the right numbers of categories.

A word among numbers or dates counts as missing. Any other cell that does not fit its column is a fault. Both are
reported to the caller, who may have judged the column by a sample.
"""

import json
import os
import shlex
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.unpack_limit import check_room
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables import cells, dates
from mpitrain.data.readers.tables.extents import Extent
from mpitrain.data.readers.tables.source import Batch, TableFile
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.text.corpus import identity_of, join_scratch
from mpitrain.data.text.tokenizer import Bytes
from mpitrain.data.wording import counted, listed, shortened
from mpitrain.errors import UsageError

LARGEST = float(np.finfo(np.float32).max)
AT_ONCE = 1 << 18  # cells
KEPT_FREE = 1 << 23  # bytes
MOST_WORDS, OTHER_WORDS = 20, "..."  # of a column of numbers: those that are counted apart, and the name of all others

EXAMPLES = {
    "": " such as 1.5",
    ".": " such as 1.5",
    ",": " such as 1,5",
    "dmy": " with the day first",
    "mdy": " with the month first",
}
"""How a message describes each spelling."""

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
    words: list[dict[str, int]]  # of each column of numbers or dates: how often some of its words occur
    faults: list[tuple[int, str]]  # columns with a cell that does not fit, and the message; then there are no rows
    notes: list[str]
    fractions: list[int]  # the columns without a decimal mark that have other numbers than whole ones
    extents: list[list[Any]]  # of each column, as `Extent.to_list` gives them
    trained: list[dict[str, int]]  # the `categories` of the files to train on; an empty list if none is held out
    trained_missing: list[int]  # the `missing` cells of the files to train on

    @property
    def parts(self) -> list[np.ndarray]:
        """The rows to train on and those held out, if the files come split; else all."""
        split = 0 < self.train < len(self.cells)
        return [self.cells[: self.train], self.cells[self.train :]] if split else [self.cells]


class Conversion(NamedTuple):
    """What is made of a table's columns.

    The last `targets` are what is predicted: a row that lacks one is left out. With a `tokenizer` the first is a text,
    or of a `pair` the first two; with `ends`, each text is marked as a document. In files that
    are held out, a last target of `no_label` is missing.
    """

    targets: int
    tokenizer: Bytes | None = None
    ends: bool = False
    pair: bool = False
    no_label: tuple[str | float, ...] = ()

    @property
    def texts(self) -> int:
        """The number of columns that are texts."""
        return 0 if self.tokenizer is None else 1 + self.pair


def identity_of_files(request: Request, readings: Sequence[Reading]) -> list[Any]:
    """Return all that the cells of these readings depend on besides the source, for the cache."""
    files = [
        [os.path.relpath(source.path, request.path), source.format, source.names, held, list(columns.items())]
        for source, columns, held in readings
    ]
    return [files, request.options.encoding, request.options.header, request.options.decimal]


def prepare(request: Request, readings: Sequence[Reading], conversion: Conversion) -> Prepared:
    """Return the table in the cache. Call it on the whole team."""
    tokenizer = conversion.tokenizer and identity_of(conversion.tokenizer)
    identity = ["table", identity_of_files(request, readings), conversion._replace(tokenizer=None), tokenizer]
    entry = request.prepared(identity, lambda draft: _make(request, readings, conversion, draft))
    return Prepared(entry.arrays["cells"], ids=entry.arrays.get("ids", np.empty(0)), identity=identity, **entry.about)


def _make(request: Request, readings: Sequence[Reading], conversion: Conversion, draft: Draft) -> dict[str, Any]:
    tasks = [(reading, task) for reading in readings for task in range(reading.source.tasks)]
    columns, team = list(readings[0].columns.values()), request.team
    width = len(columns) + conversion.texts
    most = team.map("counting the rows", lambda pair: pair[0].source.most_rows(pair[1]), tasks)
    guessed = np.cumsum([0, *most]).tolist()
    request.once(lambda: check_room(request.path, 8 * guessed[-1] * width, on_disk=True))
    draft.allocate("cells", (guessed[-1], width), np.float64)

    def parse(number: int) -> dict[str, Any]:
        reading, task = tasks[number]
        parser = Parser(draft, conversion, reading, number, range(guessed[number], guessed[number + 1]))
        for batch in reading.source.batches(task, reading.columns):
            parser.add(batch, words_are_missing=request.rules.judges_whole_columns)
        return parser.finish()

    np.empty(KEPT_FREE, np.uint8)  # after it has freed this, glibc keeps the buffers of a batch for the next one
    found = team.map(f"reading {request.path.name}", parse, range(len(tasks)))
    starts = np.cumsum([0, *(one["rows"] for one in found)]).tolist()
    faults = [fault for one in found for fault in one["faults"]]
    words: list[Counter[str]] = [Counter() for _ in columns]
    for at, counts in (pair for one in found for pair in one["words"]):
        words[at].update(counts)
    notes = list(dict.fromkeys(note for one in found for note in one["notes"]))[:2]
    about: dict[str, Any] = {"words": words, "faults": faults[:1] + list(dict(faults).items()), "notes": notes}
    about["fractions"] = sorted({at for one in found for at in one["fractions"]})
    about["extents"] = [Extent.of_lists(own).to_list() for own in zip(*(one["extents"] for one in found), strict=True)]
    own = [one for one, (reading, _) in zip(found, tasks, strict=True) if not reading.held_out]  # they come first
    about["trained_missing"] = np.sum([[0] * len(columns), *(one["missing"] for one in own)], axis=0).tolist()
    about["trained"] = request.once(lambda: _merged(draft, len(own), len(columns))) if len(own) < len(found) else []
    if faults:
        draft.shorten("cells", 0)
        return about | {"train": 0, "categories": [], "missing": [], "longest": 0}
    if dropped := sum(one["dropped"] for one in found):
        names = " or ".join(column.name for column in columns[-conversion.targets :])
        if starts[-1] == 0:
            raise UsageError(f"{request.path}: no row has a {names}, expected one in each; choose another --target")
        first = next(one["first_dropped"] for one in found if one["dropped"])
        absent = sorted({word for one in found for word in one["no_class"]})
        kept = f" ({listed(absent)} counts as none; --categories {names} makes it a class)" * bool(absent)
        notes.append(f"{counted(dropped, 'row')} without {names} left out{kept}; the first is {first}")
    categories = request.once(lambda: _merged(draft, len(tasks), len(columns)))
    as_sampled = all(list(counts) == list(column.values) for counts, column in zip(categories, columns, strict=True))
    if as_sampled and starts[:-1] == guessed[:-1] and conversion.tokenizer is None:
        draft.shorten("cells", starts[-1])
    else:
        _move(draft, guessed, starts, categories, [one["ids"] for one in found])
    if conversion.tokenizer is not None:
        join_scratch(draft, "ids", conversion.tokenizer.dtype, [one["ids"] for one in found])
    return about | {
        "train": sum(one["rows"] for one in own),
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
            if own:
                total.update(own)
    return [{name: total[name] for name in cells.in_order(+total)} if total else {} for total in totals]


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
        self.no_label = conversion.no_label if reading.held_out else ()
        # For each column the task's numbers of the categories, and how often it has met each.
        self.known = [{name: at for at, name in enumerate(column.values)} for column in self.columns.values()]
        self.counts = {
            at: np.zeros(0, np.int64) for at, one in enumerate(self.columns.values()) if one.kind == "category"
        }
        self.missing = np.zeros(len(self.columns), np.int64)
        self.extents = [Extent() for _ in self.columns]
        self.rows = self.ids = self.longest = self.dropped = 0
        self.first_dropped = ""
        self.no_class: list[str] = []  # the words for which rows were dropped
        self.words: defaultdict[int, Counter[str]] = defaultdict(Counter)
        self.faults: dict[int, str] = {}
        self.notes: list[str] = []
        self.fractions: list[int] = []
        # The columns of a text file that have had only whole numbers.
        self._whole = [at for at, one in enumerate(self.columns.values()) if one.kind == "number" and not one.spelling]
        self._whole *= bool(self.source.separator)

    def add(self, batch: Batch, words_are_missing: bool) -> None:
        """Convert and write a batch."""
        targets, width = self.conversion.targets, len(self.columns)
        self.notes = [*self.notes, *batch.notes][:2]
        rows, coded = np.empty((batch.rows, width)), {}  # categories and texts are -1 if missing
        lacking = np.zeros(batch.rows, bool)
        for at, (place, column) in enumerate(self.columns.items()):
            if column.kind in ("category", "text"):
                values = coded[at] = self._codes(at, column, cells.as_coded(batch.cells[place]))
            else:
                written = dates.as_written(column)
                values = self._values(at, written, batch, batch.cells[place], words_are_missing)
                if self.no_label and at == width - 1:
                    values = np.where(np.isin(values, self.no_label), np.nan, values)
                self._measure(at, column, batch, values)
                values = values if written is column else values - dates.EXCEL_1970
            rows[:, at] = values
            if at >= width - targets:
                lacking |= values < 0 if at in coded else np.isnan(values)
        if self.faults:
            return
        if self._whole:
            some = rows[:, self._whole]
            found = {self._whole[at] for at in np.flatnonzero((np.floor(some) < some).any(axis=0)).tolist()}
            self.fractions, self._whole = [*self.fractions, *found], [at for at in self._whole if at not in found]
        if lacking.any():
            self._count_dropped(batch, lacking)
            rows, coded = rows[~lacking], {at: codes[~lacking] for at, codes in coded.items()}
        self.missing += np.bincount(np.flatnonzero(np.isnan(rows)) % width, minlength=width)
        for at, codes in coded.items():
            self.missing[at] += np.count_nonzero(codes < 0)
        for at, counts in self.counts.items():
            self.counts[at] = np.bincount(coded[at] + 1, minlength=len(self.known[at]) + 1)[1:]
            self.counts[at][: len(counts)] += counts
        if self.conversion.tokenizer is not None:
            spans: list[np.ndarray] = []
            for at, place in zip(range(self.conversion.texts), self.columns, strict=False):
                spans += self._spans(self.conversion.tokenizer, cells.as_coded(batch.cells[place]).values, coded[at])
            rows = np.column_stack([*spans, rows[:, self.conversion.texts :]])
        if self.rows + len(rows) > len(self.room):
            raise UsageError(f"{self.source.path}: more rows than were counted; if it is being written, start again")
        self.draft.write("cells", self.room.start + self.rows, rows)
        self.rows += len(rows)

    def _is_target(self, at: int) -> bool:
        return at >= len(self.columns) - self.conversion.targets

    def _codes(self, at: int, column: Column, coded: cells.Coded) -> np.ndarray:
        """Return the task's numbers of categories, or the codes of texts; -1 for what is missing."""
        if column.kind == "text":
            return np.array([code if text else -1 for code, text in enumerate(coded.values)], np.intp)[coded.codes]
        absent, own = {""}, self.known[at]
        if self._is_target(at):
            absent = {*(absent if column.spelling == AS_WRITTEN else cells.NO_CLASS), *map(str, self.no_label)}
        names = map(cells.canonical, coded.values)
        numbers = np.array([-1 if name in absent else own.setdefault(name, len(own)) for name in names], np.intp)
        return numbers.take(coded.codes, mode="wrap")  # which is faster than checking

    def _values(self, at: int, column: Column, batch: Batch, some: cells.Cells, words_are_missing: bool) -> np.ndarray:
        """Return the numbers or days in some cells of a column. Record its words, and its first fault."""
        if isinstance(some, np.ndarray) and some.dtype.kind == ("f" if column.kind == "number" else "M"):
            return some if column.kind == "number" else dates.days_of(some)
        codes, texts = cells.as_coded(some)
        if column.kind == "number":
            values, others = cells.numbers(texts, column.spelling, column.unit)
        else:
            values, others = dates.dates(texts, column.spelling)
        bad = next((code for code in others if not (words_are_missing and cells.is_word(texts[code]))), None)
        if bad is not None and at not in self.faults:
            where = batch.place(int(np.argmax(codes == bad)))
            self.faults[at] = f"{self.source.path}: {where}, {_misfit(column, texts[bad], self._is_target(at))}"
        elif others:
            counts, words = np.bincount(codes), self.words[at]
            for code in others:
                word = shortened(texts[code].strip(), 40)
                words[word if word in words or len(words) < MOST_WORDS else OTHER_WORDS] += int(counts[code])
        return values[codes]

    def _measure(self, at: int, column: Column, batch: Batch, values: np.ndarray) -> None:
        """Add some numbers to the extent of their column. Record a fault for one that float32 cannot hold."""
        if self.extents[at].add(values) > LARGEST and at not in self.faults:
            row = int(np.argmax(abs(values) > LARGEST))
            self.faults[at] = (
                f"{self.source.path}: {batch.place(row)}, column {column.name}: {values[row]:g}, expected a finite "
                f"number below 3e38 or an empty cell; fix it, or make it a missing one with --missing {values[row]}"
            )

    def _count_dropped(self, batch: Batch, lacking: np.ndarray) -> None:
        """Record the rows that lack a target, and the words that stood for none."""
        if not self.dropped:
            self.first_dropped = f"{batch.place(int(lacking.argmax()))} of {self.source.path.name}"
        self.dropped += int(lacking.sum())
        place, last = next(reversed(self.columns.items()))
        if last.kind == "category" and last.spelling != AS_WRITTEN and not all(map(str.isdigit, self.known[-1])):
            words = map(cells.canonical, cells.as_coded(batch.cells[place]).values)
            self.no_class = sorted({*self.no_class, *cells.NO_CLASS.intersection(words)} - {""})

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
        met: list[dict[str, int]] = [{} for _ in self.known]
        for at, counts in self.counts.items():
            met[at] = dict(zip_longest(self.known[at], counts.tolist(), fillvalue=0))  # type: ignore[arg-type]
        with self.draft.writing():
            (self.draft.scratch / f"{self.number}.json").write_text(json.dumps(met))
        plain = ("rows", "ids", "longest", "dropped", "first_dropped", "no_class", "notes", "fractions")
        return {name: getattr(self, name) for name in plain} | {
            "missing": self.missing.tolist(),
            "extents": [extent.to_list() for extent in self.extents],
            "words": list(self.words.items()),
            "faults": list(self.faults.items()),
        }


def _misfit(column: Column, text: str, is_target: bool) -> str:
    """Return what to say of a cell that is not what its column holds."""
    name = shlex.quote(column.name)
    remedy = "remove the row" if is_target else f"train with --ignore {name} or --categories {name}"
    if column.kind == "number" and not column.spelling and cells.number(text, ",") is not None:
        remedy = "name the decimal mark with --decimal . or --decimal ,"
    like = EXAMPLES.get(column.spelling, "") + f" {column.unit}" * bool(column.unit)
    return (
        f"column {column.name}: {shortened(text, 40)!r}, expected a {column.kind}{like} or an empty cell; fix it, or "
        f"{remedy}"
    )

"""Turn the cells of a table into one array of float64 in the cache, with a row for each sample.

A number stays itself, a date becomes days since 1970, and what is missing NaN. A category becomes its place among the
sorted ones, or -1. A text takes two columns: where its ids begin and end in a second array.

The team does it in two rounds. First each task parses its rows into a scratch file, with its own numbers for the
categories that it meets. Then all counts and categories are known, and each task copies its rows to their place.
"""

import json
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.cache import Draft
from mpitrain.data.corpus import identity_of, join_scratch
from mpitrain.data.request import Request
from mpitrain.data.schema import Column
from mpitrain.data.tables import cells
from mpitrain.data.tables.source import Batch, Source
from mpitrain.data.tokenizer import Bytes
from mpitrain.data.wording import counted, shortened
from mpitrain.errors import UsageError

LARGEST = float(np.finfo(np.float32).max)
AT_ONCE = 1 << 18  # cells


class Reading(NamedTuple):
    """A file, and for each wanted column its place there and how it is spelled there."""

    source: Source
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


def prepare(
    request: Request, readings: Sequence[Reading], targets: int, tokenizer: Bytes | None = None, ends: bool = False
) -> Prepared:
    """Return the table in the cache. Call it on the whole team.

    The last `targets` columns are what is predicted: a row that lacks one is left out. With a `tokenizer` the first
    column is a text; with `ends`, the end of a document follows each.
    """
    tasks = [(reading, task) for reading in readings for task in range(reading.source.tasks)]
    columns = list(readings[0].columns.values())
    width = len(columns) + (tokenizer is not None)

    def make(draft: Draft) -> dict[str, Any]:
        def parse(number: int) -> dict[str, Any]:
            return _parse(draft, number, *tasks[number], targets, tokenizer, ends)

        found = request.team.map(f"reading {request.path.name}", parse, range(len(tasks)))
        starts, first_ids = (np.cumsum([0, *(one[key] for one in found)]).tolist() for key in ("rows", "ids"))
        if dropped := sum(one["dropped"] for one in found):
            names, first = (
                " or ".join(column.name for column in columns[-targets:]),
                next(filter(None, (one["first_dropped"] for one in found))),
            )
            if starts[-1] == 0:
                raise UsageError(f"{request.path}: no row has a {names}, expected one in each; choose another --target")
            request.note(f"{counted(dropped, 'row')} without {names} left out; the first is {first}")
        categories = request.once(lambda: _merged(draft, len(tasks), len(columns)))
        numbers = [{name: number for number, name in enumerate(counts)} for counts in categories]
        draft.allocate("cells", (starts[-1], width), np.float64)

        def place(number: int) -> None:
            own = json.loads((draft.scratch / f"{number}.json").read_bytes())
            lookups = {
                at: np.array([*(numbers[at][name] if count else -1 for name, count in own[at].items()), -1])
                for at in range(len(own))
                if own[at]
            }
            with (draft.scratch / f"{number}.cells").open("rb") as file:
                for start in range(starts[number], starts[number + 1], step := max(1, AT_ONCE // width)):
                    rows = np.fromfile(file, np.float64, step * width).reshape(-1, width)
                    for at, lookup in lookups.items():
                        rows[:, at + width - len(columns)] = lookup[rows[:, at + width - len(columns)].astype(np.intp)]
                    if tokenizer is not None:
                        rows[:, :2] += first_ids[number]
                    draft.write("cells", start, rows)
            (draft.scratch / f"{number}.cells").unlink()

        request.team.map("joining the pieces", place, range(len(tasks)))
        if tokenizer is not None:
            join_scratch(draft, "ids", tokenizer.dtype, [one["ids"] for one in found])
        return {
            "train": sum(one["rows"] for one, (reading, _) in zip(found, tasks, strict=True) if not reading.held_out),
            "categories": categories,
            "missing": np.sum([one["missing"] for one in found], axis=0).tolist(),
            "longest": max(one["longest"] for one in found),
        }

    files = [
        [
            str(one.source.path.relative_to(request.path)),
            one.source.format,
            one.source.names,
            one.held_out,
            list(one.columns.items()),
        ]
        for one in readings
    ]
    options = request.options
    identity = ["table", files, targets, tokenizer and identity_of(tokenizer), ends, options.encoding, options.header]
    entry = request.prepared(identity, make)
    return Prepared(entry.arrays["cells"], ids=entry.arrays.get("ids", np.empty(0)), identity=identity, **entry.about)


def _merged(draft: Draft, tasks: int, columns: int) -> list[dict[str, int]]:
    """Return for each column how often each category occurs in all tasks, in the order of the categories."""
    totals: list[Counter[str]] = [Counter() for _ in range(columns)]
    for number in range(tasks):
        for total, own in zip(totals, json.loads((draft.scratch / f"{number}.json").read_bytes()), strict=True):
            total.update(own)
    return [{name: total[name] for name in cells.in_order(+total)} for total in totals]


def _parse(
    draft: Draft, number: int, reading: Reading, task: int, targets: int, tokenizer: Bytes | None, ends: bool
) -> dict[str, Any]:
    """Write the rows of a task to scratch files, and return their counts."""
    source, columns = reading.source, list(reading.columns.values())
    own: list[dict[str, int]] = [{} for _ in columns]  # the task's numbers of the categories
    counts = [np.zeros(0, np.int64) for _ in columns]
    found: dict[str, Any] = {"rows": 0, "ids": 0, "longest": 0, "dropped": 0, "first_dropped": ""}
    missing = np.zeros(len(columns), np.int64)
    with ExitStack() as files:
        with draft.writing():
            rows_file = files.enter_context((draft.scratch / f"{number}.cells").open("wb"))
            ids_file = files.enter_context((draft.scratch / str(number)).open("wb")) if tokenizer else None
        for batch in source.batches(task, reading.columns):
            converted = [
                _converted(source, batch, place, column, own[at], is_target=at >= len(columns) - targets)
                for at, (place, column) in enumerate(reading.columns.items())
            ]
            gaps = [np.isnan(values) if values.dtype.kind == "f" else values < 0 for values in converted]
            if targets and (lacking := np.any(gaps[-targets:], axis=0)).any():
                if not found["dropped"]:
                    found["first_dropped"] = f"{batch.place(int(lacking.argmax()))} of {source.path.name}"
                found["dropped"] += int(lacking.sum())
                converted, gaps = ([values[~lacking] for values in both] for both in (converted, gaps))
            missing += [np.count_nonzero(gap) for gap in gaps]
            for at, column in enumerate(columns):
                if column.kind == "category":
                    more = np.bincount(converted[at] + 1, minlength=len(own[at]) + 1)[1:]
                    counts[at] = more + np.pad(counts[at], (0, len(more) - len(counts[at])))
            if tokenizer is not None and ids_file is not None:
                texts = tokenizer.encode([*cells.as_coded(batch.cells[next(iter(reading.columns))]).values, ""])
                texts = [np.concatenate([ids, tokenizer.end]) if ends and len(ids) else ids for ids in texts]
                lengths = np.array([len(ids) for ids in texts])[converted[0]]
                stops = found["ids"] + np.cumsum(lengths)
                with draft.writing():
                    ids_file.writelines(texts[code].tobytes() for code in converted[0].tolist())
                found["ids"] += int(lengths.sum())
                found["longest"] = max(found["longest"], int(lengths.max(initial=0)))
                converted[:1] = stops - lengths, stops
            with draft.writing():
                rows_file.write(np.stack(converted, axis=1, dtype=np.float64).reshape(-1).data)
            found["rows"] += len(converted[0])
        with draft.writing():
            files.close()
            met = [dict(zip(names, some.tolist(), strict=True)) for names, some in zip(own, counts, strict=True)]
            (draft.scratch / f"{number}.json").write_text(json.dumps(met))
    return found | {"missing": missing.tolist()}


def _converted(
    source: Source, batch: Batch, place: int, column: Column, own: dict[str, int], is_target: bool
) -> np.ndarray:
    """Return the cells of a column as float64; categories as their numbers in `own`, texts as their codes, or -1."""
    some = batch.cells[place]
    if column.kind in ("category", "text"):
        coded = cells.as_coded(some)
        if column.kind == "text":
            return np.array([code if text else -1 for code, text in enumerate(coded.values)], np.intp)[coded.codes]
        absent = cells.NO_CLASS if is_target else ("",)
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
                ".": " such as 1.5",
                ",": " such as 1,5",
                "dmy": " with the day first",
                "mdy": " with the month first",
            }
            remedy = "remove the row" if is_target else f"train with --ignore {column.name} or --categories {column.name}"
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

"""Leave the totals and means of a table's file out of its rows. `totals.py` says which rows those are."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables import totals
from mpitrain.data.readers.tables.cells import Cells, Coded, as_coded, is_missing, numbers
from mpitrain.data.readers.tables.columns import Profile
from mpitrain.data.readers.tables.source import Batch, TableFile
from mpitrain.data.readers.tables.totals import Excerpt
from mpitrain.data.readers.tables.wrappers import LeftOut
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, listed, shortened
from mpitrain.errors import UsageError

KEEP = "--keep-rows keeps them"
LOOKED_AT = 32  # columns at each side of a wide table


def number_columns(request: Request, file: TableFile, profiles: Mapping[int, Profile]) -> dict[int, Column]:
    """Return the columns whose numbers a total would sum up, by their places in the file."""
    found = [(place, one) for place, one in profiles.items() if one.kind == "number" and one.filled]
    found = [(place, one) for place, one in found if not one.counts_rows and not one.codes]
    certain = [one.spellings[0] for _, one in found if len(one.spellings) == 1]
    mark = request.options.decimal or (certain[0] if certain else ".")
    return {
        place: Column(file.names[place], "number", one.spellings[0] if len(one.spellings) == 1 else mark, one.unit)
        for place, one in _at_the_sides(found)
    }


def _at_the_sides(things: list[Any]) -> list[Any]:
    return things if len(things) <= 2 * LOOKED_AT else things[:LOOKED_AT] + things[-LOOKED_AT:]


def _numbers_in(cells: Cells, column: Column) -> np.ndarray:
    """Return the numbers of cells, with NaN for all others and for those that no sum could hold."""
    if not isinstance(cells, np.ndarray) or cells.dtype.kind != "f":
        codes, values = as_coded(cells)
        cells = numbers(values, column.spelling, column.unit)[0][codes]
    return np.where(np.abs(cells) < 1e100, cells, np.nan)


def excerpt_of(batches: Sequence[Batch], columns: Mapping[int, Column], profiles: Mapping[int, Profile]) -> Excerpt:
    """Return the numbers and the labels of these batches."""
    values = {
        place: np.concatenate([_numbers_in(batch.cells[place], column) for batch in batches])
        for place, column in columns.items()
    }
    labels = []
    for place in _at_the_sides([place for place in profiles if place in batches[0].cells]):
        if place in values and not np.isnan(values[place]).any():
            continue
        coded = [as_coded(batch.cells[place]) for batch in batches]
        texts = [text for one in coded for text in one.values]
        if profiles[place].kind != "category":  # all values are one label
            texts = ["0" if any(map(str.isdigit, text[:2])) else text for text in texts]
        merged = Coded.of(["" if is_missing(text) else text[:80] for text in texts])
        starts = np.cumsum([0, *(len(one.values) for one in coded)])
        codes = np.concatenate([one.codes + start for one, start in zip(coded, starts, strict=False)])
        labels.append(Coded(merged.codes[codes], merged.values))
    return Excerpt(np.column_stack(list(values.values())), labels)


def sums_of_file(request: Request, file: TableFile, columns: Mapping[int, Column]) -> list[list[float]]:
    """Return `totals.sums_of` all rows of a file. Call it on the whole team."""

    def task(number: int) -> list[list[float]]:
        sums = np.zeros((3, len(columns)))
        for batch in file.batches(number, columns):
            sums += totals.sums_of(np.column_stack([_numbers_in(batch.cells[at], one) for at, one in columns.items()]))
        return list(sums.tolist())

    def make(draft: object) -> Any:
        return np.sum(request.team.map(f"summing {file.path.name}", task, range(file.tasks)), axis=0).tolist()

    what = ["sums", os.path.relpath(file.path, request.path), file.format, file.names, list(columns.items())]
    return list(request.prepared([*what, request.options.encoding, request.options.header], make).about)


class Finding(NamedTuple):
    """What was found in a file. If it `needs_sums`, the search must be repeated with those of the whole file."""

    left_out: LeftOut = LeftOut()
    notes: Sequence[str] = ()
    needs_sums: bool = False
    doubt: str = ""  # the refusal of a row that only may be a total


def find_summaries(
    request: Request,
    file: TableFile,
    sample: Sequence[Batch],
    profiles: Mapping[int, Profile],
    sums: Sequence[Sequence[float]] | None = None,
) -> Finding:
    """Return the totals and means in a file with this sample. Raise `UsageError` for subtotals in a large one."""
    if request.purpose == "predict":  # each row gets its answer
        return Finding()
    columns, sample = number_columns(request, file, profiles), [batch for batch in sample if batch.rows]
    large = file.has_more_than(sum(batch.rows for batch in sample))
    if not columns or not sample or request.kinds == ("text",) or (large and not file.sample_has_end):
        return Finding()
    excerpt = excerpt_of(sample, columns, profiles)
    count, starts = len(excerpt.numbers), np.cumsum([0, *(batch.rows for batch in sample)])

    def named(rows: Sequence[int]) -> str:
        batches = np.searchsorted(starts, rows, side="right") - 1
        places = [_named(sample[at], int(row - starts[at])) for row, at in zip(rows[:3], batches, strict=False)]
        return listed(places) + f" and {len(rows) - 3:,} more" * (len(rows) > 3)

    inside = totals.subtotals(excerpt.rows(slice(starts[1])) if large else excerpt)
    if large and len(inside) > 1 and request.rules.leaves_out_rows:
        raise UsageError(
            f"{file.path}: subtotals in {named(inside)}, expected only samples in so large a table; remove these rows, "
            f"or use them with --keep-rows"
        )
    inside = [] if large and len(inside) < 2 else inside
    if large and sums is None and count > 20 and totals.may_end_in_summaries(excerpt):
        return Finding(needs_sums=True)
    rest = np.setdiff1d(np.arange(count), inside)
    found = totals.Verdict([], [])
    if sums is not None or not large:
        found = totals.summaries(excerpt.rows(rest), None if sums is None else np.array(sums))
    ends, possible = rest[found.certain].tolist(), rest[found.possible].tolist()
    rows = sorted([*inside, *ends])
    if not request.rules.leaves_out_rows:
        rows, possible = [], sorted([*rows, *possible])
    elif request.rules.refuses_doubts:
        edges = [row for at, row in enumerate(rows) if row in ends or row in (at, count - len(rows) + at)]
        unsure = totals.unlabelled(excerpt, rows, edges)
        rows, possible = sorted({*rows} - {*unsure}), sorted([*unsure, *possible])
    notes = [
        f"{counted(len(rows), 'row')} of totals or means left out: {named(rows)} of {file.path.name}; {KEEP}"
    ] * bool(rows)
    doubt = ""
    if possible:
        notes.append(f"{named(possible)} of {file.path.name} may hold totals or means, and is used")
    if possible and request.rules.leaves_out_rows:
        doubt = (
            f"{file.path}: {named(possible)} may hold totals or means, expected only samples; remove it, or use all "
            f"rows with --keep-rows"
        )
    if not large:
        return Finding(LeftOut(rows), notes, doubt=doubt)
    first = [row for row in rows if row < totals.AT_THE_START]
    return Finding(LeftOut(first, [count - row for row in rows if row not in first], of_large=True), notes, doubt=doubt)


def _named(batch: Batch, row: int) -> str:
    """Return the place of a row, with its first word."""
    texts = (cells.values[cells.codes[row]].strip() for cells in batch.cells.values() if isinstance(cells, Coded))
    label = next((text for text in texts if any(map(str.isalpha, text))), "")
    return batch.place(row) + f" ({shortened(label, 24)!r})" * bool(label)

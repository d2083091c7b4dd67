"""Files of a table that are read with a change: without some rows, without codes, or with decimal points."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from mpitrain.data.readers.tables import dates
from mpitrain.data.readers.tables.cells import Cells, Coded, as_coded, number, numbers, plain_numbers
from mpitrain.data.readers.tables.extents import with_float32
from mpitrain.data.readers.tables.source import Batch, Record, TableFile
from mpitrain.data.samples.table_keys import Column


class Wrapper(TableFile):
    """A file with the columns and the size of another `file`."""

    def __init__(self, file: TableFile):
        self.file = file
        self.describe_like(file)

    def has_more_than(self, sampled_rows: int) -> bool:
        return self.file.has_more_than(sampled_rows)

    def forget_sample(self) -> None:
        self.file.forget_sample()

    def most_rows(self, task: int) -> int:
        return self.file.most_rows(task)


class LeftOut(NamedTuple):
    """Rows of a file: by their numbers from its start, and from its end, where the last is 1."""

    rows: Sequence[int] = ()
    last: Sequence[int] = ()
    of_large: bool = False


class WithoutRows(Wrapper):
    """A file of which some rows are left out. Only a small one may lose others than its first and last ones."""

    def __init__(self, file: TableFile, left_out: LeftOut):
        super().__init__(file)
        self.left_out = left_out
        self.tasks = file.tasks if left_out.of_large else 1

    def has_more_than(self, sampled_rows: int) -> bool:
        return self.left_out.of_large

    def sample(self) -> Iterator[Batch]:
        return self._without(self.file.sample(), True, True)

    def most_rows(self, task: int) -> int:
        return sum(map(self.file.most_rows, self._tasks_of(task)))

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        batches = (batch for own in self._tasks_of(task) for batch in self.file.batches(own, wanted))
        return self._without(batches, task == 0, task == self.tasks - 1)

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        if self.left_out.of_large:  # a CSV file
            return super().records(task, names)
        records = (record for own in self._tasks_of(task) for record in self.file.records(own, names))
        return (record for row, record in enumerate(records) if row not in self.left_out.rows)

    def _tasks_of(self, task: int) -> Sequence[int]:
        return [task] if self.left_out.of_large else range(self.file.tasks)

    def _without(self, batches: Iterator[Batch], first: bool, last: bool) -> Iterator[Batch]:
        before, batch = 0, next(batches, None)
        while batch is not None:
            following = next(batches, None)
            kept = ~np.isin(before + np.arange(batch.rows), self.left_out.rows if first else ())
            if last and following is None:
                kept &= ~np.isin(batch.rows - np.arange(batch.rows), self.left_out.last)
            yield batch.only(np.flatnonzero(kept))
            before, batch = before + batch.rows, following


class Codes(NamedTuple):
    """What --missing names for a column: as it was typed, and the numbers and the days since 1970 among that."""

    words: frozenset[str]
    numbers: list[float]
    days: list[float]

    @classmethod
    def of(cls, given: Sequence[str]) -> "Codes":
        """Return the codes that were `given`."""
        values = (number(text) if number(text) is not None else number(text, ",") for text in given)
        days = map(dates.DateReader("ymd", any_format=False), given)
        found = with_float32(value for value in values if value is not None)
        return cls(frozenset(map(str.strip, given)), found, [day for day in days if day is not None])

    def removed(self, cells: Cells, column: Column) -> Cells:
        """Return some cells of a column, with empty ones in the place of the codes."""
        if not isinstance(cells, Coded) and cells.dtype.kind == "M":
            return np.where(np.isin(np.floor(dates.days_of(cells)), self.days), np.datetime64("NaT"), cells)
        if not isinstance(cells, Coded):
            return np.where(np.isin(cells, self.numbers), np.nan, cells)
        column = dates.as_written(column)
        if column.kind == "date" and self.days:
            is_code = np.isin(np.floor(dates.dates(cells.values, column.spelling)[0]), self.days)
        elif column.kind == "number":
            is_code = np.isin(numbers(cells.values, column.spelling, column.unit)[0], self.numbers)
        elif (values := plain_numbers(cells.values)) is not None:
            is_code = np.isin(values, self.numbers)
        else:
            is_code = np.array([len(text) < 30 and number(text) in self.numbers for text in cells.values])
        pairs = zip(cells.values, is_code.tolist(), strict=True)
        return Coded(cells.codes, ["" if found or text.strip() in self.words else text for text, found in pairs])


class WithoutCodes(Wrapper):
    """A file whose cells are empty where they hold the `codes` of their column, which are given by its place."""

    def __init__(self, file: TableFile, codes: Mapping[int, Codes]):
        super().__init__(file)
        self.codes = codes

    def sample(self) -> Iterator[Batch]:
        as_text = dict.fromkeys(self.codes, Column("", "text"))
        return (self._without(batch, as_text) for batch in self.file.sample())

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        return (self._without(batch, wanted) for batch in self.file.batches(task, wanted))

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        return self.file.records(task, names)

    def _without(self, batch: Batch, wanted: Mapping[int, Column]) -> Batch:
        places = wanted.keys() & self.codes.keys() & batch.cells.keys()
        changed = {place: self.codes[place].removed(batch.cells[place], wanted[place]) for place in places}
        return batch._replace(cells={**batch.cells, **changed})


class WithPoints(Wrapper):
    """A file whose decimal commas in the columns at some `places` are read as points, like those of other files."""

    def __init__(self, file: TableFile, places: Collection[int]):
        super().__init__(file)
        self.places = places

    def sample(self) -> Iterator[Batch]:
        return map(self._with_points, self.file.sample())

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        as_text = {place: Column(one.name, "text") for place, one in wanted.items() if place in self.places}
        return map(self._with_points, self.file.batches(task, {**wanted, **as_text}))

    def _with_points(self, batch: Batch) -> Batch:
        cells = dict(batch.cells)
        for place in cells.keys() & self.places:
            codes, texts = as_coded(cells[place])
            cells[place] = Coded(codes, [re.sub(r"\.(?=\d{3}(?!\d))", "", text).replace(",", ".") for text in texts])
        return batch._replace(cells=cells)

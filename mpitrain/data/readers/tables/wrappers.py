"""Files of a table that are read with a change: without some rows, or with other text in some cells."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from mpitrain.data.readers.tables.cells import Coded, as_coded
from mpitrain.data.readers.tables.source import Batch, Record, TableFile
from mpitrain.data.samples.schema import Column


class Wrapper(TableFile):
    """A file with the columns and the size of another `file`."""

    def __init__(self, file: TableFile):
        self.file = file
        for name in (*TableFile.__annotations__, "has_header", "separator", "sample_has_end"):
            setattr(self, name, getattr(file, name))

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

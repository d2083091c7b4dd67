"""What every format of tables offers: names of columns, and batches of their cells."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.readers.tables.cells import Cells, Coded, as_coded
from mpitrain.data.samples.table_keys import Column

MOST_TASKS = 512
"""A file is shared out in at most so many tasks. Each leaves a file in the cache for a while."""


class Batch(NamedTuple):
    """Some rows. `place(row)` says where one is, such as "line 17"; it may be slow."""

    rows: int
    cells: Mapping[int, Cells]  # by the place of their column
    place: Callable[[int], str]
    notes: Sequence[str] = ()  # of lines that were left out or read otherwise

    def only(self, rows: np.ndarray) -> "Batch":
        """Return these of the rows."""
        if len(rows) == self.rows:
            return self
        cells = {place: _only(some, rows) for place, some in self.cells.items()}
        return Batch(len(rows), cells, lambda row: self.place(int(rows[row])), self.notes)


def _only(cells: Cells, rows: np.ndarray) -> Cells:
    if not isinstance(cells, Coded):
        return cells[rows]
    used, codes = np.unique(cells.codes[rows], return_inverse=True)
    return Coded(codes, [cells.values[code] for code in used.tolist()])


Record = tuple[dict[str, Any], Callable[[], str]]
"""One row: its cells by the names of their columns, and a function that says where it is."""


class Findings(dict[str, Any]):
    """What opening a file has found out. It is kept in the cache, so a later job does not open the file."""

    def of(self, name: str, find: Callable[[], Any]) -> Any:
        """Return the finding of this name. If it is new, `find` makes it, on the whole team; it must fit into JSON."""
        if name not in self:
            self[name] = find()
        return self[name]


class TableFile:
    """One file. Its rows are shared out in `tasks`, which members of a team read on their own."""

    path: Path
    format: str  # in words
    names: list[str]  # of the columns; "" for one that has none
    tasks: int
    has_header = True
    separator = ""
    nested: Mapping[int, str] = {}  # the types of the columns that hold no plain cells
    with_points: Sequence[int] = ()  # the columns of a workbook with floats, which are no text in any spelling
    uncomputed: Sequence[int] = ()  # the columns of a workbook with formulas whose values it does not hold
    units: Mapping[int, str] = {}  # by place, as a row below the header or the type of a column states them
    vectors: Mapping[str, Sequence[str]] = {}  # for each column of vectors, the columns that are its elements
    sample_has_end = False  # the sample of a large file ends with its last rows

    def describe_like(self, file: "TableFile") -> None:
        """Give this file the path, the columns, the tasks and all other attributes above of another `file`."""
        for name in (*TableFile.__annotations__, "has_header", "separator", "sample_has_end"):
            setattr(self, name, getattr(file, name))

    def has_more_than(self, sampled_rows: int) -> bool:
        """Return whether the file may have more rows than its sample, which has so many."""
        return self.tasks > len(sampled(self.tasks)) or sampled_rows < sum(map(self.most_rows, range(self.tasks)))

    def sample(self) -> Iterator[Batch]:
        """Yield all rows of a small file; of a large one, some from its start, middle and end."""
        raise NotImplementedError

    def forget_sample(self) -> None:
        """Free the memory of a sample that was kept for `batches`."""

    def most_rows(self, task: int) -> int:
        """Return how many rows a task has at most, without parsing them."""
        raise NotImplementedError

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        """Yield the rows of a task, with the cells of the `wanted` columns. Empty rows are left out."""
        raise NotImplementedError

    def records(self, task: int, names: Sequence[str]) -> Iterator[Record]:
        """Yield the rows of a task one by one, with these columns. Lists and objects in cells stay what they are."""
        wanted = {self.names.index(name): Column(name, "text") for name in names}
        for batch in self.batches(task, wanted):
            coded = {column.name: as_coded(batch.cells[place]) for place, column in wanted.items()}
            for row in range(batch.rows):
                yield {name: one.values[one.codes[row]] for name, one in coded.items()}, partial(batch.place, row)


def pieces_of(task: int, pieces: int) -> range:
    """Return the pieces of a file that a task reads."""
    tasks = min(pieces, MOST_TASKS)
    return range(task * pieces // tasks, (task + 1) * pieces // tasks)


def sampled(pieces: int) -> list[int]:
    """Return the first, the middle and the last of so many pieces."""
    return sorted({0, pieces // 2, pieces - 1}) if pieces else []

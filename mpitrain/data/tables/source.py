"""What every format of tables offers: names of columns, and batches of their cells."""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from mpitrain.data.schema import Column
from mpitrain.data.tables.cells import Cells

MOST_TASKS = 512
"""A file is shared out in at most so many tasks. Each leaves a file in the cache for a while."""


class Batch(NamedTuple):
    """Some rows. `place(row)` says where one is, such as "line 17"; it may be slow."""

    rows: int
    cells: Mapping[int, Cells]  # by the place of their column
    place: Callable[[int], str]


class TableFile:
    """One file. Its rows are shared out in `tasks`, which members of a team read on their own."""

    path: Path
    format: str  # in words
    names: list[str]  # of the columns; "" for one that has none
    tasks: int
    has_header = True
    separator = ""
    nested: Mapping[int, str] = {}  # the types of the columns that hold no plain cells

    def sample(self) -> Iterator[Batch]:
        """Yield all rows of a small file; of a large one, some from its start, middle and end."""
        raise NotImplementedError

    def most_rows(self, task: int) -> int:
        """Return how many rows a task has at most, without parsing them."""
        raise NotImplementedError

    def batches(self, task: int, wanted: Mapping[int, Column]) -> Iterator[Batch]:
        """Yield the rows of a task, with the cells of the `wanted` columns. Empty rows are left out."""
        raise NotImplementedError


def pieces_of(task: int, pieces: int) -> range:
    """Return the pieces of a file that a task reads."""
    tasks = min(pieces, MOST_TASKS)
    return range(task * pieces // tasks, (task + 1) * pieces // tasks)


def sampled(pieces: int) -> list[int]:
    """Return the first, the middle and the last of so many pieces."""
    return sorted({0, pieces // 2, pieces - 1}) if pieces else []

"""A table of steps: an algorithm for one number of ranks, as data instead of a function.

A file of MSCCL is read into one, a synthesiser makes one, and every schedule can be written down as one.

    table = StepTable("allgather", "swap", chunks=2, programs=(
        (Step(send=[Send(1, 0)], recv=[Copy(1, 1)]),),
        (Step(send=[Send(0, 1)], recv=[Copy(0, 0)]),),
    ))
    prove(table.schedule)
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, repeat

from mpitrain.collectives.algorithm import KINDS, Algorithm
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.source_lines import seen
from mpitrain.collectives.steps import Program, Step
from mpitrain.errors import ScheduleError


@dataclass(frozen=True, eq=False)
class StepTable:
    """The steps of all ranks. It stands in for the function of an `Algorithm`.

    Args:
        collective: the name of the collective, such as "allgather".
        name: the name of the algorithm.
        chunks: the number of chunks. Where each rank has a block, a multiple of the ranks (`Schedule.block`).
        programs: each rank's steps.
        root: the only root that it works for, if the collective has one.
        equal_blocks: the blocks of an alltoall must be equally long.
        file: the file that it was read from, if any.
        lines: for each step of each rank, its line in that file.
    """

    collective: str
    name: str
    chunks: int
    programs: Sequence[Program] = field(repr=False)
    root: int = 0
    equal_blocks: bool = False
    file: str = ""
    lines: Sequence[Sequence[int]] = field(default=(), repr=False)

    def __post_init__(self) -> None:
        # Pages show the docstring of an algorithm's function.
        object.__setattr__(self, "__doc__", f"The steps of {self._source}, for {self.size} ranks.")

    @property
    def size(self) -> int:
        """Return the number of ranks."""
        return len(self.programs)

    @cached_property
    def algorithm(self) -> Algorithm:
        """Return the table as an algorithm, which raises `ScheduleError` for other sizes and roots."""
        ordered = not KINDS[self.collective].reduces
        return Algorithm(self.collective, self.name, self, self._chunks_for, ordered, self.equal_blocks)

    @property
    def schedule(self) -> Schedule:
        """Return the algorithm at its own size and root."""
        return self.algorithm.schedule(self.size, **({"root": self.root} if self.algorithm.rooted else {}))

    def __call__(self, rank: int, size: int, root: int = 0) -> Iterator[Step]:
        self._chunks_for(size)
        if root != self.root:
            raise ScheduleError(f"{self._source} is for root {self.root} only: found root {root}")
        lines = self.lines[rank] if self.lines else ()
        return StepsWithLines(zip(self.programs[rank], chain(lines, repeat(None)), strict=False))

    def _chunks_for(self, size: int) -> int:
        if size != self.size:
            raise ScheduleError(f"{self._source} is for {self.size} rank{'s' * (self.size > 1)} only: found {size}")
        return self.chunks

    @property
    def _source(self) -> str:
        return seen(self.file) if self.file else self.name


class StepsWithLines(Iterator[Step]):
    """Yields one rank's steps, given each with its line. `line` is that of the last one taken, for errors."""

    def __init__(self, steps: Iterable[tuple[Step, int | None]]):
        self._steps = iter(steps)
        self.line: int | None = None

    def __next__(self) -> Step:
        step, self.line = next(self._steps)
        return step


def table_of(algorithm: object) -> StepTable | None:
    """Return the table behind an algorithm; None if it is a function, and so not bound to a number of ranks."""
    steps = getattr(algorithm, "steps", None)
    return steps if isinstance(steps, StepTable) else None


def root_for(algorithm: object) -> int:
    """Return the root to take where the user names none: a table's own, or else 0."""
    table = table_of(algorithm)
    return table.root if table else 0

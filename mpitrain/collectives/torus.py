"""2-D torus: ranks stand in rows and columns, and every ring is short.

A reduce-scatter along the row, an allreduce of the share along the column, an allgather along the row: as few bytes as
one ring around all, in 2 (rows + columns - 2) steps instead of 2 (rows x columns - 1). It is the hierarchical algorithm
with a row as a node and rings in both directions.

    Mikami, Suganuma, U-chupala, Tanaka and Kageyama, Massively distributed SGD: ImageNet/ResNet-50 training in a flash,
    arXiv:1811.05233, 2018
"""

from collections.abc import Iterator, Mapping

from mpitrain.collectives import hierarchical
from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.hierarchical import square
from mpitrain.collectives.mixing import mean_of
from mpitrain.collectives.steps import Step
from mpitrain.errors import ScheduleError


def rows_of(size: int, rows: int) -> int:
    """How many rows; 0 makes the torus as square as can be. `ScheduleError` if they would not be equally long."""
    if rows and (rows < 0 or size % rows):
        raise ScheduleError(f"torus: rows={rows} at size {size}: expected a divisor of {size}")
    return rows or square(size)


def terms(collective: str, size: int, rows: int) -> Mapping[str, int]:
    """What the cards' formulas are made of, besides what all cards know."""
    return {"rows": rows_of(size, rows), "columns": size // rows_of(size, rows)}


def chunks_of(size: int, rows: int) -> int:
    """One per rank."""
    return rows_of(size, rows) and size


@collective("allreduce", chunks=chunks_of, rows=0)
def allreduce(rank: int, size: int, rows: int = 0) -> Iterator[Step]:
    """Reduce-scatter along each row, allreduce along each column, and allgather along each row.

    Rank r stands in row r // columns; a prime number of ranks is one ring.

    steps      2 * (rows + columns - 2)
    where      rows * columns = p
    bytes      2 * n * (p - 1) / p
    roundings  rows + columns - 2
    paper      Mikami et al., arXiv:1811.05233, 2018
    """
    columns = size // rows_of(size, rows)
    yield from hierarchical.allreduce(rank, size, ranks_per_node=columns, inner="ring", outer="ring")


@collective("gossip", chunks=whole, rows=0)
def gossip(rank: int, size: int, rows: int = 0) -> Iterator[Step]:
    """In each round the mean of one's own value and of the neighbours' above, below, left and right.

    steps      1 if p > 1 else 0
    where      a rank has up to 4 neighbours
    bytes      n * neighbours(p, rows)
    roundings  neighbours(p, rows)
    paper      Koloskova et al., ICML 2019, section 5
    """
    columns = size // rows_of(size, rows)
    row, column = divmod(rank, columns)
    ways = {way: row * columns + (column + way) % columns for way in (1, -1)}
    ways |= {way * columns: (rank + way * columns) % size for way in (1, -1)}
    to, heard = (list(dict.fromkeys(ways[sign * way] for way in ways)) for sign in (1, -1))
    if size > 1:
        yield mean_of([peer for peer in to if peer != rank], [peer for peer in heard if peer != rank])


def neighbours(size: int, rows: int) -> int:
    """Of each rank: fewer where a row or a column has two ranks or one."""
    return sum(min(side - 1, 2) for side in (rows_of(size, rows), size // rows_of(size, rows)))

"""Graphs in files: a list of edges or a matrix, as text or CSV; or an array of NumPy.

0 1             0 -> 1           0.5  0.5  0
1 2             1 -> 2           0.5  1/6  1/3
# a comment     2 -> 0           0    1/3  2/3
"""

import io
import re
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from mpitrain.collectives.graph_weights import Edge, Round, of_edges, of_matrix
from mpitrain.collectives.source_lines import seen
from mpitrain.errors import ScheduleError

EXPECTED = "expected an edge such as `0 1` or `0 -> 1` in each line, or a square matrix"

COMMENT = re.compile(r"#(?!N/A|[A-Z/0]+[!?])|\{")
"""networkx writes the attributes of an edge in braces. The error of a spreadsheet, such as #REF!, is no comment."""

MOST_BYTES, MOST_RANKS = 1 << 29, 1 << 22


def content_of(path: str) -> bytes:
    """Return what the file of a graph holds. Raise `ScheduleError` if it cannot be read."""
    file = Path(path).expanduser()
    try:
        if file.stat().st_size > MOST_BYTES or not file.is_file():  # all ranks read it, and more than once
            raise ScheduleError(f"{seen(path)}: expected a regular file of at most {MOST_BYTES >> 20} MiB")
        return file.read_bytes()
    except OSError as error:
        raise ScheduleError(f"cannot read {seen(path)}: {error.strerror}; expected the file of a graph") from None


@lru_cache(maxsize=16)
def parsed(content: bytes, source: str) -> Any:
    """Return the `Round` in a text file, or the array in a .npy file. `source` is the file's name, for errors."""
    try:
        if content.startswith(b"\x93NUMPY"):
            import numpy as np

            return np.load(io.BytesIO(content), allow_pickle=False)
        text = content.decode("utf-16" if content[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except (ValueError, EOFError, MemoryError, SyntaxError) as error:
        raise ScheduleError(f"{source}: not a text in UTF-8, nor an array of numbers in .npy ({error})") from None
    rows, places, arrows = list[list[float]](), list[str](), list[bool]()
    for number, whole in enumerate(text.splitlines(), 1):
        line = COMMENT.split(whole)[0]
        line = line.replace(",", ".") if ";" in line else line
        cells = re.findall(r'[^\s,;"]+', line.replace("->", " "))
        if not cells or not (rows or "#" in line or any(map(_is_number, cells))):  # a header, such as source,target
            continue
        places.append(f"{source}:{number}")
        if not all(map(_is_number, cells)):
            raise ScheduleError(f"{places[-1]}: found {whole.strip()!r:.60}: {EXPECTED}")
        if len(rows) == 1 and len(rows[0]) == 1 < len(cells):
            raise ScheduleError(f"{places[0]}: found one number: {EXPECTED}; if it counts the nodes, delete this line")
        if rows and len(cells) != len(rows[0]):
            raise ScheduleError(f"{places[-1]}: {len(cells)} numbers, but {len(rows[0])} in {places[0]}: {EXPECTED}")
        rows.append([_number(cell) for cell in cells])
        arrows.append("->" in line)
    if not rows:
        raise ScheduleError(f"{source}: it has no numbers: {EXPECTED}")
    if not any(arrows):
        return of_table(rows, source, places)
    edges = list(map(_edge, rows, places))
    return of_edges(edges + [(b, a) for (a, b), arrow in zip(edges, arrows, strict=True) if not arrow], True)


def _number(cell: str) -> float:
    above, _, below = cell.partition("/")
    return float(above) / float(below or 1)


def _is_number(cell: str) -> bool:
    try:
        _number(cell)
    except (ValueError, ZeroDivisionError):
        return False
    return True


def of_table(rows: Sequence[Sequence[float]], source: str, places: Sequence[str] = ()) -> Round:
    """Return the round of a matrix, or of undirected edges. `places` name the rows in errors."""
    places = places or [f"{source}, row {number}" for number in range(len(rows))]
    widths = {len(row) for row in rows}
    if widths == {len(rows)} and (len(rows) != 2 or max(map(max, rows)) < 2):  # as edges, 0 and 1 would mean the same
        return of_matrix(rows, source)
    if widths <= {2}:
        return of_edges(map(_edge, rows, places), False)
    found = f"{len(rows)} rows of {' or '.join(map(str, sorted(widths)))} numbers"
    raise ScheduleError(f"{source}: found {found}: expected edges of two ranks each, or a square matrix of weights")


def _edge(row: Sequence[float], place: str) -> Edge:
    if len(row) != 2 or not all(0 <= rank < MOST_RANKS and rank == int(rank) for rank in row):
        raise ScheduleError(f"{place}: found {' '.join(f'{one:g}' for one in row)}: expected two ranks, counted from 0")
    return int(row[0]), int(row[1])

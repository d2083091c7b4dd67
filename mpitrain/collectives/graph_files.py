"""Graphs in files: a list of edges or a matrix, as text or CSV; an array of NumPy; or a format of graph_formats.py.

0 1             0 -> 1           0.5  0.5  0
1 2             1 -> 2           0.5  1/6  1/3
# a comment     2 -> 0           0    1/3  2/3
"""

import gzip
import io
import re
import zlib
from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from mpitrain.collectives.graph_formats import SAYS_DIRECTED, read_with_library
from mpitrain.collectives.graph_weights import (
    MOST_RANKS,
    SAY_EDGES,
    Edge,
    Round,
    of_edges,
    of_matrix,
    of_nodes,
    sorted_nodes,
)
from mpitrain.collectives.source_lines import seen
from mpitrain.errors import ScheduleError

EXPECTED = "expected an edge such as `0 1` or `0 -> 1` in each line, or a square matrix"

COMMENT = re.compile(r"#(?!N/A|[A-Z/0]+[!?])|\{|^\s*%")
"""networkx writes the attributes of an edge in braces. The error of a spreadsheet, such as #REF!, is no comment."""

KONECT = re.compile(r"^[ \t]*%[ \t]*(a?sym|bip)\b", re.MULTILINE)
"""The heading of KONECT's lists of edges. Each line may have a weight, and then a time."""

SOURCE = "source|src|from"
SAYS_EDGES = re.compile(rf"^[^\w\n]*({SOURCE})\w*[^\w\n]+(target|dst|dest|to)", re.IGNORECASE | re.MULTILINE)
"""A line that begins with the titles of an edge's two ends, as SNAP, pandas and Gephi write them."""

GAP = re.compile(r"(^|[,;\t]) *[,;\t] *[^,;\s]")
"""An empty cell before one that has content."""

MOST_BYTES = 1 << 29


class Line(NamedTuple):
    """The `cells` of a line. `place` and `text` are for errors."""

    cells: list[str]
    place: str
    text: str
    has_arrow: bool

    def error(self) -> ScheduleError:
        """Return the error that this line is neither an edge nor a row of numbers."""
        hint = f"; {SAY_EDGES}" if len(self.cells) > 2 else ""
        return ScheduleError(f"{self.place}: found {self.text.strip()!r:.60}: {EXPECTED}{hint}")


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
    """Return the `Round` in a file, or the array in a .npy file. `source` is the file's name."""
    try:
        if content.startswith(b"\x1f\x8b"):
            content = gzip.GzipFile(fileobj=io.BytesIO(content)).read(MOST_BYTES + 1)
        if len(content) > MOST_BYTES:
            raise ScheduleError(f"{source}: expected at most {MOST_BYTES >> 20} MiB when it is unpacked")
        if content.startswith(b"\x93NUMPY"):
            import numpy as np

            return np.load(io.BytesIO(content), allow_pickle=False)
        text = content.decode("utf-16" if content[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except (ValueError, EOFError, MemoryError, SyntaxError, OSError, zlib.error) as error:
        raise ScheduleError(f"{source}: not a text in UTF-8, nor an array of numbers in .npy ({error})") from None
    return read_with_library(text, source) or _of_text(text, source)


def _of_text(text: str, source: str) -> Round:
    """Return the round of a list of edges, or of a matrix."""
    lines = _without_index(_lines_of(SAYS_DIRECTED.sub("", text), source))
    says_directed = bool(SAYS_DIRECTED.search(text))
    if _has_further_columns(lines, text):
        lines = [line._replace(cells=line.cells[:2]) for line in lines]
    if _has_names(lines):
        return _of_named_edges(lines, says_directed)
    while lines and _is_header(lines[0]):
        del lines[0]
    if len(lines) > 1 and len(lines[0].cells) == 1 < len(lines[1].cells) and lines[0].cells[0].isdecimal():
        del lines[0]  # it counts the nodes, or the edges
    if not lines:
        raise ScheduleError(f"{source}: it has no numbers: {EXPECTED}")
    first = lines[0]
    for line in lines:
        if not all(map(_is_number, line.cells)):
            raise line.error()
        if len(line.cells) != len(first.cells):
            counts = f"{len(line.cells)} numbers, but {len(first.cells)} in {first.place}"
            raise ScheduleError(f"{line.place}: {counts}: {EXPECTED}; {SAY_EDGES}")
    rows, places = [list(map(_number, line.cells)) for line in lines], [line.place for line in lines]
    if len(rows) > 3 and all(row[2:] == [1] for row in rows):  # weights that say nothing, whatever the titles are
        rows = [row[:2] for row in rows]
    if (heading := KONECT.search(text)) and heading[1] == "bip" and len(rows[0]) == 2:  # each side counts from 1
        left = max(row[0] for row in rows)
        rows = [[a, left + b] for a, b in rows]
    if not any(line.has_arrow for line in lines) and not (says_directed and len(rows[0]) == 2):
        return of_table(rows, source, places)
    return of_edges(*_directed(list(map(_edge, rows, places)), lines, says_directed))


def _has_further_columns(lines: list[Line], text: str) -> bool:
    """Return whether each line is an edge with more cells, such as a weight or a time.

    Lines that may also be a matrix, whole or not, or an adjacency list, are edges only if the `text` says so.
    """
    titles = [line.cells for line in lines if _is_header(line)]
    rows = [line.cells for line in lines if len(line.cells) > 1 and not _is_header(line)] or titles
    width = max(map(len, rows), default=0)
    is_square = len(rows) == width
    arrows = max((line.text.count("->") for line in lines if line.has_arrow), default=0)
    if width < 3 or arrows > 1 or (is_square and not arrows and _are_weights(rows)):
        return False
    if KONECT.search(text):
        return True
    if titles and len(titles[-1]) == min(map(len, rows)) - 1:  # the first column labels the rows
        return False
    if SAYS_EDGES.search(text):  # but an empty cell may be an end of the edge
        return not any(GAP.search(line.text) for line in lines if 1 < len(line.cells) < width)
    has_later_end = any(re.match(f"{SOURCE}|target|dst", title.lower()) for row in titles[:1] for title in row[2:])
    if has_later_end or min(map(len, rows)) < width:
        return False
    pairs = {(row[0], cell) for row in rows for cell in row[1:]}
    if len({row[0] for row in rows}) == len(rows) and all((b, a) in pairs for a, b in pairs):  # all are neighbours
        return False
    if arrows or not any(map(_is_number, rows[-1][:2])):
        return True
    without_labels = rows[1:] if len(rows) > width else [row[1:] for row in rows]
    return not is_square and not _are_weights(without_labels)


def _are_weights(rows: list[list[str]]) -> bool:
    """Return whether all cells could be those of a matrix, in which no number reaches 2."""
    return all(_is_number(cell) and not _number(cell) >= 2 for row in rows for cell in row)


def _lines_of(text: str, source: str) -> list[Line]:
    """Return the lines that have cells. The first cell is empty where a line begins with a comma or a semicolon."""
    lines = []
    for number, whole in enumerate(text.splitlines(), 1):
        line = COMMENT.split(whole)[0]
        line = line.replace(",", ".") if ";" in line else line
        cells = [one.strip('"').strip() for one in re.findall(r'"[^"]*"|[^\s,;"]+', line.replace("->", " "))]
        if not all(map(_is_number, cells)) and re.search("[,;\t]|->", line):  # names may have spaces
            cells = [one.strip().strip('"') for one in re.split("[,;\t]|->", line)]
        if cells := [one for one in cells if one]:
            corner = [""] if re.match(r'(""|\s*)[,;]', line) else []
            lines.append(Line([*corner, *cells], f"{source}:{number}", whole, "->" in line))
    return lines


def _without_index(lines: list[Line]) -> list[Line]:
    """Return lines without empty cells, and without the labels of rows and columns that pandas or R has written.

    A matrix with labels gets the order of its sorted labels.
    """
    if not lines or lines[0].cells[0] or not all(line.cells[0] for line in lines[1:]):
        return [line._replace(cells=list(filter(None, line.cells))) for line in lines]
    columns, rows = lines[0].cells[1:], lines[1:]
    labels = [line.cells[0] for line in rows]
    if sorted(labels) != sorted(columns) or any(len(line.cells) != 1 + len(columns) for line in rows):
        return [line._replace(cells=line.cells[1:]) for line in rows]
    by_label, places = dict(zip(labels, rows, strict=True)), {name: at for at, name in enumerate(columns, 1)}
    order = sorted_nodes(labels)
    return [by_label[row]._replace(cells=[by_label[row].cells[places[name]] for name in order]) for row in order]


def _is_header(line: Line) -> bool:
    """Return whether a line has only words, such as source,target. The error of a spreadsheet is none."""
    return "#" not in COMMENT.split(line.text)[0] and not any(map(_is_number, line.cells))


def _has_names(lines: list[Line]) -> bool:
    """Return whether the nodes have names, and not numbers."""
    return len(lines) > 1 and all(map(_is_header, lines))


def _of_named_edges(lines: list[Line], says_directed: bool) -> Round:
    """Return the round of edges between names. A first line whose names are in no other is a header."""
    uses = Counter(name for line in lines for name in line.cells)
    if all(uses[name] == 1 for name in lines[0].cells):
        lines = lines[1:]
    for line in (line for line in lines if len(line.cells) != 2):
        raise line.error()
    edges, is_directed = _directed([(line.cells[0], line.cells[1]) for line in lines], lines, says_directed)
    return of_nodes(tuple({name for edge in edges for name in edge}), tuple(edges), is_directed)


def _directed(edges: list[Any], lines: list[Line], says_directed: bool) -> tuple[list[Any], bool]:
    """Return the edges in the directions that arrows or a header give them, and whether the graph is directed."""
    if any(line.has_arrow for line in lines):
        return edges + [(b, a) for (a, b), line in zip(edges, lines, strict=True) if not line.has_arrow], True
    return edges, says_directed and set(edges) != {(b, a) for a, b in edges}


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
    hint = f"; {SAY_EDGES}, and name an adjacency list .adjlist" if places else ""
    places = places or [f"{source}, row {number}" for number in range(len(rows))]
    widths = {len(row) for row in rows}
    if widths == {len(rows)} and (len(rows) != 2 or max(map(max, rows)) < 2):  # as edges, 0 and 1 would mean the same
        return of_matrix(rows, source)
    if widths <= {2}:
        return of_edges(map(_edge, rows, places), False)
    found = f"{len(rows)} rows of {' or '.join(map(str, sorted(widths)))} numbers"
    raise ScheduleError(
        f"{source}: found {found}: expected edges of two ranks each, or a square matrix of weights{hint}"
    )


def _edge(row: Sequence[float], place: str) -> Edge:
    if len(row) != 2 or not all(0 <= rank < MOST_RANKS and rank == int(rank) for rank in row):
        raise ScheduleError(f"{place}: found {' '.join(f'{one:g}' for one in row)}: expected two ranks, counted from 0")
    return int(row[0]), int(row[1])

"""A text file cut into pieces of whole rows, which the members of a team parse on their own."""

from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

from mpitrain.base.files import size
from mpitrain.base.files.unpack_limit import PARSED_BYTE, Budget
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import UNMARKED, head_of, is_plain_utf8, is_text, utf8_copy, utf8_text
from mpitrain.data.readers.tables.source import Findings
from mpitrain.errors import UsageError

PIECE = 1 << 21  # bytes


def utf8_file(request: Request, path: Path, found: Findings) -> Path:
    """Return a text file, or its copy in the cache if it is packed or has another encoding. Collective."""

    def look() -> bool:
        if not is_text(head_of(path), request.options.encoding):
            raise UsageError(f"{path}: not text, expected a table in CSV, JSON, Parquet, Arrow or xlsx; {UNMARKED}")
        return is_plain_utf8(path, request.options.encoding, with_mark=True)

    def within_budget(blocks: Iterator[bytes]) -> Iterator[bytes]:
        budget, length = Budget(path), 0
        for block in blocks:
            end = max(block.rfind(b"\n"), block.rfind(b"\r")) + 1
            length = len(block) - end + (0 if end else length)
            budget.check(PARSED_BYTE * length, f"a line of {length >> 20} MiB or more")
            yield block

    return path if found.of("is plain", lambda: request.once(look)) else utf8_copy(request, path, within_budget)


class Lines:
    """A `file` in UTF-8 that stands for `path`, and `bounds` that cut it into pieces of whole rows.

    Make it on the whole team.
    """

    def __init__(self, request: Request, path: Path, file: Path, found: Findings, quoted: bool):
        self.path, self.file = path, file
        self.bounds: list[int] = found.of("bounds", partial(self._scan, request, quoted))

    def read(self, start: int, stop: int) -> bytes:
        """Return these bytes of the file."""
        return read_bytes(self.file, start, stop)

    def text(self, start: int, stop: int) -> str:
        """Return the text of some whole lines. Raise `UsageError` if they are not UTF-8."""
        return utf8_text(self.read(start, stop), self.path)

    def line_at(self, offset: int) -> int:
        """Return the number of the line that begins at this byte."""
        return 1 + sum(self.count(start, min(stop, offset)) for start, stop in pairwise(self.bounds) if start < offset)

    def count(self, start: int, stop: int) -> int:
        """Return how many lines these bytes have."""
        return count_lines(self.read(start, stop))

    def _scan(self, request: Request, quoted: bool) -> list[int]:
        """Return where pieces begin, and the end of the file."""
        nbytes = size(self.file, "a table")

        def task(start: int) -> tuple[int, list[int | None]]:
            characters = np.frombuffer(block := self.read(start, start + PIECE), np.uint8)
            newline = b"\n" if b"\n" in block else b"\r"
            if not (quoted and b'"' in block):
                return 0, [block.find(newline) + 1 or None, None]
            ends, quotes = np.flatnonzero(characters == ord(newline)), np.flatnonzero(characters == ord('"'))
            odd = np.searchsorted(quotes, ends) % 2  # the first line end after an even and an odd number of quotes
            return len(quotes) % 2, [next(iter((ends[odd == kind][:1] + 1).tolist()), None) for kind in (0, 1)]

        starts = range(0, nbytes, PIECE)
        found = request.team.map(f"looking at {self.path.name}", task, starts if starts[1:] else ())
        bounds, inside = [text_start(self.file)], 0
        for start, (odd, ends) in zip(starts, found, strict=False):
            if ends[inside] is None and ends[1 - inside] is not None and start + PIECE <= nbytes:
                inside = 1 - inside  # no cell has megabytes of lines: a quote was just a character, as in 5" disk
            if start and ends[inside] is not None and start + ends[inside] < nbytes:
                bounds.append(start + ends[inside])
            inside ^= odd
        return [*bounds, nbytes]


def read_bytes(path: Path, start: int, stop: int) -> bytes:
    """Return these bytes of a file."""
    with path.open("rb", buffering=0) as file:
        file.seek(start)
        return file.read(max(0, stop - start))


def text_start(path: Path) -> int:
    """Return the byte at which the text of a file in UTF-8 begins: after its byte order mark, if it has one."""
    return 3 if read_bytes(path, 0, 3) == "\ufeff".encode() else 0


def count_lines(content: bytes) -> int:
    """Return how many lines some text has."""
    characters = np.frombuffer(content, np.uint8)
    ends = characters == ord("\n")
    if b"\r" in content:
        ends[:-1] |= (characters[:-1] == ord("\r")) & ~ends[1:]
    return int(np.count_nonzero(ends[:-1])) + bool(content)

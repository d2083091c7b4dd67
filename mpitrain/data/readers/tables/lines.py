"""A text file cut into pieces of whole rows, which the members of a team parse on their own."""

from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

from mpitrain.base.files import size
from mpitrain.base.files.unpack_limit import PARSED_BYTE, Budget
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.text_files import (
    head_of,
    is_packed,
    is_text,
    is_utf8,
    unpacked_blocks,
    utf8_copy,
    wide_encoding,
)
from mpitrain.errors import UsageError

PIECE = 1 << 21  # bytes


def check_text(path: Path) -> bytes:
    """Return the first bytes of a table's file. Raise `UsageError` if they are not text."""
    head = head_of(path)
    if not is_text(head):
        raise UsageError(f"{path}: not text, expected a table in CSV, JSON Lines, Parquet or xlsx")
    return head


class Lines:
    """A text file as plain UTF-8, and `bounds` that cut it into pieces of whole rows. Make it on the whole team."""

    def __init__(self, request: Request, path: Path, file: Path | None = None, quoted: bool = True):
        """`file` is a copy of `path` in UTF-8, if there is one already."""
        self.path, self.file = path, file or path
        self.is_utf8 = file is not None  # for certain
        if file is None:
            self.file = self._plain_copy(request)
        what = ["pieces", str(path.relative_to(request.path)), self.file != path and self.file.parent.name, quoted]
        scan = partial(self._scan, request, quoted)
        small = size(self.file, "a table") <= 8 * PIECE
        self.bounds: list[int] = scan() if small else request.prepared(what, lambda draft: scan()).about
        if not self.bounds:
            self.file, self.is_utf8 = utf8_copy(request, path), True
            self.bounds = scan()

    def _plain_copy(self, request: Request) -> Path:
        """Return the file, or a copy in the cache if it is packed or plainly in another encoding."""
        path = self.path
        wide, packed = request.once(lambda: (wide_encoding(check_text(path)), is_packed(path)))
        if request.options.encoding or wide not in (None, "utf-8-sig"):
            self.is_utf8 = True
            return utf8_copy(request, path, self._within_budget)
        if not packed:
            return path

        def unpack(draft: Draft) -> None:
            draft.stream("text", f"unpacking {path.name}", np.uint8, lambda: self._within_budget(unpacked_blocks(path)))

        return request.prepared(["unpacked", str(path.relative_to(request.path))], unpack).folder / "text"

    def _within_budget(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the blocks of the file, and refuse it at a line that is too long to be parsed."""
        budget, length = Budget(self.path), 0
        for block in blocks:
            end = max(block.rfind(b"\n"), block.rfind(b"\r")) + 1
            length = len(block) - end + (0 if end else length)
            budget.check(PARSED_BYTE * length, f"a line of {length >> 20} MiB or more")
            yield block

    def read(self, start: int, stop: int) -> bytes:
        """Return these bytes of the file."""
        with self.file.open("rb", buffering=0) as file:
            file.seek(start)
            return file.read(max(0, stop - start))

    def line_at(self, offset: int) -> int:
        """Return the number of the line that begins at this byte."""
        return 1 + sum(self.count(start, min(stop, offset)) for start, stop in pairwise(self.bounds) if start < offset)

    def count(self, start: int, stop: int) -> int:
        """Return how many lines these bytes have."""
        content = self.read(start, stop)
        characters = np.frombuffer(content, np.uint8)
        ends = characters == ord("\n")
        if b"\r" in content:
            ends[:-1] |= (characters[:-1] == ord("\r")) & ~ends[1:]
        return int(np.count_nonzero(ends[:-1])) + bool(content)

    def _scan(self, request: Request, quoted: bool) -> list[int]:
        """Return where pieces begin, and the end of the file. Return none if it is not UTF-8."""
        nbytes = size(self.file, "a table")

        def task(start: int) -> tuple[bool, int, list[int | None]]:
            block = self.read(start, start + PIECE)
            quotes = block.count(b'"') if quoted and b'"' in block else 0
            after = b"" if block[-3:].isascii() else self.read(start + PIECE, start + PIECE + 3) or b"\n"
            valid = is_utf8(block + after)  # with the rest of a character that the block's end cuts
            return valid, quotes % 2, _first_line_ends(block, quotes > 0)

        starts = range(0, nbytes, PIECE)
        found = request.team.map(f"looking at {self.path.name}", task, starts)
        if not all(valid for valid, _, _ in found) and not self.is_utf8:
            return []
        bounds, inside = [3 if self.read(0, 3) == b"\xef\xbb\xbf" else 0], 0
        for start, (_, odd, ends) in zip(starts, found, strict=True):
            if ends[inside] is None and ends[1 - inside] is not None and start + PIECE <= nbytes:
                inside = 1 - inside  # no cell has megabytes of lines: a quote was just a character, as in 5" disk
            if start and ends[inside] is not None and start + ends[inside] < nbytes:
                bounds.append(start + ends[inside])
            inside ^= odd
        return [*bounds, nbytes]


def _first_line_ends(block: bytes, has_quotes: bool) -> list[int | None]:
    """Return where the first line ends that has an even number of quotes before it, and the first with an odd one."""
    newline = b"\n" if b"\n" in block else b"\r"
    ends: list[int | None] = [None, None]
    start = odd = 0
    while (end := block.find(newline, start) + 1) and None in ends:
        odd ^= block.count(b'"', start, end) % 2 if has_quotes else 0
        ends[odd] = ends[odd] or end
        quote = block.find(b'"', end) if has_quotes else -1
        if quote < 0:
            break
        start = quote
        if odd == 0 and end > 1 << 16:  # rarely needed, so the rest is searched at once
            return [ends[0], ends[1] or _first_odd_end(block, newline)]
    return ends


def _first_odd_end(block: bytes, newline: bytes) -> int | None:
    characters = np.frombuffer(block, np.uint8)
    lines = np.flatnonzero(characters == ord(newline))
    odd = lines[np.searchsorted(np.flatnonzero(characters == ord('"')), lines) % 2 == 1]
    return int(odd[0]) + 1 if len(odd) else None

"""Files of text as people save them: packed or not, in any encoding. Readers get them as plain UTF-8."""

import bz2
import codecs
import gzip
import lzma
import os
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any

import numpy as np

from mpitrain.base.files import BROKEN_GZIP, GZIP_MAGIC, marked_encoding, parsing, unreadable
from mpitrain.base.files.unpack_limit import Budget
from mpitrain.data.loading.request import Request
from mpitrain.errors import UsageError

BLOCK = 1 << 20  # bytes
HEAD = 1 << 13
CONTROLS = bytes((*range(7), *range(14, 27), *range(28, 32)))  # what no text has; tabs, line ends and escapes it has
WESTERN = "windows-1252"
AFTER_LETTERS = "\xa0\xad\u2018\u2019“”«»\u2039\u203a\u2013—…•·†‡®©™°¹²³ºª\xb4šžŠŽœŒ"
"""The characters of windows-1252 that may follow a letter, and whose bytes continue a character in UTF-8."""

_LIKE_UTF8 = re.compile(rb"[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}")


def _packer(head: bytes) -> Any:
    """Return the module that unpacks a file that begins so; None if it is not packed."""
    if head.startswith(GZIP_MAGIC):
        return gzip
    return lzma if head.startswith(b"\xfd7zXZ\0") else bz2 if re.match(rb"BZh[1-9]1AY&SY", head) else None


def is_packed(path: Path) -> bool:
    """Return whether gzip, bzip2 or xz has packed a file."""
    with _open(path) as file:
        return _packer(file.read(10)) is not None


def _open(path: Path) -> IO[bytes]:
    try:
        return path.open("rb")
    except OSError as fault:
        raise unreadable(path, fault, "a text file") from None


class _Packed:
    """A packed file that is read in small steps, so that its position says how much of it has been unpacked."""

    def __init__(self, file: IO[bytes]):
        self.file, self.size = file, os.fstat(file.fileno()).st_size

    def read(self, nbytes: int) -> bytes:
        return self.file.read(min(nbytes, max(16, self.size >> 10)))


def unpacked_blocks(path: Path, nbytes: int = BLOCK) -> Iterator[bytes]:
    """Yield the content of a file, unpacked if it is packed, in blocks of `nbytes`. They pass the cache's budget."""
    with _open(path) as file:
        packer = _packer(file.read(10))
        file.seek(0)
        if packer is None:
            yield from iter(partial(file.read, nbytes), b"")
            return
        packed, budget = _Packed(file), Budget(path, on_disk=True)
        broken = (*BROKEN_GZIP, lzma.LZMAError, OSError)
        with (
            parsing(f"{path}: broken {packer.__name__}", "expected a whole file; fetch it again", *broken),
            packer.open(packed) as inner,
        ):
            for block in iter(partial(inner.read, nbytes), b""):
                budget.spend(len(block), file.tell() / packed.size)
                yield block


def head_of(path: Path, nbytes: int = HEAD) -> bytes:
    """Return the first bytes of a file, unpacked."""
    blocks = unpacked_blocks(path, nbytes)
    return next(blocks, b"")


def wide_encoding(head: bytes) -> str | None:
    """Return the encoding of a file with a byte order mark, or of UTF-16 without one; None for all others."""
    if marked := marked_encoding(head):
        return marked
    even, odd = head[0::2].count(0), head[1::2].count(0)
    if max(even, odd) > 0.35 * len(head) > 0 and min(even, odd) < 0.02 * len(head):
        encoding = "utf-16-le" if odd > even else "utf-16-be"
        return encoding if _is_plain(head.decode(encoding, "replace").encode()) else None
    return None


def _is_plain(head: bytes) -> bool:
    return len(head) - len(head.translate(None, CONTROLS)) <= 1 + len(head) // 100


def is_text(head: bytes) -> bool:
    """Return whether a file that begins so holds text."""
    return not head.startswith(b"%PDF-") and (wide_encoding(head) is not None or _is_plain(head))


def is_utf8(block: bytes) -> bool:
    """Return whether a block from anywhere in a file is UTF-8, but for the characters that its ends cut."""
    if block.isascii():
        return True
    try:
        codecs.getincrementaldecoder("utf-8")().decode(re.sub(rb"\A[\x80-\xbf]{1,3}", b"", block))
    except UnicodeDecodeError:
        return False
    return True


def _is_western(found: re.Match[bytes]) -> bool:
    """Return whether bytes that are a character in UTF-8 are also usual in windows-1252: a letter, and then marks."""
    letter, marks = found[0][:1].decode(WESTERN), found[0][1:].decode(WESTERN, "replace")
    before, after = found.string[max(0, found.start() - 1) : found.start()], found.string[found.end() : found.end() + 1]
    in_a_word = letter.isupper() and (before.islower() or (after.islower() and not marks.isalpha()))
    if in_a_word or letter == "Â" or (letter == "Ã" and (marks == "©" or not before.isupper())):
        return False  # as a sign, or a letter with an accent, begins in UTF-8
    return letter in "ß\xd7Ø" or all(mark in AFTER_LETTERS for mark in marks)


def encoding_of(request: Request, path: Path) -> str:
    """Return the encoding of a file: that of --encoding or of its mark, else UTF-8, else Windows' western one."""
    head = head_of(path)
    if marked := marked_encoding(head):
        return marked
    if named := request.options.encoding:
        try:
            "a".encode(named)
        except (LookupError, ValueError):
            raise UsageError(
                f"--encoding {named}: expected the name of one, such as utf-8, cp1251 or shift_jis"
            ) from None
        return named
    if wide := wide_encoding(head):
        return wide
    if all(map(is_utf8, unpacked_blocks(path))):
        return "utf-8"
    pairs = (found for block in unpacked_blocks(path) for found in _LIKE_UTF8.finditer(block))
    if all(request.rules.weighs_encodings and _is_western(found) for found in pairs):
        request.note(f"{path.name} is not UTF-8, and is read as {WESTERN}; --encoding names another encoding")
        return WESTERN
    return "utf-8"  # a part of it is, and reading names the line that is not


def decoded_blocks(path: Path, encoding: str) -> Iterator[str]:
    """Yield the text of a file in blocks. Raise `UsageError`, with the line, for bytes that the encoding lacks."""
    decoder, lines = codecs.getincrementaldecoder(encoding)(), 1
    try:
        for block in unpacked_blocks(path):
            text = decoder.decode(block)
            lines += text.count("\n")
            yield text
        yield decoder.decode(b"", final=True)
    except UnicodeError as fault:
        lines += fault.object[: fault.start].count(b"\n") if isinstance(fault, UnicodeDecodeError) else 0
        raise UsageError(
            f"{path}: line {lines:,} is not {encoding.removesuffix('-sig')}, expected text in one encoding; name it "
            f"with --encoding, or save the file as UTF-8"
        ) from None


def lines_of(request: Request, path: Path) -> Iterator[str]:
    """Yield the lines of a text file in any encoding, without their ends."""
    rest = ""
    for block in decoded_blocks(path, encoding_of(request, path)):
        *lines, rest = re.split(r"\r*\n|\r(?!\r*(?:\n|\Z))", rest + block)
        yield from lines
    yield from [rest.rstrip("\r")] if rest else []


def utf8_copy(request: Request, path: Path, passed: Callable[[Iterator[bytes]], Iterator[bytes]] = iter) -> Path:
    """Return the path of a copy of the file in the cache, unpacked and in UTF-8. Call it on the whole team.

    Its blocks are `passed` through a function that may refuse them.
    """

    def make(draft: Any) -> None:
        encoding = request.once(lambda: encoding_of(request, path), f"looking at {path.name}")

        def blocks() -> Iterator[bytes]:
            return passed(text.encode(errors="replace") for text in decoded_blocks(path, encoding))

        draft.stream("text", f"unpacking {path.name}", np.uint8, blocks)

    what = ["utf-8", str(path.relative_to(request.path)), request.options.encoding]
    return request.prepared(what, make).folder / "text"

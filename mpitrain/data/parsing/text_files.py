"""Files of text as people save them: packed or not, in UTF-8 or the encoding that is named. Readers get UTF-8."""

import bz2
import codecs
import gzip
import io
import json
import lzma
import os
import re
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import IO, Any

import numpy as np

from mpitrain.base.files import BROKEN_GZIP, GZIP_MAGIC, parsing, unreadable
from mpitrain.base.files.unpack_limit import Budget
from mpitrain.data.loading.request import Request
from mpitrain.errors import UsageError

BLOCK = 1 << 20  # bytes
HEAD = 1 << 13
CONTROLS = bytes((*range(7), *range(14, 27), *range(28, 32)))  # what no text has; tabs, line ends and escapes it has
UNMARKED = "UTF-16 without a byte order mark needs --encoding utf-16-le"

PACKERS: dict[bytes, tuple[str, Callable[[Any], Any]]] = {
    re.escape(GZIP_MAGIC): ("gzip", gzip.open),
    rb"\xfd7zXZ\0": ("lzma", lzma.open),
    rb"BZh[1-9]1AY&SY": ("bz2", bz2.open),
    rb"\x28\xb5\x2f\xfd|[P-_]\*M\x18": (
        "zstd",
        lambda file: import_module("pyarrow").CompressedInputStream(file, "zstd"),
    ),
}
"""By the first bytes of a packed file: the name of its compression, and what opens it."""


def _packer(head: bytes) -> tuple[str, Callable[[Any], Any]] | None:
    return next((packer for magic, packer in PACKERS.items() if re.match(magic, head)), None)


def is_packed(path: Path) -> bool:
    """Return whether gzip, bzip2, xz or zstd has packed a file."""
    with open_file(path) as file:
        return _packer(file.read(10)) is not None


def open_file(path: Path, expected: str = "a text file") -> IO[bytes]:
    """Open a file to read its bytes. Raise `UsageError`, which says what was `expected`, if that fails."""
    try:
        return path.open("rb")
    except OSError as fault:
        raise unreadable(path, fault, expected) from None


class _Packed(io.RawIOBase):
    """A packed file that is read in small steps, so that its position says how much of it has been unpacked."""

    def __init__(self, file: IO[bytes]):
        self.file, self.size = file, os.fstat(file.fileno()).st_size

    def readable(self) -> bool:
        return True

    def read(self, nbytes: int = -1) -> bytes:
        return self.file.read(min(nbytes, max(16, self.size >> 10)))


def unpacked_blocks(path: Path, nbytes: int = BLOCK) -> Iterator[bytes]:
    """Yield the content of a file, unpacked if it is packed, in blocks of `nbytes`. They pass the cache's budget."""
    with open_file(path) as file:
        packer = _packer(file.read(10))
        file.seek(0)
        if packer is None:
            yield from iter(partial(file.read, nbytes), b"")
            return
        packed, budget = _Packed(file), Budget(path, on_disk=True)
        broken = (*BROKEN_GZIP, lzma.LZMAError, OSError)
        with (
            parsing(f"{path}: broken {packer[0]}", "expected a whole file; fetch it again", *broken),
            packer[1](packed) as inner,
        ):
            for block in iter(partial(inner.read, nbytes), b""):
                budget.spend(len(block), file.tell() / packed.size)
                yield block


def head_of(path: Path, nbytes: int = HEAD) -> bytes:
    """Return the first bytes of a file, unpacked."""
    blocks = unpacked_blocks(path, nbytes)
    return next(blocks, b"")


def encoding_of(head: bytes, named: str | None) -> str:
    """Return the encoding of a file that begins so: that of its byte order mark, else the `named` one, else UTF-8."""
    try:
        "a".encode(named or "utf-8")
    except (LookupError, ValueError):
        raise UsageError(f"--encoding {named}: expected the name of one, such as utf-8, cp1251 or shift_jis") from None
    marked = json.detect_encoding(head)
    return marked if marked in ("utf-8-sig", "utf-16", "utf-32") else named or "utf-8"


def text_of_head(head: bytes, named: str | None) -> str:
    """Return the first bytes of a file as text, to tell its format. It need not have the right letters."""
    return head.decode(encoding_of(head, named), "replace")


def is_text(head: bytes, named: str | None) -> bool:
    """Return whether a file that begins so holds text, perhaps in the `named` encoding."""
    plain = text_of_head(head, named).encode(errors="replace")
    return not head.startswith(b"%PDF-") and len(plain) - len(plain.translate(None, CONTROLS)) <= 1 + len(head) // 100


def is_plain_utf8(path: Path, named: str | None, with_mark: bool = False) -> bool:
    """Return whether a file is to be read as UTF-8 where it is: not packed, and perhaps `with_mark`."""
    encoding = codecs.lookup(encoding_of(head_of(path), named)).name
    return not is_packed(path) and (encoding == "utf-8" or (with_mark and encoding == "utf-8-sig"))


def decoded_blocks(path: Path, named: str | None) -> Iterator[str]:
    """Yield the text of a file in blocks. Raise `UsageError`, with the line, for bytes that its encoding lacks."""
    encoding = encoding_of(head_of(path), named)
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
            f"with --encoding, such as windows-1252 or cp1251, or save the file as UTF-8"
        ) from None


def utf8_text(content: bytes, path: Path) -> str:
    """Return the text in some bytes of a file in UTF-8. Raise the error of `decoded_blocks` if they are none."""
    try:
        return content.decode()
    except UnicodeError:
        for _ in decoded_blocks(path, None):  # which counts the lines
            pass
        raise UsageError(f"{path}: changed while it was read; start again") from None


def lines_of(request: Request, path: Path) -> Iterator[str]:
    """Yield the lines of a text file, without their ends."""
    rest = ""
    for block in decoded_blocks(path, request.options.encoding):
        *lines, rest = re.split(r"\r*\n|\r(?!\r*(?:\n|\Z))", rest + block)
        yield from lines
    yield from [rest.rstrip("\r")] if rest else []


def utf8_copy(request: Request, path: Path, passed: Callable[[Iterator[bytes]], Iterator[bytes]] = iter) -> Path:
    """Return the path of a copy of the file in the cache, unpacked and in UTF-8. Call it on the whole team.

    Its blocks are `passed` through a function that may refuse them.
    """

    def blocks() -> Iterator[bytes]:
        return passed(text.encode(errors="replace") for text in decoded_blocks(path, request.options.encoding))

    what = ["utf-8", str(path.relative_to(request.path)), request.options.encoding]
    entry = request.prepared(what, lambda draft: draft.stream("text", f"unpacking {path.name}", np.uint8, blocks))
    return entry.folder / "text"

"""Files: those that others wrote, with one line for whatever is wrong with them; and our own, whole or not there."""

import gzip
import io
import json
import os
import tomllib
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from mpitrain.base.files.access import create
from mpitrain.base.files.unpack_limit import Budget
from mpitrain.errors import UsageError

GZIP_MAGIC = b"\x1f\x8b"
BROKEN_GZIP = gzip.BadGzipFile, zlib.error

FAULTS: tuple[type[Exception], ...] = (
    ValueError,  # of JSON, TOML, UTF-8 and NumPy's headers; and of int(), for more than 4,300 digits
    EOFError,  # of gzip and wave, for a part of a file
    RecursionError,  # of JSON and TOML, which are read by a call for each bracket in another
)
"""What any parser may raise for a bad file."""


class Unreadable(UsageError):
    """The system does not give a file now, for lack of permission or of open files, say. The file may be whole."""


def read_json(text: str | bytes) -> Any:
    """Parse JSON. Raise `ValueError` for an integer of more digits than a seed of 64 bits has."""
    return json.loads(text, parse_int=lambda digits: int(digits) if len(digits) <= 20 else _refuse(digits))


def _refuse(digits: str) -> None:
    raise ValueError(f"a number of {len(digits)} digits")


@contextmanager
def parsing(wrong: str, expected: str, *kinds: type[Exception]) -> Iterator[None]:
    """Around the call of a parser, and nothing else: its errors become the line "WRONG (why), EXPECTED".

    `kinds`: what this parser raises beside `FAULTS`. An error in our own code must stay one.
    """
    try:
        yield
    except UsageError:
        raise
    except (*FAULTS, *kinds) as fault:
        nested = "brackets are nested too deeply" if isinstance(fault, RecursionError) else ""
        reason = nested or str(fault) or "it ends too early"
        raise UsageError(f"{wrong} ({reason[:200]}), {expected}") from None


def decoded(content: bytes | bytearray) -> str:
    """Return the text of a file in UTF-8, or in what its byte order mark says. Raise `ValueError` if it is neither."""
    return content.decode(json.detect_encoding(content))


def toml(text: str | bytes, wrong: str, expected: str) -> dict[str, Any]:
    """The table that a text is; see `parsing`. Every value in it can be shown in a message."""
    with parsing(wrong, expected):
        table = tomllib.loads(text if isinstance(text, str) else decoded(text))
        repr(table)  # int() refuses numbers of more than 4,300 digits, but not hexadecimal ones: this does
    return table


def check_folder(folder: Path, content: str) -> None:
    """UsageError unless there is such a folder. `content`: of what, for the message, in the plural."""
    try:
        there = folder.exists()
    except OSError as fault:
        raise UsageError(f"{folder}: cannot be read ({fault.strerror}), expected a folder of {content}") from None
    if not there:
        raise UsageError(f"{folder}: no such folder, expected a folder of {content}; check --data-dir")
    if not folder.is_dir():
        raise UsageError(f"{folder}: not a folder, expected a folder of {content}; check --data-dir")


class Unpacked(io.RawIOBase):
    """What a gzipped file holds, as far as the budget of memory permits."""

    def __init__(self, path: Path):
        self.file = gzip.GzipFile(path)  # first, since `close` also runs if `Budget` refuses its setting
        self.path, self.budget = path, Budget(path)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        with parsing(f"{self.path}: broken gzip", "expected a whole file; fetch it again", *BROKEN_GZIP):
            count = self.file.readinto(buffer)
        self.budget.spend(count)
        return count

    def close(self) -> None:
        self.file.close()
        super().close()


def unpacked(path: Path, expected: str) -> IO[bytes]:
    """The file opened, and unpacked if it is gzipped: seen from its first bytes, not from its name.

    `expected`: what it should be, for the message, such as "an IDX file".
    """
    try:
        file = path.open("rb")
        if not file.peek(len(GZIP_MAGIC)).startswith(GZIP_MAGIC):
            return file
        file.close()
        return io.BufferedReader(Unpacked(path), 1 << 16)
    except OSError as fault:
        raise unreadable(path, fault, expected) from None


def read(path: Path, expected: str) -> bytes:
    """All that the file holds, unpacked."""
    with unpacked(path, expected) as file:
        try:
            return file.read()
        except OSError as fault:
            raise unreadable(path, fault, expected) from None


def first_bytes(path: Path) -> bytes:
    """Return the first 64 bytes of a regular file; none if there is no such file, or it cannot be read."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(64)
    return b""


def size(path: Path, expected: str) -> int:
    """Bytes of a file that can be opened."""
    try:
        with path.open("rb") as file:
            return file.seek(0, 2)
    except OSError as fault:
        raise unreadable(path, fault, expected) from None


def unreadable(path: Path, fault: OSError, expected: str) -> UsageError:
    """The line for a file that the system does not give."""
    if isinstance(fault, FileNotFoundError):
        return UsageError(f"{path}: no such file, expected {expected}")
    if isinstance(fault, IsADirectoryError):
        return UsageError(f"{path}: a folder, expected {expected}")
    return Unreadable(f"{path}: cannot be read ({fault.strerror}), expected {expected}")


def write_at_once(
    path: Path,
    content: Iterable[bytes | memoryview],
    before_rename: Callable[[], None] = lambda: None,
    unfinished: Path | None = None,
) -> None:
    """A reader finds the old file or the new one, never a part. `OSError` if it cannot be written.

    It is written under another name first. What is there of that name is removed, not opened: in a folder from
    elsewhere it may be a link to any file. access.py says who may read the new file.
    """
    unfinished = unfinished or path.with_name(path.name + ".unfinished")
    unfinished.unlink(missing_ok=True)
    try:
        with create(unfinished, replaces=path) as file:
            file.writelines(content)
            file.flush()
            os.fsync(file.fileno())
        before_rename()
        unfinished.replace(path)
    finally:
        unfinished.unlink(missing_ok=True)  # there only if something went wrong, Ctrl-C included


def private_name(path: Path) -> Path:
    """Return a name under which to begin a file, which another job that writes the same file does not use."""
    return path.with_name(f"{path.name[:50]}.{os.urandom(4).hex()}.unfinished")


def write_asked(option: str, path: Path, content: str | Iterable[bytes | memoryview]) -> None:
    """The file that an option names, whole or not at all. `UsageError`, naming the option, if there can be none."""
    parts = [content.encode(errors="replace")] if isinstance(content, str) else content
    try:
        if path.exists() and not path.is_file():  # such as /dev/stdout
            with path.open("wb") as file:
                file.writelines(parts)
        else:
            write_at_once(path, parts, unfinished=private_name(path))
    except OSError as error:
        raise UsageError(f"{option} {path}: cannot be written: {error.strerror}") from None


def write_json(path: Path, content: dict[str, Any]) -> None:
    """What --json asks for: numbers for other programs."""
    write_asked("--json", path, json.dumps(content, indent=2) + "\n")

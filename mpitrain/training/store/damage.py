"""Damage, and what is none: a file that the system does not give now may be whole, and its checkpoint must stay."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from mpitrain.base.files import FAULTS, Unreadable, parsing
from mpitrain.errors import UsageError

MISSING = FileNotFoundError, NotADirectoryError, IsADirectoryError
"""The only errors of the system that say something about a run's files: there is no such file."""

REMEDIES = {
    errno.EMFILE: "raise ulimit -n",
    errno.ENOMEM: "free some memory, or raise ulimit -v",
    errno.EACCES: "check the permissions",
    errno.EPERM: "check the permissions",
}

FILE_SYSTEM = "the file system"
"""The cause of an error in which the system has refused to read or write a file of a run. A later try may succeed."""


class Damaged(UsageError):
    """A file of a run is missing, or not as it was written. Only this error lets a run pass over a checkpoint."""


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Turn the errors of the system into `Unreadable`, but for those that say that a file is `MISSING`."""
    try:
        yield
    except MISSING:
        raise
    except (OSError, MemoryError) as error:
        fault = error if isinstance(error, OSError) else OSError(errno.ENOMEM, "Cannot allocate memory")
        remedy = REMEDIES.get(fault.errno or 0, "check the file system")
        text = f"cannot read {path}: {fault.strerror or fault}; {remedy}, then try again"
        raise Unreadable(text)._because(FILE_SYSTEM) from None


@contextmanager
def checking(path: Path, expected: str, *kinds: type[Exception]) -> Iterator[None]:
    """Read and parse a file, as with `reading`. Raise `Damaged` if it is missing, and for a parser's errors.

    `kinds`: what this parser raises beside `FAULTS`.
    """
    faults: tuple[type[Exception], ...] = (*MISSING, *FAULTS, *kinds)
    try:
        with reading(path):
            yield
    except faults:
        try:
            with parsing(f"{path}: damaged", expected, *faults):
                raise
        except UsageError as error:
            raise Damaged(str(error)) from None

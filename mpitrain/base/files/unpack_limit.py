"""The one budget of what a file may unpack to: bytes, cells and rendered text, in memory and in the cache.

Data shrink to a tenth when they are packed, rarely to a hundredth; a file made to do harm, to a thousandth. So any file
may fill a fixed room, and a large one a hundred times its size. A reader says what it needs before it takes it: at once
to `check_room`, or step by step to a `Budget`.
"""

import os
from functools import cached_property
from pathlib import Path

from mpitrain.errors import UsageError

ROOM, ROOM_ON_DISK, TIMES = 1 << 28, 1 << 32, 100
"""Bytes of memory, and of the cache, that any file may fill; and how many times its own size a larger one may."""

MAX_MIB = "MPITRAIN_MAX_MIB"
"""The environment variable that raises these limits."""

PARSED_BYTE, CELL, COLUMN = 32, 8, 2048
"""Bytes of memory for a byte that is parsed at once, as in a line of short cells; for a cell; and for a column."""

STRETCH = 1 << 26
"""The rest of a file is foreseen from stretches of so many unpacked bytes."""


def allowed_bytes() -> int:
    """Return the limit that MPITRAIN_MAX_MIB sets, in bytes; 0 if it is not set."""
    mib = os.environ.get(MAX_MIB) or "0"
    if not (mib.isascii() and mib.isdigit() and len(mib) < 16):
        raise UsageError(f"{MAX_MIB}={mib}: expected a whole number of MiB, such as 8192")
    return int(mib) << 20


class Budget:
    """The memory, or the room `on_disk`, that a file or folder may fill. `what` names the need in a refusal."""

    def __init__(self, path: Path, on_disk: bool = False, what: str = ""):
        self.path, self.on_disk, self.what = path, on_disk, what
        self.spent = 0
        self._most = max(ROOM_ON_DISK if on_disk else ROOM, allowed_bytes())
        self._stretch_start = 0, 0.0  # what was spent, and the share of the file that was read

    @cached_property
    def _file_size(self) -> int:
        """The bytes of all files. A folder may have many, so they are found only when needed."""
        files = self.path.rglob("*") if self.path.is_dir() else [self.path]
        return sum(file.stat().st_size for file in files if file.is_file())

    def has_room(self, nbytes: float) -> bool:
        """Return whether so many bytes fit beside those that are spent."""
        return self.spent + nbytes <= self._most or self.spent + nbytes <= TIMES * self._file_size

    def check(self, nbytes: float, what: str = "") -> None:
        """Raise `UsageError` unless so many bytes fit beside those that are spent."""
        if not self.has_room(nbytes):
            need = f"{what or self.what} would take".lstrip()
            raise UsageError(
                f"{self.path}: {need} more than {max(self._most, TIMES * self._file_size) >> 20} MiB"
                f"{'' if self.on_disk else ' of memory'}, expected at most {TIMES} times the file's size; if it is the "
                f"right file, set {MAX_MIB} to the MiB that it may take"
            )

    def spend(self, nbytes: int, share: float = 1.0) -> None:
        """Add bytes to those that are spent. Raise `UsageError` if they do not fit.

        `share` is the part of the file that has been read. To unpack gigabytes takes a minute, so a file that has grown
        more than it may up to there is refused if its rest, at the latest rate, would not fit.
        """
        self.check(nbytes)
        self.spent += nbytes
        spent_before, share_before = self._stretch_start
        if self.spent - spent_before >= STRETCH and share > share_before:
            if self.spent > TIMES * share * self._file_size:
                self.check((self.spent - spent_before) * (1 - share) / (share - share_before))
            self._stretch_start = self.spent, share


def check_room(path: Path, nbytes: int, on_disk: bool = False, what: str = "") -> None:
    """Raise `UsageError` if a file or folder unpacks to suspiciously many bytes, of memory or `on_disk`."""
    Budget(path, on_disk, what).check(nbytes)

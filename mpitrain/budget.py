"""How much memory and disk a file may fill when it is unpacked."""

import os
from pathlib import Path

from mpitrain.errors import UsageError

ROOM, ROOM_ON_DISK, TIMES = 1 << 28, 1 << 32, 100
"""Bytes of memory, and of the cache, that any file may fill; and how many times its own size a larger one may."""

MAX_MIB = "MPITRAIN_MAX_MIB"
"""The environment variable that raises these limits."""


def allowed_bytes() -> int:
    """Return the limit that MPITRAIN_MAX_MIB sets, in bytes; 0 if it is not set."""
    mib = os.environ.get(MAX_MIB) or "0"
    if not (mib.isascii() and mib.isdigit() and len(mib) < 16):
        raise UsageError(f"{MAX_MIB}={mib}: expected a whole number of MiB, such as 8192")
    return int(mib) << 20


def check_room(path: Path, nbytes: int, on_disk: bool = False) -> None:
    """Raise `UsageError` if a file or folder unpacks to suspiciously many bytes, of memory or `on_disk`.

    Data shrink to a tenth when they are packed, rarely to a hundredth; a file made to do harm, to a thousandth.
    """
    most = max(ROOM_ON_DISK if on_disk else ROOM, allowed_bytes())
    if nbytes > most:
        files = path.rglob("*") if path.is_dir() else [path]
        most = max(most, TIMES * sum(file.stat().st_size for file in files if file.is_file()))
    if nbytes > most:
        raise UsageError(
            f"{path}: would take more than {most >> 20} MiB{'' if on_disk else ' of memory'}, expected at most {TIMES} "
            f"times the file's size; if it is the right file, set {MAX_MIB} to the MiB that it may take"
        )

"""Watching processes from outside."""

from contextlib import suppress
from pathlib import Path


def alive(pid):
    """Whether the process runs; one that has ended may wait long for whoever inherited it to read its exit code."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def shared_files(pid):
    """The files in /dev/shm that a process has in its memory, those without a name any more included."""
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    return {line.split(None, 5)[5].removesuffix(" (deleted)") for line in lines if "/dev/shm/" in line}


def abandoned_shared_files(before):
    """Return the names in /dev/shm that are not among those `before`, and that no process uses, such as another job."""
    used = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or is somebody else's
            used |= shared_files(process.name)
    return {path.name for path in Path("/dev/shm").iterdir() if str(path) not in used} - before

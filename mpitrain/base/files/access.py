"""Who may read what we write: nobody who cannot read what it is made of.

A *barrier* is a file or folder that keeps other users out. A process notes the barriers before all data, runs and
weights that it reads, and closes what it writes from then on to the same users. A folder that holds both the source
and the new file does that by itself. Without a barrier, the umask decides.
"""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

NO_GROUP = -1


class Barrier(NamedTuple):
    """The real path of a `folder`, or "" for a file; and the `group` that may pass besides its owner."""

    folder: str
    group: int


NOTED: set[Barrier] = set()
"""The barriers before all that this process has read."""


def barriers_before(paths: Iterable[str | Path]) -> Iterator[Barrier]:
    """Yield the barriers among these files and the folders above them. Links are followed."""
    seen = set[str]()
    for path in map(os.path.abspath, paths):
        with suppress(OSError):  # whoever reads the file reports that
            while path not in seen:
                seen.add(path)
                state = os.lstat(path)
                if stat.S_ISLNK(state.st_mode):
                    path = os.path.realpath(path)
                    continue
                is_folder = stat.S_ISDIR(state.st_mode)
                of_others, of_group = (stat.S_IXOTH, stat.S_IXGRP) if is_folder else (stat.S_IROTH, stat.S_IRGRP)
                if not (state.st_mode & of_others and state.st_mode & of_group):
                    group = state.st_gid if state.st_mode & of_group and not _has_acl(path) else NO_GROUP
                    yield Barrier(os.path.realpath(path) if is_folder else "", group)
                path = os.path.dirname(path)


def note_source(path: str | Path) -> None:
    """Let nothing that this process writes from now on be more open than this file."""
    NOTED.update(barriers_before([path]))


def group_for(path: Path, barriers: Iterable[Barrier]) -> int | None:
    """Return the only group that may read a new file: `NO_GROUP` for its owner alone, None if anybody may."""
    folder = os.path.realpath(path.parent)
    groups = {one.group for one in barriers if not (one.folder and f"{folder}/".startswith(f"{one.folder}/"))}
    if not groups:
        return None
    is_member = os.geteuid() == 0 or groups <= {os.getegid(), *os.getgroups()}
    return groups.pop() if len(groups) == 1 and is_member and not _has_acl(folder) else NO_GROUP


def create(path: Path, replaces: Path | None = None) -> BinaryIO:
    """Open a new file for writing. It is no more open than our sources, nor than the file that it `replaces`."""
    group = group_for(path, [*NOTED, *barriers_before([replaces] if replaces else [])])
    file = open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o666 if group is None else 0o600))  # noqa: SIM115
    if group not in (None, NO_GROUP):
        os.umask(umask := os.umask(0o077))
        _share(path, group, 0o660 & ~umask)
    return file


def restrict(path: Path, barriers: Iterable[Barrier]) -> None:
    """Close a folder of ours to the users whom these `barriers` keep out. That of another user stays as it is."""
    if (group := group_for(path, barriers)) is None:
        return
    with suppress(OSError):
        state = os.stat(path)
        if state.st_mode & stat.S_IRWXO or state.st_gid != group:
            os.chmod(path, state.st_mode & ~0o077)
            if group != NO_GROUP:
                _share(path, group, state.st_mode & ~0o007)


def _share(path: Path, group: int, mode: int) -> None:
    with suppress(OSError):  # it stays private
        os.chown(path, -1, group)
        os.chmod(path, mode)


def _has_acl(path: str) -> bool:
    """Return whether a file has a list of permissions. The bits of its group then count for all who are named there."""
    with suppress(OSError):
        return any(name.startswith("system.posix_acl") for name in os.listxattr(path))
    return False

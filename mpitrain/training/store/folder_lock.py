"""The lock that keeps two runs out of one folder, also from different nodes.

NFS and Lustre pass a lock to their server only for a regular file that is open for writing; on a directory it holds for
one node. So we lock a file, and the directory too, which is all that mpitrain 0.2.0 looks at. Where a file system has
no locks, runs go on without.
"""

import errno
import fcntl
import os
from contextlib import suppress
from pathlib import Path

from mpitrain.errors import UsageError
from mpitrain.training.store.damage import MISSING, REMEDIES

LOCK = ".lock"


class FolderLock:
    """Held from its making until `release`, or until the process ends. `BlockingIOError` if another one holds it."""

    def __init__(self, folder: Path):
        self._path, self._file = folder / LOCK, -1
        self._folder = -1
        try:
            self._folder = _locked(folder, os.O_RDONLY | os.O_DIRECTORY, fcntl.LOCK_EX)
            while not self._holds_file():  # whoever held it may have removed it meanwhile
                self._close_file()
                self._file = _locked(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, fcntl.LOCK_EX)
        except OSError as error:
            if self._folder >= 0:
                os.close(self._folder)
            if isinstance(error, BlockingIOError) or (self._folder < 0 and isinstance(error, MISSING)):
                raise
            reason = "it is a link" if error.errno == errno.ELOOP else error.strerror
            remedy = f"{REMEDIES.get(error.errno or 0, 'check the file system')}, then try again"
            if error.errno in (errno.ELOOP, errno.EACCES, errno.EPERM, errno.EROFS, errno.EISDIR):
                remedy = "expected a run's folder of your own"
            raise UsageError(f"cannot write {self._path}: {reason}; {remedy}") from None

    def release(self) -> None:
        """Remove the file, and let others in."""
        with suppress(OSError):
            self._path.unlink()
        self._close_file()
        os.close(self._folder)

    def _holds_file(self) -> bool:
        try:
            return self._file >= 0 and os.path.samestat(os.fstat(self._file), self._path.lstat())
        except FileNotFoundError:
            return False

    def _close_file(self) -> None:
        if self._file >= 0:
            os.close(self._file)
        self._file = -1


def is_locked(folder: Path) -> bool:
    """Return whether a run is in this folder. Writes nothing."""
    for path in (folder, folder / LOCK):
        try:
            os.close(_locked(path, os.O_RDONLY | os.O_NONBLOCK, fcntl.LOCK_SH))
        except BlockingIOError:
            return True
        except OSError:
            continue  # no such file
    return False


def _locked(path: Path, flags: int, kind: int) -> int:
    """Open and lock a file, and return its descriptor."""
    descriptor = os.open(path, flags, 0o666)
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise
    except OSError:
        pass  # a file system without locks
    return descriptor

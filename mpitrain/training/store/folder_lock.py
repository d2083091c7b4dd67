"""The lock that keeps two runs out of one folder, also from different nodes.

NFS and Lustre pass a lock to their server only for a regular file that is open for writing; on a directory it holds for
one node. So we lock a file, and the directory too, which is all that mpitrain 0.2.0 looks at. Where a file system has
no locks, runs go on without.

Under `run --survive` the file names the job and its attempt. A later attempt replaces the file, since a frozen or
cut-off rank may still hold its lock. Whatever writes into the folder first calls `check_attempt`, which ends that rank.
"""

import errno
import fcntl
import os
import signal
from contextlib import suppress
from pathlib import Path

from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.training.store.damage import MISSING, REMEDIES

LOCK = ".lock"

_WATCHED: set[Path] = set()
"""The files of the locks that this process must find unchanged before it writes."""


class FolderLock:
    """Held from its making until `release`, or until the process ends. `BlockingIOError` if another one holds it."""

    def __init__(self, folder: Path):
        self._path, self._file = folder / LOCK, -1
        self._folder = -1
        attempt = current_attempt()
        try:
            with suppress(*[BlockingIOError] * (attempt is not None and attempt.number > 1)):
                self._folder = _locked(folder, os.O_RDONLY | os.O_DIRECTORY, fcntl.LOCK_EX)
            if attempt is not None and (holder := _attempt_in(self._path)) and holder != attempt.number:
                _end_if(holder > attempt.number)
                self._path.unlink()
            while not self._holds_file():  # whoever held it may have removed it meanwhile
                self._close_file()
                self._file = _locked(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, fcntl.LOCK_EX)
            if attempt is not None or os.fstat(self._file).st_size:
                os.ftruncate(self._file, 0)
                os.write(self._file, b"" if attempt is None else f"{attempt.job} {attempt.number}\n".encode())
                os.fsync(self._file)
        except OSError as error:
            self._close_file()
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
            if self._holds_file():
                self._path.unlink()
        self._close_file()
        if self._folder >= 0:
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


def watch_lock(folder: Path) -> None:
    """Let `check_attempt` look at the lock of a folder, if a rank of this attempt holds it."""
    if (attempt := current_attempt()) is not None and _attempt_in(folder / LOCK) == attempt.number:
        _WATCHED.add((folder / LOCK).absolute())


def unwatch_lock(folder: Path) -> None:
    """Undo `watch_lock`."""
    if _WATCHED:
        _WATCHED.discard((folder / LOCK).absolute())


def check_attempt() -> None:
    """Kill this process if its attempt no longer has the folders that it trains in. Without --survive, do nothing."""
    for path in list(_WATCHED):
        attempt = current_attempt()
        with suppress(OSError):  # the write that follows meets the same fault, and reports it
            _end_if(attempt is not None and _attempt_in(path) != attempt.number)


def _attempt_in(path: Path) -> int | None:
    """Return the number of the attempt in the file of a lock; None if there is none of this job."""
    attempt, words = current_attempt(), []
    with suppress(*MISSING), open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        words = file.read(100).split()
    is_ours = attempt is not None and len(words) == 2 and words[0] == attempt.job.encode() and words[1].isdigit()
    return int(words[1]) if is_ours else None


def _end_if(is_replaced: bool) -> None:
    if is_replaced:  # not by an exception, after which files would be removed
        os.kill(os.getpid(), signal.SIGKILL)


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
